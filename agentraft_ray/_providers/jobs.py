"""The interface of the providers' batch jobs, which answer many requests within a day.

A job has a *token* of our choice, with which the id of each of its lines starts. The token
identifies a job whose id was lost in a crash.
"""

import importlib
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable
from functools import partial
from typing import Any, Literal, NamedTuple, Protocol

from agentraft_ray._providers import send_once, use_client
from agentraft_ray._providers.attachments import Content
from agentraft_ray._providers.base import Completion, ProviderConfig
from agentraft_ray._providers.callers import suspend_metering
from agentraft_ray._providers.connections import ProviderConnections
from agentraft_ray._providers.deadline import Deadline
from agentraft_ray._providers.prices import ModelPricing, PriceTable
from agentraft_ray._providers.registry import PROVIDERS
from agentraft_ray._providers.tiers import JOB_TIER
from agentraft_ray._util.outages import http_response_of

CLOCK_SKEW_S = 900
"""The amount by which our clock may be ahead of the provider's."""

JOB_REQUEST_TIMEOUT_S = 900
"""The time limit for creating or querying a job, and for each of its results in a download."""

_NOT_FOUND = 404


class JobProgress(NamedTuple):
    """The state of a job at its provider.

    Attributes:
        stage: "refused" if the job has exceeded the account's queue, and has cost nothing.
        error: The reason why the whole job has failed, or "".
        files: The ids of the files that hold its requests and replies so far.
    """

    stage: Literal["validating", "running", "refused", "ended"]
    error: str = ""
    files: tuple[str, ...] = ()


class JobLine(NamedTuple):
    """The result of one request of a job.

    Attributes:
        reply: The reply, or None if the request has failed or expired.
        error: The provider's reason for a missing reply.
        is_invalid: Whether the same request would fail again.
    """

    id: str
    reply: Completion | None
    error: str = ""
    is_invalid: bool = False


class Search(NamedTuple):
    """The result of a search for a token. Without an id, `is_final` means that no job has it."""

    id: str = ""
    is_final: bool = True


class JobApi(Protocol):
    """One provider's API for jobs. The SDK's errors propagate."""

    def __init__(self, sdk: Any) -> None: ...

    @staticmethod
    def body(config: ProviderConfig, system: str, user: Content) -> dict[str, Any]:
        """Return a request in the learned format, without marks for the prompt cache."""

    async def create(self, token: str, lines: Iterable[tuple[str, bytes]]) -> str:
        """Create a job from the id and the JSON body of each request, and return its id."""

    async def find(self, token: str, size: int, since: float, others: Collection[str]) -> Search:
        """Look for a job with `size` lines, created after `since`, whose id is not in `others`."""

    async def progress(self, job_id: str) -> JobProgress:
        """Return the state of a job."""

    def results(self, job_id: str) -> AsyncIterator[JobLine]:
        """Yield the results of a job that has ended, in any order."""

    async def cancel(self, job_id: str) -> None:
        """Ask the provider to stop a job. Its finished requests are still billed."""

    async def delete(self, job_id: str, token: str) -> None:
        """Delete the provider's copies of a job that has ended, or that never got an id."""


def job_api(provider: str) -> type[JobApi]:
    """Return the class for the jobs of a provider that has any."""
    module = importlib.import_module(f"{__package__}.{PROVIDERS[provider].jobs}")
    found: type[JobApi] = module.JOB_API
    return found


class JobClients:
    """The SDK clients of one command that handles jobs. No step's meter sees their calls."""

    def __init__(self) -> None:
        self._connections = ProviderConnections()

    async def call[T](self, config: ProviderConfig, work: Callable[[JobApi], Awaitable[T]]) -> T:
        """Return the result of `work` on the server and with the key of `config`."""
        api = job_api(config.provider)

        async def work_in_time(client: Any) -> T:
            async with Deadline(JOB_REQUEST_TIMEOUT_S, config.base_url or ""):
                return await work(api(client.sdk()))

        return await self._use(config, work_in_time)

    async def send_live(
        self, config: ProviderConfig, system: str, user: Content
    ) -> Completion | None:
        """Send one request outside a job, and learn its format. See `send_once`."""
        return await self._use(config, partial(send_once, config, system, user))

    async def _use[T](self, config: ProviderConfig, work: Callable[[Any], Awaitable[T]]) -> T:
        with suspend_metering():
            return await use_client(config, work, self._connections)

    async def aclose(self) -> None:
        """Close all clients."""
        await self._connections.close()


def is_not_found(error: BaseException) -> bool:
    """Return whether a server has answered that it has no such job, file or path."""
    response = http_response_of(error)
    return response is not None and response[0] == _NOT_FOUND


def select_pricing(config: ProviderConfig, prices: PriceTable, *, in_job: bool) -> ModelPricing:
    """Return the pricing of a batch's request to the model of `config`, in a job or live."""
    base_url = config.base_url if config.is_third_party else None
    tier = JOB_TIER if in_job else None
    return ModelPricing(config.provider, config.model, base_url, tier, (prices,))
