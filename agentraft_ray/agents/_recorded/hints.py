"""The feedback that `recorded` adds to a step's model requests.

The hint quotes the rejected answer. Grounding checks and judges ignore that quotation.

- In a graph with several conversations, only the model whose reply is the output is told that its
  answer was rejected. The others receive the hint as a remark on the result, without a quotation.
- The hint quotes the model's own reply, so data that the step's code has added does not reach the
  model.
- After a reviewer's note, it quotes the answer that the reviewer read, until the next note or a
  change of the step's inputs.
- A fork lacks the replies of its original run. It quotes the output that a note is about, if the
  step's function is `llm` or an adapter other than `langgraph`. The same holds for a model inside
  the process.
- The samples of a vote receive no quotation.
- If the model repeats its answer after a check's hint, the next retry omits the quotation.
- If a model call fails permanently, for example because the quotation exceeds the context window,
  the next retry continues from the last effect without it.
"""

import json
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import pairwise
from operator import attrgetter
from typing import NamedTuple

from agentraft_ray._core.log.traces import traced_call
from agentraft_ray._core.protocol.data.messages import RejectedDraft
from agentraft_ray._core.protocol.data.records import CallRecorded
from agentraft_ray._core.protocol.state.hints import as_remark, is_remark
from agentraft_ray._core.worker.rejections import MALFORMED
from agentraft_ray._core.worker.running_step import RunningStep
from agentraft_ray._core.worker.step_journal import StepJournal
from agentraft_ray._prompts.retries import describe_rejection
from agentraft_ray._util.identity import digest
from agentraft_ray._values.annotations import parts_of
from agentraft_ray._values.codec import decode_output
from agentraft_ray._values.content import texts_in
from agentraft_ray._values.output_type import OutputType
from agentraft_ray._values.readable import as_json
from agentraft_ray.agents._recorded.matching import OPENING
from agentraft_ray.agents._results import shown_part
from agentraft_ray.errors import OutputNotEncodable
from agentraft_ray.pipeline import StepContext

_MAX_RECEIPT_CHARS = 2_000


class Speaker(NamedTuple):
    """The sender of a model request.

    Attributes:
        agent: The name of the framework's agent or node, or "".
        system_id: The `TracedCall.system_id` of the request.
        request: The `RecordedPrompt.identity` of the request.
        is_in_node: Whether the request is made by a graph's node, whose reply may be intermediate.
        is_one_of_several: Whether a recorded function has several conversations.
    """

    agent: str
    system_id: str
    request: bytes
    is_in_node: bool
    is_one_of_several: bool


class Opening(NamedTuple):
    """The first request of a conversation. `request` is its `CallRecorded.arguments`."""

    request: bytes
    system_id: str


class _Reply(NamedTuple):
    text: str
    agent: str
    system_id: str
    request: bytes
    conversation: bytes


async def rejected_openings(journal: StepJournal) -> list[CallRecorded]:
    """Return the first model call of each conversation behind the step's latest rejection."""
    records = await journal.records_at(journal.replay.rejected_calls)
    return [record for record in records if record.arguments.startswith(OPENING)]


async def describe_feedback(
    journal: StepJournal, speaker: Speaker, hint: str, noted: str | None
) -> str:
    """Return the message that gives a rejection's hint to one of the step's models.

    Only the author of the output is told that its answer was rejected. Any other model may have
    caused the error or not, so it receives the hint alone.

    Args:
        journal: The step's journal.
        speaker: The request that receives the message.
        hint: The hint of the rejection.
        noted: The output that a reviewer's note is about, for a run that lacks the replies.
    """
    if is_remark(hint):
        return hint
    draft = journal.replay.draft
    records = await journal.records_at(draft.calls if draft else journal.replay.rejected_calls)
    replies = [_read_reply(it) for it in records if it.details and it.details.conversation]
    if not replies:
        return describe_rejection(hint, noted)
    ctx = journal.host.ctx
    authors = [reply for reply in replies if draft and _is_in_output(reply.text, draft, ctx)]
    is_last_the_output = (
        not speaker.is_in_node
        or hint.startswith(MALFORMED)
        or len({(reply.agent, reply.system_id) for reply in replies}) == 1
    )
    if not authors and is_last_the_output and not speaker.is_one_of_several:
        authors = replies[-1:]
    # An agent that has handed over still answers for the whole output.
    own = _narrow(replies, speaker) if speaker.is_in_node or speaker.is_one_of_several else replies
    if written := [reply for reply in authors if reply in own]:
        return describe_rejection(hint, (written[-1].text or noted) if draft else None)
    return as_remark(hint)


def _read_reply(record: CallRecorded) -> _Reply:
    details = record.details
    assert details is not None
    call = traced_call(record, 0, is_repeat=False)
    result = call.result or {"content": "", "tool_calls": []}
    # A framework receives a typed output as the arguments of a tool.
    arguments = [as_json(it["arguments"]) for it in result["tool_calls"]]
    text = "\n".join(filter(None, [result["content"], *arguments]))
    return _Reply(text, details.agent, call.system_id, record.arguments, details.conversation)


def _is_in_output(text: str, draft: RejectedDraft, ctx: StepContext) -> bool:
    """Return True if a reply is the output. Unless a reviewer saw it, only its digest is known."""
    assert isinstance(ctx.host, RunningStep)
    declared = ctx.host.output_type
    for form in _forms_of_reply(text, declared):
        with suppress(OutputNotEncodable):
            if digest(declared.encode(form)) == draft.digest:
                return True
    if not text.strip() or draft.output is None or draft.output.data is None:
        return False
    return any(text.strip() in part for part in texts_in(decode_output(draft.output.data)))


def _forms_of_reply(text: str, declared: OutputType) -> Iterator[object]:
    """Yield the values to which step code commonly converts a reply."""
    yield from (text, text.strip())
    for kind in parts_of(declared.annotation):
        if isinstance(kind, type) and kind.__base__ is str:  # LangChain's type of `message.text`.
            yield str.__new__(kind, text)
    try:
        data = json.loads(text)
    except ValueError, RecursionError:
        return
    yield data
    for kind in declared.classes if isinstance(data, dict) else ():
        with suppress(Exception):  # A class's own validator may raise anything for other data.
            yield OutputType.of_annotation(kind).validate(data, "")


def _narrow(replies: list[_Reply], speaker: Speaker) -> list[_Reply]:
    """Return the earlier replies of a graph's node. Its prompts may have changed since."""
    own = [reply for reply in replies if reply.agent == speaker.agent]
    own = [reply for reply in own if reply.system_id == speaker.system_id] or own
    # A loop or a `Send` gives one node several conversations.
    same = {reply.conversation for reply in own if reply.request.endswith(speaker.request)}
    return [reply for reply in own if reply.conversation in same] or own


async def has_several_conversations(journal: StepJournal) -> bool:
    """Return False if the rejected attempt has only tried one request, with at most one success."""
    openings = await rejected_openings(journal)
    answered = sum(record.error is None for record in openings)
    return answered > 1 or len({record.arguments for record in openings}) > 1


async def takes_hint(journal: StepJournal, opening: Opening, earlier: Sequence[Opening]) -> bool:
    """Return True if a conversation of a recorded function is to receive the hint of a rejection.

    That is the conversation whose reply was the output. If the step has changed or combined its
    replies, it is the last conversation, and the parallel ones that have the same system prompt.

    Args:
        journal: The step's journal.
        opening: The first request of the conversation.
        earlier: The first requests of the execution's earlier conversations.
    """
    draft = journal.replay.draft
    if not (openings := await rejected_openings(journal)):
        # A fork has the reviewer's note, but not the rejected calls.
        return bool(journal.replay.notes) and not earlier
    if not await has_several_conversations(journal):
        return not earlier
    records = await journal.records_at(journal.replay.rejected_calls)
    answered = [record for record in openings if record.error is None and record.details]
    if openings[-1].error is not None and openings[-1].details:  # Its reply was unusable.
        answered.append(openings[-1])
    replies = [_read_reply(it) for it in records if it.details and it.details.conversation]
    if (
        not replies
        or (own := _find_counterpart([*map(_read_reply, answered)], opening, earlier)) is None
    ):
        return False
    ctx = journal.host.ctx
    if authors := [reply for reply in replies if draft and _is_in_output(reply.text, draft, ctx)]:
        return own.conversation in {reply.conversation for reply in authors}
    last = replies[-1]
    similar = [it for it in answered if _read_reply(it).system_id == last.system_id]
    parallel = {
        _read_reply(record).conversation
        for first, second in pairwise(similar)
        if second.at - second.seconds < first.at
        for record in (first, second)
    }
    return own.conversation in {last.conversation, *parallel}


def _find_counterpart(
    rejected: list[_Reply], opening: Opening, earlier: Sequence[Opening]
) -> _Reply | None:
    """Return the first call of the rejected conversation that a new one repeats, or None."""
    # A request may contain an earlier reply, which differs in the retry.
    for read_key in (attrgetter("request"), attrgetter("system_id"), lambda _: None):
        if similar := [reply for reply in rejected if read_key(reply) == read_key(opening)]:
            number = sum(read_key(other) == read_key(opening) for other in earlier)
            return similar[min(number, len(similar) - 1)]
    return None


async def describe_earlier_results(journal: StepJournal) -> str:
    """Return the message that names the undeclared tools whose results a retry reuses, or "".

    It omits their arguments, because grounding would take an invented value in it for a source.
    """
    results = journal.execution.earlier_results
    names = ", ".join(await journal.host.run(results.list_tools())) if results.may_exist else ""
    if not names:
        return ""
    return (
        f"These tools have already run for this task: {names}. If you repeat such a call with the "
        "same arguments, you receive its earlier result, and the tool does not run again."
    )


def describe_effects(records: Sequence[CallRecorded]) -> str:
    """Return the message that lists the effects that remain after a rollback or fork."""
    lines = [
        "These actions were already carried out for this task. They stand, so do not repeat them:"
    ]
    for record in records:
        if (
            record.stage not in ("ended", "reused")
            or record.output is None
            or record.output.data is None
        ):
            outcome = "started, outcome unknown"
        elif record.error is not None:
            outcome = f"outcome unknown ({record.error.message})"
        else:
            outcome = as_json(shown_part(decode_output(record.output.data)))
        if len(outcome) > _MAX_RECEIPT_CHARS:
            outcome = f"{outcome[:_MAX_RECEIPT_CHARS]} [truncated]"
        lines.append(f"- {record.name}: {outcome}")
    return "\n".join(lines)
