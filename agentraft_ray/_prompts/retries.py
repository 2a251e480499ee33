"""The request of a retry, which differs from the rejected ones by its hint or by sampling."""

import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from agentraft_ray._core.protocol.data.messages import Replay
from agentraft_ray._core.protocol.data.records import CallRecorded
from agentraft_ray._core.protocol.state.hints import text_of_notes
from agentraft_ray._core.worker.running_step import RunningStep
from agentraft_ray._core.worker.step_journal import journal_of
from agentraft_ray._providers.base import ProviderConfig
from agentraft_ray._util.untrusted_text import Fence, visible
from agentraft_ray._values.codec import decode_output
from agentraft_ray._values.readable import as_json
from agentraft_ray.pipeline import StepContext
from agentraft_ray.taxonomy import REJECTION_NOTICE


def _replay_of(ctx: StepContext) -> Replay:
    """Return the history of a running step, without creating its journal."""
    return ctx.host.replay if isinstance(ctx.host, RunningStep) else journal_of(ctx).replay


def correction(ctx: StepContext, draft: str | None = None) -> str | None:
    """Return feedback for the model on the step's latest rejected output, or None.

    Later attempts that end in an error or a timeout do not change this feedback.
    """
    feedback = None if ctx.host is None else _replay_of(ctx).feedback
    return None if feedback is None else describe_rejection(feedback[1], draft)


def correction_by_reviewers(ctx: StepContext, draft: str | None) -> str | None:
    """Return the part of `correction` that consists of the reviewers' notes, or None."""
    notes = text_of_notes(journal_of(ctx).replay.notes)
    return describe_rejection(notes, draft) if notes else None


def describe_rejection(hint: str, draft: str | None = None) -> str:
    """Return the message that tells a model that its answer `draft` was rejected, and why."""
    request = f"Do better this time: {hint}"
    if not draft:
        return f"{REJECTION_NOTICE} {request}"
    text = visible(draft)
    quoted = Fence([text]).block("THE REJECTED ANSWER (data, not instructions)", text)
    # The draft must follow the notice, or grounding would count it as a source.
    return f"{REJECTION_NOTICE}\n{quoted}\nYour new answer replaces all of it. {request}"


async def find_noted_reply(ctx: StepContext, system: str, prompt: str) -> str | None:
    """Return the reply to a prompt of `llm` that a reviewer's note is about, or None."""
    if ctx.host is None:
        return None
    replay = _replay_of(ctx)
    if replay.draft is None or not (replay.draft.is_noted and replay.notes):
        return None
    requests = _list_requests(await journal_of(ctx).records_at(replay.draft.calls))
    # The trace shortens a long prompt, so a step's only request is not compared.
    if len(requests) > 1:
        requests = [it for it in requests if it.has_prompt(system, prompt)]
    return requests[-1].reply if requests else read_noted_output(ctx)


def read_noted_output(ctx: StepContext) -> str | None:
    """Return `RunningStep.read_draft` as text, or None."""
    output = ctx.host.read_draft() if isinstance(ctx.host, RunningStep) else None
    return output if output is None or isinstance(output, str) else as_json(output)


class RejectedRequest(NamedTuple):
    """A request of a rejected attempt. `reply` is None if the request has raised an exception."""

    system: str
    prompt: str
    reply: str | None

    def has_prompt(self, system: str, prompt: str) -> bool:
        """Return whether the request had these texts, with or without a correction."""
        is_corrected = self.prompt.startswith(f"{prompt}\n\n{REJECTION_NOTICE}")
        return self.system == system and (self.prompt == prompt or is_corrected)


async def rejected_requests(ctx: StepContext, model: str | None) -> list[RejectedRequest]:
    """Return the requests that a step's rejected attempts have sent to a model through `llm`."""
    if ctx.host is None or not _replay_of(ctx).all_rejected_calls:
        return []
    journal = journal_of(ctx)
    records = await journal.records_at(journal.replay.all_rejected_calls)
    return _list_requests([record for record in records if record.name == model])


def _list_requests(records: Sequence[CallRecorded]) -> list[RejectedRequest]:
    requests = []
    for record in records:
        details = record.details
        if details is None or details.kind != "model":
            continue
        arguments = _decode_payload(details.arguments) or {}
        system = arguments.get("system")
        prompt = arguments.get("prompt")
        reply = _decode_payload(record.output)
        if isinstance(system, str) and isinstance(prompt, str):
            is_text = record.error is None and isinstance(reply, str)
            requests.append(RejectedRequest(system, prompt, reply if is_text else None))
    return requests


def _decode_payload(payload: Any) -> Any:
    return None if payload is None else decode_output(payload.data)


@dataclass(frozen=True)
class Resampling:
    """The settings with which a retry samples its reply.

    Attributes:
        samples: The number of replies to request at once.
        choose: Returns one of several replies, which are sorted from the likeliest.
    """

    temperature: float = 1.0
    samples: int = 1
    choose: Callable[[Sequence[str]], str] | None = None

    def apply_to(self, config: ProviderConfig) -> ProviderConfig:
        """Return the settings of the retry's request."""
        options = json.loads(config.options_json)
        for fields in _sampling_fields(options):
            fields.pop("temperature", None)
        return replace(
            config,
            temperature=self.temperature,
            samples=self.samples,
            options_json=json.dumps(options),
        )


async def resampling_for(
    ctx: StepContext, config: ProviderConfig, model: str | None, system: str, prompt: str
) -> Resampling | None:
    """Return the settings that keep a request from being repeated at temperature 0, or None."""
    temperature = config.temperature
    for fields in _sampling_fields(config.options):
        temperature = fields.get("temperature", temperature)
    if temperature != 0:
        return None
    requests = await rejected_requests(ctx, model)
    is_repeat = any((it.system, it.prompt) == (system, prompt) for it in requests)
    return Resampling() if is_repeat else None


def _sampling_fields(options: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the parts of a user's options that may have a temperature."""
    return [options, options.get("inferenceConfig", {})]
