"""The filled prompts of an `llm` step, which a batch's driver and a worker render alike."""

from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

from agentraft_ray._files.file import File
from agentraft_ray._providers.base import ProviderConfig
from agentraft_ray._util.identity import digest_of_parts
from agentraft_ray.pipeline import StepContext

_DIGEST_BYTES = 16


def text_of(parts: Sequence[str | File]) -> str:
    """Return a prompt as text, in which files appear only as digests."""
    return "".join(it if isinstance(it, str) else f"<file {it.digest}>" for it in parts)


class PromptRequest(NamedTuple):
    """A system prompt and a user's message whose files are not loaded yet."""

    system: str
    parts: Sequence[str | File]

    def digest(self, config: ProviderConfig, ctx: StepContext) -> bytes:
        """Return the identity of the request within one sample of one run.

        It omits the output limit, the cache marks and the learned format, which differ between
        processes.
        """
        owner = ctx.run_id, ctx.step_name, str(ctx.sample)
        model = config.traits_key, str(config.temperature)
        texts = *owner, *model, self.system, text_of(self.parts)
        encoded = (text.encode(errors="surrogatepass") for text in texts)
        return digest_of_parts(*encoded)[:_DIGEST_BYTES]


class RequestMaker(NamedTuple):
    """The parts of an `llm` step with which a batch prepares its requests outside a run.

    Attributes:
        config_of: Returns the settings of the requests to a model.
        first_request: Returns the request that a first attempt would send.
        has_max_tokens: Whether the author has set the output limit.
    """

    config_of: Callable[[str], ProviderConfig]
    first_request: Callable[[StepContext], Awaitable[PromptRequest]]
    has_max_tokens: bool
