"""What all requests of one handle share: its client, keyspace, codec and session."""

from datetime import timedelta
from typing import Any, Protocol

from fulcrum import _wire as wire
from fulcrum._codecs import BYTES, Codec, V
from fulcrum._core import Core, Retries
from fulcrum._session import Session
from fulcrum._wire import ReadOptions
from fulcrum.errors import InvalidError
from fulcrum.v1 import admin_pb2 as admin, kv_pb2 as kv


class Access:
    def __init__(self, core: Core, name: str, codec: Codec[Any] = BYTES, own_session: Session | None = None) -> None:
        self.core = core
        self.name = name
        self.codec = codec
        self.own_session = own_session
        """The session of a handle from `with_session`. Other handles share the session of the client."""
        self.session = own_session or core.sessions[name]

    async def describe(self, deadline: float, required: admin.KeyspaceSpec | None = None) -> admin.Keyspace:
        request = admin.GetKeyspaceRequest(name=self.name, required=required)
        found = await self.core.call(wire.GET_KEYSPACE, request, Retries(deadline))
        self.session.mode = found.options.mode
        self.core.sessions[self.name].mode = found.options.mode
        return found

    async def mode(self, deadline: float) -> int:
        return self.session.mode or (await self.describe(deadline)).options.mode

    def read_options(
        self, options: ReadOptions, names: frozenset[str] = ReadOptions.__optional_keys__
    ) -> kv.ReadOptions | None:
        """Only `session` reads carry the session token, because other levels do not need it."""
        if not (options or self.session.is_default_level or self.own_session):
            return None

        wire.check_names(options, names)
        if "level" in options and "max_stale" in options:
            raise InvalidError("a read has either `level` or `max_stale`; it was not sent; omit one")
        accept = options.get("accept", ())
        if isinstance(accept, str | int | float | timedelta):
            raise TypeError(f"`accept` must be a list of levels; write [{accept!r}]")

        level = options.get("level", options.get("max_stale"))
        if level is None and self.own_session:
            level = "session"
        in_session = "session" in (level, *accept) or (level is None and self.session.is_default_level)
        return kv.ReadOptions(
            consistency=None if level is None else wire.consistency(level),
            acceptable=map(wire.consistency, accept),
            within_us=wire.within_us(options.get("within")),
            session=self.session.token() if in_session else None,
            allow_torn=wire.flag("allow_torn", options.get("allow_torn", False)),
        )


class Handle(Protocol[V]):
    """A synchronous or asyncio handle of a keyspace."""

    codec: Codec[V]
    _access: Access


def access_of(core: Core, keyspace: Handle[Any] | str) -> Access:
    if isinstance(keyspace, str):
        return Access(core, keyspace)
    if not hasattr(keyspace, "_access"):
        raise TypeError(f"expected a keyspace or its name, not {type(keyspace).__name__}")
    return keyspace._access
