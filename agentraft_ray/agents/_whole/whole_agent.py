"""Support for whole-agent steps, whose model and tool calls are not recorded.

The adapters for Google ADK, CrewAI, LlamaIndex and smolagents use this module.

After any interruption such an agent runs again from the start, and its model may then decide
differently. An answer could therefore be applied to an action that the human never saw, so
questions are rejected. These frameworks also show exceptions to the model and continue, so an
`AgentAttempt` stores the first fatal error and raises it again when the agent returns.
"""

from __future__ import annotations

import functools
import logging
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, NoReturn, cast

from agentraft_ray._providers.limited_calls import current_limits
from agentraft_ray._providers.responses.stops import StopReason, stop_of
from agentraft_ray._runtime.journal.failures import explicit_causes, unavailable_service
from agentraft_ray.agents.adapter import AgentUnfinished, within
from agentraft_ray.agents.costs import ModelUsage, charge
from agentraft_ray.errors import InvalidConfig, NonRetryableError
from agentraft_ray.pipeline import StepContext

__all__ = [
    "AgentAttempt",
    "ModelCall",
    "attempt_of",
    "human_input_error",
    "limit_error",
    "reject_guard",
]

_log = logging.getLogger("agentraft_ray")

_STOP_REASONS = (
    "choices.0.finish_reason",
    "candidates.0.finish_reason",
    "finish_reason",
    "stop_reason",
    "delta.stop_reason",
    "stopReason",
)
# The fields in which OpenAI (both APIs), Anthropic, Bedrock and Gemini report each token count.
_COUNTS = {
    "input": ("prompt_tokens", "input_tokens", "inputTokens", "prompt_token_count"),
    "output": ("completion_tokens", "output_tokens", "outputTokens", "candidates_token_count"),
    "read": (
        "prompt_tokens_details.cached_tokens",
        "input_tokens_details.cached_tokens",
        "cached_content_token_count",
    ),
    "write": (
        "prompt_tokens_details.cache_write_tokens",
        "input_tokens_details.cache_write_tokens",
    ),
    "separate read": ("cache_read_input_tokens", "cacheReadInputTokens"),
    "separate write": ("cache_creation_input_tokens", "cacheWriteInputTokens"),
    "tool input": ("tool_use_prompt_token_count",),
    "thoughts": ("thoughts_token_count",),
    "total": ("total_token_count",),
}


def reject_guard(guard: None, adapter: str) -> None:
    """Raise InvalidConfig if a whole-agent adapter has received a guard."""
    if guard is not None:
        raise InvalidConfig(
            f"{adapter}() does not support guard=, because it does not intercept tool calls. "
            "Decorate the tool's function with @guard.effect, and remove guard=."
        )


def human_input_error(feature: str) -> NonRetryableError:
    """Return the error for a feature that would wait for a human inside a whole-agent step."""
    return NonRetryableError(
        f"{feature} is not supported in a whole-agent step, because the agent would start again "
        "after the answer and could act differently. Ask in a separate step, use "
        "Step(needs_approval=True), or use an adapter that replays calls, such as pydantic_ai()."
    )


def limit_error(agent: str, setting: str) -> NonRetryableError:
    """Return the non-retryable error for an agent that has reached its turn limit.

    The step is not retried, because running the whole agent again is costly.
    """
    return NonRetryableError(
        f"{agent} reached its limit on turns. Raise {setting} if it needs more."
    )


class AgentAttempt:
    """One run of an agent in a whole-agent step."""

    def __init__(self) -> None:
        self.failure: Exception | None = None

    def fail(self, error: Exception) -> Exception:
        """Make the step fail with `error`, even if the framework catches it, and return `error`.

        Only the first error is kept.
        """
        self.failure = self.failure or error
        return error

    def check(self) -> None:
        """Raise the error that the step has failed with, if there is one."""
        if self.failure is not None:
            raise self.failure

    @contextmanager
    def watching_model(self) -> Iterator[None]:
        """Fail the attempt if a model is unavailable.

        Otherwise a sub-agent's caller would treat the outage as a tool error and answer without it.
        """
        try:
            yield
        except Exception as error:
            if unavailable_service(error) is not None:
                self.fail(error)
            raise

    @contextmanager
    def watching_tool(self) -> Iterator[None]:
        """Fail the step on a tool's `NonRetryableError`, instead of showing it to the model."""
        try:
            yield
        except Exception as error:
            if final := next(
                (cause for cause in explicit_causes(error) if isinstance(cause, NonRetryableError)),
                None,
            ):
                self.fail(final)
            raise


class _AgentContext:
    """The step context that an agent's tools see."""

    def __init__(self, ctx: StepContext, attempt: AgentAttempt) -> None:
        self._ctx = ctx
        self._attempt = attempt

    def __getattr__(self, name: str) -> Any:
        if name in {"call", "once", "run"}:
            # A tool that caught the error of `ask` must not go on to its effect.
            self._attempt.check()
        return getattr(self._ctx, name)

    def ask(self, *args: Any, **kwargs: Any) -> NoReturn:
        raise self._attempt.fail(human_input_error("current_step().ask()"))


@functools.lru_cache(maxsize=256)
def _warn_not_limited(step: str) -> None:
    _log.warning(
        "rate_limits= does not apply to the model calls of step %r, because its adapter does not "
        "intercept them. Limit the number of concurrent runs, or use an adapter that replays "
        "calls, such as pydantic_ai().",
        step,
    )


@contextmanager
def attempt_of(ctx: StepContext) -> Iterator[AgentAttempt]:
    """Make `ctx` the current step while an agent runs, and yield a new `AgentAttempt`.

    On exit, an error passed to `AgentAttempt.fail` is raised in place of the framework's own result
    or exception.
    """
    attempt, scope = AgentAttempt(), current_limits.get()
    if scope is not None and scope.limits:
        _warn_not_limited(ctx.step_name)
    try:
        with within(cast("StepContext", _AgentContext(ctx, attempt))):
            yield attempt
    except Exception:
        if attempt.failure is None:
            raise
    attempt.check()


class ModelCall:
    """One model call, assembled from the provider's raw response or from the chunks of its stream.

    Attributes:
        stop_reason: The provider's reason for ending the response, or None if there was none.
    """

    def __init__(
        self, provider: str, model: str, base_url: object = None, service_tier: str | None = None
    ) -> None:
        """Start a call. An empty `provider` is read from a name of the form `provider/model`."""
        if not provider and "/" in model and not model.startswith(("arn:", "models/")):
            provider, _, model = model.partition("/")
        self.stop_reason: str | None = None
        self._usage = ModelUsage(
            provider, model, 0, 0, 0, 0, service_tier, str(base_url) if base_url else None, model
        )
        self._counts = dict.fromkeys(_COUNTS, 0)
        self._needs_stop_reason = False

    @property
    def has_usage(self) -> bool:
        """True if token counts have been observed."""
        return any(self._counts.values())

    def observe(self, raw: object) -> None:
        """Read the usage and stop reason from a response or chunk, given as an object or a dict.

        The token counts in a stream are cumulative.
        """
        for part in (
            raw,
            _find(raw, "response"),
            _find(raw, "message"),
            _find(raw, "metadata"),
            _find(raw, "messageStop"),
        ):
            if part is None:
                continue
            usage = _find(part, "usage", "usage_metadata")
            for name, paths in _COUNTS.items() if usage is not None else ():
                self._counts[name] = max(self._counts[name], _find(usage, *paths) or 0)
            self._counts["write"] = max(
                self._counts["write"], _find(part, "cache_creation_token_count") or 0
            )
            # LiteLLM adds Anthropic's fields to counts that already include them.
            if _find(usage, "prompt_tokens") is not None:
                self._counts["write"] = max(self._counts["write"], self._counts["separate write"])
                self._counts["separate read"] = self._counts["separate write"] = 0
            model, tier = (
                _find(part, "model", "model_version"),
                _find(part, "service_tier") or _find(usage, "service_tier"),
            )
            self._usage = replace(
                self._usage,
                model=model or self._usage.model,
                service_tier=tier or self._usage.service_tier,
            )
            self.stop_reason = (
                _find(part, *_STOP_REASONS, "incomplete_details.reason") or self.stop_reason
            )
            self._needs_stop_reason |= _find(part, "choices") is not None

    def count(
        self,
        input_tokens: int,
        output_tokens: int,
        cache_read_tokens: int = 0,
        cache_write_tokens: int = 0,
    ) -> None:
        """Set the token counts from the framework, unless the provider's response had counts."""
        if not self.has_usage:
            self._counts |= {
                "input": input_tokens,
                "output": output_tokens,
                "read": cache_read_tokens,
                "write": cache_write_tokens,
            }

    def charge(self) -> None:
        """Charge the call to the running step."""
        counts = self._counts
        read, write = counts["separate read"], counts["separate write"]
        tokens_in = counts["input"] + counts["tool input"] + read + write
        # Some of ADK's models include the thoughts in the output count and others do not, so the
        # total decides.
        tokens_out = (
            max(0, counts["total"] - tokens_in)
            if counts["total"]
            else counts["output"] + counts["thoughts"]
        )
        read, write = counts["read"] + read, counts["write"] + write
        charge(
            replace(
                self._usage,
                input_tokens=tokens_in,
                output_tokens=tokens_out,
                cache_read_tokens=read,
                cache_write_tokens=write,
            )
        )

    def finish(self, attempt: AgentAttempt) -> None:
        """Charge the call, and fail the attempt if the response was cut off."""
        self.charge()
        reason = str(getattr(self.stop_reason, "value", self.stop_reason) or "").lower()
        if (reason or self._needs_stop_reason) and stop_of(reason) is not StopReason.COMPLETE:
            message = (
                f"The response of model {self._usage.model!r} was cut off (finish reason: "
                f"{reason or 'missing'})."
            )
            attempt.fail(
                AgentUnfinished(
                    f"{message} Raise the limit on output tokens, or shorten the prompt."
                )
            )


def _find(value: Any, *paths: str) -> Any:
    """Return the first value that is not None at one of these dotted paths."""
    for path in paths:
        found = value
        for name in path.split("."):
            if isinstance(found, list):
                found = found[0] if found and name == "0" else None
            else:
                found = (
                    found.get(name) if isinstance(found, Mapping) else getattr(found, name, None)
                )
        if found is not None:
            return found
    return None
