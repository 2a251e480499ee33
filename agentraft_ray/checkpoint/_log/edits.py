"""The conversion of a reviewer's edit, which is JSON, to the type of its step."""

from __future__ import annotations

import contextlib
import json
from collections import Counter
from collections.abc import Iterator
from decimal import Decimal

import msgspec
from msgspec.structs import replace

from agentraft_ray._protocol.messages import CommandReceived
from agentraft_ray._protocol.records import abbreviated
from agentraft_ray._values.codec import Kept, decode_output, decode_raw
from agentraft_ray._values.content import files_in, leaves
from agentraft_ray._values.file import File
from agentraft_ray._values.instances import json_value
from agentraft_ray._values.output_type import OutputType
from agentraft_ray.checkpoint._log.sanitize import described, plain_text
from agentraft_ray.errors import OutputMismatch

_MAX_PROBLEM_CHARS = 2_000


def exact_json(text: str) -> object:
    """Parse JSON, or raise `msgspec.DecodeError` if it is invalid or a part would be lost."""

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


def typed_edit(command: CommandReceived, declared: OutputType, max_bytes: int) -> CommandReceived:
    """Return an edit with its new output in the step's type, or with the problem that it has."""
    try:
        written = exact_json(command.value)
        value = declared.validate(written, "the edit")
        # Encoding would read the file.
        if _locations(value) - _locations(decode_output(command.data)):
            return replace(command, problem="an edit cannot refer to another file")
        data = declared.encode(value)
        old, new = (json_value(decode_output(one)) for one in (command.data, data))
        declared.check_schema(new)
        if len(data) > max_bytes:
            problem = f"the edit must be at most {max_bytes:,} bytes, got {len(data):,}"
        elif invalid := _not_finite(data) - _not_finite(command.data):
            problem = f"{min(invalid) or 'the edit'} must be a finite number"
        elif not _survives_editing(command.data, declared):
            problem = (
                "an edit would lose or change other parts of the output, because the step's return "
                "type does not rebuild the output from JSON. Reject the output, or declare a "
                "type that does."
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


def _locations(value: object) -> set[str]:
    return {file.location for file in files_in(value, (File,)) if file.location}


def _not_finite(output: bytes) -> set[str]:
    return {
        path
        for path, leaf in leaves(decode_output(output))
        if isinstance(leaf, float | Decimal) and not Decimal(leaf).is_finite()
    }


def _survives_editing(output: bytes, declared: OutputType) -> bool:
    """Return True if an edit without changes reproduces an encoded output."""
    try:
        written = json_value(decode_output(output))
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
            # A decimal is stored as text, but may be written as a number.
            is_edited = key in before and before[key] not in (item, str(item))
            if key not in new or (is_edited and before[key] == new[key]):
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
