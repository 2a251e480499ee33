"""The paths that installed programs need, such as an interpreter's libraries.

A tool often lies in the home directory, beside credentials. So its installation is recognized by
its layout. Only the host's files are inspected, because a model writes those of a working copy.
"""

import ast
import contextlib
import os
import re
import shutil
import sys
from collections.abc import Collection, Iterable, Iterator, Sequence
from pathlib import Path

from agentraft_ray._folders.running.sandbox import home_directory, private_directories

VARIABLES = (
    *("VIRTUAL_ENV", "CONDA_PREFIX", "PYENV_ROOT", "PYENV_VERSION", "RBENV_ROOT", "RBENV_VERSION"),
    *("ASDF_DATA_DIR", "CARGO_HOME", "RUSTUP_HOME", "RUSTUP_TOOLCHAIN", "GOROOT", "GOPATH"),
    "JAVA_HOME",
)
"""The variables that locate a toolchain. None holds a secret."""

# A directory with one of these entries holds an installation, and nothing else.
_INSTALLATION_MARKS = (
    "pyvenv.cfg",
    "conda-meta",
    "include/node",
    "lib/rustlib",
    "pkg/tool",
    "lib/jvm.cfg",
)
_INSTALLATION_SETTINGS = frozenset({"pip.conf", "etc", "var", "envs", "pkgs"})
PYTEST_FILES = ("conftest.py", "pytest.ini", ".pytest.ini", "pytest.toml", ".pytest.toml")
_SHARED_SETTINGS = ("pyproject.toml", "setup.cfg", "tox.ini")
_PYTEST_SECTION = re.compile(rb"(?m)^\[(tool[.:])?pytest\b")
_VERSION_FILES = (".python-version", ".tool-versions", ".ruby-version", "rust-toolchain.toml")
_INTERPRETERS = {
    ".py": r"(python|pypy)[\d.]*",
    ".sh": r"(ba|da|z)?sh",
    ".js": "node",
    ".mjs": "node",
    ".cjs": "node",
    ".rb": "ruby",
    ".pl": "perl",
}
_PYTHON_FLAGS = re.compile(r"-[BEIOPSsu]+")  # Another option might print the script.
_EDITABLE_MAPPING = re.compile(r"^MAPPING\b[^=\n]*= (\{.*\})$", re.MULTILINE)


def search_path() -> list[str]:
    """Return the directories of PATH, and last that of this interpreter's programs."""
    entries = [*os.get_exec_path(), os.path.dirname(sys.executable)]
    return list(dict.fromkeys(filter(os.path.isabs, entries)))


def find_program(name: str, directory: Path) -> Path | None:
    """Return the path of a command's program on this host. `directory` precedes a relative one."""
    wanted = os.path.normpath(directory / name) if "/" in name else name
    found = shutil.which(wanted, path=os.pathsep.join(search_path()))
    return None if found is None else Path(found)


def tool_paths(
    directories: Iterable[Path],
    programs: Iterable[Path],
    original: Path,
    own_modules: Collection[str],
) -> list[Path]:
    """Return the paths that some programs, and all programs in some directories, need.

    Args:
        directories: Directories of programs, like those of PATH.
        programs: Further programs.
        original: The directory in whose place the sandbox shows the working copy.
        own_modules: The Python modules of the working copy. An editable install of one of them is
            left out, so that a test cannot pass on another checkout.
    """
    search = _Search(original, own_modules)
    for directory in directories:
        search.add_directory(directory)
    for program in programs:
        search.add_program(program)
    return search.found


def is_installation(directory: Path) -> bool:
    """Return whether a directory is an environment, or holds an interpreter or a compiler."""
    return any(os.path.exists(f"{directory}/{mark}") for mark in _INSTALLATION_MARKS)


def package_caches() -> list[Path]:
    """Return the directories from which compilers read the packages that they have downloaded."""
    home = home_directory()
    cargo = Path(os.environ.get("CARGO_HOME") or home / ".cargo")
    go = Path(os.environ.get("GOPATH") or home / "go")
    return [cargo / "registry", cargo / "git", go / "pkg/mod", home / ".m2/repository"]


def version_files(directory: Path) -> list[Path]:
    """Return the files above a directory that select the version of a tool."""
    parents = {*directory.parents, home_directory()}
    return [parent / name for parent in parents for name in _VERSION_FILES]


def pytest_settings(directories: Iterable[Path]) -> Iterator[Path]:
    """Yield the files in some directories that pytest loads for the tests below them."""
    names = PYTEST_FILES + _SHARED_SETTINGS
    for file in (directory / name for directory in directories for name in names):
        is_shared = file.name in _SHARED_SETTINGS
        if file.is_file() and (not is_shared or _PYTEST_SECTION.search(file.read_bytes())):
            yield file


def find_script(command: Sequence[str]) -> Path | None:
    """Return the script of a command such as `python /checks/run.py`, if its path is absolute."""
    script = next((word for word in command[1:] if not _PYTHON_FLAGS.fullmatch(word)), "")
    interpreter = _INTERPRETERS.get(os.path.splitext(script)[1])
    if interpreter is None or not re.fullmatch(interpreter, os.path.basename(command[0])):
        return None
    return Path(script) if os.path.isabs(script) and os.path.isfile(script) else None


def editable_installs(prefix: Path) -> Iterator[Path]:
    """Yield the source directories and modules that a Python environment imports from outside."""
    for packages in prefix.glob("lib/python*/site-packages"):
        for name in _list(packages):
            if name.endswith(".pth"):
                lines = _read(packages / name).splitlines()
                yield from (Path(line) for line in lines if os.path.isabs(line))
            elif name.startswith("__editable__") and name.endswith("_finder.py"):
                for mapping in _EDITABLE_MAPPING.findall(_read(packages / name)):
                    for path in ast.literal_eval(mapping).values():
                        yield Path(path if os.path.isdir(path) else f"{path}.py")


def with_project_sources(variables: dict[str, str], program: str, original: Path) -> dict[str, str]:
    """Put a project's sources on PYTHONPATH if `pip install .` has installed a copy of them.

    Otherwise its tests would import that copy, which has none of a step's edits.
    """
    programs = filter(None, (find_program(name, original) for name in (program, "python")))
    prefixes = {original / ".venv", *(path.parent.parent for path in programs)}
    pattern = "lib/python*/site-packages/*.dist-info/direct_url.json"
    for text in (_read(file) for prefix in prefixes for file in prefix.glob(pattern)):
        if f'"{original.as_uri()}"' in text and not re.search(r'"editable": ?true', text):
            sources = original / "src" if (original / "src").is_dir() else original
            entries = filter(None, [variables.get("PYTHONPATH"), str(sources)])
            return variables | {"PYTHONPATH": os.pathsep.join(entries)}
    return variables


class _Search:
    def __init__(self, original: Path, own_modules: Collection[str]) -> None:
        self._original = original
        self.found: list[Path] = []
        self._own_modules = own_modules
        self._private = private_directories()
        self._seen: set[Path] = set()

    def add_directory(self, directory: Path) -> None:
        if not self._is_new(directory) or self._is_private(directory):
            return
        self.found.append(directory)
        if directory.name == "shims":  # pyenv, rbenv, asdf or mise, with all their versions
            self.found.append(directory.parent)
        elif directory.name == "bin":
            self._add_prefix(directory.parent)
        if directory.resolve().parent in (Path("/usr"), Path("/")):
            return
        # pipx, uv and npm link their programs into a directory of PATH.
        for name in _list(directory):
            if os.path.islink(f"{directory}/{name}"):
                self.add_program(directory / name)

    def add_program(self, program: Path) -> None:
        if not self._is_new(program) or not (program.is_file() and os.access(program, os.X_OK)):
            return
        self.found.append(program)
        real = program.resolve()
        for path in (program, real):
            if "node_modules" in path.parts:
                self.found.append(Path(*path.parts[: path.parts.index("node_modules") + 1]))
            elif path.parent.name in ("bin", "shims"):
                self.add_directory(path.parent)
        if real.name == "rustup":
            self.found.append(Path(os.environ.get("RUSTUP_HOME") or home_directory() / ".rustup"))
        if real.name == "uv":
            self.found.append(home_directory() / ".local/share/uv/python")
        with contextlib.suppress(OSError), real.open("rb") as file:
            if interpreter := re.match(rb"#! ?(/\S+)", file.readline(512)):
                self.add_program(Path(os.fsdecode(interpreter[1])))

    def _add_prefix(self, prefix: Path) -> None:
        if prefix.resolve() in (Path("/"), Path("/usr"), home_directory().resolve()):
            return
        self.found += [
            prefix / name for name in ("lib", "lib64", "libexec", "include", "pyvenv.cfg")
        ]
        # `python -m venv .` makes a project's directory an environment, as does `npm --prefix`.
        is_shared = (
            self._is_private(prefix) or (prefix / ".git").exists() or prefix.name == ".local"
        )
        if is_installation(prefix) and not is_shared:
            names = set(_list(prefix)) - _INSTALLATION_SETTINGS
            self.found += [prefix / name for name in names if not name.startswith(".")]
        for manager in ("rustup", "uv"):
            self.add_program(prefix / "bin" / manager)
        if base := re.search(r"^home = (/.*)$", _read(prefix / "pyvenv.cfg"), re.MULTILINE):
            self.add_directory(Path(base[1]))
        for source in editable_installs(prefix):
            self._add_modules(source)

    def _add_modules(self, source: Path) -> None:
        """Add the modules of an editable install, without the rest of its project."""
        if source.resolve().is_relative_to(self._original):
            self.found.append(source)  # The copy is there, but the path may lead through links.
            return
        if source.is_file() or (source / "__init__.py").exists():
            modules = [source]
        else:
            entries = [source / name for name in _list(source)]
            modules = [
                entry
                for entry in entries
                if source.name == "src" or entry.suffix == ".py" or (entry / "__init__.py").exists()
            ]
        self.found += [module for module in modules if module.stem not in self._own_modules]

    def _is_new(self, path: Path) -> bool:
        is_new = path not in self._seen
        self._seen.add(path)
        return is_new and os.path.exists(path)

    def _is_private(self, path: Path) -> bool:
        real = path.resolve()
        return any(directory.is_relative_to(real) for directory in self._private)


def _list(directory: Path) -> list[str]:
    try:
        return os.listdir(directory)
    except OSError:
        return []


def _read(file: Path) -> str:
    try:
        return file.read_text(errors="replace")
    except OSError:
        return ""
