"""The TOML files that hold deployment settings."""

from __future__ import annotations

import os
import tomllib
from pathlib import Path
from typing import Any

from agentraft_ray.errors import InvalidConfig

CONFIG_FILE = "agentraft.toml"
_TABLES = ("serve",)  # Tables of the file that belong to other settings classes.


def settings_in_files(table: str, *, containing: str = "") -> list[tuple[str, dict[str, Any]]]:
    """Return the name and values of each configuration file, highest precedence first.

    A file without the text `containing` is not parsed, and has no values.

    Raises:
        InvalidConfig: A file is not valid TOML, or AGENTRAFT_CONFIG names a missing file.
    """
    named = os.environ.get("AGENTRAFT_CONFIG")
    if named and not Path(named).is_file():
        raise InvalidConfig(
            f"AGENTRAFT_CONFIG must be the path of an existing file, got {named!r}."
        )
    ours = _read(Path(named or CONFIG_FILE), containing)
    project = _read(Path("pyproject.toml"), containing).get("tool", {}).get("agentraft", {})
    return [(named or CONFIG_FILE, _table(ours, table)), ("pyproject.toml", _table(project, table))]


def setting_text(name: str) -> str | None:
    """Return one setting from the environment or else the files, without importing pydantic."""
    if text := os.environ.get(f"AGENTRAFT_{name.upper()}"):
        return text
    files = settings_in_files("", containing=name)
    return next((str(values[name]) for _, values in files if name in values), None)


def _table(values: dict[str, Any], table: str) -> dict[str, Any]:
    found = (
        values.get(table, {})
        if table
        else {name: value for name, value in values.items() if name not in _TABLES}
    )
    if not isinstance(found, dict):
        raise InvalidConfig(
            f"{table} in {CONFIG_FILE} must be a table. Write [{table}], followed by one setting "
            "per line."
        )
    return found


def _read(file: Path, containing: str) -> dict[str, Any]:
    try:
        data = file.read_bytes() if file.is_file() else b""
        return tomllib.loads(data.decode()) if containing.encode() in data else {}
    except (tomllib.TOMLDecodeError, UnicodeDecodeError) as error:
        raise InvalidConfig(f"The settings file {file} is not valid TOML: {error}") from None
