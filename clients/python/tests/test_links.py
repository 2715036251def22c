"""The way to a router: names, slow links, the limits of proxies, tokens and traces."""

import socket
from pathlib import Path
from typing import Any

import grpclib.client
import pytest
from opentelemetry import trace
from support import Proxy, done, fails_with

import fulcrum
from fulcrum import _connection, _pipeline


async def test_a_name_is_reached_at_its_last_address(
    connect: Any, fulcrum_router: str, shared: Any, prefix: str, monkeypatch: Any
) -> None:
    def resolve(host: bytes, port: int, type: int, flags: int = 0) -> Any:
        if flags:
            raise socket.gaierror
        return [(socket.AF_INET, type, 0, "", ("127.0.0.1", port)) for port in ports]

    with socket.create_server(("127.0.0.1", 0)) as silent:
        ports = [1, silent.getsockname()[1], int(fulcrum_router.rpartition(":")[2])]
        monkeypatch.setattr(socket, "getaddrinfo", resolve)
        assert await done((await connect("routers:7400")).keyspace(shared.name).increment(prefix)) == 1

        # The client closes the attempt that it has abandoned.
        with silent.accept()[0] as abandoned:
            abandoned.settimeout(30)
            while abandoned.recv(1024):
                pass


async def test_an_error_names_the_first_cause(connect: Any, shared: Any) -> None:
    # The first router refuses the connection, and the call times out at the second one.
    with socket.create_server(("127.0.0.1", 0)) as silent:
        db = await connect(f"127.0.0.1:1,127.0.0.1:{silent.getsockname()[1]}")
        await fails_with(r"timed out.*\[first attempt: .*ConnectionRefusedError", db.keyspace(shared.name))


@pytest.mark.parametrize("flavour", ["sync"])
@pytest.mark.usefixtures("impatient")
async def test_a_slow_transfer_outlasts_the_keepalive(connect: Any, proxy: Proxy, shared: Any, prefix: str) -> None:
    # Each direction takes 1.6 s. A connection that ended after 0.6 s could never complete one.
    proxy.bytes_per_second = 250_000
    keyspace, value = (await connect(proxy.address, timeout=55)).keyspace(shared.name), bytes(400_000)
    keyspace.put(prefix, value)
    assert keyspace.get(prefix).value == value


async def test_calls_stay_within_the_limits_of_a_proxy(
    connect: Any, shared: Any, prefix: str, monkeypatch: Any
) -> None:
    calls: list[Any] = []
    request = grpclib.client.Channel.request

    def record(*arguments: Any, **options: Any) -> Any:
        calls.append(request(*arguments, **options))
        return calls[-1]

    monkeypatch.setattr(grpclib.client.Channel, "request", record)
    monkeypatch.setattr(_connection, "CALLS_MAX", 3)
    keyspace = (await connect()).keyspace(shared.name)
    for _ in range(20):
        await done(keyspace.put(prefix, bytes(60_000)))
    values = {f"{prefix}{number}": bytes(1100) for number in range(1100)}
    assert len(await done(keyspace.put_many(values))) == await done(keyspace.count(prefix)) - 1 == 1100

    connections = [call._channel for call in calls]
    assert max(call._stream.data_sent for call in calls) < 1 << 20 and max(map(connections.count, connections)) == 3
    await done(keyspace.delete_many(values))
    assert shared.count(prefix) == 1


async def test_a_watch_continues_with_a_replaced_token(
    connect: Any, proxy: Proxy, shared: Any, prefix: str, tmp_path: Path, monkeypatch: Any
) -> None:
    """`fulcrum dev` ignores headers without a real token, so the test rejects them in its place."""
    file, receive = tmp_path / "token", grpclib.client.Stream.recv_initial_metadata
    revoked: dict[str | None, str] = {}

    async def check(call: Any) -> None:
        if (successor := revoked.get(call._metadata.get("authorization"))) is not None:
            file.write_text(successor)
            raise grpclib.GRPCError(grpclib.Status.UNAUTHENTICATED)
        await receive(call)

    file.write_text("first\n")
    monkeypatch.setenv("FULCRUM_TOKEN_FILE", str(file))
    monkeypatch.setenv("FULCRUM_TOKEN", "ignored")
    monkeypatch.setattr(grpclib.client.Stream, "recv_initial_metadata", check)
    keyspace = (await connect(proxy.address)).keyspace(shared.name)
    watch = keyspace.watch(prefix, include_current=True)
    assert (await done(watch.poll(30))).kind == "current_complete"

    revoked["Bearer first"] = "second"
    proxy.break_connections()
    shared.put(prefix, "")
    assert (await done(watch.poll(30))).kind == "put"

    # An empty file is no new token.
    revoked["Bearer second"] = ""
    proxy.break_connections()
    with pytest.raises(fulcrum.InvalidError, match="UNAUTHENTICATED"):
        await done(watch.poll(30))


async def test_calls_carry_the_current_span(connect: Any, shared: Any, prefix: str, monkeypatch: Any) -> None:
    keyspace, take, request = (
        (await connect()).keyspace(shared.name),
        _pipeline.Pipeline._take_message,
        grpclib.client.Channel.request,
    )
    traces: list[bytes] = []
    headers: dict[str, Any] = {}

    def record_message(pipeline: Any) -> Any:
        message: Any = take(pipeline)
        traces.extend(op.trace for op in message.ops)
        return message

    def record_call(channel: Any, path: str, *arguments: Any, **options: Any) -> Any:
        headers[path.rpartition("/")[2]] = options["metadata"].get("traceparent")
        return request(channel, path, *arguments, **options)

    monkeypatch.setattr(_pipeline.Pipeline, "_take_message", record_message)
    monkeypatch.setattr(grpclib.client.Channel, "request", record_call)
    with trace.use_span(trace.NonRecordingSpan(trace.SpanContext(0xAB, 0xCD, False, trace.TraceFlags(1)))):
        await done(keyspace.get(prefix))
        await done(keyspace.held_lock(prefix))
    await done(keyspace.get(prefix))

    assert (traces[0].hex(), traces[-1]) == (f"{0xAB:032x}{0xCD:016x}01", b"")
    assert (headers["Pipeline"], headers["GetLock"]) == (None, f"00-{0xAB:032x}-{0xCD:016x}-01")
