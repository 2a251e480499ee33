"""Ray's token authentication and TLS, which protect all traffic between actors."""

import contextlib
import functools
import ipaddress
import logging
import os
import secrets
import tempfile
from pathlib import Path

from agentraft_ray._files.private_files import private_folder
from agentraft_ray.errors import InvalidConfig

_log = logging.getLogger("agentraft_ray")


def ensure_private_token() -> None:
    """Make Ray's default token file private, creating it if a new local Ray would do so.

    Ray would create the file readable by all users, who could then run code on the cluster.

    Raises:
        InvalidConfig: Others can read the file, and its permissions cannot be changed.
    """
    is_supplied = os.environ.get("RAY_AUTH_TOKEN") or os.environ.get("RAY_AUTH_TOKEN_PATH")
    if is_supplied or os.environ.get("RAY_AUTH_MODE", "token").lower() != "token":
        return
    path = private_folder(Path.home() / ".ray") / "auth_token"
    if not path.exists():
        with tempfile.NamedTemporaryFile(dir=path.parent, buffering=0) as file:
            file.write(secrets.token_hex(32).encode())
            # Concurrent programs must all see the same, complete token.
            with contextlib.suppress(FileExistsError):
                path.hardlink_to(file.name)
    elif path.stat().st_mode & 0o077:
        try:
            path.chmod(0o600)
        except OSError as error:
            raise InvalidConfig(
                f"Ray's token must be private, because it lets anyone run code, got {path}, which "
                f"others can read ({error.strerror}). Replace the file, or set RAY_AUTH_TOKEN."
            ) from None


def private_temp_directory() -> Path:
    """Return a directory for the files of a local Ray, whose logs quote the errors of steps.

    Every process of Ray opens that directory to all users, so its parent must be private. The path
    is short, because it contains Ray's sockets.

    Raises:
        InvalidConfig: Another user has taken the parent directory.
    """
    shared = Path(os.environ.get("RAY_TMPDIR") or os.environ.get("TMPDIR") or "/tmp")  # noqa: S108 - as in Ray
    return private_folder(shared.absolute() / f"ray-{os.geteuid()}", alone=True) / "ray"


@functools.cache
def warn_if_unprotected(address: str, *, has_token: bool) -> None:
    """Warn once if the joined Ray cluster is not on loopback and lacks a token or TLS."""
    with contextlib.suppress(ValueError):  # The host is a name.
        host = address.rpartition(":")[0].strip("[]")
        if host == "localhost" or ipaddress.ip_address(host).is_loopback:
            return
    if not has_token:
        _log.warning(
            "The Ray cluster at %s is used without token authentication, so anyone who can reach "
            "it may be able to run code and read its secrets. Set RAY_AUTH_MODE=token and the same "
            "RAY_AUTH_TOKEN on every node.",
            address,
        )
    if os.environ.get("RAY_USE_TLS", "").lower() not in {"1", "true"}:
        _log.warning(
            "The Ray cluster at %s does not use TLS, so tasks, outputs and secrets cross the "
            "network unencrypted. Set RAY_USE_TLS=1, RAY_TLS_SERVER_CERT, RAY_TLS_SERVER_KEY and "
            "RAY_TLS_CA_CERT on every node.",
            address,
        )
