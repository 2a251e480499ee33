"""The client through which an `llm` step reaches a model that AgentRaft runs.

Only the transport differs from OpenAI's protocol. An HTTP proxy for OpenAI's SDK would need a port,
authentication and that SDK. Requests are not batched, because a batch would end with its longest
reply. A server's start or loss is a harmless outage, because a request has no effect and no bill.

`max_tokens=` stops a small model that repeats itself, and must fit the context together with the
prompt. A request that is lost with its server is sent again, and is not charged. The time until the
loss is noticed counts toward the step's timeout.
"""

import asyncio
import contextlib
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from agentraft_ray._providers.attachments import Content
from agentraft_ray._providers.base import (
    Completion,
    ProviderConfig,
    completion_of,
    merge_options,
    read,
)
from agentraft_ray._providers.callers import suspend_metering
from agentraft_ray._providers.hooks.exchange import Exchange, ModelRequest
from agentraft_ray._providers.models import ModelTraits
from agentraft_ray._providers.openai import chat_request
from agentraft_ray._serving.settings import Engines, EngineSettings
from agentraft_ray._serving.vllm.isolation import HELD
from agentraft_ray._serving.vllm.server import current_engines
from agentraft_ray._util.model_waits import around_model_waits
from agentraft_ray._util.outages import KnownOutage, Outage
from agentraft_ray.errors import AgentRaftError, NonRetryableError
from agentraft_ray.taxonomy import FaultKind, VerifierFault

_READY_WAIT_S = 2.0  # A longer wait is an outage, whose cause the run's status can show.
_POLL_S = 1.0


@dataclass(frozen=True)
class EngineChat:
    """A `ChatClient` for a model of the fleet or, without a cluster, of this process."""

    settings: EngineSettings

    async def send(
        self,
        config: ProviderConfig,
        traits: ModelTraits,
        system: str,
        user: Content,
        timeout_s: float,
    ) -> Completion | VerifierFault:
        """Send one Chat Completions request, and charge it to the running step.

        Raises:
            KnownOutage: The server is not ready, was lost, or cannot start.
            NonRetryableError: The request ends the server.
            AgentRaftError: The server has responded with an error.
            TimeoutError: The running server did not respond in time.
        """
        engines = current_engines()
        if (fault := await self._wait_for_server(engines)) is not None:
            raise _error_of(fault, config, self.settings)
        body = merge_options(chat_request(config, traits, system, user), config.options)
        exchange = Exchange(_request_of(config, body), timeout_s)
        with await exchange.acquire_permit():
            try:
                response = await self._send_while_running(engines, body, timeout_s)
                while response == HELD:  # After an outage, the request would have lost its turn.
                    with around_model_waits.get()():
                        response = await self._send_while_running(engines, body, timeout_s)
                if not isinstance(response, VerifierFault):
                    response = {**response, "model": config.model}  # The server uses an alias.
                    exchange.report_response(response)
            except BaseException as error:
                exchange.report_failure(error)
                raise
        exchange.finish()
        if isinstance(response, VerifierFault):
            raise _error_of(response, config, self.settings)
        return read(lambda it: completion_of("openai_chat", it), response, config.endpoint)

    async def _wait_for_server(self, engines: Engines) -> VerifierFault | None:
        with around_model_waits.get()(), contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_READY_WAIT_S):
                return await engines.ready(self.settings)
        return engines.outage(self.settings)

    async def _send_while_running(
        self, engines: Engines, body: Mapping[str, Any], timeout_s: float
    ) -> Mapping[str, Any] | VerifierFault:
        """Return the response, or an outage as soon as the model has no server left."""
        if body["max_tokens"] >= self.settings.max_prompt_tokens:
            # vLLM rejects such a limit. Without one, the reply may fill the rest of the context.
            body = {name: value for name, value in body.items() if name != "max_tokens"}
        with suspend_metering():  # The hook would meter the HTTP request to a child process again.
            request = asyncio.ensure_future(engines.chat(self.settings, body))
        try:
            async with asyncio.timeout(timeout_s):
                while True:
                    await asyncio.wait([request], timeout=_POLL_S)
                    if request.done():
                        return request.result()
                    if (outage := engines.outage(self.settings)) is not None:
                        return outage
        finally:
            request.cancel()


def _request_of(config: ProviderConfig, body: Mapping[str, Any]) -> ModelRequest:
    return ModelRequest(
        config.provider,
        "/chat/completions",
        "openai_chat",
        config.model,
        base_url="",
        body=body,
        is_streamed=False,
        is_async=True,
    )


def _error_of(fault: VerifierFault, config: ProviderConfig, settings: EngineSettings) -> Exception:
    if fault.kind is FaultKind.TOO_LONG:  # vLLM presents this setting as the model's own limit.
        return AgentRaftError(
            f"{config.endpoint}: the prompt and max_tokens must fit max_prompt_tokens="
            f"{settings.max_prompt_tokens}. Raise it in engine=. ({fault.message})",
            status_code=fault.status,
        )
    if fault.kind is FaultKind.CRASHED:
        return NonRetryableError(f"{config.endpoint}: {fault.message}")
    if fault.status or not (fault.is_outage or fault.kind is FaultKind.UNAVAILABLE):
        return AgentRaftError(f"{config.endpoint}: {fault.message}", status_code=fault.status)
    # A start is no overload, so it must not lower the concurrency of a batch.
    kind = FaultKind.CONNECTION if fault.is_outage else fault.kind
    outage = Outage(kind, is_harmless=True, endpoint=config.endpoint, has_answered=True)
    return KnownOutage(fault.message, outage=outage)
