"""The replacement of a working copy's path in recorded data. See `_util.workdirs`."""

import re
from collections import defaultdict
from collections.abc import Iterator
from typing import Any

import msgspec
from msgspec.msgpack import Ext

from agentraft_ray._util.workdirs import MARK, find_workdirs, relocate_bytes, relocate_text

_MARK = MARK.encode()
# A provider signs its model's reasoning, and rejects a conversation in which it has changed.
_SIGNED = frozenset({"thinking", "reasoningContent", "reasoning_content", "reasoning_details"})
_FILE_CODES = (12, 14)  # A `File` and a `Folder` have digests of their content.
_INDEX = re.compile(r"index$", re.IGNORECASE)


def relocate_encoded(data: bytes, workdir: str, *, keeps_signed: bool = False) -> bytes:
    """Return an encoded value in which `workdir` replaces the path of any working copy."""
    if _MARK not in data:
        return data

    def convert(item: Any) -> Any:
        if isinstance(item, str):
            return relocate_text(item, workdir)
        if isinstance(item, list | tuple):
            return [convert(inner) for inner in item]
        if isinstance(item, dict):
            return {
                convert(key): inner if keeps_signed and key in _SIGNED else convert(inner)
                for key, inner in item.items()
            }
        if isinstance(item, Ext) and item.code not in _FILE_CODES:
            return Ext(item.code, convert(bytes(item.data)))
        if isinstance(item, bytes):  # Adapters store values that they have encoded themselves.
            return relocate_encoded(item, workdir, keeps_signed=keeps_signed)
        return item

    try:
        tree = msgspec.msgpack.decode(data)
    except msgspec.MsgspecError, ValueError, TypeError:
        return relocate_bytes(data, workdir)
    return msgspec.msgpack.encode(convert(tree))


def relocate_events(events: list[Any], workdir: str) -> None:
    """Replace the paths that a stream has split between its events, in place."""
    fields: defaultdict[tuple[Any, ...], list[tuple[dict[str, Any], str]]] = defaultdict(list)
    for event in events:
        for field, holder, key in _find_texts(event, ()):
            fields[field].append((holder, key))
    for fragments in fields.values():
        texts = [holder[key] for holder, key in fragments]
        for start, end, new in reversed(find_workdirs("".join(texts), workdir)):
            _replace_range(texts, start, end, new)
        for (holder, key), text in zip(fragments, texts, strict=True):
            holder[key] = text


def _find_texts(
    item: Any, field: tuple[Any, ...]
) -> Iterator[tuple[tuple[Any, ...], dict[str, Any], str]]:
    """Yield the place of each text. The fragments of one text have the same `field`."""
    if isinstance(item, list):
        for inner in item:
            yield from _find_texts(inner, field)
    elif isinstance(item, dict):
        # Parallel tool calls have different indexes.
        field += tuple(it for key, it in item.items() if type(it) is int and _INDEX.search(key))
        for key, inner in item.items():
            if key in _SIGNED:
                continue
            if isinstance(inner, str):
                yield (*field, key), item, key
            else:
                yield from _find_texts(inner, (*field, key))


def _replace_range(texts: list[str], start: int, end: int, new: str) -> None:
    """Replace a range of the joined texts. The text in which it starts receives `new`."""
    offset = 0
    for number, text in enumerate(texts):
        if offset < end and start < offset + len(text):
            texts[number] = text[: max(start - offset, 0)] + new + text[end - offset :]
            new = ""
        offset += len(text)
