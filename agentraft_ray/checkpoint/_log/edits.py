"""The conversion between outputs and the text in which reviewers edit them.

A string is edited as it is, and any other output as JSON.
"""

from __future__ import annotations

import contextlib
import json
from collections import Counter
from collections.abc import Iterator
from decimal import Decimal
from typing import Any

import msgspec
from msgspec.structs import replace

from agentraft_ray._protocol.messages import CommandReceived
from agentraft_ray._protocol.records import abbreviated
from agentraft_ray._values.codec import Kept, decode_output, decode_raw
from agentraft_ray._values.instances import json_value
from agentraft_ray._values.output_type import OutputType
from agentraft_ray.checkpoint._log.sanitize import described, plain_text
from agentraft_ray.errors import OutputMismatch

_MAX_PROBLEM_CHARS = 2_000


def edit_text(output: bytes) -> str:
    """Return the text from which an edit of an encoded output starts."""
    value = decode_output(output)
    if isinstance(value, str):
        return value
    return json.dumps(json_value(value), ensure_ascii=False, indent=2)


def parse_edit(output: bytes, text: str) -> object:
    """Return an edit of an encoded output as plain data, or raise `msgspec.DecodeError`."""
    return text if isinstance(decode_output(output), str) else _exact_json(text)


def _exact_json(text: str) -> object:
    def check_keys(pairs: list[tuple[str, object]]) -> None:
        for key, count in Counter(key for key, _ in pairs).items():
            if count > 1:
                raise msgspec.DecodeError(f"the key {key!r:.100} is repeated")

    def check_number(digits: str) -> None:
        with contextlib.suppress(ArithmeticError):
            if Decimal(digits) == Decimal(repr(float(digits))):
                return
        raise msgspec.DecodeError(f"{digits:.100} would be rounded. Put a decimal in quotes.")

    value = msgspec.json.decode(text)  # msgspec is stricter, but has no hook for keys.
    json.loads(text, object_pairs_hook=check_keys, parse_float=check_number)
    return value


def _parse_as(declared: OutputType, output: bytes, text: str) -> object:
    """Parse an edit. A string may become null, a list or an object if the step declares that."""
    if isinstance(decode_output(output), str) and declared.annotation not in (Any, object):
        with contextlib.suppress(msgspec.DecodeError, RecursionError, OutputMismatch):
            if isinstance(value := msgspec.json.decode(text), dict | list | None):
                declared.validate(value, "the edit")
                output = declared.encode(value)
    return parse_edit(output, text)


def typed_edit(command: CommandReceived, declared: OutputType, max_bytes: int) -> CommandReceived:
    """Return an edit with its new output in the step's type, or with the problem that it has."""
    try:
        written = _parse_as(declared, command.data, command.value)
        data = declared.encode(declared.validate(written, "the edit"))
        old, new = (json_value(decode_output(one)) for one in (command.data, data))
        declared.check_schema(new)
        if len(data) > max_bytes:
            problem = f"the edit must be at most {max_bytes:,} bytes, got {len(data):,}"
        elif not _survives_editing(command.data, declared):
            problem = (
                "an edit would lose or change other parts of the output, because the step's return "
                "type does not rebuild the output from JSON. Deny the output, or declare a type "
                "that does."
            )
        elif ignored := [path.lstrip(".") for path in _ignored(written, old, new)]:
            problem = (
                f"the step's return type ignores {', '.join(ignored)}. Use the field names of the "
                "output, and leave computed fields unchanged."
            )
        else:
            return replace(command, data=data)
    except OutputMismatch as error:
        problem = str(error)
    except Exception as error:  # noqa: BLE001 - user-defined types may raise anything
        problem = described(error)
    return replace(command, problem=abbreviated(plain_text(problem), _MAX_PROBLEM_CHARS))


def _survives_editing(output: bytes, declared: OutputType) -> bool:
    """Return True if an edit without changes reproduces an encoded output."""
    try:
        written = _parse_as(declared, output, edit_text(output))
        again = declared.encode(declared.validate(written, "the output"))
    except OutputMismatch:
        return False
    return again == output or (
        decode_output(again) == decode_output(output)
        and _types(decode_raw(output)) <= _types(decode_raw(again))
    )


def _ignored(written: object, old: object, new: object, path: str = "") -> Iterator[str]:
    """Yield the paths of the written fields that the new output lacks, or has not changed."""
    if isinstance(written, dict) and isinstance(new, dict):
        before = old if isinstance(old, dict) else {}
        for key, item in written.items():
            if key not in new or (key in before and item != before[key] == new[key]):
                yield f"{path}.{key}"
            else:
                yield from _ignored(item, before.get(key), new[key], f"{path}.{key}")
    elif isinstance(written, list) and isinstance(new, list):
        earlier = dict(enumerate(old)) if isinstance(old, list) and len(old) == len(new) else {}
        for index, (item, result) in enumerate(zip(written, new, strict=False)):
            yield from _ignored(item, earlier.get(index), result, f"{path}[{index}]")


def _types(raw: object, path: str = "") -> set[str]:
    """Return the path and type of each part of a value that JSON cannot represent."""
    match raw:
        case Kept(kind="instance", content=[name, fields, *rest]):
            private = rest[3:] if any(rest[3:]) else ""  # A pydantic model's private attributes.
            return {f"{path} {name} {private}"} | _types(fields, path)
        case Kept(kind="moment"):  # JSON has the offset of a time zone, but not its name.
            return {f"{path} {raw.content}"}
        case Kept():
            return {f"{path} {raw.kind}"} | _types(raw.content, path)
        case dict():
            keys = {f"{path} key {key!r}" for key in raw if not isinstance(key, str)}
            return keys.union(*(_types(item, f"{path}/{key}") for key, item in raw.items()))
        case list():
            return _types({str(index): item for index, item in enumerate(raw)}, path)
        case _:
            return set() if json_value(raw) == raw else {f"{path} {type(raw).__name__}"}
