"""Labelled cases, which are outputs known to be correct or wrong, and their JSONL files."""

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from decimal import Decimal
from functools import cached_property
from pathlib import Path
from typing import Any

from agentraft_ray._files.tables.base import Columns, Unreadable
from agentraft_ray._files.tables.files import file_at, read_table, table_format
from agentraft_ray._values.agreement import Comparer
from agentraft_ray._values.cells import read_cell
from agentraft_ray._values.instances import json_value
from agentraft_ray._values.shapes import Shape, kind_of
from agentraft_ray.errors import ErrorType, InvalidConfig
from agentraft_ray.pipeline import Criticality, Step, StepContext, Task, Vote
from agentraft_ray.pipeline._prompt import PromptText
from agentraft_ray.trace import TracedCall
from agentraft_ray.verifier._base import VerifyInput

AUDIT = "audit"
"""The origin of a label from an audit or a known answer."""

UNLABELLED = "unlabelled"
"""The origin of a line without a label. Only the training of a classifier uses such lines."""

_EXAMPLE = '{"inputs": {"text": "..."}, "output": "...", "answer": "..."}'
_IGNORED_KEYS = ("id", "set", "model")
_LABEL_WORDS = {"supported": ErrorType.NONE, "unsupported": ErrorType.HALLUCINATION}
_TEXTS = ("run", "pipeline", "step", "step_goal", "goal", "criticality", "group", "origin")
_CELL_TYPES = {
    "attempt": "integer",
    "inputs": "object",
    **dict.fromkeys(("wrong", "may_be_empty", "is_typed"), "boolean"),
    **dict.fromkeys(("history", "calls", "prompts", "spans"), "array"),
}
_KEYS = {
    "output",
    "label",
    "wrong",
    "answer",
    "spans",
    "sources",
    "attempt",
    "inputs",
    "history",
    "calls",
    "prompts",
    "may_be_empty",
    "is_typed",
    *_TEXTS,
}


@dataclass(frozen=True, slots=True)
class LabelledCase:
    """A verifier request with its expected verdict.

    Attributes:
        request: The output and its context.
        expected: NONE for a correct output, or else the type of its error.
        group: Cases with the same group, such as several outputs for one request, count as one
            example in intervals. "" puts the case in its own group.
        pipeline: The name of the step's pipeline.
        origin: The source of the label:
            ``audit`` for an audit, or a value such as ``log:committed`` or
            ``log:rejected`` for a run's log.
        answer: The correct output, or ``...`` if it is not known.
        spans: The start and end offsets of the unsupported parts of a text, in characters.
    """

    request: VerifyInput
    expected: ErrorType = ErrorType.NONE
    group: str = ""
    pipeline: str = ""
    origin: str = ""
    answer: Any = ...
    spans: tuple[tuple[int, int], ...] = ()

    @property
    def is_right(self) -> bool:
        """Whether the output is labelled as correct."""
        return self.expected is ErrorType.NONE

    @property
    def is_reviewed(self) -> bool:
        """Whether the label comes from a human, not only from the verdict in a log."""
        return self.origin not in ("log:committed", "log:rejected", "log:rolled-back", UNLABELLED)

    @property
    def is_representative(self) -> bool:
        """Whether the label can measure a verifier. Reviews cover only the doubtful outputs."""
        return self.origin != UNLABELLED and not self.origin.startswith("log:")

    @classmethod
    def of(
        cls,
        output: Any,
        label: ErrorType | str = ErrorType.NONE,
        *,
        goal: str = "",
        step: str = "step",
        step_goal: str | None = None,
        inputs: Mapping[str, Any] | None = None,
        history: list[tuple[str, Any]] | None = None,
        calls: Sequence[TracedCall] = (),
        criticality: Criticality | str = Criticality.MEDIUM,
        group: str = "",
        run: str = "",
        attempt: int = 0,
        pipeline: str = "",
        origin: str = "",
        may_be_empty: bool = False,
        is_typed: bool = False,
        prompts: Sequence[Mapping[str, str]] = (),
    ) -> LabelledCase:
        """Create a case from an output and its label.

        Args:
            output: The step's output.
            label: NONE for a correct output, or else the type of its error.
            goal: The task's goal.
            step: The step's name.
            step_goal: The step's goal.
            inputs: The task's inputs.
            history: Earlier outputs, as ``(step name, output)``.
            calls: The step's trace.
            criticality: The step's criticality.
            group: A key shared by cases that count as one example.
            run: The run's ID.
            attempt: The number of the attempt, starting at 0.
            pipeline: The pipeline's name.
            origin: The source of the label.
            may_be_empty: Whether the step allows an empty output.
            is_typed: Whether the step is a prompt or a vote whose output type is not `str`.
            prompts: The unfilled prompts of a step without a goal. Each may have the keys
                ``template``, ``system`` and ``child``, the name of a child's step.

        Raises:
            ValueError: The label or criticality is unknown.
        """
        request = VerifyInput(
            Task(goal, dict(inputs or {}), run),
            placeholder_step(
                step, step_goal, criticality, may_be_empty, is_typed, [*map(_prompt_text, prompts)]
            ),
            output,
            list(history or []),
            attempt,
            calls=tuple(calls),
        )
        return cls(request, label_named(label), group, pipeline, origin)

    @classmethod
    def from_dict(cls, value: Any) -> LabelledCase:
        """Create a case from one decoded line of a JSONL file.

        Raises:
            ValueError: A key is missing or unknown, or the label is unknown.
            TypeError: A value has the wrong type.
        """
        if not isinstance(value, Mapping) or "output" not in value:
            raise ValueError('a case must be an object with the key "output".')
        unknown = sorted(set(value) - _KEYS - set(_IGNORED_KEYS))
        if unknown:
            raise ValueError(
                f"unknown keys {', '.join(unknown)}. Valid keys are {', '.join(sorted(_KEYS))}."
            )
        kinds: dict[str, type] = {
            "inputs": dict,
            "attempt": int,
            "may_be_empty": bool,
            "is_typed": bool,
            "prompts": list,
            **dict.fromkeys(_TEXTS, str),
        }
        rest = {key: found for key, found in value.items() if key in kinds and found is not None}
        wrong = [key for key, found in rest.items() if type(found) is not kinds[key]]
        if wrong:
            raise TypeError(
                f"{wrong[0]} must be "
                f"{'an object' if wrong == ['inputs'] else f'of type {kinds[wrong[0]].__name__}'}"
            )
        history = [_pair(item) for item in value.get("history") or ()]
        calls = [TracedCall.from_dict(item) for item in value.get("calls") or ()]
        if "sources" in value:
            rest["inputs"] = _sources_of(value)
        output = with_attributes(value["output"])
        label = _label_of(value)
        case = cls.of(output, label, history=history, calls=calls, **rest)
        case = replace(case, spans=_read_spans(value.get("spans"), output))
        if case.spans and case.is_right:
            raise ValueError('a correct output must have no "spans", which mark its wrong parts.')
        return case if _answer_of(value) is None else replace(case, answer=value["answer"])

    def to_dict(self) -> dict[str, Any]:
        """Return the case in the format that `from_dict` reads, omitting empty fields."""
        request = self.request
        found: dict[str, Any] = {
            "label": self.expected.value,
            "origin": self.origin,
            "run": request.task.id,
            "pipeline": self.pipeline,
            "step": request.step.name,
            "attempt": request.attempt,
            "output": request.output,
            "goal": request.task.goal,
            "step_goal": request.step.goal,
            "inputs": request.task.inputs,
            "history": [list(pair) for pair in request.history],
            "calls": [call.to_dict() for call in request.calls],
            "criticality": request.step.criticality.value,
            "may_be_empty": request.step.may_be_empty,
            "is_typed": request.step._is_typed,
            "prompts": [text._asdict() for text in request.step._prompt_texts],
            "group": self.group,
            "spans": [list(span) for span in self.spans],
        }
        if self.answer is not ...:
            found["answer"] = self.answer
        return {
            key: json_value(_with_numbers(value))
            for key, value in found.items()
            if value or key in ("label", "output", "answer")
        }


def label_named(name: ErrorType | str) -> ErrorType:
    """Return the `ErrorType` with this name, or raise ValueError listing the valid names."""
    try:
        return ErrorType(name)
    except ValueError:
        raise ValueError(
            f"label must be one of {', '.join(ErrorType)}, got {name!r}. Use NONE for a correct "
            'output, and "answer" for its correct class.'
        ) from None


def read_cases(path: Path | str) -> list[LabelledCase]:
    """Read the labelled lines of a JSONL file or another table, also in an object store.

    A line has an ``output``, its ``inputs``, and one of ``wrong`` (true or false), ``label`` (an
    error type), ``answer`` (the correct output) and ``spans`` (its wrong parts). Lines without any
    of these are skipped.

    A line may also have `history`, the earlier outputs as `[["step", output], ...]`, `calls`, the
    step's trace, and `prompts`, its templates as `[{"template": ..., "system": ...}]`. In Python,
    `Audit.cases()` and `client.labelled_cases()` return the labels of audits and reviews.

    These keys are read:

    - ``inputs`` has the task's inputs. Instead, ``sources`` may have a text or list that the output
      is based on.
    - ``answer`` is not known if it is null or a blank text.
    - ``label`` is ``NONE`` or an error type. An error without a type counts as ``HALLUCINATION``.
    - Each of the ``spans`` is a quotation that occurs once in the text, or ``[start, end]`` in
      characters. An empty list marks a right output.
    - ``goal`` is the task's goal. Give the same goal and inputs as your pipeline does.
    - ``group`` is a key for related outputs, such as their customer. A classifier uses it only for
      its intervals.

    Raises:
        InvalidConfig: The file is unavailable, a line is invalid, or no line has a label.
    """
    cases = []
    has_unlabelled = False
    for _, case in numbered_cases(path):
        if case.origin == UNLABELLED:
            has_unlabelled = True
        else:
            cases.append(case)
    if has_unlabelled and not cases:
        raise InvalidConfig(f'{path} must have lines with "wrong", "label" or "answer", got none.')
    return cases


def numbered_cases(path: Path | str) -> Iterator[tuple[int, LabelledCase]]:
    """Yield the number and case of each line, including the lines without labels."""
    has_text_cells = table_format(str(path)) in ("csv", "tsv", "workbook")
    columns = Columns(tuple(_KEYS) if has_text_cells else ())
    for number, record in read_table(file_at(path), columns, default_format="jsonl"):
        if isinstance(record, Unreadable):
            example = "" if has_text_cells else f" A case is a JSON object such as {_EXAMPLE}."
            raise InvalidConfig(f"{record.reason.removesuffix('.')}.{example}")
        try:
            json.dumps(record, allow_nan=False, default=str)  # Rejects NaN, which equals no answer.
            fields = _convert_cells(record) if has_text_cells else record
            if _is_unlabelled(fields):
                fields |= {"label": ErrorType.NONE, "origin": UNLABELLED}
            case = LabelledCase.from_dict(fields)
        except (ValueError, TypeError, InvalidConfig) as problem:
            raise InvalidConfig(f"{path}, line {number}: {problem}") from None
        yield number, case


def _convert_cells(record: dict[str, Any]) -> dict[str, Any]:
    """Return the fields of a case in a spreadsheet, where an empty cell is a missing key."""
    return {
        name: read_cell(cell, Shape(_CELL_TYPES.get(name, "string")), name=name)
        for name, cell in record.items()
        if name == "output" or cell not in (None, "")
    }


def _is_unlabelled(fields: Any) -> bool:
    if not isinstance(fields, dict) or fields.keys().isdisjoint({"inputs", "sources", "history"}):
        return False
    labels = fields.get("label"), fields.get("wrong"), fields.get("spans"), _answer_of(fields)
    return all(label is None for label in labels)


def _answer_of(fields: Mapping[str, Any]) -> Any:
    """Return the answer of a line, or None. A blank answer is unknown, as in a batch's table."""
    answer = fields.get("answer")
    return None if isinstance(answer, str) and not answer.strip() else answer


def _label_of(fields: Mapping[str, Any]) -> ErrorType:
    """Return the label of a line. An error without a type counts as a hallucination."""
    label = fields.get("label")
    is_wrong = fields.get("wrong")
    answer = _answer_of(fields)
    if label is not None and is_wrong is not None:
        raise ValueError('a case must have either "label" or "wrong", got both.')
    if label is not None:
        return label_named(_LABEL_WORDS.get(str(label), label))
    if is_wrong is None and fields.get("spans") is not None and answer is None:
        is_wrong = bool(fields["spans"])
    if is_wrong is None and answer is None:
        raise ValueError('a case must have one of the keys "wrong", "label" and "answer".')
    if is_wrong is None:
        is_wrong = _differs(fields["output"], answer)
    if not isinstance(is_wrong, bool):
        raise TypeError(f'"wrong" must be true or false, got {is_wrong!r:.40}.')
    return ErrorType.HALLUCINATION if is_wrong else ErrorType.NONE


def _read_spans(spans: Any, output: Any) -> tuple[tuple[int, int], ...]:
    if spans is None or spans == []:
        return ()
    if not isinstance(spans, list) or not isinstance(output, str):
        raise TypeError(
            '"spans" must be a list of parts of an output that is a text. For a record, give its '
            'correction as "answer".'
        )
    return tuple(_read_span(span, output) for span in spans)


def _read_span(span: Any, output: str) -> tuple[int, int]:
    match span:
        case str() if span and output.count(span) == 1:
            return output.index(span), output.index(span) + len(span)
        case [int(start), int(end), *_] | {"start": int(start), "end": int(end)} if (
            0 <= start < end <= len(output)
        ):
            return start, end
    raise ValueError(
        "a span must be a text that occurs once in the output, or [start, end] within its "
        f'{len(output):,} characters, got {span!r:.80}. Write "spans": ["some words", [0, 12]].'
    )


def _differs(output: Any, answer: Any) -> bool:
    """Return True if an output and its answer would disagree in a vote."""
    if output is not None and kind_of(output) != kind_of(answer):
        raise TypeError(
            f'"answer" must have the type of the output {output!r:.40}, got {answer!r:.40}.'
        )
    compared = Comparer(Task(""), is_typed=False).of_output
    return bool(compared(output).key != compared(answer).key)


def _sources_of(fields: Mapping[str, Any]) -> dict[str, Any]:
    sources = fields["sources"]
    if "inputs" in fields or not sources:
        raise ValueError(
            '"sources" must be a non-empty text, list or object, and cannot be combined with '
            '"inputs".'
        )
    return sources if isinstance(sources, dict) else {"sources": sources}


def _pair(item: Any) -> tuple[str, Any]:
    if isinstance(item, list) and len(item) == 2 and isinstance(item[0], str):
        return item[0], with_attributes(item[1])
    raise ValueError('history must be a list of ["step name", output] pairs')


class _Record(dict[str, Any]):
    """A dict whose keys can also be read as attributes.

    This lets a verifier that expects class instances run on cases loaded from JSON.
    """

    def __getattr__(self, name: str) -> Any:
        try:
            return self[name]
        except KeyError:
            raise AttributeError(
                f"The output has no field {name!r}. Its fields are: {', '.join(self) or 'none'}."
            ) from None


def _with_numbers(value: Any) -> Any:
    """Return `value` with floats instead of decimals, which JSON would hold as text."""
    match value:
        case dict():
            return {key: _with_numbers(item) for key, item in value.items()}
        case list() | tuple():
            return [_with_numbers(item) for item in value]
        case Decimal():
            return float(value)
        case _:
            return value


def with_attributes(value: Any) -> Any:
    """Return `value` with dicts whose keys can also be read as attributes."""
    if isinstance(value, dict):
        return _Record((key, with_attributes(item)) for key, item in value.items())
    return type(value)(map(with_attributes, value)) if type(value) in (list, tuple) else value


def _prompt_text(given: object) -> PromptText:
    if not isinstance(given, Mapping) or not all(
        key in PromptText._fields and isinstance(text, str) for key, text in given.items()
    ):
        raise TypeError("each prompt must be an object with the texts template, system or child")
    return PromptText(**given)


@dataclass(kw_only=True)
class _Placeholder(Step):
    stored_prompts: tuple[PromptText, ...] = ()
    stored_shape: bytes = b""

    @cached_property
    def _class_fields(self) -> dict[str, list[Any]]:
        return Shape.decode(self.stored_shape).class_fields() if self.stored_shape else {}

    @property
    def _prompt_texts(self) -> tuple[PromptText, ...]:
        return self.stored_prompts


def placeholder_step(
    name: str,
    goal: str | None,
    criticality: Criticality | str,
    may_be_empty: bool,
    is_typed: bool,
    prompts: Sequence[PromptText] = (),
    shape: bytes = b"",
) -> Step:
    """Return a step that has the settings which verifiers read, and no code."""
    vote = Vote(margin=1) if is_typed else None  # A vote with a declared output type is typed.
    return _Placeholder(
        name,
        _never_run,
        goal,
        Criticality(criticality),
        may_be_empty=may_be_empty,
        vote=vote,
        stored_prompts=tuple(prompts),
        stored_shape=shape,
    )


def _never_run(_: StepContext) -> dict[str, Any]:
    raise AssertionError("The step of a labelled case is a placeholder and must not be run.")
