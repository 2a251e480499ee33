"""The changes that would let a step pass its tests without repairing anything."""

import configparser
import json
import os
import re
import sys
import tomllib
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import PurePosixPath

from agentraft_ray._folders.capture import exact_pattern
from agentraft_ray._folders.entries import LINK, TreeEntry, is_file
from agentraft_ray._folders.rules import matching_paths
from agentraft_ray._folders.running.dependencies import find_dependencies
from agentraft_ray._folders.running.named_files import (
    find_named_files,
    find_settings,
    list_inner_commands,
    unittest_patterns,
    uses_make,
)
from agentraft_ray._folders.running.toolchains import PYTEST_FILES
from agentraft_ray._folders.value import Folder, entries_of, original_path

_USUAL_TESTS = (
    *("test/", "tests/", "__tests__/", "spec/", "test.*", "tests.py", "test_*.*", "*_test.*"),
    *("test-*.*js", "*-test.*js", "*.test.*", "*.spec.*[jt]s", "*.spec.[jt]sx"),
    *("*_spec.rb", "*.snap"),
)
# unittest's pattern also matches ordinary modules, such as `testimonials.py`.
_DEFINES_TESTS = re.compile(rb"\bdef (test|runTest|load_tests)|\bclass \w+\([^)]*Test")
# Test runners load these files without being told to, and each can skip or replace the tests.
_RUNNER_FILES = (
    *PYTEST_FILES,
    "tox.ini",
    *("noxfile.py", "sitecustomize.py", "usercustomize.py", "*.pyc", "*.dist-info/", "*.egg-info/"),
    *("jest.config.*", "vite.config.*", "vitest.config.*", "vitest.workspace.*", "ava.config.*"),
    ".mocharc*",
    *(".npmrc", ".rspec", ".cargo/", ".python-version", ".tool-versions", "rust-toolchain*"),
)
_MAKEFILES = ("GNUmakefile", "makefile", "Makefile")
_RUNNER_MODULES = frozenset(
    {"pytest", "_pytest", "pluggy", "iniconfig", "packaging", "pygments", "py"}
)
# Projects use these names themselves, and no runner imports the standard library's modules.
_HARMLESS_MODULES = frozenset({"test", "this", "antigravity"})


def find_misspelled_patterns(folder: Folder, patterns: Sequence[str]) -> list[str]:
    """Return the paths among `patterns` that match no file, or all patterns if none matches.

    A further pattern with a wildcard may be meant for new files, or for other projects.
    """
    protecting, _ = _split(patterns)
    unmatched = [it for it in protecting if not matching_paths([it], folder.paths())]
    return unmatched if unmatched == protecting else [it for it in unmatched if "*" not in it]


def find_protected_changes(
    before: Folder, after: Folder, patterns: Sequence[str], command: Sequence[str]
) -> list[str]:
    """Return the changed paths that `patterns` match, or that decide how the tests run.

    A pattern that starts with "!" allows a path, whatever protects it. Without any other pattern,
    the existing files with the usual names of tests are protected.
    """
    old, new = entries_of(before), entries_of(after)
    candidates = sorted({*before.changed, *after.changed})
    changed = [path for path in candidates if old.get(path) != new.get(path)]
    protecting, allowing = _split(patterns)
    named, has_make = _named_files(command, old, str(original_path(after)))
    runner_files = [*_RUNNER_FILES, *(_MAKEFILES if has_make else ())]
    guarded = changed if protecting else [path for path in changed if is_file(old.get(path))]
    protecting = protecting or _usual_tests(old, changed, command)
    found = {*matching_paths(protecting, guarded), *matching_paths(runner_files, changed)}
    found.update(named.intersection(changed))
    if added := [path for path in changed if path not in old]:
        tests = matching_paths(protecting, (path for path in old if path.endswith(".py")))
        found.update(_shadowing_modules(added, old, {*tests, *named}))
    found.update(path for path in changed if _changes_settings(path, old.get(path), new.get(path)))
    # A pattern for a directory does not match the link that has taken the directory's place.
    links = [path for path in changed if _is_link(old.get(path)) or _is_link(new.get(path))]
    found.update(it for it in links if matching_paths([*protecting, *runner_files], [f"{it}/-"]))
    return sorted(found.difference(matching_paths(allowing, found)))


def find_deleted_tests(
    folder: Folder, patterns: Sequence[str], command: Sequence[str]
) -> list[str]:
    """Return the captured files that `patterns` protect, and that a step has deleted or emptied."""
    entries = entries_of(folder)
    deleted = [
        path
        for path in folder.changed
        if _has_content(entries.base.get(path)) and not _has_content(entries.get(path))
    ]
    protecting, allowing = _split(patterns)
    tests = matching_paths(protecting or _usual_tests(entries.base, deleted, command), deleted)
    return sorted(set(tests).difference(matching_paths(allowing, deleted)))


def find_replaced_dependencies(folder: Folder) -> list[str]:
    """Return the installed packages in whose place the steps have put files of their own."""
    paths, changed = folder.paths(), set(folder.changed)
    found = []
    for dependency in find_dependencies(folder):
        inside = {path for path in paths if f"{path}/".startswith(f"{dependency}/")}
        if inside and inside <= changed:
            found.append(dependency)
    return found


def _usual_tests(
    entries: Mapping[str, TreeEntry], changed: Sequence[str], command: Sequence[str]
) -> list[str]:
    """Return the default patterns, with one for each module in which unittest finds tests."""
    modules = matching_paths(unittest_patterns(command), changed)
    tests = [
        path for path in modules if path in entries and _DEFINES_TESTS.search(entries[path].data)
    ]
    return [*_USUAL_TESTS, *map(exact_pattern, tests)]


def _split(patterns: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return the patterns that protect a path, and those that allow one."""
    protecting = [pattern for pattern in patterns if not pattern.startswith("!")]
    return protecting, [pattern[1:] for pattern in patterns if pattern.startswith("!")]


def _has_content(entry: TreeEntry | None) -> bool:
    return entry is not None and bool(entry.data.strip())


def _is_link(entry: TreeEntry | None) -> bool:
    return entry is not None and entry.mode == LINK


def _named_files(
    command: Sequence[str], entries: Mapping[str, TreeEntry], original: str
) -> tuple[set[str], bool]:
    """Return the command's scripts and settings, and whether it runs `make`.

    Files that also list dependencies are left out.
    """

    def find_file(word: str) -> str | None:
        path = os.path.relpath(os.path.join(original, word), original)
        return path if is_file(entries.get(path)) else None

    named = find_named_files(command, find_file)
    readable = [path for path in (*named, "package.json") if path in entries]
    texts = {path: entries[path].data.decode(errors="replace") for path in readable}
    inner = list_inner_commands(command, texts)
    # A program that a script starts may be the subject of its test, so that stays editable.
    named = named.union(*(find_settings(each, find_file) for each in inner))
    own = {path for path in named if os.path.basename(path) not in _SETTINGS_READERS}
    return own, any(map(uses_make, [command, *inner]))


def _shadowing_modules(
    added: Sequence[str], old: Mapping[str, TreeEntry], tests: set[str]
) -> Iterator[str]:
    """Yield the new files that Python would import instead of a test, its runner or a library."""
    taken = (sys.stdlib_module_names - _HARMLESS_MODULES) | _RUNNER_MODULES
    test_modules = {path.removesuffix(".py") for path in tests if path.endswith(".py")}
    test_modules |= {os.path.dirname(path) for path in test_modules} - {""}
    roots = {
        "",
        "src",
        *(it for it in map(os.path.dirname, tests) if f"{it}/__init__.py" not in old),
    }
    for path in added:
        file = PurePosixPath(path)
        if file.suffix not in (".py", ".so", ""):  # A link to a package has no suffix.
            continue
        name = file.name.partition(".")[0]
        module = os.path.dirname(path) if name == "__init__" else str(file.parent / name)
        if not file.suffix and path not in test_modules and name not in _RUNNER_MODULES:
            continue
        parent, _, name = module.rpartition("/")
        if module in test_modules or (parent in roots and name in taken):
            yield path


def _changes_settings(path: str, old: TreeEntry | None, new: TreeEntry | None) -> bool:
    """Return whether a file that also lists dependencies has other settings for the tests."""
    read = _SETTINGS_READERS.get(os.path.basename(path))
    if read is None:
        return False
    if _is_link(old) or _is_link(new):
        return True
    try:
        before, after = (read(entry.data.decode() if entry else "") for entry in (old, new))
    except ValueError, AttributeError, configparser.Error:
        return True
    return before != after


def _pyproject_settings(text: str) -> object:
    data = tomllib.loads(text)
    plugins = data.get("project", {}).get("entry-points", {}).get("pytest11")
    return [plugins, *map(data.get("tool", {}).get, ("pytest", "tox"))]


def _setup_settings(text: str) -> object:
    parser = configparser.RawConfigParser()
    parser.read_string(text)
    return {name: dict(parser[name]) for name in parser if "pytest" in name or "tox" in name}


def _package_settings(text: str) -> object:
    return [*map(json.loads(text or "{}").get, ("scripts", "jest", "mocha", "ava", "workspaces"))]


def _cargo_settings(text: str) -> object:
    data = tomllib.loads(text)
    switches = [*map(data.get("lib", {}).get, ("test", "doctest", "harness"))]
    members = [*map(data.get("workspace", {}).get, ("default-members", "exclude"))]
    return [data.get("test"), data.get("package", {}).get("autotests"), switches, members]


_SETTINGS_READERS: dict[str, Callable[[str], object]] = {
    "pyproject.toml": _pyproject_settings,
    "setup.cfg": _setup_settings,
    "package.json": _package_settings,
    "Cargo.toml": _cargo_settings,
}
