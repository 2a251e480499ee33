"""The part of a node's update that a fault may change.

An update also has a route, and messages have ids and usage. A node's own mistakes do not change
these: a wrong route follows from a wrong reply, which has its own faults.
"""

from collections.abc import Callable
from typing import Any

from agentraft_ray._values.codec import decode_output
from agentraft_ray.evaluation._faults.fault import NOT_APPLICABLE
from agentraft_ray.evaluation._faults.parts import fields_of, with_fields

_COMMAND_FIELDS = {"graph", "update", "resume", "goto"}
_INTERNAL_KEYS = ("__goto__", "__graph__")


def recorded_update(result: Any) -> dict[str, Any]:
    """Return the update in the record of a node without a check, as plain data."""
    update = decode_output(result[0])
    if isinstance(update, dict) and update.keys() == _COMMAND_FIELDS:
        update = update["update"]
    return update if isinstance(update, dict) else {}


def visible_part(update: Any) -> Any:
    """Return an update without its internal keys, and with each message replaced by its content.

    >>> visible_part({"__goto__": ["b"], "messages": [{"content": "Hi", "response_metadata": {}}]})
    {'messages': ['Hi']}
    """
    if _is_message(update):
        return fields_of(update)["content"]
    if type(update) is dict:
        return {key: visible_part(it) for key, it in update.items() if key not in _INTERNAL_KEYS}
    return list(map(visible_part, update)) if type(update) is list else update


def change_update(change: Callable[[Any], Any], update: Any) -> Any:
    """Apply a change to the `visible_part` of an update. It may return `NOT_APPLICABLE`."""
    changed = change(visible_part(update))
    try:
        return changed if changed is NOT_APPLICABLE else _restore(update, changed)
    except ValueError:
        return NOT_APPLICABLE


def _is_message(value: Any) -> bool:
    return fields_of(value).keys() >= {"content", "response_metadata"}


def _restore(original: Any, visible: Any) -> Any:
    """Put the hidden parts back. Raise ValueError if a message has lost its place."""
    if _is_message(original):
        return with_fields(original, {"content": visible})
    if type(original) is type(visible) is dict:
        hidden = {key: original[key] for key in _INTERNAL_KEYS if key in original}
        return {key: _restore(original.get(key), it) for key, it in visible.items()} | hidden
    if type(original) is list and visible_part(original) != original:
        return [_restore(*pair) for pair in zip(original, visible or (), strict=True)]
    return visible
