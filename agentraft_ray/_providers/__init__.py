"""Clients for model providers, used by verifiers and steps.

Each provider has a module that wraps its official SDK and is imported on first use. `registry.py`
lists the providers, `selection.py` selects one from the environment, and `complete` sends a
request. SDK retries are disabled and every request has a timeout, because only the coordinator
retries. Every outcome becomes a `Completion` or a `VerifierFault`.
"""

import importlib
import os
import time
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from typing import Any

from agentraft_ray._providers.api_keys import issued_keys
from agentraft_ray._providers.attachments import Content, join_contents
from agentraft_ray._providers.base import VERDICT, Completion, ProviderConfig, StopReason, fault_of
from agentraft_ray._providers.callers import allow_incomplete, called_provider
from agentraft_ray._providers.connections import (
    ProviderConnections,
    current_verdict_scope,
    loop_connections,
)
from agentraft_ray._providers.context_window import Probe, detect_truncation, filled_context
from agentraft_ray._providers.deadline import Deadline, ReplyTimeout
from agentraft_ray._providers.hooks.exchange import current_meter
from agentraft_ray._providers.models import (
    TOOL_APIS,
    Mechanism,
    ModelTraits,
    Thinking,
    adapt_traits,
    without_marks,
)
from agentraft_ray._providers.output_limits import rejects_output_limit
from agentraft_ray._providers.prompt_cache import PromptMarks, controls_caching
from agentraft_ray._providers.registry import (
    DEFAULT_MODELS,
    HOSTED_PROVIDERS,
    PROVIDERS,
    VLLM,
    Provider,
    base_url_in,
    check_base_url,
    secrets_of,
    traits_of,
)
from agentraft_ray._providers.responses.reasoning import without_reasoning
from agentraft_ray._providers.selection import (
    LOCAL,
    MODEL_VARIABLE,
    PROVIDER_VARIABLE,
    FoundModel,
    choose,
    find,
)
from agentraft_ray._providers.tiers import requested_tier
from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray._util.model_errors import CLIENT_ERRORS
from agentraft_ray._util.outages import model_fault
from agentraft_ray._util.running_step import assigned
from agentraft_ray._util.throttled_log import warn_once
from agentraft_ray._util.tracebacks import brief
from agentraft_ray.errors import AgentRaftError, VerifierUnavailable
from agentraft_ray.limits import ProviderLimits
from agentraft_ray.taxonomy import FaultKind, VerifierFault

__all__ = [
    "DEFAULT_MODELS",
    "LOCAL",
    "MODEL_VARIABLE",
    "PROVIDERS",
    "PROVIDER_VARIABLE",
    "Completion",
    "FoundModel",
    "Provider",
    "ProviderConfig",
    "ProviderLimits",
    "StopReason",
    "base_url_in",
    "call",
    "check_base_url",
    "choose",
    "complete",
    "find",
    "generate",
    "learned_request",
    "output_limit",
    "ran_out_thinking",
    "secrets_of",
    "send_once",
    "use_client",
    "without_secrets",
]


_WAIT_SHARE = 0.2  # The part of its timeout for which a request may wait for the prompt cache.


async def complete(
    config: ProviderConfig, system: str, user: Content, left_s: float, max_tokens: int = 0
) -> Completion | VerifierFault:
    """Send one request to a model, and return its reply or a fault within `left_s` seconds.

    `max_tokens` is an upper bound on the tokens used, for rate limits.
    """

    def send(client: Any, timeout_s: float) -> Awaitable[Completion | VerifierFault]:
        return _send(client, current_verdict_scope().connections, config, system, user, timeout_s)

    return await call(config, send, left_s, max_tokens)


async def generate(config: ProviderConfig, system: str, user: Content) -> Completion:
    """Send a step's request to a model, and return the reply.

    Unlike a verifier's request, this is an ordinary SDK call of the step: it is metered like one,
    and the SDK's errors propagate.

    Raises:
        AgentRaftError: The response is unreadable.
    """
    connections = loop_connections()

    async def ask(client: Any) -> Completion | VerifierFault:
        send = partial(_send, client, connections, timeout_s=config.limits.call_timeout_s)
        reply = await send(config, system, user)
        if isinstance(reply, Completion) and reply.stop is not StopReason.TOO_LONG:
            probe = partial(_probe, partial(send, config.as_probe))
            reply = await detect_truncation(config, system, user, reply, probe) or reply
        return reply

    if config.client is not None:
        reply = await connections.gathering.run(ask(config.client))
    else:
        reply = await connections.gathering.run(use_client(config, ask, connections))
    if isinstance(reply, Completion):
        return reply
    if reply.kind is FaultKind.TOO_LONG:
        return Completion("", stop=StopReason.TOO_LONG, detail=reply.message)
    raise AgentRaftError(f"{config.endpoint}: {reply.message}")


async def send_once(
    config: ProviderConfig, system: str, user: Content, client: Any
) -> Completion | None:
    """Send a request like `generate`, but without probes. Return None for an unreadable reply."""
    timeout_s = config.limits.call_timeout_s
    reply = await _send(client, loop_connections(), config, system, user, timeout_s)
    return reply if isinstance(reply, Completion) else None


def learned_request(
    config: ProviderConfig, system: str, user: Content
) -> tuple[ModelTraits, str, Content]:
    """Return the options and prompts of a request, in the form that its server last accepted."""
    traits = _traits(loop_connections(), config)
    return traits, *_prompts(traits, system, user)


async def use_client[T](
    config: ProviderConfig,
    send: Callable[[Any], Awaitable[T]],
    connections: ProviderConnections | None = None,
) -> T:
    """Call `send` with the provider's shared client, as an ordinary SDK call of a step."""
    return await (connections or loop_connections()).use(
        config.client_key, partial(_open, config), send
    )


async def _probe(send: Probe, system: str, user: Content) -> Completion | VerifierFault:
    try:
        return await send(system, user)
    except Exception as error:
        fault = fault_of(error, "")
        if fault.kind is not FaultKind.TOO_LONG:
            raise
        return fault


async def call[T](
    config: ProviderConfig,
    send: Callable[[Any, float], Awaitable[T | VerifierFault]],
    left_s: float,
    max_tokens: int = 0,
) -> T | VerifierFault:
    """Run ``send(client, timeout_s)`` under the endpoint's rate limits and breaker.

    `client` is the provider's shared client. An exception of `send` becomes a fault.
    """
    scope = current_verdict_scope()
    connections = scope.connections
    started = time.monotonic()
    key = config.client_key
    make = partial(_open, config)

    async def attempt(timeout_s: float) -> T | VerifierFault:
        try:
            return await connections.use(key, make, lambda client: send(client, timeout_s))
        except Exception as error:  # noqa: BLE001 - any SDK error becomes a fault
            return fault_of(error, config.endpoint)

    with scope.waiting():
        try:
            # The SDK's import must not count as a timeout. A later client is created only when a
            # request may be sent, because the credentials may change while the breaker is open.
            if key not in connections.renewed:
                await connections.client(key, make)
        except Exception as error:  # noqa: BLE001 - an SDK may reject its settings with any exception
            return VerifierFault(FaultKind.UNAVAILABLE, brief(error), config.endpoint)
        # A tier has a capacity of its own, so it has its own connections and breaker.
        tier = requested_tier(config.options)
        name = f"{config.endpoint} ({tier})" if tier else config.endpoint
        endpoint = connections.endpoint(name, config.limits)
        left_s = max(0.0, left_s - (time.monotonic() - started))
        return await connections.gathering.run(
            endpoint.ask(connections.guard, attempt, left_s, config.limit_names, max_tokens)
        )


def output_limit(config: ProviderConfig) -> int:
    """Return the output token limit for the next request, including any tokens for reasoning."""
    return config.output_token_limit(_traits(current_verdict_scope().connections, config))


def ran_out_thinking(config: ProviderConfig, reply: Completion) -> bool:
    """Return whether a reply was cut off at its output limit because the model has reasoned."""
    if reply.stop is not StopReason.TRUNCATED or reply.is_looping:
        return False
    # Some gateways remove the reasoning from the reply.
    is_hidden = config.is_third_party and not reply.text and reply.verdict is None
    return (
        reply.has_thinking
        or reply.tokens_reasoning > 0
        or is_hidden
        or without_reasoning(reply.text) != reply.text
    )


def without_secrets(text: str, config: ProviderConfig) -> str:
    """Return `text` with the provider's API keys masked.

    Servers quote keys in error messages, and verdicts are stored in the log.
    """
    for key in (config.api_key, *issued_keys, *secrets_of(config.provider, os.environ)):
        text = text.replace(key, "[key]") if key and isinstance(key, str) else text
    return text


async def _send(
    client: Any,
    connections: ProviderConnections,
    config: ProviderConfig,
    system: str,
    user: Content,
    timeout_s: float,
) -> Completion | VerifierFault:
    """Send a request with marks for the prompt cache, and learn from a truncated reply."""
    traits = _traits(connections, config)
    prompts = _prompts(traits, system, user)
    note_reads = _watch_unmarked(connections, config, traits, *prompts)
    with PromptMarks(connections.starts, config.traits_key, *prompts) as prompt:
        if traits.accepts_marks:
            marks = await prompt.choose(_WAIT_SHARE * timeout_s)
            # During the wait, the server may have rejected the options of another request.
            latest = _traits(connections, config)
            is_valid = latest.accepts_marks and latest.system == traits.system
            traits = latest._replace(marks=marks) if marks and is_valid else latest
        answer, traits = await _send_adapting(
            client, connections, config, traits, system, user, timeout_s
        )
    if note_reads is not None and isinstance(answer, Completion):
        note_reads(answer.tokens_cached)
    if (
        isinstance(answer, VerifierFault)
        or answer.stop is not StopReason.TRUNCATED
        or config.is_probe
    ):
        return answer
    if filled_context(config, answer, config.output_token_limit(traits)):
        detail = (
            f"the server's context was full after {answer.tokens_in + answer.tokens_out} tokens. "
            "Increase its context size."
        )
        return replace(answer, stop=StopReason.TOO_LONG, detail=detail)
    if config.reply == VERDICT and ran_out_thinking(config, answer):
        connections.traits[config.traits_key] = _traits(connections, config)._replace(
            ran_out_thinking=True
        )
    return answer


def _watch_unmarked(
    connections: ProviderConnections,
    config: ProviderConfig,
    traits: ModelTraits,
    system: str,
    user: Content,
) -> Callable[[int], None] | None:
    """Return the receiver of a reply's cached tokens, if the model may need unknown marks."""
    if traits.accepts_marks or not config.is_third_party or config.is_probe:
        return None
    # The user has turned the marks off, or their rejection has already caused a warning.
    if controls_caching(config.options) or traits_of(config.provider, config.model).accepts_marks:
        return None
    return connections.unmarked.watch(config.endpoint, system, user)


async def _send_adapting(
    client: Any,
    connections: ProviderConnections,
    config: ProviderConfig,
    traits: ModelTraits,
    system: str,
    user: Content,
    timeout_s: float,
) -> tuple[Completion | VerifierFault, ModelTraits]:
    """Repeat a request with weaker options while the server rejects it. Return the last options.

    The options are remembered only if they succeed, because the fault may be in one input.
    """
    rejected: list[ModelTraits] = []
    unexplained = None  # The error after which the system prompt was moved as a last try.
    while True:
        try:
            with allow_incomplete(), assigned(called_provider, config.provider):
                answer = await _send_in_time(client, config, traits, system, user, timeout_s)
            break
        except Exception as error:
            rejected.append(traits)
            other = _after_rejection(config, traits, error)
            if str(error) == unexplained and not traits.system:
                raise
            if other is None and system:
                other = _without_system_role(config, rejected, error)
                unexplained = str(error)
            if other is None or other in rejected:
                raise
            # After a move that has not sufficed, the next change may work without the move.
            unmoved = other._replace(system=rejected[0].system)
            traits = other if unmoved in rejected else unmoved
    if rejected:
        # The marks were at fault only if their removal was the change that succeeded.
        blames_marks = rejected[-1].accepts_marks and not traits.accepts_marks
        if blames_marks:
            warn_once(
                "%s rejects marks for its prompt cache, so shared text may cost the full price.",
                config.endpoint,
            )
        accepts_marks = rejected[0].accepts_marks and not blames_marks
        connections.traits[config.traits_key] = traits._replace(
            accepts_marks=accepts_marks, marks=()
        )
    return answer, traits


async def _send_in_time(
    client: Any,
    config: ProviderConfig,
    traits: ModelTraits,
    system: str,
    user: Content,
    timeout_s: float,
) -> Completion | VerifierFault:
    """Send one request, and raise `ReplyTimeout` unless its reply ends within `timeout_s`."""
    # The client of a served model starts its own clock when the server is ready.
    deadline = (
        Deadline(timeout_s, config.base_url or "") if config.client is None else nullcontext()
    )
    try:
        async with deadline:
            answer: Completion | VerifierFault = await client.send(
                config, traits, *_prompts(traits, system, user), timeout_s
            )
    except ReplyTimeout:
        # The hook has seen only a cancellation.
        if (meter := current_meter.get()) is not None:
            meter.note_load("overload")
        raise
    return answer


def _after_rejection(
    config: ProviderConfig, traits: ModelTraits, error: Exception
) -> ModelTraits | None:
    """Return the options to try after an error, or None if other options would not help."""
    if type(error).__name__ in CLIENT_ERRORS:  # No server has seen the request.
        return None
    if model_fault(error) is FaultKind.BAD_REQUEST:
        # OpenAI names the option in `param`, and its message may have only the rejected value.
        return adapt_traits(config.api, traits, f"{error} {getattr(error, 'param', None) or ''}")
    # Bedrock denies access if a model without a prompt cache receives a mark.
    if traits.marks and type(error).__name__ == "AccessDeniedException":
        return without_marks(traits)
    return None


def _without_system_role(
    config: ProviderConfig, rejected: list[ModelTraits], error: Exception
) -> ModelTraits | None:
    """Return the options for a last try, because a chat template's error may have any wording."""
    is_compatible = config.api == "openai_chat" and config.is_third_party
    if not (is_compatible or config.provider == VLLM) or not rejected[-1].system:
        return None
    if model_fault(error) is not FaultKind.BAD_REQUEST or rejects_output_limit(str(error)):
        return None
    # If the role was at fault, the output format was weakened in vain.
    first = rejected[0]
    return rejected[-1]._replace(
        system=False, mechanism=first.mechanism, string_formats=first.string_formats
    )


def _prompts(traits: ModelTraits, system: str, user: Content) -> tuple[str, Content]:
    """Return the system prompt and the user's message, joined if the model needs that."""
    if traits.system or not system:
        return system, user
    return "", join_contents(system, "\n\n", user)


def _traits(connections: ProviderConnections, config: ProviderConfig) -> ModelTraits:
    found = connections.traits.get(config.traits_key)
    if found is None:
        found = traits_of(config.provider, config.model, compatible=config.is_third_party)
        reply = config.reply
        mechanism = found.mechanism
        if not reply.schema_json or mechanism is Mechanism.PROMPT:
            mechanism = Mechanism.PROMPT
        elif not reply.is_strict and config.api in TOOL_APIS:
            mechanism = Mechanism.TOOL
        found = found._replace(
            mechanism=mechanism,
            accepts_marks=found.accepts_marks and not controls_caching(config.options),
            # Only verdicts are too short for reasoning.
            thinking=found.thinking if reply == VERDICT else Thinking.AS_IS,
            string_formats=bool(reply.plain_json) and mechanism is not Mechanism.PROMPT,
        )
        connections.traits[config.traits_key] = found
    return found


async def _open(config: ProviderConfig) -> Any:
    known = HOSTED_PROVIDERS[config.provider]
    if not known.is_installed():
        raise VerifierUnavailable(
            f"the {config.provider} verifier needs the package {known.package}: "
            f"{known.install_hint()}. To use your own client instead, pass it as complete_fn=.",
            provider=config.provider,
        )
    # The import takes seconds, so run it in a thread and let other requests continue.
    await runtime_threads.run(importlib.import_module, known.package)
    module = importlib.import_module(f"{__name__}.{known.module}")
    return await module.open_client(config)
