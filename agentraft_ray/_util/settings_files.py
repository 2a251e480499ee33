"""The one reader of deployment settings, from arguments, the environment and TOML files.

pydantic-settings cannot find the project, anchor relative paths or report a value's source. Another
user's file in a parent directory is rejected, because settings name code to import and servers to
write to.
"""

import functools
import os
import tomllib
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from agentraft_ray._util.script_location import script_directory, working_directory
from agentraft_ray._util.text_files import NotText, read_text_file
from agentraft_ray.errors import InvalidConfig

CONFIG_FILE = "agentraft.toml"
_PROJECT_FILE = "pyproject.toml"
_TABLES = ("serve",)  # Tables of the file that belong to other settings classes.
_PATHS = ("directory", "archive", "tokens_file")


class Configured(NamedTuple):
    """The unvalidated value of a setting, and the name of its source."""

    value: Any
    source: str


def read_settings(
    names: Collection[str], table: str = "", arguments: Mapping[str, Any] | None = None
) -> dict[str, Configured]:
    """Return each setting that has a value, from the source with the highest precedence.

    The order is: arguments, `AGENTRAFT_*` variables, `agentraft.toml` or the file that
    `AGENTRAFT_CONFIG` names, `[tool.agentraft]` in `pyproject.toml`, and `REDIS_URL`. An empty
    variable counts as unset. A relative path in a file starts at the file's directory.

    Args:
        names: The settings to look up in the environment. All entries of the files are returned.
        table: The TOML table that holds the settings, or "" for the top level.
        arguments: The values that the caller has passed explicitly.

    Raises:
        InvalidConfig: A file is invalid, or `AGENTRAFT_CONFIG` names a missing file.
    """
    found = {name: Configured(value, "argument") for name, value in (arguments or {}).items()}
    variables = {name: variable_of(name, table) for name in names}
    sources = [
        {
            name: Configured(text, f"environment {variable}")
            for name, variable in variables.items()
            if (text := os.environ.get(variable))
        },
        *(_read_settings(file, table) for file in _settings_files()),
    ]
    for source in sources:
        if "store" in found and found["store"].value != "embedded":
            source.pop("directory", None)  # It belongs to the store that was overridden.
        found = source | found
    url = os.environ.get("REDIS_URL")
    if url and "store" in names and "store" not in found and not found.get("directory", [None])[0]:
        found["store"] = Configured(url, "environment REDIS_URL")
    return found


def variable_of(name: str, table: str = "") -> str:
    """Return the name of a setting's environment variable."""
    return "_".join(filter(None, ("agentraft", table, name))).upper()


def project_directory() -> Path:
    """Return the directory of the settings file, or the working directory if there is none."""
    files = _settings_files()
    return files[0].parent if files else Path.cwd()


def find_project(start: Path) -> Path | None:
    """Return the directory of the settings file at or above `start`, or else of any such file."""
    files = [] if os.environ.get("AGENTRAFT_CONFIG") else _find_nearest_files(start)
    files = files or _settings_files()
    return files[0].parent if files else None


def _settings_files() -> list[Path]:
    """Return the settings files of the project, highest precedence first.

    The project is the nearest directory that has such a file, at or above the working directory.
    Without one, the search starts at the running script, which a scheduler may start anywhere.
    """
    if named := os.environ.get("AGENTRAFT_CONFIG"):
        if not (file := Path(named).absolute()).is_file():
            raise InvalidConfig(
                f"AGENTRAFT_CONFIG must be the path of an existing file, got {named!r}."
            )
        return [file, *(other for other in _find_files(file.parent) if other.name != CONFIG_FILE)]
    for start in filter(None, [working_directory(), script_directory()]):
        if files := _find_nearest_files(start):
            return files
    return []


def _find_nearest_files(start: Path) -> list[Path]:
    for directory in (start, *start.parents):
        if files := _find_files(directory):
            _check_owners(files, start)
            return files
    return []


def _find_files(directory: Path) -> list[Path]:
    own = directory / CONFIG_FILE
    shared = directory / _PROJECT_FILE
    files = [own] if os.path.isfile(own) else []  # noqa: PTH113 - a forbidden directory has none
    if os.access(shared, os.R_OK) and _read(shared) is not None:
        files.append(shared)
    return files


def _check_owners(files: list[Path], start: Path) -> None:
    """Reject a file that another user has left in a shared parent directory, such as /tmp."""
    for file in files:
        if file.parent != start and file.stat().st_uid not in {0, os.getuid(), start.stat().st_uid}:
            raise InvalidConfig(
                f"The settings file of a parent directory must belong to you, got {file}. To use "
                f"it, set AGENTRAFT_CONFIG. Otherwise create an empty {CONFIG_FILE} in {start}."
            )


def _read_settings(file: Path, table: str) -> dict[str, Configured]:
    values = _read(file) or {}
    if table:
        values = values.get(table, {})
    if not isinstance(values, dict):
        raise InvalidConfig(
            f"{table or 'tool.agentraft'} in {file} must be a table, with one setting per line."
        )
    return {
        name: Configured(_resolve_path(value, file.parent) if name in _PATHS else value, str(file))
        for name, value in values.items()
        if table or name not in _TABLES
    }


def _resolve_path(path: object, directory: Path) -> object:
    if isinstance(path, str) and path not in {"", "off"} and "://" not in path:
        return str(directory / Path(path).expanduser())
    return path


def _read(file: Path) -> dict[str, Any] | None:
    """Return the settings in a file, or None for a `pyproject.toml` without our table."""
    try:
        if file.name != _PROJECT_FILE:
            return _parse_toml(read_text_file(file))
        try:
            text = read_text_file(file)
        except NotText:  # A fault in an unrelated project's file must not stop this program.
            if b"agentraft" in file.read_bytes():
                raise
            return None
        return _parse_toml(text).get("tool", {}).get("agentraft") if "agentraft" in text else None
    except (OSError, tomllib.TOMLDecodeError) as error:
        raise InvalidConfig(f"The settings file {file} must be readable TOML: {error}") from None


@functools.lru_cache(maxsize=8)
def _parse_toml(text: str) -> dict[str, Any]:
    return tomllib.loads(text)
