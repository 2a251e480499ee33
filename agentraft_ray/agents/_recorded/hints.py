"""The feedback that `recorded` adds to a step's model requests."""

from __future__ import annotations

from collections.abc import Sequence

from agentraft_ray._protocol.records import CallRecorded
from agentraft_ray._util.identity import digest
from agentraft_ray._values.codec import decode_output, encode_output
from agentraft_ray._values.readable import as_json
from agentraft_ray._worker.step_journal import StepJournal
from agentraft_ray.agents._recorded.matching import OPENING
from agentraft_ray.agents._results import shown_part
from agentraft_ray.checkpoint._log.traces import traced_call

_MAX_RECEIPT_CHARS = 2_000


async def rejected_openings(journal: StepJournal) -> list[CallRecorded]:
    """Return the first model call of each conversation behind the step's latest rejection."""
    records = await journal.records_at(journal.replay.rejected_calls)
    return [record for record in records if record.arguments.startswith(OPENING)]


async def find_rejected_reply(journal: StepJournal, system_id: str) -> str | None:
    """Return the reply behind `Replay.draft` for a request with the given system prompts, or None.

    The last reply in a graph may be that of a critic. A reply that equals the output is therefore
    preferred, and then the last reply under the same system prompts.
    """
    if (draft := journal.replay.draft) is None:
        return None
    replies = {}
    for record in await journal.records_at(draft.calls):
        if record.details is None or not record.details.conversation:
            continue
        call = traced_call(record, 0, is_repeat=False)
        if call.result is not None:
            # A framework receives a typed output as the arguments of a tool.
            arguments = [as_json(it["arguments"]) for it in call.result["tool_calls"]]
            text = "\n".join(filter(None, [call.result["content"], *arguments]))
            is_output = digest(encode_output(text)) == draft.digest
            replies[is_output, call.system_id == system_id] = text
    return replies[max(replies)] if replies else None


def is_one_conversation(openings: Sequence[CallRecorded]) -> bool:
    """Return True if these first calls are tries of one request, of which at most one succeeded."""
    answered = sum(record.error is None for record in openings)
    return answered <= 1 == len({record.arguments for record in openings})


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
