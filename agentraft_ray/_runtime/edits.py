"""The conversion between outputs and the text in which reviewers edit them.

A string is edited as it is, and any other output as JSON.
"""

from __future__ import annotations

import json

import msgspec
from msgspec.structs import replace

from agentraft_ray._protocol.messages import CommandReceived
from agentraft_ray._protocol.records import abbreviated
from agentraft_ray._runtime.sanitize import described, plain_text
from agentraft_ray._values.codec import Kept, decode_output, decode_raw
from agentraft_ray._values.instances import json_value
from agentraft_ray._values.output_type import OutputType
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
    return text if isinstance(decode_output(output), str) else msgspec.json.decode(text)


def typed_edit(command: CommandReceived, declared: OutputType, max_bytes: int) -> CommandReceived:
    """Return an edit with its new output in the step's type, or with the problem that it has."""

    def encoded(text: str) -> bytes:
        return declared.encode(declared.validate(parse_edit(command.data, text), "the edit"))

    try:
        data = encoded(command.value)
        if len(data) > max_bytes:
            problem = f"the edit must be at most {max_bytes:,} bytes, got {len(data):,}"
        elif _types(decode_raw(command.data)) - _types(
            decode_raw(encoded(edit_text(command.data)))
        ):
            problem = (
                "the output has types that an edit would lose, because the step does not declare "
                "them. Deny the output, or annotate the step's return type."
            )
        else:
            return replace(command, data=data)
    except OutputMismatch as error:
        problem = str(error)
    except Exception as error:  # noqa: BLE001 - user-defined types may raise anything
        problem = described(error)
    return replace(command, problem=abbreviated(plain_text(problem), _MAX_PROBLEM_CHARS))


def _types(raw: object, path: str = "") -> set[str]:
    """Return the path and type of each part of a value that JSON cannot represent."""
    match raw:
        case Kept(kind="instance", content=[name, fields, *_]):
            return {f"{path} {name}"} | _types(fields, path)
        case Kept():
            return {f"{path} {raw.kind}"} | _types(raw.content, path)
        case dict():
            keys = {f"{path} key {key!r}" for key in raw if not isinstance(key, str)}
            return keys.union(*(_types(item, f"{path}/{key}") for key, item in raw.items()))
        case list():
            return _types({str(index): item for index, item in enumerate(raw)}, path)
        case _:
            return set() if json_value(raw) == raw else {f"{path} {type(raw).__name__}"}
