"""The conversion of an accepted value to the command that the log records for it."""

import contextlib
import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import msgspec
from msgspec.structs import asdict

from agentraft_ray._core.log.edits import edit_json, has_classes_of
from agentraft_ray._core.log.outputs import RunOutputs, types_in_log
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.protocol.data.command_types import Approve, Edit, Pick
from agentraft_ray._core.protocol.data.values import Payload
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._core.protocol.state.waits import OpenWait, earlier_decisions
from agentraft_ray._values.cells import STANDARD, Cell, InvalidCell, read_cell
from agentraft_ray._values.codec import Kept, decode_output, decode_raw
from agentraft_ray._values.disputes import Draft
from agentraft_ray._values.exact_json import exact_json
from agentraft_ray._values.instances import json_value
from agentraft_ray._values.shapes import Shape
from agentraft_ray.client._outputs import payload_data
from agentraft_ray.errors import InvalidConfig

_PLAIN_TYPES = ("string", "datetime", "time")
_MAX_ADDED_CHARS = 1_000_000
_MAX_CHARS_PER_BYTE = 8  # The length of JSON, relative to the stored form of the same value.


@dataclass(frozen=True, slots=True)
class Offer:
    """The encoded values from which a reviewer starts.

    Attributes:
        output: The waiting output. In a disagreement, it is one of the candidates. It is b"" for a
            step that has failed.
        candidates: The distinct answers of a vote, by id.
        merged: The `Draft` of a disagreement about fields or of an invalid entry, or b"".
        needs_value: Whether `output` cannot be approved as it is.
        shape: The declared types of the output.
        decided: The values of the earlier decisions, by id.
    """

    output: bytes
    candidates: dict[str, bytes]
    merged: bytes
    needs_value: bool
    shape: Shape
    decided: dict[str, bytes] = field(default_factory=dict)

    @classmethod
    async def read(cls, logs: RunLogs, state: RunState, wait: OpenWait) -> Offer:
        """Read the values of a wait for an output."""

        async def data(payload: Payload | None) -> bytes:
            return (
                await payload_data(logs, state.run_id, payload, wait.position) if payload else b""
            )

        is_disagreement = wait.cause == "disagreement"
        poll = state.step_progress(wait.step).poll
        count = state.disputed_count(wait.step) if is_disagreement else None
        candidates = poll.candidates() if poll and "pick" in wait.decisions else []
        if wait.about == "result":
            outputs = RunOutputs(state, types_in_log(state, []), logs.store, logs.cipher)
            output = (await outputs.fetch((wait.step,)))[wait.step]
        else:
            output = await data(state.proposed[wait.step].output if wait.subject else None)
        decided = [decision.output for decision in earlier_decisions(state, wait)]
        shape = Shape.decode(state.plan.step(wait.step).shape)
        merged = await data(count.output if count else None)
        if not output and (invalid := state.step_progress(wait.step).invalid_edit):
            with contextlib.suppress(ValueError):
                merged = _draft_of_invalid(json.loads(invalid.text), shape)
        return cls(
            output,
            {one.id: await data(one.output) for one in candidates},
            merged,
            "approve" not in wait.decisions,
            shape,
            {output.id: await data(output) for output in decided if output.size},
        )

    @property
    def draft(self) -> Draft:
        """The merged record with its disputes, or else the output, or else an empty value."""
        if self.merged:
            return Draft.decode(self.merged)._replace(shape=self.shape)
        if self._is_free_text:
            return Draft("", ())
        return Draft(
            decode_output(self.output) if self.output else self.shape.blank(), (), self.shape
        )

    @property
    def _is_free_text(self) -> bool:
        """True if there is no output and the step's type declares no fields."""
        is_open = self.shape.type in ("", "object", "array") and not self.shape.parts
        return is_open and not (self.output or self.merged)

    def with_answers(self, fields: Mapping[str, Any]) -> Any:
        """Return the draft with a reviewer's answers. In free text, a record or list is JSON."""
        if self._is_free_text and "" not in fields:
            raise InvalidConfig("The step does not declare its fields. Pass the whole value.")
        value = self.draft.with_answers(fields)
        if not (self._is_free_text and isinstance(value, str) and value.lstrip()[:1] in ("{", "[")):
            return value
        try:
            return exact_json(value)
        except (msgspec.DecodeError, RecursionError) as error:
            raise InvalidConfig(f"A record or list must be JSON: {error}") from None

    def read_value(self, cell: Cell) -> Any:
        """Return the whole value that a person has typed. A record or list is JSON."""
        if self._is_free_text:
            return self.with_answers({"": cell})
        record = self.draft.record
        shape = self.shape.of(record)
        is_plain = shape.kind in ("number", "boolean", "date") or shape.type in _PLAIN_TYPES
        if isinstance(cell.content, str) and not isinstance(record, str):
            text = cell.content.strip()
            if (
                not (is_plain or shape.options)
                or text == "null"
                or text.startswith(('"', "{", "["))
            ):
                try:
                    return exact_json(text)
                except (msgspec.DecodeError, RecursionError) as error:
                    raise InvalidConfig(
                        f"the value must be JSON, because the output is not a string: {error}"
                    ) from None
        return Draft(record, (), self.shape).with_answers({"": cell})

    def narrow_to(self, candidate: str) -> Offer:
        """Return the offer of one candidate or decided value, or raise InvalidConfig."""
        if candidate not in self.candidates and (earlier := self.decided.get(candidate)):
            if len({_class_of(earlier), _class_of(self.output)} - {None}) > 1:
                raise InvalidConfig(
                    "The earlier value has another class. Edit or reject the output."
                )
            draft = Draft(decode_output(earlier), ()).encode()
            return Offer(self.output, self.candidates, draft, self.needs_value, self.shape)
        if (data := self.candidates.get(candidate)) is None:
            raise InvalidConfig(
                f"the candidate must be one of {list(self.candidates)}, got {candidate!r:.100}."
            )
        return Offer(
            data, {candidate: data}, b"", self.needs_value or data != self.output, self.shape
        )

    def accepting(
        self, value: Any, command: Approve, *, needs_approval: bool
    ) -> Approve | Pick | Edit:
        """Return an approval if `value` is the waiting output, and otherwise a pick or an edit."""
        text = edit_json(value)
        wanted = _sort_json_keys(text)

        def is_same(data: bytes) -> bool:
            return _sort_json_keys(_as_json(data)) == wanted and has_classes_of(
                value, decode_raw(data)
            )

        if not self.needs_value and is_same(self.output):
            return command
        picked = [name for name, data in self.candidates.items() if is_same(data)]
        if len(picked) == 1:
            return Pick(**asdict(command), candidate=picked[0])
        if picked or (self.output and not has_classes_of(value, decode_raw(self.output))):
            raise InvalidConfig(
                "An edit cannot select the class of a value. Pass its fields as a dict, accept a "
                "candidate by its id, or reject the output."
            )
        limit = _MAX_ADDED_CHARS + _MAX_CHARS_PER_BYTE * len(self.merged or self.output)
        if len(text) > limit:
            raise InvalidConfig(
                f"the value must be at most {limit:,} characters, got {len(text):,}."
            )
        return Edit(**asdict(command), text=text, shown=self.output, needs_approval=needs_approval)


def _draft_of_invalid(value: Any, shape: Shape) -> bytes:
    """Return a draft with the parts of an entered value that a form can change, or b""."""
    with contextlib.suppress(InvalidCell):  # JSON has decimals and dates only as text.
        value = read_cell(value, shape, STANDARD)
    blank = shape.blank() if shape.parts else None
    if isinstance(blank, dict) and isinstance(value, dict):
        return Draft(blank | {key: value[key] for key in shape.parts if key in value}, ()).encode()
    return Draft(value, ()).encode() if isinstance(blank, list) and isinstance(value, list) else b""


def _class_of(data: bytes) -> object:
    raw = data and decode_raw(data)
    return raw.content[0] if isinstance(raw, Kept) and raw.kind == "instance" else None


def _as_json(data: bytes) -> str:
    return json.dumps(json_value(decode_output(data)))


def _sort_json_keys(text: str) -> str:
    return json.dumps(json.loads(text), sort_keys=True)
