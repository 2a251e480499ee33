"""The form in which a human checks a value beside its documents. See `static/form.js`.

The form sends only changed fields, as text, so that JavaScript cannot round a number.

An empty field of an output without a declared type takes text. If the entry could be a number, the
monitor asks which is meant.
"""

import contextlib
import datetime as dt
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from difflib import SequenceMatcher
from typing import Any

from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._files.file import as_file
from agentraft_ray._folders.value import Folder
from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray._values.codec import Kept, decode_raw
from agentraft_ray._values.disputes import Dispute, Draft, items_of, path_text
from agentraft_ray._values.instances import json_value
from agentraft_ray._values.json_schema import Schema
from agentraft_ray._values.shapes import FieldKind, Shape, kind_of
from agentraft_ray.client._diffs import FolderDiff, folder_diff
from agentraft_ray.serve._documents import FormDocument, FormSources, display_name

_MAX_COMPARED_CHARS = 2_000  # The comparison takes quadratic time.
_PLACEHOLDERS = {
    "integer": "Whole number",
    **dict.fromkeys(("number", "decimal", "any number"), "Number"),
    **dict.fromkeys(("date", "date string"), "Date"),
    "datetime": "Date and time",
    "time": "Time",
}


@dataclass(frozen=True, slots=True)
class FormChoice:
    """A value that voters gave. `candidate` is the id of a whole output."""

    voters: tuple[str, ...]
    field: FormField
    candidate: str = ""


@dataclass(frozen=True, slots=True)
class FormField:
    """A value, or a part of one.

    Attributes:
        name: The path under which `FormAnswers` changes the field.
        text: A plain value as text, or the class of a record.
        parts: The fields of a record, or the items of a list.
        blank: The template for a new item of a list.
        choices: The values of the voters.
        is_disputed: Whether the field needs an answer.
        options: The only valid texts, if the type lists them.
        marks: The ranges of `text` in which a choice differs from another, in code points.
        diff: The changes of a `Folder`, which a reviewer cannot edit.
        reading: A date with the name of its month, which makes a swapped day and month obvious.
        placeholder: The text of the empty input, which names its type.
        description: The explanation that a question's schema gives.
    """

    name: str
    label: str
    kind: FieldKind
    text: str = ""
    parts: tuple[FormField, ...] = ()
    blank: FormField | None = None
    choices: tuple[FormChoice, ...] = ()
    is_disputed: bool = False
    options: tuple[str, ...] = ()
    marks: tuple[tuple[int, int], ...] = ()
    diff: FolderDiff | None = None
    reading: str = ""
    placeholder: str = ""
    description: str = ""


@dataclass(frozen=True, slots=True)
class Form:
    """A value to check, with the run's documents, and its other inputs as `context`."""

    run_id: str
    documents: tuple[FormDocument, ...]
    context: tuple[FormField, ...]
    value: FormField | None


async def build_form(logs: RunLogs, run_id: str, draft: Draft | None, stored: bytes = b"") -> Form:
    """Return the form for a value of a run. Apply its `FormAnswers` with `Draft.with_answers`.

    `stored` is the encoded value, which has the names of its classes.
    """
    sources = await FormSources.read(logs, run_id)

    def build() -> Form:
        value = build_field(draft, stored) if draft else None
        context = build_context(sources)
        if value is not None and value.diff is not None:  # It includes the earlier steps' changes.
            context = tuple(field for field in context if field.diff is None)
        return Form(run_id, sources.documents(), context, value)

    return await runtime_threads.run(build)


def build_context(sources: FormSources) -> tuple[FormField, ...]:
    """Return the values that a form shows beside its documents."""
    return tuple(
        replace(build_field(Draft(value, ())), label=_printable(label))
        for label, value in sources.context
        if kind_of(value) != "fixed" or (isinstance(value, Folder) and value.changed)
    )


def build_field(draft: Draft, stored: bytes = b"") -> FormField:
    """Return a value as a tree of fields."""
    fields = _Fields({dispute.field: dispute for dispute in draft.disputes})
    return fields.of(draft.record, (), draft.shape, decode_raw(stored) if stored else None)


@dataclass(frozen=True, slots=True)
class _Fields:
    disputes: Mapping[str, Dispute]

    def of(self, value: Any, path: tuple[Any, ...], shape: Shape, raw: Any = None) -> FormField:
        if (dispute := self.disputes.get(path_text(path))) is None:
            # A null record or list has empty inputs, so that it can be filled.
            is_fillable = value is None and shape.parts
            return self._build_agreed_field(
                shape.blank() if is_fillable else value, path, shape, raw
            )
        shape = shape.of_all(dispute.values)
        fields = [self._build_agreed_field(one, path, shape, None) for one in dispute.values]
        choices = tuple(
            FormChoice(voters, with_differences(field, fields))
            for field, voters in zip(fields, dispute.voters, strict=True)
        )
        return replace(
            self._build_agreed_field(value, path, shape, None), choices=choices, is_disputed=True
        )

    def _build_agreed_field(
        self, value: Any, path: tuple[Any, ...], shape: Shape, raw: Any
    ) -> FormField:
        name = path_text(path)
        label = _printable(path[-1]) if path else ""
        if isinstance(value, Folder):
            return FormField(name, label, "fixed", diff=folder_diff(value))
        if isinstance(value, dict):
            is_instance = isinstance(raw, Kept) and raw.kind == "instance"
            title, raw = raw.content[:2] if is_instance else ("", raw)
            raws = raw if isinstance(raw, dict) else {}
            cells = value | shape.omitted_fields(value)
            parts = tuple(
                self.of(cells[key], (*path, key), shape.part(key), raws.get(key))
                for key in shape.parts | cells  # A vote has sorted the keys of a dict.
                if key in cells
            )
            return FormField(name, label, "record", title, parts)
        if kind_of(value) == "list":
            items = items_of(value)
            raws = dict(enumerate(items_of(raw)))
            shape = shape.part().of_all(items)
            parts = tuple(
                self.of(item, (*path, at), shape, raws.get(at)) for at, item in enumerate(items)
            )
            new = self._build_agreed_field(shape.blank(), (*path, len(items)), shape, None)
            return FormField(name=name, label=label, kind="list", text="", parts=parts, blank=new)
        shape = shape.of(value)
        words = (_PLACEHOLDERS.get(shape.type), "(optional)" if shape.empty else "")
        return FormField(
            name,
            label,
            "fixed" if shape.kind in ("record", "list") else shape.kind,
            format_value(value),
            options=tuple(map(str, shape.options)),
            reading=spell_out(value),
            placeholder=" ".join(filter(None, words)),
        )


def with_descriptions(field: FormField, schema: Schema) -> FormField:
    """Return a field with the descriptions that a JSON Schema without references has for it."""
    items = schema.get("items", {})
    parts = (
        with_descriptions(part, schema.get("properties", {}).get(part.label, items))
        for part in field.parts
    )
    return replace(
        field,
        parts=tuple(parts),
        blank=field.blank and with_descriptions(field.blank, items),
        description=str(schema.get("description", "")) if field.name else "",
    )


def with_differences(field: FormField, versions: Sequence[FormField]) -> FormField:
    """Return a field with marks on the characters that one of its other versions lacks."""
    if field.kind in ("record", "list"):
        named = [{part.name: part for part in version.parts} for version in versions]
        parts = (
            with_differences(part, [it[part.name] for it in named if part.name in it])
            for part in field.parts
        )
        return replace(field, parts=tuple(parts))
    if field.options:  # Classes are equal or different as a whole.
        return field
    marked = [" "] * len(field.text)
    for other in {version.text for version in versions} - {field.text, ""}:
        if field.kind != "boolean" and max(len(field.text), len(other)) <= _MAX_COMPARED_CHARS:
            for tag, start, end, *_ in SequenceMatcher(None, field.text, other).get_opcodes():
                if tag != "equal":
                    marked[start:end] = "x" * (end - start)
    return replace(field, marks=tuple(it.span() for it in re.finditer("x+", "".join(marked))))


def format_value(value: Any) -> str:
    """Return a plain value as the text of its input, and a file as its name."""
    if value is None:
        return ""
    if isinstance(value, Folder):
        return repr(value)
    if kind_of(value) == "fixed":
        return display_name(as_file(value))
    return str(value).lower() if isinstance(value, bool) else _printable(json_value(value))


def spell_out(value: Any) -> str:
    """Return a date with the name of its month, or "" for any other value."""
    if isinstance(value, str) and re.fullmatch(r"\d{4}-\d\d-\d\d", value):
        with contextlib.suppress(ValueError):
            value = dt.date.fromisoformat(value)
    if not isinstance(value, dt.date):
        return ""
    day = f"{value.day} {value:%B} {value.year}"
    if not isinstance(value, dt.datetime):
        return day
    time = value.time().isoformat("auto" if value.second or value.microsecond else "minutes")
    return f"{day}, {time} {value:%Z}".rstrip()


def _printable(value: object) -> str:
    return str(value).encode(errors="backslashreplace").decode()
