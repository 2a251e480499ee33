"""The validation of a form before it is saved, with messages for people who do not code.

Types and required fields are always checked. For a question, so are the limits of numbers and
lengths. For an output, the validators of the step's type run if the server can load the pipeline,
except in a child run.
"""

import contextlib
import math
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from decimal import Decimal
from typing import Any

from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline
from agentraft_ray._core.protocol.data.command_types import Approve, Edit
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._values.cells import NOTATIONS, AmbiguousCell, Cell, InvalidCell, read_cell
from agentraft_ray._values.disputes import Draft, Reading, path_text
from agentraft_ray._values.json_schema import Schema
from agentraft_ray._values.shapes import Shape
from agentraft_ray.client._accepted import Offer
from agentraft_ray.client._answer_fields import AnswerFields
from agentraft_ray.client._corrections import edit_in_type
from agentraft_ray.errors import AgentRaftError
from agentraft_ray.serve._form import format_value, spell_out
from agentraft_ray.serve._schemas import Meaning

_REQUIRED = "Enter a value."
_WHICH = "Which do you mean?"
_JSON_EXAMPLES = {
    "object": 'Enter names and values such as {"a": 1}.',
    "array": "Enter a list such as [1, 2].",
}
# The keywords of JSON Schema, with the test that a number or a length must pass.
_LIMITS: dict[str, tuple[Callable[[Any, Any], bool], str]] = {
    "minimum": (lambda it, limit: it >= limit, "Enter at least {}."),
    "maximum": (lambda it, limit: it <= limit, "Enter at most {}."),
    "exclusiveMinimum": (lambda it, limit: it > limit, "Enter more than {}."),
    "exclusiveMaximum": (lambda it, limit: it < limit, "Enter less than {}."),
    "minLength": (lambda it, limit: it >= limit, "Enter at least {} characters."),
    "maxLength": (lambda it, limit: it <= limit, "Enter at most {} characters."),
    "minItems": (lambda it, limit: it >= limit, "The number of rows must be at least {}."),
    "maxItems": (lambda it, limit: it <= limit, "The number of rows must be at most {}."),
}
# The wording of pydantic and of the type checks, with its replacement.
_REWORDINGS = {
    r"^(Value error, |Assertion failed, |\w+Error: )": "",
    r"^(Field required|is missing|expected .*, got None(Type)?)$": _REQUIRED,
    r"^(expected int, got .*|Input should be a valid integer.*)": "Enter a whole number",
    r"^String should match pattern .*": "This does not have the required format",
    r"^List should have (at \w+ \d+) items? after validation.*": r"The number of rows must be \1",
    r"^(Input|String|Decimal input|Value) should ": "This must ",
    r"^must ": "This must ",
    r"^the declared type would change this value\. Enter it in its final form, ": "Enter this as ",
}
_PATH = r"(?:[^\W\d]\w*|\[\d+\])(?:\.\w+|\[\d+\])*"


@dataclass(frozen=True, slots=True)
class FieldProblem:
    """A reason why a form cannot be saved.

    Attributes:
        field: The `FormField.name`. "" is the whole value.
        message: The problem in plain words.
        readings: The meanings of an ambiguous text, by the choice that selects each.
    """

    field: str
    message: str
    readings: dict[Meaning, str] | None = None


@dataclass(frozen=True, slots=True)
class FormCheck:
    """The result of validating a form, which may be saved if it has no problems.

    Attributes:
        readings: The value of each typed field in words, if it is not simply the typed text.
        is_edit: Whether the value is neither the waiting output nor a candidate.
    """

    problems: tuple[FieldProblem, ...]
    readings: dict[str, str]
    is_edit: bool = False


def check_answer(fields: AnswerFields, answers: Mapping[str, Any]) -> FormCheck:
    """Validate the answer to a question by its schema. Only the step can run its validators."""
    reading = fields.draft.read(answers)
    shape = fields.draft.shape
    found = [
        *((path, _REQUIRED) for path in _missing(reading.record, shape, is_type_needed=False)),
        *_beyond_limits(reading.record, fields.schema),
    ]
    problems = [FieldProblem(_name_in_form(path, reading), message) for path, message in found]
    if not (problems or reading.errors):
        try:
            fields.text_of(reading.record)
        except InvalidCell as error:
            problems.append(_cell_problem(error.field, error))
    return _summarize(reading, answers, problems)


def check_output(
    offer: Offer,
    answers: Mapping[str, Any],
    state: RunState | None,
    step: int,
    compiled: CompiledPipeline | None,
) -> FormCheck:
    """Validate the changes to an output. With its run and pipeline, the type's validators run."""
    draft = offer.draft
    reading = draft.read(answers)
    problems = [FieldProblem(name, _REQUIRED) for name in _cleared(offer, draft, reading)]
    undecided = [*_ask_for_types(reading)]
    if undecided or reading.errors or reading.unanswered or reading.unknown:
        return _summarize(reading, answers, problems + undecided)
    try:
        command = offer.accepting(offer.with_answers(answers), Approve(""), needs_approval=False)
    except AgentRaftError as error:
        return _summarize(reading, answers, [*problems, FieldProblem("", str(error))])
    if not isinstance(command, Edit):
        return _summarize(reading, answers, [])
    if state and compiled and (typed := edit_in_type(state, step, command, compiled)):
        # The type knows better than its shape, for example that a default of None is valid.
        placed = place_problems(typed.problem)
        found = [replace(it, field=_name_in_form(it.field, reading)) for it in placed]
        problems = problems + found if found else []
    return replace(_summarize(reading, answers, problems), is_edit=True)


def place_problems(description: str) -> list[FieldProblem]:
    """Split the description of an invalid value into plain messages for its fields.

    >>> [it.message for it in place_problems("the edit must be Line: n: Input should be even")]
    ['This must be even.']
    """
    flaws = re.sub(r"^the edit must be .*?: ", "", description)
    flaws = re.sub(r"^\w+Error: ", "Value error, ", flaws)  # It is not a field name.
    problems = []
    for flaw in filter(None, re.split(rf"; (?={_PATH}: )", flaws)):
        found = re.fullmatch(rf"({_PATH}): (.*)", flaw, re.DOTALL)
        name, message = found.groups() if found else ("", flaw)
        for pattern, replacement in _REWORDINGS.items():
            message = re.sub(pattern, replacement, message)
        ending = "" if message.endswith((".", "!", "?")) else "."
        problems.append(FieldProblem(name, message[:1].upper() + message[1:] + ending))
    return problems


def _summarize(
    reading: Reading, answers: Mapping[str, Any], others: list[FieldProblem]
) -> FormCheck:
    """Return the check with one problem for each field, preferably the problem of its text."""
    problems = [
        *(FieldProblem(name, "Choose or type a value.") for name in reading.unanswered),
        *(_cell_problem(name, error) for name, error in reading.errors.items()),
        *(FieldProblem(name, "This field no longer exists.") for name in reading.unknown),
        *others,
    ]
    first: dict[str, FieldProblem] = {}
    for problem in problems:
        first.setdefault(problem.field, problem)
    readings = {}
    for name, value in reading.values.items():
        cell = answers[name]
        if isinstance(cell, Cell) and not isinstance(value, bool):
            words = _describe(value)
            if words.strip() != cell.content.strip():
                readings[name] = words
    return FormCheck(tuple(first.values()), readings)


def _cell_problem(name: str, error: InvalidCell) -> FieldProblem:
    if not isinstance(error, AmbiguousCell):
        return FieldProblem(name, f"Enter {error.requirement}.")
    return FieldProblem(name, _WHICH, {key: _describe(it) for key, it in error.readings.items()})


def _ask_for_types(reading: Reading) -> Iterator[FieldProblem]:
    """Yield a question for each entry that looks like a number, in a field of an unknown type."""
    for name in reading.untyped:
        text = reading.values.get(name) or ""
        meanings: dict[str, Meaning] = {}
        for meaning, notation in NOTATIONS.items():
            with contextlib.suppress(InvalidCell):
                if (number := read_cell(text, Shape("decimal"), notation)) is not None:
                    meanings.setdefault(f"the number {_describe(number)}", meaning)
        if meanings:
            meanings[f"the text “{text}”"] = "text"
            yield FieldProblem(name, _WHICH, {key: words for words, key in meanings.items()})


def _describe(value: Any) -> str:
    """Return a value in words that mean the same in every country."""
    text = spell_out(value) or format_value(value)
    if isinstance(value, float | Decimal):
        if value == int(value) and not re.search(r"\.\d\d$", text):
            return str(int(value))
        if re.fullmatch(r"-?[1-9]\d{0,2}\.\d{3}", text):
            return f"{text} (between {math.floor(value)} and {math.ceil(value)})"
    return text


def _cleared(offer: Offer, draft: Draft, reading: Reading) -> list[str]:
    """Return the fields that need a value and have none, unless the step has left them empty."""
    before = {*_missing(draft.record, draft.shape)} if offer.output else set()
    names = (_name_in_form(path, reading) for path in _missing(reading.record, draft.shape))
    return [name for name in names if name not in before]


def _missing(
    value: Any, shape: Shape, path: tuple[Any, ...] = (), *, is_type_needed: bool = True
) -> Iterator[str]:
    """Yield the paths of the null values that a shape forbids. An unknown type may allow them."""
    if value is None and not shape.empty and (shape.type or not is_type_needed):
        yield path_text(path)
    elif isinstance(value, dict):
        for name, part in value.items():
            yield from _missing(
                part, shape.part(name), (*path, name), is_type_needed=is_type_needed
            )
    elif isinstance(value, list | tuple):
        for at, item in enumerate(value):
            yield from _missing(item, shape.part(), (*path, at), is_type_needed=is_type_needed)


def _beyond_limits(
    value: Any, schema: Schema, path: tuple[Any, ...] = ()
) -> Iterator[tuple[str, str]]:
    """Yield the path and the message of each value that is beyond a limit, blank or malformed."""
    if isinstance(value, dict):
        for name, part in value.items():
            inner = schema.get("properties", {}).get(name, {})
            yield from _beyond_limits(part, inner, (*path, name))
    elif isinstance(value, list):
        for at, item in enumerate(value):
            yield from _beyond_limits(item, schema.get("items", {}), (*path, at))
    elif isinstance(value, str) and not value.strip() and schema.get("minLength") != 0:
        yield path_text(path), _REQUIRED
    elif isinstance(value, str) and (json_type := schema.get("jsonType")):
        try:
            read_cell(value, Shape(json_type))
        except InvalidCell:
            yield path_text(path), _JSON_EXAMPLES[json_type]
    if isinstance(value, str | list | int | float | Decimal):
        size = len(value) if isinstance(value, str | list) else float(value)
        for keyword, (is_within, message) in _LIMITS.items():
            limit = schema.get(keyword)
            if isinstance(limit, int | float) and not is_within(size, limit):
                yield path_text(path), message.format(_describe(limit))


def _name_in_form(path: str, reading: Reading) -> str:
    """Return the field of a path in the changed value, in which removed rows leave no gaps."""
    if not reading.removed:
        return path
    name = ""
    for part in re.split(r"(\[\d+\])", path):
        if not re.fullmatch(r"\[\d+\]", part):
            name += part
            continue
        index = int(part[1:-1])
        at = 0
        while at <= index:
            index += f"{name}[{at}]" in reading.removed
            at += 1
        name += f"[{index}]"
    return name
