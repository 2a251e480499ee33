"""The command line of bubblewrap, which confines a command to the paths that it is given.

The sandbox starts with an empty root, so a path that nobody has listed does not exist in it.
"""

import functools
import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Literal, NamedTuple

from agentraft_ray._util.state_directory import user_directory

_SYSTEM = ("usr", "bin", "sbin", "lib", "lib32", "lib64", "libx32", "nix/store")
# The rest of /etc may hold credentials, such as those of a package index.
_SETTINGS = (
    *("alternatives", "ld.so.*", "passwd", "group", "nsswitch.conf", "hosts", "host.conf"),
    *("protocols", "services", "localtime", "timezone", "locale.alias", "os-release", "*_version"),
    *("mime.types", "magic", "fonts", "terminfo", "ssl/certs", "ssl/cert.pem", "ssl/openssl.cnf"),
    *("ca-certificates", "pki/ca-trust", "pki/tls/certs", "pki/tls/openssl.cnf", "crypto-policies"),
    *("python3*", "perl", "php", "java*", "R", "texmf", "maven/m2.conf", "maven/logging"),
)
_SYSTEM_NAMES = frozenset({"bin", "sbin", "lib", "lib64", "libexec", "share", "include", "local"})
_MAX_LINKS = 40  # as in Linux
_PROBE_TIMEOUT_S = 60.0
_working: set[str] = set()  # A failure is not cached, because the user may repair it.
_APPARMOR_ERROR = re.compile(r"RTM_NEW(ADDR|LINK)|setting up [ug]id map: Permission denied")
_APPARMOR_REMEDY = (
    "AppArmor causes this on Ubuntu until bubblewrap has a profile. To add one, run as root: "
    "apt install apparmor-profiles && "
    "cp /usr/share/apparmor/extra-profiles/bwrap-userns-restrict /etc/apparmor.d/ && "
    "apparmor_parser -r /etc/apparmor.d/bwrap-userns-restrict"
)


class Mount(NamedTuple):
    """One path in the sandbox. `source` is a path on the host, or the target of a link."""

    kind: Literal["--ro-bind", "--bind", "--tmp-overlay", "--tmpfs", "--symlink"]
    source: str
    target: Path


def find_sandbox_problem() -> str:
    """Return the reason why bubblewrap cannot run here, or "" if it can."""
    program = shutil.which("bwrap")
    if program is None:
        return "bubblewrap is not installed (on Debian and Ubuntu: apt install bubblewrap)"
    if program in _working:
        return ""
    if not (problem := _probe(())):
        _working.add(program)
    return problem


@functools.lru_cache(maxsize=1_024)
def can_overlay(directory: Path) -> bool:
    """Return True if the sandbox can show a directory whose changes it discards.

    That needs bubblewrap 0.11, and a kernel and a file system that allow it in a user namespace.
    """
    return not _probe([Mount("--tmp-overlay", str(directory), Path("/overlay"))])


def _probe(mounts: Iterable[Mount]) -> str:
    """Return the reason why a sandbox with these further mounts does not start, or ""."""
    probe = [*sandbox_command([*visible_paths(()), *mounts], Path("/")), "/bin/sh", "-c", ":"]
    try:
        ended = subprocess.run(  # noqa: S603
            probe, env={}, capture_output=True, text=True, timeout=_PROBE_TIMEOUT_S, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        return f"bubblewrap cannot start ({error})"
    if not ended.returncode:
        return ""
    remedy = f". {_APPARMOR_REMEDY}" if _APPARMOR_ERROR.search(ended.stderr) else ""
    return f"bubblewrap cannot create its namespaces here ({ended.stderr.strip()[:300]}{remedy})"


def sandbox_command(
    mounts: Iterable[Mount], directory: Path, *, network: bool = False, status_fd: int | None = None
) -> list[str]:
    """Return the words that precede a command to confine it.

    Start them with `start_new_session=True`, so that the command cannot type into the terminal.
    bubblewrap's own option for that would take the sandbox out of its caller's process group.
    """
    words = [shutil.which("bwrap") or "bwrap", "--unshare-all", "--die-with-parent"]
    words += ["--cap-drop", "ALL", "--dev", "/dev", "--proc", "/proc"]
    if network:
        words.append("--share-net")
    if status_fd is not None:
        words += ["--json-status-fd", str(status_fd)]
    # A parent would cover a path that was mounted before it. Of equal paths, the last one wins.
    latest = {mount.target: mount for mount in mounts}
    for kind, source, target in sorted(latest.values(), key=lambda it: len(it.target.parts)):
        if kind == "--tmp-overlay":
            words += ["--overlay-src", source, kind, str(target)]
        else:
            words += [kind, str(target)] if kind == "--tmpfs" else [kind, source, str(target)]
    return [*words, "--remount-ro", "/", "--chdir", str(directory), "--"]


def memory_paths(mounts: Iterable[Mount]) -> list[Path]:
    """Return one path for each file system of a sandbox that keeps its files in memory."""
    kinds = {mount.target: mount.kind for mount in mounts}
    # The writes to all overlays go to one file system.
    overlays = [target for target, kind in kinds.items() if kind == "--tmp-overlay"]
    empty = [target for target, kind in kinds.items() if kind == "--tmpfs"]
    return [Path("/dev"), *empty, *overlays[:1]]


def home_directory() -> Path:
    """Return the path of the user's home directory, which is empty in the sandbox."""
    home = Path(os.path.expanduser("~"))
    is_own = home.is_absolute() and home.is_dir() and not _is_system_directory(home)
    return home if is_own else Path("/home/sandbox")


def private_directories() -> list[Path]:
    """Return the directories that hold the user's own files, and are never shown as a tool."""
    found = [home_directory(), Path(tempfile.gettempdir()), Path("/usr/src"), Path.cwd()]
    return [path.resolve() for path in found if not _is_system_directory(path)]


def visible_paths(
    tools: Iterable[Path],
    *,
    read: Iterable[Path] = (),
    write: Iterable[Path] = (),
    network: bool = False,
) -> list[Mount]:
    """Return the mounts of the system's programs, of `tools`, and of the paths that a user grants.

    Paths that do not exist are left out.
    """
    settings = (*_SETTINGS, "resolv.conf", "gai.conf") if network else _SETTINGS
    system = [Path("/", name) for name in _SYSTEM]
    system += [path for pattern in settings for path in Path("/etc").glob(pattern)]
    private = private_directories()
    links: dict[Path, str] = {}
    trees = set(_resolve_all(system, links))
    trees.update(
        tool
        for tool in _resolve_all(tools, links)
        if not any(directory.is_relative_to(tool) for directory in private)
    )
    # A container's application often lies in /usr/src, with its settings and its store.
    empty = {Path("/tmp"), Path("/var/tmp"), home_directory().resolve()}  # noqa: S108
    empty.update(_resolve_all([home_directory()], links))
    empty.update(it for it in private if it.is_dir() and not trees.isdisjoint(it.parents))
    readable, writable = list(_resolve_all(read, links)), list(_resolve_all(write, links))
    granted = {*readable, *writable}
    empty = {path for path in empty if granted.isdisjoint(path.parents)}

    def is_shown(path: Path) -> bool:
        nearest = next((it for it in path.parents if it in trees or it in empty), None)
        return not granted.isdisjoint(path.parents) or (nearest in trees and nearest not in empty)

    stores = [path / ".agentraft" for path in (*granted, *private)]
    stores += filter(Path.is_absolute, [Path(os.environ.get("AGENTRAFT_HOME", ""))])
    stores.append(user_directory())
    return [
        *(Mount("--tmpfs", "", path) for path in sorted(empty)),
        *(Mount("--ro-bind", str(path), path) for path in sorted(trees) if not is_shown(path)),
        *(Mount("--symlink", to, path) for path, to in links.items() if not is_shown(path)),
        *(Mount("--ro-bind", str(path), path) for path in readable),
        *(Mount("--bind", str(path), path) for path in writable),
        *(Mount("--tmpfs", "", it) for it in _resolve_all(stores, {}) if is_shown(it)),
    ]


def _is_system_directory(path: Path) -> bool:
    in_system = len(path.parts) == 1 or path.parts[1] in _SYSTEM
    return in_system and _SYSTEM_NAMES.issuperset(path.parts[2:])


def _resolve_all(paths: Iterable[Path], links: dict[Path, str]) -> Iterator[Path]:
    """Yield the real path of each path that exists, and add the links on its way to `links`."""
    for path in dict.fromkeys(paths):
        if not os.path.exists(path):
            continue
        real = Path("/")
        waiting = list(reversed(path.absolute().parts))
        followed = 0
        while waiting and followed <= _MAX_LINKS:
            name = waiting.pop()
            step = real.parent if name == ".." else real / name
            if step.is_symlink():
                links[step] = os.readlink(step)
                waiting += reversed(Path(links[step]).parts)
                followed += 1
            else:
                real = step
        yield real
