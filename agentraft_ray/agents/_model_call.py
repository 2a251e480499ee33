"""The check of a model's response, shared by the adapters.

Frameworks replace stop reasons, repair tool arguments and drop blocks. So the check uses the
response that the provider's SDK received, and the framework's description only for other clients.
"""

from __future__ import annotations

import itertools
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import NoReturn

from agentraft_ray._providers.hooks import install_hooks
from agentraft_ray._providers.hooks.exchange import Exchange, current_exchanges
from agentraft_ray._providers.responses import ModelResponse, ProviderTool, StopReason
from agentraft_ray._util.outages import outage_of
from agentraft_ray._util.running_step import assigned
from agentraft_ray.agents.adapter import AgentUnfinished
from agentraft_ray.errors import OutputRejected

__all__ = ["CheckedModelCall", "feedback_if"]

_UNPARSABLE = (StopReason.TRUNCATED, StopReason.FILTERED, StopReason.MALFORMED)


@contextmanager
def feedback_if(is_main: bool) -> Iterator[None]:
    """Make a sub-agent's incomplete response a plain error, because hints go to the main agent."""
    try:
        yield
    except AgentUnfinished as error:
        if not is_main and isinstance(error.__cause__, OutputRejected):
            error.__cause__ = None
        raise


class CheckedModelCall:
    """One call of a framework's model, which may send several requests.

    Args:
        model: The name of the model.
        checks_arguments: Whether to reject unreadable tool arguments. Pass False if the framework
            reports them to the model.

    Attributes:
        provider_tools: The tools that ran at the provider, for `ModelView`. `check` adds them.
    """

    def __init__(self, model: str, *, checks_arguments: bool = True) -> None:
        self.provider_tools: list[ProviderTool] = []
        self._model = model
        self._checks_arguments = checks_arguments
        self._exchanges: list[Exchange] = []

    @contextmanager
    def sending(self) -> Iterator[None]:
        """Observe the requests of one try. Raises AgentUnfinished if a response caused an error."""
        install_hooks()
        self._exchanges = []
        self.provider_tools.clear()
        try:
            with assigned(current_exchanges, self._exchanges):
                yield
        except Exception as error:
            for response in self.received()[-1:]:
                # The framework's exception may have lost the provider's error code or stop reason.
                is_outage = response.error and outage_of(response.error)
                if (is_outage or response.stop in _UNPARSABLE) and not outage_of(error):
                    self._reject(response)
            raise

    def received(self, model: str | None = None) -> list[ModelResponse]:
        """Return the responses that the SDKs received, from `model` if it is given."""
        return [
            response
            for exchange in self._exchanges
            if exchange.request.wire is not None
            and model in (None, exchange.request.model)
            and not exchange.request.body.get("background")  # Its result is polled for.
            and (response := exchange.response) is not None
        ]

    def response(self, described: ModelResponse, model: str | None = None) -> ModelResponse:
        """Return the final response, with the provider tools of the pauses that it continues.

        Args:
            described: The framework's description, for a client that is not observed.
            model: The model that responded, if the framework tried several.
        """
        *earlier, last = self.received(model) or [described]
        for paused in itertools.takewhile(
            lambda part: part.stop is StopReason.PAUSED, reversed(earlier)
        ):
            last = replace(last, provider_tools=paused.provider_tools + last.provider_tools)
        return last

    def check(self, response: ModelResponse, handled: Collection[str | None] = ()) -> None:
        """Raise AgentUnfinished unless the agent may use a response.

        Args:
            response: The response.
            handled: The incomplete stop reasons that the caller handles. Include None if the
                model's server sends no stop reason.
        """
        if response.reason in handled:
            response = replace(response, reason="stop", guardrail=None)
        if not response.is_complete or (self._checks_arguments and response.unreadable_call):
            self._reject(response)
        self.provider_tools += response.provider_tools

    def _reject(self, response: ModelResponse) -> NoReturn:
        # Without a stop reason the transport failed, so the model needs no feedback.
        cause = response.failure(self._model) if response.reason else response.error
        raise AgentUnfinished(response.problem(self._model)) from cause
