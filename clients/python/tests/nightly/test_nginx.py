"""The client behind nginx with its default limits."""

import asyncio
import contextlib
import shutil
import socket
import subprocess

import pytest

import fulcrum

SETTINGS = """
daemon off; master_process off; pid nginx.pid; events {{ worker_connections 4096; }}
http {{
    access_log off;
    client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .;
    server {{ listen 127.0.0.1:{port} http2; location / {{ grpc_pass {router}; }} }}
}}
"""


@pytest.fixture
def nginx(fulcrum_router, tmp_path):
    if not shutil.which("nginx"):
        pytest.skip("nginx is not on the PATH")
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    (tmp_path / "nginx.conf").write_text(SETTINGS.format(port=port, router=fulcrum_router))
    with subprocess.Popen(["nginx", "-p", tmp_path, "-c", "nginx.conf", "-e", "stderr"]) as process:
        yield f"127.0.0.1:{port}"
        process.kill()


@pytest.mark.usefixtures("runner")
async def test_no_call_notices_the_limits(nginx, shared, prefix):
    async with fulcrum.aio.connect(nginx, timeout=60) as db, contextlib.AsyncExitStack() as stack:
        # The client never repeats these increments, so a broken stream would fail them.
        counters = await db.create_keyspace("proxied", mode="leaderless", conflicts="counter", groups=1)
        keyspace = db.keyspace(shared.name)
        watches = [await stack.enter_async_context(keyspace.watch(key=prefix)) for _ in range(150)]

        for _ in range(50):
            await asyncio.gather(keyspace.put(prefix + "large", bytes(60_000)), counters.increment("a"))
        for _ in range(110):
            await asyncio.gather(counters.increment("a"), *(keyspace.held_lock("free") for _ in range(10)))
        await keyspace.put_many({f"{prefix}{number}": bytes(300_000) for number in range(10)})
        await keyspace.put(prefix, "")

        assert (await counters.get("a")).value == b"160"
        assert [(await watch.poll(30)).kind for watch in watches] == ["put"] * 150
        with pytest.raises(fulcrum.InvalidError, match="client_max_body_size"):
            await keyspace.put(prefix, bytes(1 << 20))
