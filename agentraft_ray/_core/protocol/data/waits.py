"""The reasons for which a run waits, as its log stores them."""

from collections.abc import Iterable
from typing import Literal

import msgspec
from msgspec.structs import replace

WaitKind = Literal[
    "approval",
    "answer",
    "entity",
    "breaker",
    "outage",
    "verifier",
    "poisoned",
    "rewound",
    "drained",
    "suspended",
    "store",
]
"""The reason why a run is waiting.

A run can wait for a human's decision or answer, an entity that another run's effect holds, an open
breaker, an unavailable service or verifier, or a new owner ("drained"). It waits for `resume` if
its caller has cancelled the call that ran it ("suspended"). It waits for an operator if
it changed owners too often without progress ("poisoned") or its log has lost records ("rewound").
A wait for a failed store ("store") appears only in results.
"""

_HUMAN_WAITS = ("approval", "answer", "entity")
_WAIT_TEXTS = {
    "drained": "a coordinator to resume it",
    "suspended": "a call of resume, because its caller has stopped it",
}


class Wait(msgspec.Struct, frozen=True, order=True, array_like=True, gc=False):
    """One condition that a run is waiting for.

    >>> str(Wait("approval", "publish", "too long", cause="rejected"))
    'rejected:publish (too long)'

    Attributes:
        step: The name of the waiting step, or "" if the wait belongs to no step.
        message: The question, finding or error message, or the scope of a breaker.
        cause: The reason for an approval that is not routine. It replaces the kind in the text.
        error: The kind of fault, without its message.
        is_start: Whether the step needs approval before it runs.
        children: The id and the waiting step of each child run down to the wait, outermost first.
        lease: The table and the id of the lease that holds an entity.
        score: For the wait of a child run, its `RunTotals.score`.
        culprit: The check that did not pass the output, or a phrase such as "no vote from small".
            It quotes no data, so rows can be grouped by it.
        id: The `WaitView.id` of a wait for a human. It is stored only for the wait of a child run;
            see `identify_waits`.
    """

    kind: WaitKind
    step: str = ""
    message: str = ""
    cause: Literal["", "rejected", "disagreement"] = ""
    error: str = ""
    is_start: bool = False
    children: tuple[tuple[str, str], ...] = ()
    lease: tuple[str, str] = ("", "")
    score: float = 0.0
    culprit: str = ""
    id: str = ""

    def __str__(self) -> str:
        return (self.cause or self.kind) + (self.detail and f":{self.detail}")

    @property
    def is_unverified(self) -> bool:
        """Whether an output waits for a human because its verifier could not run."""
        return self.kind == "approval" and bool(self.error)

    @property
    def detail(self) -> str:
        """The text without the kind, for display."""
        parts = [self.step]
        for run_id, step in self.children:
            parts += [f"child run {run_id}", step]
        if self.is_start:
            parts[-1] += " before it runs"
        elif self.kind == "approval" and self.message:
            parts[-1] += f" ({self.message})"
        else:
            parts += [self.error, self.message]
        return ": ".join(filter(None, parts))

    @property
    def summary(self) -> str:
        """The text for log lines and causes, without run ids or a message that may quote data.

        >>> Wait("answer", "support", "May I refund 40 EUR?").summary
        'answer:support'
        >>> Wait("approval", "support", children=(("a.1", "refund"),)).summary
        'approval:support/refund'
        >>> Wait("approval", "reply", "too long", cause="rejected", culprit="is_short").summary
        'rejected:reply (is_short)'
        """
        path = "/".join(filter(None, [self.step, *(step for _, step in self.children)]))
        text = str(replace(self, step=path, message="", children=()) if path else self)
        return with_culprit(text, self.culprit)


def with_culprit(cause: str, culprit: str) -> str:
    """Return a cause that names its `Wait.culprit`, if it has one."""
    return f"{cause} ({culprit})" if culprit else cause


def describe_waits(reasons: Iterable[str]) -> str:
    """Format the reasons why a run is waiting, for display.

    >>> describe_waits(["drained"])
    'a coordinator to resume it'
    """
    return "; ".join(_WAIT_TEXTS.get(reason, reason) for reason in reasons)


def abbreviate(text: str, max_chars: int = 500) -> str:
    """Truncate text for a list, event or log line, and show how much was removed.

    Never use this for text on which a human bases a decision.

    >>> abbreviate("Pay 12,000 to ACME?", 6)
    'Pay 12 [... 13 more characters]'
    """
    return (
        text
        if len(text) <= max_chars
        else f"{text[:max_chars]} [... {len(text) - max_chars:,} more characters]"
    )


def needs_operator(waits: Iterable[Wait]) -> bool:
    """Return True if an operator must inspect and resume the run."""
    return any(wait.kind in ("poisoned", "rewound") for wait in waits)


def waits_only_for_humans(waits: Iterable[Wait]) -> bool:
    """Return True if the run is waiting only for approvals, answers and unknown effects."""
    return all(wait.kind in _HUMAN_WAITS for wait in waits)


def needs_human(waits: Iterable[Wait], resume_at: float | None) -> bool:
    """Return True if the run cannot continue until a human decides or resumes it.

    A wait with a resume time, such as an open breaker or an exhausted quota, ends automatically. An
    unavailable verifier is retried automatically too.
    """
    return resume_at is None and not any(wait.kind == "verifier" for wait in waits)
