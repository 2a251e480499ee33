"""The option `candidates` of `llm`: a retry returns the likeliest new one of several samples.

The samples are requested and chosen inside one recorded call, so the trace and a replay have one
reply. A server that ignores `n` or `logprobs` fails the row, because one unranked sample at a high
temperature would be silently worse than an ordinary retry.
"""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

from agentraft_ray._core.worker.running_step import RunningStep
from agentraft_ray._prompts.retries import Resampling, rejected_requests
from agentraft_ray._providers.base import Completion, ProviderConfig
from agentraft_ray._providers.registry import VLLM, traits_of
from agentraft_ray._values.codec import decode_output
from agentraft_ray._values.output_type import OutputType
from agentraft_ray.errors import (
    InvalidConfig,
    NonRetryableError,
    OutputMismatch,
    OutputNotEncodable,
    OutputRejected,
)
from agentraft_ray.pipeline import StepContext
from agentraft_ray.pipeline._prompt import CANDIDATES_IN_VOTE, Prompt

_MAX_CANDIDATES = 128  # OpenAI's limit on `n`
# The samples only have to contain the reply, because the log-probabilities decide among them.
_TEMPERATURE = 1.5


class CandidateSearch:
    """The `candidates` argument of `llm`.

    Args:
        candidates: The number of samples in a retry, or None.
        config: The settings of the prompt's model, or None unless it has exactly one.
    """

    def __init__(self, candidates: int | None, config: ProviderConfig | None) -> None:
        if candidates is not None:
            _check(candidates, config)
        self._candidates = candidates

    async def for_retry(
        self,
        ctx: StepContext,
        prompt: Prompt,
        system: str,
        text: str,
        read: Callable[[Sequence[str], str], Any],
        load_row: Callable[[], Awaitable[Sequence[str]]],
    ) -> Resampling | None:
        """Return the settings of a request that avoids the rejected replies, or None.

        `system` and `text` are the filled prompts. `read` returns the data of a reply, given the
        texts from `load_row`.

        Raises:
            NonRetryableError: A step with a vote has called the prompt.
        """
        host = ctx.host
        if self._candidates is None or not isinstance(host, RunningStep):
            return None
        if host.votes or ctx.voters:
            raise NonRetryableError(CANDIDATES_IN_VOTE)
        requests = await rejected_requests(ctx, prompt.models[0])
        if not host.runs(prompt):  # The step may call several prompts, or one with several values.
            requests = [it for it in requests if it.has_prompt(system, text)]
        if not requests:
            return None
        rejected = [it.reply for it in requests if it.reply is not None]
        data_in = partial(read, await load_row())
        values_of = partial(_values_of, data_in, OutputType(prompt, ctx.step_name))
        return Resampling(_TEMPERATURE, self._candidates, partial(_first_new, rejected, values_of))


def _check(candidates: object, config: ProviderConfig | None) -> None:
    """Raise InvalidConfig unless a model can return this number of samples."""
    if config is None:
        raise InvalidConfig(CANDIDATES_IN_VOTE)
    if type(candidates) is not int or not 2 <= candidates <= _MAX_CANDIDATES:
        raise InvalidConfig(
            f"candidates must be an integer from 2 to {_MAX_CANDIDATES}, got {candidates!r}."
        )
    has_samples = config.provider == VLLM or (
        config.api == "openai_chat"
        and traits_of(config.provider, config.model, compatible=config.is_third_party).temperature
    )
    if not has_samples:
        raise InvalidConfig(
            "The model of candidates= must accept n, logprobs and a temperature, got "
            f"'{config.provider}:{config.model}'. Use a 'vllm:' model or a compatible server, or "
            "remove candidates=."
        )
    if config.is_streamed or not config.options.get("logprobs", True):
        raise InvalidConfig(
            "options must not stream or turn off logprobs with candidates=. Remove one of them."
        )


def _first_new(
    rejected: Sequence[str],
    values_of: Callable[[Sequence[str]], dict[str, Any]],
    replies: Sequence[str],
) -> str:
    """Return the first reply with a new value, or else the first with any value, or the first."""
    known = list(values_of(rejected).values())
    values = values_of(replies)
    new = [reply for reply, value in values.items() if value not in known]
    return [*new, *values, *replies][0]


def _values_of(
    read: Callable[[str], Any], declared: OutputType, replies: Sequence[str]
) -> dict[str, Any]:
    """Return the valid replies with their values, which do not depend on the spelling."""
    values = {}
    for reply in dict.fromkeys(replies):
        try:
            data = read(reply)
            encoded = declared.encode(data.strip() if isinstance(data, str) else data)
            declared.decode(encoded, is_new=True)
        except OutputRejected, OutputMismatch, OutputNotEncodable:
            continue
        values[reply] = decode_output(encoded)
    return values


def chosen_reply(reply: Completion, config: ProviderConfig, search: Resampling) -> str:
    """Return the chosen sample of a complete reply.

    Raises:
        NonRetryableError: The server has ignored a part of the request.
    """
    complete = [sample for sample in reply.samples if sample.is_complete]
    if len(reply.samples) < search.samples:
        found = f"only {len(reply.samples) or 1}"
    elif any(sample.logprob is None for sample in complete):
        found = "no log-probabilities"
    else:
        assert search.choose is not None
        complete.sort(key=lambda sample: sample.logprob or 0.0, reverse=True)
        return search.choose([sample.text for sample in complete] or [reply.answer_text])
    raise NonRetryableError(
        f"{config.endpoint} must return {search.samples} samples with log-probabilities, got "
        f"{found}. Use a server that supports n and logprobs, or remove candidates=."
    )
