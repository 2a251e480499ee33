"""The JSON files of calibrations, which include a digest so that edits are detected."""

from __future__ import annotations

import hashlib
import os
from pathlib import Path
from typing import TypeVar

import msgspec

from agentraft_ray.errors import InvalidConfig

__all__ = ["load_calibration", "save_calibration", "version_of"]

T = TypeVar("T")


def version_of(value: object) -> str:
    """Return a short digest of a value that JSON can represent."""
    return hashlib.sha256(msgspec.json.encode(value, order="sorted")).hexdigest()[:12]


def save_calibration(value: object, path: os.PathLike[str] | str) -> None:
    """Write a dataclass and its version atomically."""
    target = Path(path).resolve()
    partial = target.with_name(f"{target.name}.partial")
    contents = {"version": version_of(value), **msgspec.to_builtins(value)}
    partial.write_bytes(msgspec.json.format(msgspec.json.encode(contents)) + b"\n")
    partial.replace(target)


def load_calibration(kind: type[T], path: os.PathLike[str] | str) -> T:
    """Read a dataclass. Raise InvalidConfig if the file is unreadable, invalid or edited."""
    try:
        contents = msgspec.json.decode(Path(path).read_bytes())
        found = msgspec.convert(contents, kind)
    except (OSError, msgspec.MsgspecError) as error:
        raise InvalidConfig(
            f"Cannot read {path} as a calibration file: {error}. Create one with `agentraft "
            "verifier calibrate`."
        ) from error
    if contents.get("version") != version_of(found):
        raise InvalidConfig(
            f"{path} was edited: its contents do not match its version. Run `agentraft "
            "verifier calibrate` again."
        )
    return found
