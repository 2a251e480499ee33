"""The comparison of an output with a known answer.

Free text that differs from a human's text may still be right, so it needs its own label. Text
counts as free if it has at least five words or 60 characters, unless it is a declared class or the
step has a key.
"""

import contextlib
import json
import re
from collections.abc import Awaitable, Callable, Iterator
from decimal import Decimal
from enum import Enum
from types import NoneType, UnionType
from typing import Any, Union, get_args, get_origin

from agentraft_ray._core.compiler.compiled_pipeline import StepFunction
from agentraft_ray._util.blocking import in_thread
from agentraft_ray._util.verdicts import plain_answer
from agentraft_ray._values.agreement import BLANK, ComparedValue, Comparer, Key, compares_fields
from agentraft_ray._values.alignment import align
from agentraft_ray._values.cells import (
    STANDARD,
    UNDECIDED,
    AmbiguousCell,
    InvalidCell,
    Notation,
    read_cell,
)
from agentraft_ray._values.codec import output_as_json
from agentraft_ray._values.comparison import equality_digest
from agentraft_ray._values.content import fields_of
from agentraft_ray._values.disputes import path_text
from agentraft_ray._values.output_type import OutputType
from agentraft_ray._values.shapes import UNKNOWN, Shape
from agentraft_ray.errors import InvalidConfig, NonRetryableError
from agentraft_ray.pipeline import Task

Compare = Callable[[Any, Any], bool | Awaitable[bool | None] | None]
"""A function of an output and a known answer: True if the output is right, None if unknown."""

UNKNOWN_STEP = StepFunction(repr, OutputType.of_annotation(Any), is_async=False, key=None)
"""The stand-in for the step in a process without the pipeline."""

_MIN_TEXT_WORDS = 5  # Shorter text counts as a name, a class or a code.
_MIN_TEXT_CHARS = 60  # The same for scripts without spaces.
_NUMBER = re.compile(r"\b\d")
_KINDS: dict[str, tuple[type, ...]] = {
    "text": (str,),
    "number": (int, float, Decimal),
    "list": (list, tuple, set, frozenset),
    "record": (dict,),
}


class InvalidAnswer(InvalidConfig):
    """A known answer that no output of its step can equal."""


class AmbiguousAnswer(InvalidAnswer):
    """A known answer such as ``1.234``, whose meaning depends on the notation of its column."""


async def matches_answer(
    output: Any,
    answer: Any,
    step: StepFunction,
    task: Task,
    compare: Compare | None = None,
    *,
    is_exact: bool = False,
    shape: Shape = UNKNOWN,
    notation: Notation = UNDECIDED,
) -> bool | None:
    """Return whether a step's output is right, or None if the answer is missing or unusable.

    `compare` receives the answer as it was read. By default, the answer is converted to the form of
    an output, and compared as in a vote, with the step's `Vote.key` if it has one. See
    `interpret_answer` for `is_exact`. The stored `shape` describes the output of an unknown step.
    `notation` is that of the answer's column.

    Raises:
        InvalidConfig: `compare` has returned something other than a bool or None.
        InvalidAnswer: The answer cannot be converted to the step's type.
        NonRetryableError: The key cannot be computed here, for example without its database.
    """
    if answer is None:
        return None
    if compare is not None:
        verdict = plain_answer(await in_thread(compare, output, answer))
        if verdict is not None and not isinstance(verdict, bool):
            raise InvalidConfig(f"compare must return True, False or None, got {verdict!r:.100}.")
        return verdict
    typed, readings = interpret_answer(answer, output, step, is_exact=is_exact, notation=notation)
    is_comparable = is_exact or _is_comparable(output, [*typed, *readings], step)
    if not is_exact and (field := _only_field(output, answer)) is not None:
        value = (fields_of(output) or {})[field]
        is_comparable = _is_comparable(value, [reading[field] for reading in readings], step)
    if_different = False if is_comparable else None
    similar = step.output_type.similar_classes | shape.similar_classes
    comparer = Comparer(task, is_typed=False, similar_classes=similar)
    if step.key is not None:
        for reading in (*typed, *readings):
            if (expected := await _compute_key_digest(step.key, reading, comparer)) is not None:
                found = await _compute_key_digest(step.key, output, comparer)
                return found is not None and (found == expected or if_different)
        return None
    found = await _compute_key_digest(None, output, comparer)
    records = typed if step.output_type.has_classes else [*filter(_is_record, readings)]
    if found is None or (_is_record(output) and not records):
        return None
    keys = [await _compute_key_digest(None, reading, comparer) for reading in (*typed, *readings)]
    if found in keys or is_exact or not is_comparable:
        return found in keys or if_different
    # No output could be right, so every version would be graded wrong.
    if not typed or not any(
        _has_known_classes(reading, step.output_type.shape) for reading in readings
    ):
        raise InvalidAnswer(
            f"A known answer must be a valid output of the step, got {answer!r:.200}. Correct or "
            "remove that answer, or pass compare=."
        )
    return False


def _has_known_classes(value: Any, shape: Shape) -> bool:
    """Return False if a value is none of the options of a shape, which may lack a Python type."""
    return not (shape.options and isinstance(value, str)) or value.strip() in shape.options


def _is_comparable(output: Any, readings: list[Any], step: StepFunction) -> bool:
    """Return False if an answer has another type than the output, so that a difference is no error.

    Examples are a list of acceptable answers, and the number of a class whose name is the output.
    """
    output = output.value if isinstance(output, Enum) else output
    kinds = {*map(_classify_value, readings)}
    if isinstance(output, str) and "number" in kinds:
        is_choice = not step.output_type.choices.isdisjoint(map(str, readings))
        kinds = {"text"} if is_choice or _NUMBER.search(output) else {"number"}
    # A step that declares several kinds of output may have returned the wrong kind.
    declared = {*get_args(step.output_type.annotation)} - {NoneType}
    is_union = get_origin(step.output_type.annotation) in (Union, UnionType) and len(declared) > 1
    return (
        is_union
        or not _classify_value(output)
        or not kinds.isdisjoint({"", _classify_value(output)})
    )


def _classify_value(value: Any) -> str:
    """Return the kind of a plain value, or "" for any other value."""
    return next((name for name, types in _KINDS.items() if isinstance(value, types)), "")


def interpret_answer(
    answer: Any,
    output: Any,
    step: StepFunction,
    *,
    is_exact: bool = False,
    notation: Notation = UNDECIDED,
) -> tuple[list[Any], list[Any]]:
    """Return the values that an answer may stand for, in the step's type and as plain data.

    If the answer `is_exact`, a human has entered its final form, which no parser may change.
    """
    if is_exact:
        readings = _readings(answer, output, UNKNOWN.of(output), STANDARD)
    else:
        readings = _readings(answer, output, step.output_type.shape, notation)
    typed = []
    for reading in readings:
        with contextlib.suppress(Exception):  # A user's parser may raise anything.
            typed.append(
                step.output_type.assign(output_as_json(reading), "The label", [output])
                if is_exact
                else step.output_type.validate(reading, "The known answer")
            )
    return typed, readings


def _is_record(value: Any) -> bool:
    return fields_of(value) is not None


def _only_field(output: Any, answer: Any) -> Any:
    """Return the name of an output's only field if the answer is a plain value, or else None."""
    fields = fields_of(output) or {}
    is_json = isinstance(answer, str) and answer.lstrip().startswith("{")
    if len(fields) != 1 or is_json or _is_record(answer):
        return None
    return next(iter(fields))


def _readings(answer: Any, output: Any, shape: Shape, notation: Notation) -> list[Any]:
    """Return the values that a cell may stand for: in the type of the output, and as it is."""
    if (field := _only_field(output, answer)) is not None:
        value = (fields_of(output) or {})[field]
        return [
            {field: reading} for reading in _readings(answer, value, shape.part(field), notation)
        ]
    is_quoted = isinstance(answer, str) and answer.startswith('"')
    if is_quoted and isinstance(output, str) and not shape.type:
        # A Parquet export holds the outputs of a step without a type as JSON.
        with contextlib.suppress(ValueError):
            return [answer, json.loads(answer)]
    full = shape.of_all([_as_plain(output)])
    # A key may ignore the part of a record that is invalid.
    for kind in (full, Shape(full.type)):
        try:
            converted = read_cell(answer, kind, notation, "The known answer")
        except AmbiguousCell as error:
            raise AmbiguousAnswer(str(error)) from None
        except InvalidCell:
            continue
        if isinstance(output, str) and isinstance(answer, float):  # The text was "7" or "7.0".
            return [converted, str(answer), answer]
        return [converted] if type(converted) is type(answer) else [converted, answer]
    return [answer]


def _as_plain(value: Any) -> Any:
    """Return an output with dicts and lists in place of its classes, and the same scalars."""
    if (fields := fields_of(value)) is not None:
        return {name: _as_plain(item) for name, item in fields.items()}
    if isinstance(value, list | tuple | set | frozenset):
        return [*map(_as_plain, value)]
    return value.value if isinstance(value, Enum) else value


def differing_fields(
    first: Any, second: Any, key: Key | None, task: Task, shape: Shape
) -> list[str]:
    """Return the paths of the fields that differ, without list indexes. "" is the whole value."""
    node = Comparer(task, is_typed=False, similar_classes=shape.similar_classes).of_output
    try:
        found = _differences(node(first, key), node(second, key), ())
        return list(dict.fromkeys(path_text(path) for path, _ in found))
    except Exception:  # noqa: BLE001 - as in a vote, a value that a key fails on is unusable
        return []


def differs_in_text(output: Any, answer: Any, shape: Shape) -> bool:
    """Return True if an output is unlike an answer only where that has free text."""
    node = Comparer(Task(""), is_typed=False, similar_classes=shape.similar_classes).of_output
    classes = shape.class_fields()
    found = list(_differences(node(output), node(answer), ()))
    return bool(found) and all(
        path_text(path) not in classes and is_free_text(expected) for path, expected in found
    )


def is_free_text(value: Any) -> bool:
    """Return True for a text, or a list with a text, that is too long to be a name or a code."""
    if isinstance(value, list | tuple):
        return any(map(is_free_text, value))
    if not isinstance(value, str):
        return False
    return len(value.split()) >= _MIN_TEXT_WORDS or len(value) >= _MIN_TEXT_CHARS


def _differences(
    found: ComparedValue, expected: ComparedValue, column: tuple[Any, ...]
) -> Iterator[tuple[tuple[Any, ...], Any]]:
    """Yield the path and the expected value of each field that differs."""
    if found.key == expected.key:
        return
    if found.fields is not None and expected.fields is not None:
        for name in found.fields | expected.fields:
            parts = found.fields.get(name, BLANK), expected.fields.get(name, BLANK)
            yield from _differences(*parts, (*column, name))
    elif found.rows is not None and expected.rows is not None:
        pairs = (
            (row.get(0, BLANK), row.get(1, BLANK)) for row in align([found.rows, expected.rows])
        )
        inner = [difference for pair in pairs for difference in _differences(*pair, column)]
        yield from inner or [(column, expected.value)]  # Otherwise only the order differs.
    else:
        yield column, expected.value


async def _compute_key_digest(key: Key | None, value: Any, comparer: Comparer) -> bytes | None:
    compare = comparer.of_output
    try:
        if key is None:
            found = compare(value).key
        elif compares_fields(key):
            found = (await in_thread(compare, value, key)).key
        else:
            found = await in_thread(key, value, comparer.task)
    except NonRetryableError:
        raise
    except Exception:  # noqa: BLE001 - as in a vote, the value is unusable
        return None
    return None if found is None else equality_digest(found)
