"""The entities that a call of an effect changes, as keys for their leases."""

from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from typing import Any

from agentraft_ray._values.comparison import UNKNOWN, comparison_digest
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.guard._tools import ToolInfo

EntityNames = str | Sequence[str]


def checked_entity(entity: object, tool: ToolInfo) -> tuple[str, ...]:
    """Return the argument names in `entity`, or raise InvalidConfig if the tool lacks one."""
    names = tuple(entity) if isinstance(entity, list | tuple) else (entity,)
    known = tool.parameters
    for name in names:
        if not isinstance(name, str) or (known is not None and name.split(".")[0] not in known):
            raise InvalidConfig(
                f"entity must name parameters of {tool.name!r} "
                f"({', '.join(sorted(known or ()))}), got {name!r:.100}."
            )
    return names


def entity_keys(tool: str, names: Iterable[str], arguments: Mapping[str, Any]) -> set[bytes]:
    """Return a digest of each value that `names` select from a call's arguments.

    A key depends only on the value, so that it survives renaming and is shared by all functions.

    Raises:
        InvalidConfig: A value lacks the named field, or is not data.
    """
    keys = set()
    for name in names:
        parameter, *path = name.split(".")
        try:
            keys |= {
                comparison_digest(b"entity", at) for at in _select(arguments.get(parameter), path)
            }
        except AttributeError, KeyError:
            keys.add(UNKNOWN)
        if UNKNOWN in keys:
            raise InvalidConfig(
                f"entity of {tool!r} must select values that can be stored, such as ids, got "
                f"{name!r}. Name an existing field, as in entity='order.id'."
            )
    return keys


def _select(value: Any, path: Sequence[str]) -> Iterator[Any]:
    is_record = hasattr(value, "_fields")  # A named tuple is not a list of entities.
    if isinstance(value, list | tuple | Set) and not is_record:
        for item in value:
            yield from _select(item, path)
    elif value is None:
        return
    elif path:
        field = value[path[0]] if isinstance(value, Mapping) else getattr(value, path[0])
        yield from _select(field, path[1:])
    else:
        # A service may ignore case and spaces, and a needlessly shared lease only delays an effect.
        yield value.strip().casefold() if isinstance(value, str) else value
