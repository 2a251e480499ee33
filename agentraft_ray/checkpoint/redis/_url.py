"""Parsing and redaction of store URLs.

Unknown options are rejected, because they could override the client's timeouts and retries.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, cast
from urllib.parse import parse_qsl, unquote, urlsplit

from agentraft_ray.errors import InvalidConfig

# Matches the query options whose values may be secret.
_OPTION = re.compile(
    r"([?&](?!(?:db|client_name|username|sentinel_username|ssl_\w+)=)[^=&]*=)[^&]*"
)
_FORMS = (
    "redis://[user:password@]host[:port][/db], rediss:// for TLS, unix:///path, "
    "redis+sentinel://host:port,host:port/service[/db], redis+cluster://host:port,host:port "
    "(rediss+... for TLS)"
)
_SCHEME = re.compile(r"(rediss?)(?:\+(sentinel|cluster))?|unix")
_HOST = re.compile(r"(\[[0-9A-Fa-f:.%]+\]|[^\[\]:/@,\s]+)(?::(\d{1,5}))?")
_MAX_DB = 2**31 - 1
_LOGIN_OPTIONS = {
    "username",
    "password",
    "sentinel_username",
    "sentinel_password",
    "client_name",
    "db",
}
TLS_FILES = {"ssl_ca_certs", "ssl_certfile", "ssl_keyfile"}
_TLS_OPTIONS = TLS_FILES | {"ssl_cert_reqs", "ssl_check_hostname"}
_CERT_REQS = ("required", "optional", "none")


@dataclass(frozen=True, slots=True)
class Target:
    """A parsed store URL.

    `hosts` lists the server, the sentinels or some cluster nodes. `path` is set for a Unix socket.
    """

    kind: Literal["single", "sentinel", "cluster"]
    url: str  # The passwords are masked, so this URL is safe to display.
    hosts: tuple[tuple[str, int], ...] = ()
    path: str = ""
    service: str = ""
    db: int = 0
    login: Mapping[str, str] = field(default_factory=dict, repr=False)
    sentinel_login: Mapping[str, str] = field(default_factory=dict, repr=False)
    tls: Mapping[str, Any] | None = None

    def __str__(self) -> str:
        return self.url


def redact(url: str) -> str:
    """Return a URL with its passwords masked, even if the URL is malformed."""
    scheme, mark, rest = url.partition("://")
    if not mark:
        if "@" in url:
            return f"***{url[url.rindex('@') :]}"
        if "pass" in url.lower():
            return "***"
        return url
    credentials, at, address = rest.rpartition("@")
    if at:
        user, colon, _ = credentials.partition(":")
        rest = (f"{user}:***" if colon else "***") + at + address
    return f"{scheme}://" + _OPTION.sub(r"\1***", rest)


def parse_url(url: str) -> Target:
    """Parse a store URL.

    The user name, password and path must be percent-encoded. The query string accepts these
    options:

    - `db`, `client_name`, `username` and `password`.
    - `sentinel_username` and `sentinel_password`.
    - For TLS: the paths `ssl_ca_certs`, `ssl_certfile` and `ssl_keyfile`, `ssl_cert_reqs`
      (required, optional or none) and `ssl_check_hostname` (true or false).

    Raises:
        InvalidConfig: The URL is invalid. The message never contains a password.
    """
    shown = redact(url)
    scheme, _, rest = url.partition("://")
    match = _SCHEME.fullmatch(scheme)
    if match is None or not rest:
        raise InvalidConfig(f"Store URL {shown!r} must have one of these forms: {_FORMS}")
    try:
        parts = urlsplit(url)
    except ValueError as error:
        raise InvalidConfig(
            f"Store URL {shown!r} is malformed ({error}). Use one of these forms: {_FORMS}"
        ) from None
    if parts.fragment or "#" in url:
        raise InvalidConfig(
            f"Store URL {shown!r} must not contain '#'. In a password, write it as %23."
        )
    if "@" in parts.path + parts.query:
        raise InvalidConfig(
            f"Store URL {shown!r} has an @ after its host. Percent-encode the user name, password "
            "and path (/ is %2F, @ is %40)."
        )
    options = _options(shown, parts.query)
    tls = _tls(shown, options, wanted=match[1] == "rediss")
    login: dict[str, str] = {
        name: options[name] for name in ("username", "password", "client_name") if name in options
    }
    credentials, _, address = parts.netloc.rpartition("@")
    if credentials:
        user, _, password = credentials.partition(":")
        login |= {
            name: unquote(text)
            for name, text in (("username", user), ("password", password))
            if text
        }

    if scheme == "unix":
        if address or not parts.path:
            raise InvalidConfig(
                f"Store URL {shown!r} needs three slashes and an absolute path: "
                "unix:///path/to/socket"
            )
        return Target(
            "single",
            shown,
            path=unquote(parts.path),
            db=_db(shown, options.get("db", "0")),
            login=login,
        )
    kind = cast("Literal['single', 'sentinel', 'cluster']", match[2] or "single")
    hosts = _hosts(shown, address, 26379 if kind == "sentinel" else 6379)
    segments = [unquote(segment) for segment in parts.path.split("/") if segment]
    service = segments.pop(0) if kind == "sentinel" and segments else ""
    database = _db(shown, options.get("db") or (segments.pop(0) if segments else "0"))
    if segments:
        raise InvalidConfig(
            f"Store URL {shown!r} has too many path segments. Use one of these forms: {_FORMS}"
        )
    if kind == "sentinel" and not service:
        raise InvalidConfig(
            f"Store URL {shown!r} must include the Sentinel service name: "
            "redis+sentinel://host:port,host:port/service"
        )
    if kind == "cluster" and database:
        raise InvalidConfig(
            f"Store URL {shown!r} selects db {database}, but a Redis Cluster has only db 0."
        )
    if kind == "single" and len(hosts) > 1:
        raise InvalidConfig(
            f"Store URL {shown!r} has several hosts. Use redis+sentinel:// or redis+cluster://."
        )
    sentinel_login = {
        name: options[f"sentinel_{name}"]
        for name in ("username", "password")
        if f"sentinel_{name}" in options
    }
    return Target(kind, shown, hosts, "", service, database, login, sentinel_login, tls)


def _options(shown: str, query: str) -> dict[str, str]:
    options = dict(parse_qsl(query, keep_blank_values=True))
    unknown = sorted(set(options) - _LOGIN_OPTIONS - _TLS_OPTIONS)
    if unknown:
        known = ", ".join(sorted(_LOGIN_OPTIONS | _TLS_OPTIONS))
        raise InvalidConfig(
            f"Store URL {shown!r} has the unknown option {unknown[0]!r}. Valid options are: "
            f"{known}."
        )
    return options


def _tls(shown: str, options: dict[str, str], *, wanted: bool) -> dict[str, Any] | None:
    found: dict[str, Any] = {name: value for name, value in options.items() if name in _TLS_OPTIONS}
    if not wanted:
        if found:
            raise InvalidConfig(
                f"Store URL {shown!r} has the TLS option {min(found)!r} but does not use TLS. "
                "Change its scheme to rediss."
            )
        return None
    if found.get("ssl_cert_reqs", "required") not in _CERT_REQS:
        raise InvalidConfig(
            f"Store URL {shown!r}: ssl_cert_reqs must be one of {', '.join(_CERT_REQS)}."
        )
    check = found.get("ssl_check_hostname", "true").lower()
    if check not in ("true", "false"):
        raise InvalidConfig(f"Store URL {shown!r}: ssl_check_hostname must be true or false.")
    # Without a certificate there is no host name to check, and Python's ssl module rejects that
    # combination.
    found["ssl_check_hostname"] = check == "true" and found.get("ssl_cert_reqs") != "none"
    return found


def _hosts(shown: str, address: str, default_port: int) -> tuple[tuple[str, int], ...]:
    hosts = []
    for text in address.split(","):
        match = _HOST.fullmatch(text)
        port = int(match[2] or default_port) if match else 0
        if match is None or not 0 < port < 2**16:
            raise InvalidConfig(
                f"Store URL {shown!r} has an invalid host or port. Use one of these forms: {_FORMS}"
            )
        hosts.append((unquote(match[1]).strip("[]"), port))
    return tuple(hosts)


def _db(shown: str, text: str) -> int:
    if not text.isascii() or not text.isdigit() or int(text) > _MAX_DB:
        raise InvalidConfig(f"Store URL {shown!r}: db must be a non-negative integer.")
    return int(text)
