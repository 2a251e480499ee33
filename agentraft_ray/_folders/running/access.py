"""The options that decide what a command can reach."""

import os
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

from agentraft_ray._folders.running import toolchains
from agentraft_ray.errors import InvalidConfig

Words = Sequence[str | os.PathLike[str]]

_INHERITED = ("USER", "LANG", "LC_ALL", "TZ", *toolchains.VARIABLES)
CERTIFICATE_VARIABLES = (
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
    "REQUESTS_CA_BUNDLE",
    "NODE_EXTRA_CA_CERTS",
)


@dataclass(frozen=True, kw_only=True)
class Access:
    """The variables, paths and network of a command. See the arguments of `run_command`."""

    env: tuple[str, ...] = ()
    read: tuple[str, ...] = ()
    write: tuple[str, ...] = ()
    network: bool = False
    sandbox: bool = True

    @classmethod
    def checked(
        cls, *, env: Sequence[str], read: Words, write: Words, network: bool, sandbox: bool
    ) -> Self:
        """Return the access for a user's arguments, or raise InvalidConfig."""
        names = checked_list("env", env, "['INDEX_TOKEN']")
        if isinstance(env, dict) or any("=" in name for name in names):
            raise InvalidConfig(
                "env must list only the names of variables, got values too. To set a value, start "
                "the command with ['env', 'NAME=value']."
            )
        for name, value in (("network", network), ("sandbox", sandbox)):
            if not isinstance(value, bool):
                raise InvalidConfig(f"{name} must be True or False, got {value!r}.")
        return cls(
            env=names,
            read=checked_list("read", read, "['~/datasets']"),
            write=checked_list("write", write, "['~/.cache/pip']"),
            network=network,
            sandbox=sandbox,
        )

    def variables(self, program: str, original: Path) -> dict[str, str]:
        """Return the environment of a command, apart from its home and temporary directories."""
        names = (*_INHERITED, *(CERTIFICATE_VARIABLES if self.network else ()), *self.env)
        variables = {
            # Python would overlook a second edit of the same size within one second.
            "PYTHONDONTWRITEBYTECODE": "1",
            **{name: os.environ[name] for name in names if name in os.environ},
            "PATH": os.pathsep.join(toolchains.search_path()),
        }
        return toolchains.with_project_sources(variables, program, original)


def checked_command(command: Words, name: str = "A command") -> tuple[str, ...]:
    """Return the words of a command, or raise InvalidConfig."""
    words = checked_list(name, command, "['pytest', '-q']")
    if not words or not words[0]:
        raise InvalidConfig(f"{name} must start with a program, got {command!r}.")
    return words


def checked_list(name: str, items: Any, example: str) -> tuple[str, ...]:
    """Return a list of texts or paths as texts, or raise InvalidConfig."""
    if isinstance(items, Iterable) and not isinstance(items, str | bytes):
        items = list(items)
        if all(isinstance(item, str | os.PathLike) for item in items):
            return tuple(map(os.fspath, items))
    raise InvalidConfig(f"{name} must be a list of strings such as {example}, got {items!r:.200}.")
