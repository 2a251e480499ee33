"""A cheaper `dataclasses.replace`, for the wide frozen classes that every run copies often."""

from __future__ import annotations

from typing import Any, TypeVar

__all__ = ["changed"]

T = TypeVar("T")


def changed(value: T, /, **changes: Any) -> T:
    """Return a copy of a dataclass instance without slots or cached properties, with new fields."""
    copy = object.__new__(type(value))
    fields = copy.__dict__
    fields.update(value.__dict__, **changes)
    if len(fields) != len(value.__dict__):
        raise TypeError(f"{type(value).__name__} lacks one of the fields {', '.join(changes)}")
    if (complete := getattr(copy, "__post_init__", None)) is not None:
        complete()
    return copy
