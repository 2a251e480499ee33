"""A decision model as the model of an `llm` step.

If the server rejects a request as invalid, the stage abstains with a warning. In the last stage,
the attempt fails. A batch stops a decision model that has answered none of its first 400 rows.
"""

import json
import os
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace

from agentraft_ray._core.worker.journal.recording import lasting
from agentraft_ray._files.file import File
from agentraft_ray._prompts.classes import Guess, OutputClasses
from agentraft_ray._prompts.servers import require_provider
from agentraft_ray._providers import ProviderConfig, base_url_in, use_client, without_secrets
from agentraft_ray._providers.base import fault_of
from agentraft_ray._providers.decisions import (
    DecisionClient,
    DecisionQuestion,
    ModelDecision,
    add_advice,
    class_question,
    warn_about_alias,
)
from agentraft_ray._util.outages import KnownOutage, Outage
from agentraft_ray._util.throttled_log import ThrottledWarning
from agentraft_ray.errors import AgentRaftError
from agentraft_ray.pipeline import StepContext
from agentraft_ray.taxonomy import FaultKind, VerifierFault

_MIN_PROBABILITY = 0.95
_TASK = "Follow the request in the input."

Render = Callable[[StepContext], Awaitable[tuple[str, Sequence[str | File]]]]


class DecisionModel:
    """A `ClassModel` that receives the step's prompt, and one question for each field.

    Args:
        config: The settings of its requests.
        classes: The classes of the step.
        render: Returns the filled system prompt and the parts of the prompt.

    Raises:
        InvalidConfig: A field has too many classes.
    """

    min_probability = _MIN_PROBABILITY

    def __init__(self, config: ProviderConfig, classes: OutputClasses, render: Render) -> None:
        warn_about_alias(config)
        self.identity = self.version = f"{config.provider}:{config.model}"
        self._config = config
        self._classes = classes
        self._render = render
        self._rejected = ThrottledWarning()
        self._questions("")

    def training_counts(self, min_probability: float) -> None:
        return None

    def warnings(self, prompt_id: str, next_models: tuple[str, ...]) -> list[str]:
        return []

    def _questions(self, system: str) -> dict[str, DecisionQuestion]:
        """Return the question of each field that has several classes."""
        questions = {}
        for field, values in self._classes.fields.items():
            task = "\n\n".join(filter(None, [system, _TASK, self._classes.descriptions[field]]))
            if len(values) > 1:
                questions[field] = class_question(field, values, task)
        return questions

    async def guess(self, ctx: StepContext) -> Guess | str:
        system, parts = await self._render(ctx)
        texts = [part for part in parts if isinstance(part, str)]
        if len(texts) < len(parts):
            return "it receives only text, and the prompt has a file"
        is_last = ctx.voter in ctx.voters[-1]

        async def ask(system: str, prompt: str) -> str:
            return await self._ask(system, prompt, is_last=is_last)

        reply = json.loads(
            await ctx.call(lasting(ask), system, "".join(texts), name=self.identity, kind="model")
        )
        return reply["abstention"] if "abstention" in reply else Guess(**reply)

    async def _ask(self, system: str, prompt: str, *, is_last: bool) -> str:
        """Return the `Guess` or the reason for an abstention, as JSON."""
        questions = self._questions(system)
        values = {field: options[0] for field, options in self._classes.fields.items()}
        probability = 1.0
        decision = await self._decide(prompt, questions, is_last=is_last) if questions else {}
        for field, shares in decision.items():
            if isinstance(shares, str):
                return json.dumps({"abstention": shares})
            values[field] = questions[field].values[shares.index(max(shares))]
            probability = min(probability, max(shares))
        return json.dumps(Guess(self._classes.output(values), probability)._asdict())

    async def _decide(
        self, state: str, questions: dict[str, DecisionQuestion], *, is_last: bool
    ) -> dict[str, list[float] | str]:
        config = self._config
        config = replace(
            config, base_url=config.base_url or base_url_in(config.provider, os.environ)
        )
        require_provider(config)

        def send(client: DecisionClient) -> Awaitable[ModelDecision | VerifierFault]:
            return client.decide(config, state, questions, config.limits.call_timeout_s)

        try:
            decision = await use_client(config, send)
        except Exception as error:
            fault = fault_of(error, config.endpoint)
            if fault.kind in (FaultKind.TOO_LONG, FaultKind.FILTERED):
                return {"": f"it cannot read this row: {fault.message}"}
            if (advised := add_advice(fault)) is fault:
                if is_last or fault.kind is not FaultKind.BAD_REQUEST:
                    raise
                return {"": self._rejection(fault)}
            outage = Outage(advised.kind, is_harmless=True, endpoint=config.endpoint)
            raise KnownOutage(f"{config.endpoint}: {advised.message}", outage=outage) from None
        if isinstance(decision, VerifierFault):
            raise AgentRaftError(f"{config.endpoint}: {decision.message}")
        return decision.answers

    def _rejection(self, fault: VerifierFault) -> str:
        """Warn about a rejected request, and return the reason for the abstention."""
        message = without_secrets(fault.message, self._config)
        self._rejected.log(
            "%s has rejected a request, so the next stage answers, at its own price: %s",
            self.identity,
            message,
        )
        return f"its server has rejected the request: {message}"
