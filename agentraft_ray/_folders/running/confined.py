"""Running a command in the sandbox, where a working copy takes the place of its original."""

import os
import re
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path

from agentraft_ray._folders.running import toolchains
from agentraft_ray._folders.running.access import CERTIFICATE_VARIABLES, Access
from agentraft_ray._folders.running.dependencies import (
    enclosing_dependency,
    find_dependencies,
    is_environment,
    lending,
    lending_variables,
)
from agentraft_ray._folders.running.processes import run_process, wait_for_exit
from agentraft_ray._folders.running.sandbox import (
    Mount,
    can_overlay,
    home_directory,
    memory_paths,
    sandbox_command,
    visible_paths,
)
from agentraft_ray._folders.value import rules_of
from agentraft_ray._folders.working_copy import WorkingCopy
from agentraft_ray.errors import InvalidConfig

NOT_FOUND = 127  # the exit code of a shell for a missing program

_EXIT_TIMEOUT_S = 10.0
_NODE_CACHES = (".cache", ".tmp", ".vite", ".vite-temp")
_MAX_PACKAGE_MOUNTS = 1_500  # bubblewrap takes 9,000 arguments.


def run_confined(
    copy: WorkingCopy,
    command: Sequence[str],
    access: Access,
    *,
    timeout_s: float,
    is_over: Callable[[], bool],
    is_setup: bool,
) -> tuple[int | None, str]:
    """Return the exit code and the output of a command. See `run_process`."""
    original = copy.original
    program = toolchains.find_program(command[0], original)
    # `setup` installs the dependencies, so it must not find lent ones in their place.
    wanted = [] if is_setup else find_dependencies(copy.folder)
    mounts = _host_mounts(copy, command, program, access, wanted)
    inside = [mount for mount in mounts if mount.target.is_relative_to(original)]
    mounts = [mount for mount in mounts if mount not in inside]
    tools = (
        [program] if is_setup and program else [it.target for it in inside if it.kind != "--tmpfs"]
    )
    for tool in tools:
        if tool.is_relative_to(original) and (path := enclosing_dependency(copy.folder, tool)):
            wanted.append(path)
    readable, writable = (_relative_paths(it, original) for it in (access.read, access.write))

    granted = set(readable).difference(wanted).union(writable)

    def create_mount_point(path: str) -> None:
        if (original / path).is_dir():
            (copy.path / path).mkdir()
        elif path in granted:
            (copy.path / path).touch()
        else:  # A build may write such a file again.
            with (copy.path / path).open("xb") as file:
                file.write((original / path).read_bytes())

    place = original if _can_mount(original, mounts) else copy.path
    mounts.append(Mount("--bind", str(copy.path), place))
    # A prompt may have given the model the path of the copy.
    if _is_in_memory(copy.path, mounts):
        mounts.append(Mount("--symlink", str(place), copy.path))
    elif not copy.path.is_relative_to(place):  # The user has granted the temporary directory.
        mounts.append(Mount("--bind", str(copy.path), copy.path))
    wanted = [path for path in (*wanted, *readable, *writable) if (original / path).exists()]
    with lending(copy.path, wanted, create_mount_point) as lent:
        for path in lent:
            if path in granted:
                kind = "--bind" if path in writable else "--ro-bind"
                mounts.append(Mount(kind, str(original / path), place / path))  # type: ignore[arg-type]
            elif (original / path).is_dir():
                room = _MAX_PACKAGE_MOUNTS - len(mounts)
                mounts += _lend_directory(original / path, place / path, room)
            # Stores stay hidden below a lent path, and `write=` applies there too.
            below = (it for it in inside if original / path in it.target.parents)
            mounts += [it for it in below if it.kind in ("--tmpfs", "--bind")]
        variables = lending_variables(lent) | access.variables(command[0], place)
        return _run(
            command,
            mounts,
            place,
            variables,
            network=access.network,
            timeout_s=timeout_s,
            is_over=is_over,
        )


def _lend_directory(source: Path, target: Path, max_mounts: int) -> list[Mount]:
    """Return the mounts of installed packages. No write reaches the user's directory."""
    is_node = source.name == "node_modules"
    if can_overlay(source):
        mounts = [Mount("--tmp-overlay", str(source), target)]
    elif is_node and len(entries := list(source.iterdir())) <= max_mounts:
        # Tools create their caches beside the packages, so that directory must be writable.
        mounts = [Mount("--tmpfs", "", target)]
        for entry in entries:
            if entry.is_symlink():
                mounts.append(Mount("--symlink", os.readlink(entry), target / entry.name))
            else:
                mounts.append(Mount("--ro-bind", str(entry), target / entry.name))
    else:
        mounts = [Mount("--ro-bind", str(source), target)]
    # The existing caches hold builds of the original files.
    caches = [name for name in _NODE_CACHES if is_node and (source / name).is_dir()]
    return mounts + [Mount("--tmpfs", "", target / name) for name in caches]


def granted_paths(paths: Sequence[str], original: Path) -> list[Path]:
    """Return the paths of `read=` or `write=`. A relative one lies in the original directory."""
    return [Path(os.path.abspath(original / os.path.expanduser(path))) for path in paths]


def _relative_paths(paths: Sequence[str], original: Path) -> list[str]:
    granted = granted_paths(paths, original)
    return [str(path.relative_to(original)) for path in granted if original in path.parents]


def _host_mounts(
    copy: WorkingCopy,
    command: Sequence[str],
    program: Path | None,
    access: Access,
    dependencies: Sequence[str],
) -> list[Mount]:
    original = copy.original
    directories = [*map(Path, toolchains.search_path())]
    directories += [original / path / "bin" for path in dependencies]
    depth = rules_of(copy.folder).prefix.count(b"/")  # The number of parents in its repository.
    shared = [parent / ".venv" for parent in original.parents[:depth]]
    directories += [path / "bin" for path in shared if is_environment(path)]
    if java := os.environ.get("JAVA_HOME"):
        directories.append(Path(java, "bin"))
    # A model may have written a program of the folder, so the original must not decide for it.
    is_own = program is not None and program.is_relative_to(original)
    if program is not None and is_own and not enclosing_dependency(copy.folder, program):
        program = None
    tools = toolchains.tool_paths(
        directories,
        [program] if program else [],
        original,
        _own_modules(copy.path) | _own_modules(original),
    )
    tools += toolchains.version_files(original)
    settings = list(toolchains.pytest_settings(original.parents[:depth]))
    tools += settings
    if program is not None and (script := toolchains.find_script(command)):
        tools.append(script)
    if access.network:
        tools += [Path(os.environ[it]) for it in CERTIFICATE_VARIABLES if os.environ.get(it)]
    else:  # With a network, a tool downloads what it lacks, and must be able to store it.
        tools += toolchains.package_caches()
    mounts = visible_paths(
        tools,
        read=granted_paths(access.read, original),
        write=granted_paths(access.write, original),
        network=access.network,
    )
    # pytest warns if it cannot write its cache beside its settings, and warnings may be errors.
    caches = sorted({file.with_name(".pytest_cache") for file in settings})
    return mounts + [Mount("--tmpfs", "", path) for path in caches if _is_in_memory(path, mounts)]


def _own_modules(root: Path) -> set[str]:
    patterns = ("*.py", "*/__init__.py", "src/*.py", "src/*/__init__.py")
    files = (file for pattern in patterns for file in root.glob(pattern))
    return {file.parent.name if file.name == "__init__.py" else file.stem for file in files}


def _can_mount(original: Path, mounts: Sequence[Mount]) -> bool:
    """Return False for another node's path that would have to be created in a host's directory."""
    if original.is_dir():
        return original == original.resolve()
    return _is_in_memory(original, mounts)


def _is_in_memory(path: Path, mounts: Sequence[Mount]) -> bool:
    """Return whether bubblewrap can create a path without touching a directory of the host."""
    above = [mount for mount in reversed(mounts) if path.is_relative_to(mount.target)]
    return not above or max(above, key=lambda mount: len(mount.target.parts)).kind == "--tmpfs"


def _run(
    command: Sequence[str],
    mounts: Sequence[Mount],
    place: Path,
    variables: dict[str, str],
    *,
    network: bool,
    timeout_s: float,
    is_over: Callable[[], bool],
) -> tuple[int | None, str]:
    variables = {"HOME": str(home_directory()), **variables}
    if not network:
        variables["CARGO_NET_OFFLINE"] = "true"
    with tempfile.TemporaryFile() as status:
        words = sandbox_command(mounts, place, network=network, status_fd=status.fileno())
        try:
            code, output = run_process(
                [*words, *command],
                directory=Path("/"),
                variables=variables,
                timeout_s=timeout_s,
                is_over=is_over,
                pass_fds=[status.fileno()],
                memory_paths=memory_paths(mounts),
            )
        finally:
            status.seek(0)
            report = status.read().decode()
            # The sandbox's first process ends only after all others, even those of a daemon.
            if first := re.search(r'"child-pid": (\d+)', report):
                wait_for_exit(int(first[1]), _EXIT_TIMEOUT_S)
    if code == 1 and '"exit-code"' not in report:  # The command has not started.
        if output.startswith("bwrap: execvp "):
            return NOT_FOUND, output.removeprefix("bwrap: execvp ")
        raise InvalidConfig(f"The sandbox must start, got {output.strip()[:500]!r}.")
    return code, output
