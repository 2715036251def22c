"""Addresses and credentials. The environment variables are those of the command line."""

import ipaddress
import os
import ssl
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TypedDict

from fulcrum.errors import InvalidError

File = str | os.PathLike[str]


@dataclass(frozen=True)
class Tls:
    """PEM files: the authority that signed the routers' certificates, and the client's certificate with its key."""

    ca: File
    cert: File | None = None
    key: File | None = None
    server_name: str | None = None
    """The name in the routers' certificates. Default: the host of each address."""


class ConnectOptions(TypedDict, total=False):
    timeout: float
    """Default time limit of a call with all its retries, in seconds. Default: 10."""
    tls: Tls
    """Default: the files in `FULCRUM_TLS_CA`, `FULCRUM_TLS_CERT` and `FULCRUM_TLS_KEY`, or else no encryption."""
    token: str | Callable[[], str]
    """The token, or a cheap function that returns the current one. Default: `FULCRUM_TOKEN`."""
    token_in_clear: bool
    """Allows sending the token to other machines without encryption."""


class Config:
    def __init__(self, routers: str | Sequence[str] | None, options: ConnectOptions) -> None:
        if unknown := options.keys() - ConnectOptions.__optional_keys__:
            raise TypeError(f"unknown options: {', '.join(sorted(unknown))}")
        routers = routers or os.environ.get("FULCRUM_ROUTER") or "127.0.0.1:7400"
        addresses = routers.split(",") if isinstance(routers, str) else routers
        self.routers = [_parse_address(address) for address in addresses]
        self.timeout = options.get("timeout", 10.0)

        tls = options.get("tls") or _tls_of_environment()
        self.tls = _tls_context(tls) if tls else None
        self.server_name = tls.server_name if tls else None
        if not tls and any(address.strip().startswith("https://") for address in addresses):
            raise InvalidError("an https address needs certificates; pass `tls`")

        token = options.get("token") or os.environ.get("FULCRUM_TOKEN", "")
        self.token = token if callable(token) else lambda: token
        is_local = all(_is_loopback(host) for host, _ in self.routers)
        if token and not (tls or is_local or options.get("token_in_clear")):
            raise InvalidError("the token would be sent without encryption; pass `tls`, or `token_in_clear=True`")


def _parse_address(address: str) -> tuple[str, int]:
    host, _, port = address.strip().removeprefix("http://").removeprefix("https://").rpartition(":")
    if not host or not port.isdecimal() or int(port) > 65535:
        raise InvalidError(f"the router address '{address}' lacks a host or port; use for example 127.0.0.1:7400")
    return host.strip("[]"), int(port)


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def _tls_of_environment() -> Tls | None:
    ca, cert, key, name = (os.environ.get(f"FULCRUM_TLS_{name}") for name in ("CA", "CERT", "KEY", "SERVER_NAME"))
    return Tls(ca, cert, key, name) if ca else None


def _tls_context(tls: Tls) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.set_alpn_protocols(["h2"])
    try:
        context.load_verify_locations(tls.ca)
        if tls.cert:
            context.load_cert_chain(tls.cert, tls.key)
    except OSError as error:
        raise InvalidError(f"cannot load {tls}: {error}; check the files") from error
    return context
