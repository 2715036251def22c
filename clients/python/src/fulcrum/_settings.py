"""The addresses and credentials of a client, from the arguments of `connect` and the environment."""

import logging
import os
import re
import ssl
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from fulcrum.errors import InvalidError

DEFAULT_ROUTER = "127.0.0.1:7400"
ADDRESS = re.compile(r"(?P<scheme>https?://)?\[?(?P<host>[^/\],]+)]?:(?P<port>\d{1,5})")
LOOPBACK_HOST = re.compile(r"localhost|127(\.\d+){3}|::1")
PORT_MAX = 65535
TOKEN = re.compile(r"[!-~]+")
SECRET = re.compile(r"fulcrum_\w+_[0-9a-f]{32}|-----BEGIN")

File = str | os.PathLike[str]
log = logging.getLogger("fulcrum")


class Address(NamedTuple):
    host: str
    port: int


@dataclass(frozen=True)
class Tls:
    """PEM files for encrypted connections. The client reads them again for a new connection if they have changed."""

    ca: File
    """The authority that signed the routers' certificates."""
    cert: File | None = None
    """The client's certificate."""
    key: File | None = None
    """The private key of `cert`."""
    server_name: str | None = None
    """The name in the routers' certificates. Default: the host of each address."""


class Credentials:
    """The current token and certificates. If a source fails, its last contents stay in use.

    A file can be half written, and a forked child may lack the right to read it.
    """

    def __init__(self, tls: Tls | None, token: str | Callable[[], str], token_file: File | None) -> None:
        if not isinstance(tls, Tls | None):
            raise TypeError(f"`tls` must be fulcrum.Tls('ca.pem'), not {type(tls).__name__}")
        if not (isinstance(token, str) or callable(token)):
            raise TypeError(f"`token` must be str or a function, not {type(token).__name__}; or pass `token_file`")
        if token and token_file:
            raise InvalidError("`token` and `token_file` exclude each other; omit one")

        if not (token or token_file):
            token_file = os.environ.get("FULCRUM_TOKEN_FILE")
            token = os.environ.get("FULCRUM_TOKEN", "")
        self.has_token = bool(token or token_file)
        self._read_token = token if callable(token) else lambda: token
        if token_file:
            self._read_token = Path(token_file).absolute().read_text
        self._token = ""

        self.tls = tls or _tls_from_environment()
        self._context: ssl.SSLContext | None = None
        self._loaded_files: object = None

        # The errors of files quote their paths.
        if SECRET.search(f"{token_file} {self.tls}"):
            raise InvalidError("a token or PEM text is in place of a path; nothing was sent; pass the path of its file")

        # Wrong files fail at the start of a program. A function may not work yet.
        self.context()
        if not callable(token):
            self.token()

    def token(self) -> str:
        """The token for a new call. Empty if the client has none."""
        if not self.has_token:
            return ""
        try:
            token = self._read_token().strip()
            if not TOKEN.fullmatch(token):
                raise ValueError("it is not one word of ASCII characters")
            self._token = token
        except Exception as error:
            if not self._token:
                raise InvalidError(f"cannot read the token ({error}); nothing was sent; check its source") from error
        return self._token

    def context(self) -> ssl.SSLContext | None:
        """The TLS settings for a new connection."""
        tls = self.tls
        if not tls:
            return None
        try:
            files = [Path(path).read_bytes() for path in (tls.ca, tls.cert, tls.key) if path]
            if files != self._loaded_files:
                self._context = _load(tls)
                self._loaded_files = files
        except OSError as error:
            if not self._context:
                raise InvalidError(f"cannot load {tls}: {error}; check the files") from error
            log.warning("cannot load %s again: %s; the previous certificates stay in use", tls, error)
        return self._context


def _load(tls: Tls) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.set_alpn_protocols(["h2"])
    # As in the servers, a trusted intermediate authority needs no root.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    context.load_verify_locations(tls.ca)
    if tls.cert:
        context.load_cert_chain(tls.cert, tls.key)
    return context


def _tls_from_environment() -> Tls | None:
    ca, *others = (os.environ.get(f"FULCRUM_TLS_{name}") or None for name in ("CA", "CERT", "KEY", "SERVER_NAME"))
    if ca:
        return Tls(ca, *others)
    if any(others):
        raise InvalidError("the variables FULCRUM_TLS_* have no effect without FULCRUM_TLS_CA; set it, or unset them")
    return None


def addresses_of(routers: str | Sequence[str] | None, credentials: Credentials, token_in_clear: bool) -> list[Address]:
    if routers is None:
        routers = os.environ.get("FULCRUM_ROUTER", "").strip() or DEFAULT_ROUTER
    if isinstance(routers, str):
        routers = routers.split(",")

    addresses = [_parse_address(str(address), credentials.tls) for address in routers]
    if not addresses:
        raise InvalidError("the list of routers is empty; pass for example ['127.0.0.1:7400'], or None for the default")

    is_private = credentials.tls or all(LOOPBACK_HOST.fullmatch(host) for host, _ in addresses)
    if credentials.has_token and not (is_private or token_in_clear):
        raise InvalidError("the token would be sent without encryption; pass `tls`, or `token_in_clear=True`")
    return list(dict.fromkeys(addresses))


def _parse_address(address: str, tls: Tls | None) -> Address:
    parts = ADDRESS.fullmatch(address.strip())
    if not parts or int(parts["port"]) > PORT_MAX:
        raise InvalidError(f"the router address '{address}' lacks a host or port; use for example 127.0.0.1:7400")
    if not tls and parts["scheme"] == "https://":
        raise InvalidError("an https address needs certificates; pass `tls`")
    if tls and parts["scheme"] == "http://":
        raise InvalidError("an http address contradicts the TLS settings; use https, or no scheme")
    return Address(parts["host"], int(parts["port"]))
