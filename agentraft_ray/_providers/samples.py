"""The replies to a request for several samples, which OpenAI's format calls choices."""

from typing import NamedTuple

from agentraft_ray._providers.responses.openai import read_chat
from agentraft_ray._providers.responses.values import Json


class SampledReply(NamedTuple):
    """One of several replies to a request.

    Attributes:
        logprob: The sum of its tokens' log-probabilities, or None if the server has omitted them.
    """

    text: str
    is_complete: bool
    logprob: float | None


def samples_in(body: Json) -> tuple[SampledReply, ...]:
    """Return the choices of a chat completion, or () unless it has several."""
    choices = body.get("choices") or ()
    return tuple(map(_sample_of, choices)) if len(choices) > 1 else ()


def _sample_of(choice: Json) -> SampledReply:
    response = read_chat({"choices": [choice]})
    tokens = (choice.get("logprobs") or {}).get("content")
    logprob = sum(token["logprob"] for token in tokens) if tokens else None
    return SampledReply(response.text, response.is_complete and bool(response.text), logprob)
