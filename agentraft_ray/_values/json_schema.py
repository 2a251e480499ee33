"""References within a JSON Schema."""

from collections.abc import Mapping
from typing import Any

Schema = Mapping[str, Any]


def resolve_reference(reference: str, root: Schema) -> object:
    """Return the part of `root` that a reference names, or None."""
    found: object = root if reference.partition("/")[0] == "#" else None
    for name in reference.split("/")[1:]:
        found = found.get(name) if isinstance(found, Mapping) else None
    return found
