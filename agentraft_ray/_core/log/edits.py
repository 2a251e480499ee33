"""The conversion of a reviewer's edit, which is JSON, to the type of its step."""

import contextlib
import json
from collections.abc import Mapping
from decimal import Decimal
from typing import Any

from msgspec.structs import replace

from agentraft_ray._core.log.sanitize import describe_for_log, plain_text
from agentraft_ray._core.protocol.data.command_types import Edit
from agentraft_ray._core.protocol.data.waits import abbreviate
from agentraft_ray._values.codec import Kept, decode_output, output_as_json
from agentraft_ray._values.comparison import file_locations
from agentraft_ray._values.content import fields_of, leaves
from agentraft_ray._values.exact_json import exact_json
from agentraft_ray._values.instances import json_value
from agentraft_ray._values.output_type import OutputType
from agentraft_ray.errors import OutputMismatch

_MAX_PROBLEM_CHARS = 2_000


def edit_json(value: object) -> str:
    """Return a user's value as the JSON of an edit, or raise OutputNotEncodable."""
    return json.dumps(output_as_json(value))


def has_classes_of(value: Any, raw: Any) -> bool:
    """Return False if a value and a stored output have different classes in the same place."""
    fields = fields_of(value)
    match raw:
        case Kept(kind="instance", content=[name, stored, *_]) if fields is not None:
            is_same = isinstance(value, Mapping) or name.rstrip("'").endswith(type(value).__name__)
            return is_same and has_classes_of(fields, stored)
        case dict() if fields is not None:
            return all(has_classes_of(item, raw.get(key)) for key, item in fields.items())
        case list() if isinstance(value, list):
            return all(map(has_classes_of, value, raw, strict=False))
        case _:
            return True


def typed_edit(command: Edit, declared: OutputType, max_bytes: int) -> Edit:
    """Return an edit with exactly its value in the step's type, or with the problem that it has."""
    try:
        old = None
        originals = []
        if command.shown:
            old = decode_output(command.shown)
            with contextlib.suppress(OutputMismatch):  # No part of an invalid output is trusted.
                originals.append(declared.decode(command.shown, is_new=True))
        value = declared.assign(exact_json(command.text), "the edit", originals)
        if problem := declared.find_edit_problem(value, next(iter(originals), None)):
            return replace(command, problem=abbreviate(plain_text(problem), _MAX_PROBLEM_CHARS))
        # Encoding would read the file.
        if file_locations(value) - file_locations(old):
            return replace(command, problem="an edit cannot refer to another file")
        data = declared.encode(value, "stored")
        new = decode_output(data)
        declared.check_schema(json_value(new))
        if len(data) > max_bytes:
            problem = f"the edit must be at most {max_bytes:,} bytes, got {len(data):,}"
        elif invalid := _not_finite(new) - _not_finite(old):
            problem = f"{min(invalid) or 'the edit'} must be a finite number"
        else:
            return replace(command, data=data)
    except OutputMismatch as error:
        problem = str(error)
    except Exception as error:  # noqa: BLE001 - user-defined types may raise anything
        problem = describe_for_log(error)
    return replace(command, problem=abbreviate(plain_text(problem), _MAX_PROBLEM_CHARS))


def _not_finite(output: object) -> set[str]:
    return {
        path
        for path, leaf in leaves(output)
        if isinstance(leaf, float | Decimal) and not Decimal(leaf).is_finite()
    }
