"""The items of the review inbox, with everything that a reviewer needs for a decision."""

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from difflib import SequenceMatcher
from itertools import accumulate
from typing import Any

from agentraft_ray._core.log.outputs import RunOutputs, types_in_log
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.log.wait_index import batch_of, cursor_of
from agentraft_ray._core.protocol.data.values import Certificate, Payload
from agentraft_ray._core.protocol.data.waits import abbreviate
from agentraft_ray._core.protocol.state.decisions import describe, describe_objection
from agentraft_ray._core.protocol.state.hints import notes_for
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._core.protocol.state.waits import DECISION_OF, OpenWait, earlier_decisions
from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray._values.codec import decode_output
from agentraft_ray._values.content import fields_of
from agentraft_ray._values.disputes import Dispute, Draft
from agentraft_ray.client._accepted import Offer
from agentraft_ray.client._batch_rows import located_task, row_ids
from agentraft_ray.client._decisions import RunDecisions, inherited_objections
from agentraft_ray.client._outputs import display_text, highlights, payload_data
from agentraft_ray.client._run_view import MAX_SHOWN_ACTIONS, shown_action, wait_view
from agentraft_ray.client._send_back import earlier_steps
from agentraft_ray.client._views import WaitView
from agentraft_ray.trace import Action, BlockedAction

_WORD = re.compile(r"\w+\s*|\W\s*")
_MAX_PREVIEW_CHARS = 1_000
_MAX_COMPARED_WORDS = 2_000  # The comparison takes at least quadratic time.


@dataclass(frozen=True, slots=True)
class ShownValue:
    """A value, formatted like `OutputView.text`.

    Attributes:
        text: The value as text, with invisible characters escaped.
        is_text: Whether the value is a string that is shown verbatim.
        is_truncated: Whether the end of the text is missing.
        marks: The ranges of `text`, in code points, that a verifier objected to or that differ from
            the alternatives.
    """

    text: str
    is_text: bool
    is_truncated: bool
    marks: tuple[tuple[int, int], ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class CandidateView:
    """One distinct answer of a vote.

    Attributes:
        id: The start of the output's hex digest. See `Decision.candidate`.
        output: The output of one of the voters, as plain data.
        voters: The voters of all stages that gave this answer.
        is_usable: False if the vote's key returned None for the output.
        finding: A verifier's reason for not passing the output, or "". Candidates that won no
            stage have been checked, but no model has judged them.
        shown: The output as text, with its differences from the other candidates marked.
    """

    id: str
    output: Any
    voters: tuple[str, ...]
    is_usable: bool
    finding: str
    shown: ShownValue


@dataclass(frozen=True, slots=True, kw_only=True)
class EarlierDecision:
    """A decision on an earlier output, beside which a new output waits.

    Attributes:
        id: The id of the value. See `Decision.candidate`.
        kind: "accept" or "reject".
        value: The decided value as plain data. Pass it to `accept` to keep it.
        shown: The value as text.
        by: The reviewer's name.
        note: The reviewer's note.
        at: When the decision was made, in seconds since the epoch.
        run_id: The run in which it was made.
    """

    id: str
    kind: str
    value: Any
    shown: ShownValue
    by: str
    note: str
    at: float
    run_id: str


@dataclass(frozen=True, slots=True, kw_only=True)
class EarlierStep:
    """A step to which a reviewer can send the run back.

    Attributes:
        name: The value for `Decision.blame`.
        pipeline: The name of its pipeline, which may be that of a parent run.
        output: The start of its output.
        notes: The notes that it receives if it runs again, oldest first.
    """

    name: str
    pipeline: str
    output: ShownValue
    notes: tuple[str, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class ProposedDecision:
    """A reviewer's latest decision on a wait that needs the same decision from several reviewers.

    Attributes:
        by: The reviewer's name.
        kind: One of `WaitView.decisions`.
        value: The answer, the edit as JSON or the id of the candidate, or "".
        note: The reviewer's note.
        supporters: The number of reviewers who have made this decision, including this one.
    """

    by: str
    kind: str
    value: str
    note: str
    supporters: int


@dataclass(frozen=True, kw_only=True)
class ReviewEntry:
    """A wait in the list of the review inbox.

    Attributes:
        wait: The wait.
        pipeline: The name of the waiting run's pipeline.
        goal: The goal of its task. It is abbreviated, except in a `ReviewItem`.
        text: The start of the longest text among its inputs, or "".
        batch: The name of the batch that the run or its parent belongs to.
        row_id: The id of the row in that batch.
        started_at: When the run was submitted, in seconds since the epoch.
        finding: The failed check or earlier decision that makes the output wait, or "".
        score: How suspect the waiting or blamed output is, from 0 to 1, or None without a verdict.
        disputed: The names of up to 100 fields on which the voters did not agree.
        cursor: The `after` value that selects the following entries.
        proposed: The decisions that wait for the agreement of further reviewers.
    """

    wait: WaitView
    pipeline: str
    goal: str
    text: str
    batch: str | None
    row_id: str | None
    started_at: float
    finding: str
    disputed: tuple[str, ...]
    score: float | None
    cursor: str
    proposed: tuple[ProposedDecision, ...]


@dataclass(frozen=True, kw_only=True)
class ReviewItem(ReviewEntry):
    """A wait with its context. Extends `ReviewEntry`.

    Attributes:
        inputs: The inputs of the task.
        earlier: The outputs that the step directly depends on, by step.
        output: The waiting output.
        original: The step's own output, if `output` is a reviewer's edit.
        candidates: The distinct answers of a vote, the most promising first.
        merged: The waiting output as plain data. If there are `disputes`, it has the agreed values
            and one voter's value for each dispute.
        disputes: The fields on which the voters did not agree. Answer them with `accept`.
        decided: The earlier decisions that make the output wait, newest first.
        notes: The notes that the step receives if its output is rejected, oldest first.
        effects: The latest effects of the run; see `RunView.effects`.
        effects_total: The total number of effects.
        earlier_steps: The steps to which the run can go back, nearest first, up to 20 of each run.
    """

    inputs: ShownValue
    earlier: dict[str, ShownValue]
    output: ShownValue | None
    original: ShownValue | None
    candidates: tuple[CandidateView, ...]
    merged: Any
    disputes: tuple[Dispute, ...]
    decided: tuple[EarlierDecision, ...]
    notes: tuple[str, ...]
    effects: tuple[Action, ...]
    effects_total: int
    earlier_steps: tuple[EarlierStep, ...]


def scored_cursor(cursor: str, score: float | None) -> str:
    """Return a cursor of the index with the wait's score, so that it serves both orders."""
    return f"{cursor}~{score!r}" if score else cursor


async def review_entry(logs: RunLogs, run: RunDecisions, wait: OpenWait) -> ReviewEntry:
    """Return the entry of a wait."""
    state = run.state
    endorsements = run.endorsements(wait.id)
    view = wait_view(state, wait)
    findings = [f"invalid edit: {view.invalid_edit.problem}"] if view.invalid_edit else []
    if (verdict := view.verdict) is not None and verdict.kind != "pass":
        findings.append(f"{verdict.verifier}: {verdict.reasoning or verdict.hint or verdict.kind}")
    count = state.disputed_count(wait.step) if wait.cause == "disagreement" else None
    if earlier := earlier_decisions(state, wait):
        findings.append(describe(earlier[-1], state.subject(wait.step)))
    findings += view.earlier_answers
    findings += map(describe_objection, state.objections())
    score = None if verdict is None else verdict.score
    if (
        verdict is None and state.step_progress(wait.step).blame
    ):  # This is the question before a rollback.
        score = state.impact.score(wait.step, state.plan)
    return ReviewEntry(
        wait=view,
        pipeline=state.pipeline_name,
        goal=abbreviate(state.task.goal),
        text=abbreviate(_longest_text(state.task.inputs)),
        batch=batch_of(state.run_id) or None,
        row_id=(await row_ids(logs, [state.run_id])).get(state.run_id),
        started_at=state.admitted_at,
        finding="; ".join(findings + await inherited_objections(logs, state)),
        disputed=tuple(one.field for one in count.fields if not one.is_agreed) if count else (),
        score=score,
        cursor=scored_cursor(cursor_of(state.run_id, wait.entry(state)), score),
        proposed=tuple(
            ProposedDecision(
                by=item.by,
                kind=DECISION_OF[item.decision],
                value=item.choice,
                note=item.note,
                supporters=sum(other.motion == item.motion for other in endorsements),
            )
            for item in endorsements
        ),
    )


async def review_item(
    logs: RunLogs, run: RunDecisions, wait: OpenWait, max_chars: int | None
) -> ReviewItem:
    """Return the item of a wait. The run's state must not change during the call."""
    state = run.state

    async def read(payload: Payload) -> bytes:
        return await payload_data(logs, state.run_id, payload, wait.position)

    outputs = RunOutputs(state, types_in_log(state, []), logs.store, logs.cipher)
    parents = await outputs.fetch(state.plan.parents(wait.step))
    effects = [item for item in await outputs.actions() if not isinstance(item, BlockedAction)]
    entry = replace(await review_entry(logs, run, wait), goal=state.task.goal)
    task = await located_task(logs, state)
    proposal = state.proposed[wait.step] if wait.about == "output" else None
    offer = await Offer.read(logs, state, wait) if wait.takes_value else None
    output = offer.output if offer else b""
    original = await read(edited) if (edited := state.step_progress(wait.step).original) else b""
    poll = state.poll(wait.step) if "pick" in wait.decisions else None
    votes = (
        [
            (
                item,
                offer.candidates[item.id],
                tuple(record.name for record in poll.supporters(item)),
            )
            for item in poll.candidates()
        ]
        if poll and offer
        else []
    )
    earlier = [item for item in reversed(earlier_decisions(state, wait)) if item.kind != "lost"]
    decided = [(item, offer.decided[item.output.id]) for item in earlier if offer]
    steps = [
        (owner.plan, step, await _committed_output(logs, owner, step), _notes(owner, step))
        for owner, step in (await earlier_steps(logs, state, wait)).values()
    ]

    def build_item() -> ReviewItem:
        compared = _mark_differences([data for _, data, _ in votes], max_chars)
        draft = offer.draft if offer else Draft(None, ())
        return ReviewItem(
            **vars(entry),
            inputs=_to_shown_value(task.inputs, max_chars),
            earlier={
                state.plan.name(step): _to_shown_value(parents[step], max_chars) for step in parents
            },
            output=_to_shown_value(output, max_chars, proposal.certificate) if proposal else None,
            original=_mark_differences([original, output], max_chars)[0] if original else None,
            candidates=tuple(
                CandidateView(
                    id=item.id,
                    output=decode_output(data),
                    voters=voters,
                    is_usable=item.first.key is not None,
                    finding=item.finding.text if item.finding else "",
                    shown=shown,
                )
                for (item, data, voters), shown in zip(votes, compared, strict=True)
            ),
            merged=draft.record,
            disputes=draft.disputes,
            decided=tuple(
                EarlierDecision(
                    id=item.output.id,
                    shown=_to_shown_value(data, max_chars),
                    kind=item.kind,
                    value=decode_output(data),
                    by=item.by,
                    note=item.note,
                    at=item.at,
                    run_id=item.run,
                )
                for item, data in decided
            ),
            notes=_notes(state, wait.step) if wait.about == "output" else (),
            effects=tuple(map(shown_action, effects[-MAX_SHOWN_ACTIONS:])),
            effects_total=len(effects),
            earlier_steps=tuple(
                EarlierStep(
                    name=plan.name(step),
                    pipeline=plan.spec.name,
                    output=_to_shown_value(data, _MAX_PREVIEW_CHARS),
                    notes=notes,
                )
                for plan, step, data, notes in steps
            ),
        )

    return await runtime_threads.run(build_item)


def _longest_text(inputs: bytes) -> str:
    fields = fields_of(decode_output(inputs)) or {}
    texts = [value for value in fields.values() if isinstance(value, str)]
    return max(texts, key=len, default="").encode(errors="backslashreplace").decode()


def _notes(state: RunState, step: int) -> tuple[str, ...]:
    return tuple(note.text for note in notes_for(state, step))


async def _committed_output(logs: RunLogs, state: RunState, step: int) -> bytes:
    outputs = RunOutputs(state, types_in_log(state, []), logs.store, logs.cipher)
    return (await outputs.fetch([step]))[step]


def _to_shown_value(
    data: bytes, max_chars: int | None, verdict: Certificate | None = None
) -> ShownValue:
    found = display_text(data, 0, max_chars)
    return ShownValue(found.text, found.is_text, found.next is not None, highlights(found, verdict))


def _mark_differences(outputs: Sequence[bytes], max_chars: int | None) -> list[ShownValue]:
    """Mark where the first output differs from any other, and each other from the first."""
    values = [_to_shown_value(data, max_chars) for data in outputs]
    texts = [value.text for value in values]
    return [
        replace(value, marks=_differences(value.text, texts[:1] if index else texts[1:]))
        for index, value in enumerate(values)
    ]


def _differences(text: str, others: Sequence[str]) -> tuple[tuple[int, int], ...]:
    """Return the ranges of the words that another text lacks. An uncompared rest is one of them.

    >>> _differences("Pay 12 EUR now", ["Pay 21 EUR now", "Pay 12 USD now"])
    ((4, 11),)
    """
    words = _WORD.findall(text)
    changed = set[int]()
    cut = _MAX_COMPARED_WORDS
    for other in map(_WORD.findall, others):
        for tag, start, end, _, _ in SequenceMatcher(None, words[:cut], other[:cut]).get_opcodes():
            changed.update(() if tag == "equal" else range(start, end))
        changed.update(() if words[cut:] == other[cut:] else range(cut, len(words)))
    offsets = [0, *accumulate(map(len, words))]
    edges = [at for index, at in enumerate(offsets) if (index in changed) != (index - 1 in changed)]
    return tuple(zip(edges[::2], edges[1::2], strict=True))
