"""The right answer of a row, from a table or a human.

It lives in the row's entry with the digest of the input, and not in an audit's sample, so that it
outlasts every version. An answer may also mark single outputs, because "wrong" without a value is
knowledge too.
"""

from typing import Literal

import msgspec
from msgspec.structs import replace

AnswerSource = Literal["table", "audit", "review", "comparison"]
OwnStatus = Literal["shipped", "held", "in_review", "failed", "unknown"]
PROTECTS_VALUE: OwnStatus = "held"
"""The status of an output that has passed, and waits only to protect a human's value."""

LAST_STEP = ""
"""The key of the last step in `Entry.supplied`, which does not change if the step is renamed."""


class RightAnswer(msgspec.Struct, frozen=True, omit_defaults=True):
    """The knowledge about the right output for one input.

    Attributes:
        value: The encoded right output, or None if humans have only marked outputs as wrong.
        source: The origin of the latest value or mark.
        marks: Whether single outputs are right, by `digest_output`. A mark overrides the value.
        at: The Unix time of the latest label, or 0 for an answer from a table.
        draw: The id of the comparison's draw in which that label was given, or "".
        is_exact: Whether a human has seen or entered the value in its final form.
        version: The `Entry.version` at the time of the latest label.
    """

    value: bytes | None = None
    source: AnswerSource = "table"
    marks: dict[bytes, bool] = {}
    at: float = 0.0
    draw: str = ""
    is_exact: bool = False
    version: str = ""

    def with_value(self, value: bytes | None) -> RightAnswer:
        """Return the answer with a human's newer value, which ends earlier confirmations."""
        marks = {mark: is_right for mark, is_right in self.marks.items() if not is_right}
        return replace(self, value=value, marks=marks, is_exact=value is not None)


class Supplied(msgspec.Struct, frozen=True, omit_defaults=True):
    """The answers for one step of a row that are not in the batch's input.

    Attributes:
        content: The `Entry.content` that they answer.
        added: The encoded answer from a later table, which overrides the `answer_column`.
        human: The labels and corrections of humans.
        added_source: "comparison" if that table favoured the rows that differ in an experiment.
    """

    content: bytes
    added: bytes | None = None
    human: RightAnswer | None = None
    added_source: AnswerSource = "table"

    def over(self, column: bytes | None) -> RightAnswer | None:
        """Return the right answer, given the encoded cell of the `answer_column`."""
        from_table = self.added or column
        if self.human is None:
            source = self.added_source if column is None else "table"
            return None if from_table is None else RightAnswer(from_table, source)
        if self.human.value is None:
            return replace(self.human, value=from_table)
        return self.human


class OwnOutput(msgspec.Struct, frozen=True, array_like=True):
    """The outcome of a row's run before any human's decision.

    Attributes:
        status: How the run has ended. See also `PROTECTS_VALUE`.
            "unknown" if the log has expired, or the run stopped before the last step for a reason
            that says nothing about the pipeline, such as a routine approval.
        data: The encoded output if it `has_passed`, or else None.
    """

    status: OwnStatus
    data: bytes | None = None

    @property
    def has_passed(self) -> bool:
        """True if the output counts as shipped."""
        return self.status in ("shipped", PROTECTS_VALUE)
