"""A verifier that prompts a language model and parses its reply strictly.

The provider clients are in `agentraft_ray._providers`.

A verdict that does not pass stores its judge's prompt, because a monitor often lacks the pipeline.
Storing the prompts of passes or of batch rows would double most logs.
"""

import json
import os
import re
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any, Self

import msgspec

from agentraft_ray import _patches
from agentraft_ray._files.file import File
from agentraft_ray._providers import (
    DEFAULT_MODELS,
    LOCAL,
    PROVIDERS,
    Completion,
    FoundModel,
    ProviderConfig,
    StopReason,
    base_url_in,
    check_base_url,
    choose,
    complete,
    find,
    output_limit,
    ran_out_thinking,
    without_secrets,
)
from agentraft_ray._providers.api_keys import ApiKey
from agentraft_ray._providers.attachments import Content, attached_tokens, join_contents, text_in
from agentraft_ray._providers.aws_regions import geography_of, with_geography
from agentraft_ray._providers.base import fault_of
from agentraft_ray._providers.connections import current_verdict_scope, loop_connections
from agentraft_ray._providers.context_window import detect_truncation
from agentraft_ray._providers.endpoint import send_limited
from agentraft_ray._providers.limited_calls import is_batch, model_names
from agentraft_ray._providers.options import RequestOptions, thinking_budget, version_of
from agentraft_ray._providers.prices import OWN_CALL, Billing, PriceTable, checked_prices
from agentraft_ray._providers.registry import server_address
from agentraft_ray._providers.selection import default_model, default_model_problem, judge_model
from agentraft_ray._providers.tiers import FLEX_TIMEOUT_S, requested_tier
from agentraft_ray._providers.whole_reply import request_whole_reply
from agentraft_ray._util.blocking import in_thread
from agentraft_ray._util.identity import digest
from agentraft_ray._util.outages import model_fault
from agentraft_ray._util.tracebacks import describe_exception
from agentraft_ray._util.untrusted_text import visible
from agentraft_ray._values.content import files_in, render, texts_in, windows
from agentraft_ray._values.enum_names import describe_enums_in
from agentraft_ray._values.quoting import evidence_line, quote_value
from agentraft_ray.errors import (
    AgentRaftError,
    BudgetExhausted,
    FileUnavailable,
    InvalidConfig,
    InvalidFile,
    MissingExtra,
)
from agentraft_ray.limits import ProviderLimits
from agentraft_ray.taxonomy import (
    CORRECTION_HINTS,
    FREE,
    MAX_EVIDENCE,
    MAX_HINT_CHARS,
    Cost,
    ErrorType,
    FaultKind,
    VerdictKind,
    VerificationResult,
    VerifierFault,
)
from agentraft_ray.verifier._base import (
    Verifier,
    VerifyInput,
    abstain_or_fault,
    empty_rejection,
    nonblocking,
    settable,
    time_limit_s,
)
from agentraft_ray.verifier._files import abstention
from agentraft_ray.verifier._prompt import (
    MAX_CONTEXT_CHARS,
    PROMPT_VERSION,
    JudgeSources,
    attached_files,
    system_prompt,
    user_prompt,
)
from agentraft_ray.verifier._rubric import Rubric
from agentraft_ray.verifier._spending import Spending
from agentraft_ray.verifier._threshold import DEFAULT_THRESHOLD, ThresholdVerifier
from agentraft_ray.verifier.llm._parse import Judgement, ParseFailure, parse_reply

__all__ = ["DEFAULT_MODELS", "Completion", "LLMVerifier", "detect"]

CompleteFunction = Callable[
    [str, str], "str | Completion | VerifierFault | Awaitable[str | Completion | VerifierFault]"
]

_MAX_REASON_CHARS = 500
_TIME_SHARE = 0.98
_IN_QUOTES = re.compile(r'["\u201c]([^"\u201c\u201d\n]+)["\u201d]')


class LLMVerifier(ThresholdVerifier):
    """A verifier that requests a verdict from a language model.

    Use it for requirements that code cannot check, such as a policy. The model, called the judge,
    sees the task, the step's goal or prompts, and the output. If it rejects the output, its hint
    goes to the step's next attempt.

    A reply that cannot be parsed is a fault, never a pass. An empty output is rejected as
    INCOMPLETE without a call. A long output is verified in overlapping windows, in order, and the
    first window that does not pass decides the verdict.

    The verifier abstains if a retry would not help: the model refuses, the provider's content
    filter blocks the request, the prompt is too long, or there is no time for all windows. It also
    abstains if the server at `base_url` truncates the prompt silently, as Ollama does. Detecting
    that can take extra requests, which count toward the verdict's cost.

    The model receives PDFs and images as in `llm`. The verifier abstains if a file cannot be sent.

    The provider's SDK and credentials are not needed until the first verdict.

    A judge compares the output with `Step(goal=)`. If the step has no goal, the judge receives the
    templates and system prompts of the step and of its declared children instead, with their
    placeholders unfilled. These prompts are never cut. If they are too long, the judge abstains, so
    give such a step a goal.

    A judge holds the output to the system prompt that the step has sent. Among several, only those
    of the conversation that produced the output bind it, and those of sub-agents or critics are
    context. That conversation is the one whose reply is most like the output. Declared prompts
    always bind.

    Examples:
        Here the first reply promises a refund, so the judge rejects it and the step runs again.

        >>> from agentraft_ray import Step, Task, llm, wrap
        >>> from agentraft_ray.verifier import LLMVerifier
        >>> judge = LLMVerifier(model="openai:gpt-6-luna", rubric="Never promise a refund.")
        >>> reply = llm("Answer this customer: {mail}", model="openai:gpt-6-luna")
        >>> task = Task("Answer the mail", {"mail": "My parcel is late."})
        >>> wrap(Step("reply", reply, verifier=judge)).run_sync(task).output
        'We are sorry, and will ask the courier.'

    Args:
        provider: "bedrock", "openai", "anthropic" or "gemini". Defaults to the provider that
            `detect` finds in the environment.
        model: The model's name, or ``provider:name`` as in `llm`. Defaults to the provider's entry
            in `DEFAULT_MODELS`, which is never requested from another server. On Bedrock, it is
            the inference profile for the region's geography, such as ``eu.``.
        api_key: The server's API key. Defaults to the SDK's credentials, which are never sent to
            another server that `base_url` names. As in `llm`, it may be a function.
        region: The AWS region, for Bedrock.
        temperature: The sampling temperature, or None to use the provider's default.
        max_tokens: The limit on output tokens per call.
        pass_threshold: A PASS with a lower confidence is rejected as INCOMPLETE.
        complete_fn: A function ``(system, user)`` that replaces the network call, and returns a
            string, a `Completion` or a `VerifierFault`. A sync function runs in a thread.
        base_url: The URL of a compatible server. Defaults to
            ``OPENAI_BASE_URL`` or ``ANTHROPIC_BASE_URL``.
        limits: Concurrency, timeouts and breaker settings.
        rubric: Your own criteria, such as a policy, which are added to the system prompt and to the
            verifier's identity. The rubric is trusted, so do not build it from a run's input.
            Use placeholders as in `llm` instead, whose values are shown as untrusted data.
        prices: Your own prices, by model. Other prices come from genai-prices (extra ``prices``),
            or are unknown.
        context_chars: The limit on the characters shown from the task's goal and inputs, the step's
            calls and earlier outputs. Of longer sources, the model sees the passages that best
            match the output, and the verdict's evidence says so.
        window_chars: The size of a window of the output, in characters.
        window_overlap_chars: The overlap between windows. Must be less than half of `window_chars`.
        max_windows: The verifier abstains on an output that needs more windows than this.
        blame: Whether the model may roll back an earlier step. By default, the judged step is
            retried with a generic hint.
        options: Further fields of the provider's request, as in `llm`. They count for the
            verifier's identity. On the flex tier, the default time limits are 900 seconds for a
            request and 1,800 seconds for a verdict.

    Raises:
        InvalidConfig: An argument is invalid.
        VerifierUnavailable: No provider is given or found, and there is no `complete_fn`.

    Notes:
        A judge reasons at the lowest level that its model accepts. A pause for a rate limit applies
        to all verifiers of that model, whatever their keys. A judge that only credentials have
        selected skips prompts, votes, checked nodes, and outputs that contain a file or folder.
    """

    # Whether only credentials have selected this judge. The identity omits it, so that naming the
    # same judge later keeps open runs and finished rows.
    _is_implicit = False

    def __init__(
        self,
        *,
        provider: str | None = None,
        model: str | None = None,
        api_key: ApiKey | None = None,
        region: str | None = None,
        temperature: float | None = 0.0,
        max_tokens: int = 400,
        pass_threshold: float = DEFAULT_THRESHOLD,
        complete_fn: CompleteFunction | None = None,
        base_url: str | None = None,
        limits: ProviderLimits | None = None,
        rubric: str = "",
        prices: PriceTable | None = None,
        context_chars: int = MAX_CONTEXT_CHARS,
        window_chars: int = 24_000,
        window_overlap_chars: int = 1_000,
        max_windows: int = 64,
        blame: bool = False,
        options: Mapping[str, Any] | None = None,
    ) -> None:
        if complete_fn is None:
            provider, model = judge_model(provider, model)
        if provider is None:
            found = FoundModel(OWN_CALL) if complete_fn is not None else choose(os.environ)
            provider = found.provider
            model = model or found.model
            region = region or found.region
        if complete_fn is None and provider not in PROVIDERS:
            raise InvalidConfig(
                f"provider must be one of {', '.join(PROVIDERS)}, got {provider!r}. For another "
                "provider, pass complete_fn=."
            )
        if base_url is not None:
            check_base_url(base_url)
        if base_url is not None and model is None:
            raise InvalidConfig(
                "model is required with base_url. Pass model= with the name of the model served "
                f"at {base_url}."
            )
        if (
            not 0.0 <= pass_threshold <= 1.0
            or max_tokens < 1
            or max_windows < 1
            or context_chars < 0
        ):
            raise InvalidConfig(
                "pass_threshold must be from 0 to 1, max_tokens and max_windows must be positive, "
                f"and context_chars must not be negative, got pass_threshold={pass_threshold}, "
                f"max_tokens={max_tokens}, max_windows={max_windows}, "
                f"context_chars={context_chars}."
            )
        if not 0 <= window_overlap_chars < window_chars // 2:
            raise InvalidConfig(
                "window_overlap_chars must be at least 0 and less than half of window_chars "
                f"({window_chars}), got {window_overlap_chars}."
            )
        self._rubric = Rubric(rubric)
        self._may_blame = blame
        self._server = f", served at {server_address(base_url)}" if base_url else ""
        self._system = system_prompt(self._rubric)
        self.provider = provider
        self.model = model or DEFAULT_MODELS.get(provider, OWN_CALL)
        self._has_default_model = not model and complete_fn is None
        self.region = region
        if self._has_default_model:
            self.model = default_model(provider, region, os.environ)
            if provider == "bedrock" and region and not geography_of(region):
                raise InvalidConfig(
                    f"model is required in the region {region}, because the default model has no "
                    "profile that keeps requests near it. Pass model= with a model of that region, "
                    f"or model={with_geography(self.model, 'global')!r} to allow any region."
                )
        self._api_key = api_key
        self._temperature = temperature
        options_json = _options_json(options, f"{provider}:{self.model}", complete_fn)
        version = version_of(RequestOptions(json.loads(options_json)).versioned)
        self._options = f", options={digest(version.encode()).hex()}" if version else ""
        self._max_tokens = max_tokens + thinking_budget(json.loads(options_json))
        self._complete_fn = complete_fn
        self._context_chars = context_chars
        self._window = (window_chars, window_overlap_chars)
        self._max_windows = max_windows
        self._prices = checked_prices(prices)
        config = ProviderConfig(
            provider,
            self.model,
            api_key,
            region,
            base_url,
            temperature,
            self._max_tokens,
            _limits_for(requested_tier(json.loads(options_json)), limits or ProviderLimits()),
            options_json=options_json,
        )
        self._initial_config = (
            config if self._model_problem() else self._with_url_from_environment(config)
        )
        self._set_threshold(pass_threshold)

    def __setstate__(self, state: dict[str, Any]) -> None:
        """Select the default model again, because a cluster's node may be in another region."""
        vars(self).update(state)
        if self._has_default_model:
            self.model = default_model(self.provider, self.region, os.environ)
            self._initial_config = replace(self._initial_config, model=self.model)

    @classmethod
    def bedrock(
        cls, model: str | None = None, *, region: str | None = None, **options: Any
    ) -> Self:
        """Create a verifier that uses a chat model on Amazon Bedrock.

        The default model is the inference profile for your region's geography: `us.`, `eu.`, `ca.`,
        `jp.`, `au.` or `us-gov.`. In other regions, pass `model=`. A `global.` profile may be
        served in any commercial region. The region comes from `region=`, `AWS_REGION`,
        `AWS_DEFAULT_REGION` or your AWS profile, and is `us-east-1` otherwise.

        Args:
            model: The ID of the model or inference profile.
            region: The AWS region.
            **options: Further arguments of `LLMVerifier`.
        """
        return cls(provider="bedrock", model=model, region=region, **options)

    @classmethod
    def openai(cls, model: str | None = None, **options: Any) -> Self:
        """Create a verifier that uses OpenAI or, with `base_url`, a compatible server.

        A server that silently drops the start of a prompt is detected with a second request, which
        doubles the input tokens. Servers other than Ollama receive it only if a token count is
        suspicious, so a gateway that replaces the counts can hide truncation. An agent's
        conversation is checked from about 2,000 tokens on, but Ollama's `/api/generate` is not
        checked.

        Like a key in the environment, a header in `OPENAI_CUSTOM_HEADERS` or
        `ANTHROPIC_CUSTOM_HEADERS` goes only to the provider itself, or to the server that a
        variable such as `OPENAI_BASE_URL` names.
        """
        return cls(provider="openai", model=model, **options)

    @classmethod
    def anthropic(cls, model: str | None = None, **options: Any) -> Self:
        """Create a verifier that uses a Claude model through Anthropic's API."""
        return cls(provider="anthropic", model=model, **options)

    @classmethod
    def gemini(cls, model: str | None = None, **options: Any) -> Self:
        """Create a verifier that uses a Google Gemini model."""
        return cls(provider="gemini", model=model, **options)

    @settable
    def is_judge(self) -> bool:
        """Whether a model gives the verdicts."""
        return True

    @settable
    def name(self) -> str:
        """The verifier's name in verdicts."""
        return f"llm-{self.provider}:{self.model}"

    @property
    def identity(self) -> str:
        """A string that identifies this verifier by its name and settings.

        It does not change when a release of AgentRaft replaces the default model.
        """
        name = self.name
        if self._get_replacement_model():
            name = name.replace(self.model, PROVIDERS[self.provider].first_default_model)
        return (
            f"{name}(prompt={PROMPT_VERSION}, temperature={self._temperature}, "
            f"max_tokens={self._max_tokens}, pass_threshold={self._threshold}, "
            f"window={self._window}, context={self._context_chars}{self._rubric.identity}"
            f"{', blame' if self._may_blame else ''}{self._server}{self._options})"
        )

    def _get_replacement_model(self) -> str:
        if self._has_default_model and PROVIDERS[self.provider].first_default_model:
            # An error bound holds for a model wherever it is served.
            return (
                with_geography(self.model, "global") if self.provider == "bedrock" else self.model
            )
        return ""

    @property
    def _config(self) -> ProviderConfig:
        """The request settings.

        If no URL was known at construction, it is read from the environment of the current process,
        such as a cluster node.
        """
        return self._with_url_from_environment(self._initial_config)

    def _with_url_from_environment(self, config: ProviderConfig) -> ProviderConfig:
        url = (
            base_url_in(self.provider, os.environ)
            if config.base_url is None and self._complete_fn is None
            else None
        )
        return config if url is None else replace(config, base_url=url)

    @property
    def _billing(self) -> Billing:
        url = self._config.base_url
        if url is None and self._complete_fn is None:  # The SDK may select another server itself.
            url = PROVIDERS[self.provider].url_in(os.environ)
        tier = requested_tier(self._initial_config.options)
        return Billing(self.provider, self.model, self._prices, url, tier)

    def needed_time_s(self) -> float:
        """Return the time limit of two requests, because a request may queue or be repeated."""
        return 2 * self._initial_config.limits.call_timeout_s

    def missing(self) -> tuple[str, ...]:
        """Return one message for each package or credential that this process lacks."""
        if self._complete_fn is not None:
            return ()
        has_key = self._api_key is not None or self._config.base_url is not None
        problem = PROVIDERS[self.provider].missing(os.environ, has_key=has_key)
        problem = problem or self._model_problem()
        return (f"the verifier {self.name} {problem}",) if problem else ()

    def _model_problem(self) -> str:
        if not self._has_default_model:
            return ""
        return default_model_problem(self.provider, os.environ, self.region)

    def __repr__(self) -> str:
        return f"<LLMVerifier {self.name}>"  # must not reveal the API key

    @nonblocking
    async def verify(self, request: VerifyInput) -> VerificationResult:
        """Request the model's verdict on each window of the output."""
        if request.is_unexpectedly_empty:
            return empty_rejection(self.name, request.output)
        started = time.perf_counter()
        try:
            sources, parts = await self._build(request, partial(self._prepare, request))
            if not sources.files:
                return await self._verify_windows(request, sources, parts, "", started)
            if self._complete_fn is not None:
                return abstention([file for _, file in sources.files], self.name)
            loader = loop_connections().files[self._config.traits_key]
            async with loader.open_content(self._config, attached_files(sources)) as attached:
                return await self._verify_windows(request, sources, parts, attached, started)
        except (InvalidFile, FileUnavailable, MissingExtra) as error:
            return VerificationResult.abstain(str(error)[:MAX_HINT_CHARS], verifier=self.name)

    async def _verify_windows(
        self,
        request: VerifyInput,
        sources: JudgeSources,
        parts: list[str],
        attached: Content,
        started: float,
    ) -> VerificationResult:
        spending = request.spending.part()
        notes: tuple[str, ...] = ()
        facts: dict[str, Any] = {
            "verifier": self.name,
            "prompt": PROMPT_VERSION,
        }
        if len(parts) > self._max_windows:
            reasoning = (
                f"the output needs {len(parts)} windows, more than "
                f"max_windows={self._max_windows}. Split the step or raise max_windows."
            )
            return VerificationResult.abstain(reasoning, **facts)
        lowest = 1.0
        reasons: list[str] = []
        for number, part in enumerate(parts, 1):
            context = await self._build(
                request,
                partial(
                    sources.context, part, self._context_chars, self._rubric, prompts_first=True
                ),
            )
            if context.left_out:
                limit = f"context_chars={self._context_chars}"
                if sources.has_withheld:
                    limit += ", and only credentials have selected this judge"
                notes = (f"not shown to the model: {context.left_out} ({limit})",)
            left_s = self._time_left(request, started)
            judgement = await self._judge(
                join_contents(user_prompt(context, part, number, len(parts)), attached),
                left_s,
                spending,
            )
            if (
                isinstance(judgement, VerifierFault)
                and judgement.kind is FaultKind.TIMEOUT
                and left_s < self._time_of(request) / 2
            ):
                reason = f"the previous {number - 1} windows used most of the time limit"
                judgement = VerifierFault(FaultKind.TOO_LONG, reason, self._source)
            facts["cost"] = spending.so_far() + Cost(0, 0.0, time.perf_counter() - started)
            if not isinstance(judgement, Judgement) or self._rejects(judgement):
                where = (f"window {number} of {len(parts)}",) if len(parts) > 1 else ()
                if number < len(parts):
                    # A calibrated threshold must not pass windows that were never read.
                    facts["score"] = 1.0
                facts["evidence"] = notes + where + _quoted_in(judgement, part)
                if isinstance(judgement, Judgement) and not is_batch():
                    # A rejected output is stored only with `keep_rejected`.
                    user = user_prompt(context, "[The output is omitted here.]", number, len(parts))
                    facts["judge_prompt"] = f"{user}\n\nSYSTEM PROMPT\n{self._system}"
                return self._with_allowed_blame(self._not_passed(judgement, facts), request)
            lowest = min(lowest, judgement.confidence)
            reasons.append(judgement.reasoning)
        return VerificationResult.ok(
            confidence=lowest, reasoning=" ".join(reasons)[:MAX_HINT_CHARS], evidence=notes, **facts
        )

    async def _build[T](self, request: VerifyInput, build: Callable[[], T]) -> T:
        """Build part of a prompt, in a thread if it may read a store or search long texts."""
        if isinstance(request.history, (list, tuple)) and not request.calls:
            task = request.task
            parts = [task.goal, task.inputs, request.history, request.arguments, request.output]
            if not files_in(parts, (File,)) and sum(map(len, texts_in(parts))) < MAX_CONTEXT_CHARS:
                return build()
        built: T = await in_thread(build)
        return built

    def _prepare(self, request: VerifyInput) -> tuple[JudgeSources, list[str]]:
        """Return the sources and the output's windows. This may read files and the store."""
        prompts = "".join(it.system for it in request.step._prompt_texts)
        sources = JudgeSources(request, is_restricted=self._is_implicit)
        text = "\n".join([render(sources.output), *describe_enums_in(sources.output, prompts)])
        size, overlap = self._window
        # A longer output has too many windows whatever it contains, so skip sanitizing it.
        is_judged = len(text) <= size * self._max_windows
        return sources, list(windows(visible(text) if is_judged else text, size, overlap))

    async def _judge(
        self, user: Content, timeout_s: float, spending: Spending
    ) -> Judgement | ParseFailure | VerifierFault | BudgetExhausted:
        """Return the model's judgement of one window, or the reason why there is none."""
        config = self._config
        deadline = time.monotonic() + timeout_s

        async def probe(system: str, user: Content) -> Completion | VerifierFault:
            reply = await self._request(
                replace(config, is_probe=True), system, user, deadline, spending
            )
            assert isinstance(reply, (Completion, VerifierFault))
            return reply

        try:
            reply = await self._request_whole(user, deadline, spending)
            if (
                isinstance(reply, Completion)
                and reply.stop is not StopReason.TOO_LONG
                and self._complete_fn is None
            ):
                reply = await detect_truncation(config, self._system, user, reply, probe) or reply
        except BudgetExhausted as short:
            return short
        if isinstance(reply, VerifierFault):
            return msgspec.structs.replace(reply, message=without_secrets(reply.message, config))
        return self._read(reply) if isinstance(reply, Completion) else parse_reply(reply)

    async def _request_whole(self, user: Content, deadline: float, spending: Spending) -> object:
        """Request a verdict, with tokens for reasoning if this or a recent reply needs them."""
        config = self._config
        if self._complete_fn is not None:
            return await self._request(config, self._system, user, deadline, spending)
        highest = config.max_tokens + config.limits.thinking_tokens

        def has_thinking_tokens() -> bool:
            return output_limit(config) >= highest  # The model is known to reason in any case.

        def send(tokens: int) -> Awaitable[object]:
            limited = config if has_thinking_tokens() else replace(config, max_tokens=tokens)
            return self._request(limited, self._system, user, deadline, spending)

        return await request_whole_reply(
            send,
            current_verdict_scope().connections.output_limits,
            (config.traits_key, self._system),
            default=config.max_tokens,
            maximum=highest,
            may_grow=lambda reply: ran_out_thinking(config, reply) and not has_thinking_tokens(),
        )

    async def _request(
        self,
        config: ProviderConfig,
        system: str,
        user: Content,
        deadline: float,
        spending: Spending,
    ) -> object:
        """Send one request and charge it to `spending`.

        Raises:
            BudgetExhausted: The budget does not cover the request.
        """
        if lack := self._model_problem():
            return VerifierFault(FaultKind.UNAVAILABLE, f"the verifier {lack}", self._source)
        billing = self._billing
        prompt = system + text_in(user)
        max_cost = await billing.max_cost(prompt, self._output_limit(config), attached_tokens(user))
        await spending.permit(max_cost)
        with spending.call(max_cost) as call:
            try:
                left_s = max(0.001, deadline - time.monotonic())
                if self._complete_fn is not None:
                    send = partial(in_thread, self._complete_fn, system, user)
                    reply = await send_limited(
                        send,
                        self._source,
                        model_names(self.provider, self.model),
                        max_cost.tokens,
                        left_s,
                        left_s,
                    )
                else:
                    _patches.install()  # Some SDKs have no public limit on a response's size.
                    reply = await complete(config, system, user, left_s, max_cost.tokens)
            except AgentRaftError as problem:
                call.cost = FREE
                return VerifierFault(FaultKind.UNAVAILABLE, str(problem), self._source)
            except Exception as problem:  # noqa: BLE001 - SDKs and user functions may raise anything
                if model_fault(problem) is not None:
                    return fault_of(problem, self._source)
                return VerifierFault(
                    FaultKind.OTHER, describe_exception(problem, _MAX_REASON_CHARS), self._source
                )
            call.cost = billing.cost(reply, prompt)
        return reply

    def _output_limit(self, config: ProviderConfig) -> int:
        return self._max_tokens if self._complete_fn is not None else output_limit(config)

    def _read(self, completion: Completion) -> Judgement | ParseFailure | VerifierFault:
        if completion.response is not None and completion.response.reason == "error":
            return VerifierFault(FaultKind.SERVER_ERROR, completion.detail, self._source)
        kind = completion.stop.fault
        if kind is not None:
            return VerifierFault(
                kind,
                completion.detail or f"the model stopped: {completion.stop.value}",
                self._source,
            )
        return parse_reply(
            completion.text if completion.verdict is None else json.dumps(completion.verdict)
        )

    def _rejects(self, judgement: Judgement) -> bool:
        return judgement.error_type is not ErrorType.NONE or judgement.confidence < self._threshold

    def _with_allowed_blame(
        self, verdict: VerificationResult, request: VerifyInput
    ) -> VerificationResult:
        if self._may_blame or verdict.blame is None:
            return verdict
        if verdict.blame == request.step.name or not len(vars(request)["history"]):
            return replace(verdict, blame=None)  # The hint cannot be meant for another step.
        hint = CORRECTION_HINTS[verdict.error_type]
        reasoning = verdict.reasoning or verdict.hint
        return replace(verdict, blame=None, hint=hint, reasoning=reasoning or "")

    def _not_passed(
        self,
        judgement: Judgement | ParseFailure | VerifierFault | BudgetExhausted,
        facts: dict[str, Any],
    ) -> VerificationResult:
        if isinstance(judgement, BudgetExhausted):
            return VerificationResult.fault(
                str(judgement), short_of=judgement.fields["resource"], **facts
            )
        if isinstance(judgement, VerifierFault):
            return abstain_or_fault(judgement, "the model gave no verdict", **facts)
        if isinstance(judgement, ParseFailure):
            # A reply without a verdict is marked INCOMPLETE. It is still a verifier fault, so it
            # does not use up the step's retries.
            error_type = ErrorType.NONE if judgement.malformed else ErrorType.INCOMPLETE
            failure = VerifierFault(FaultKind.MALFORMED, judgement.reason, self._source)
            return VerificationResult(
                False,
                error_type,
                0.0,
                reasoning=judgement.reason,
                kind=VerdictKind.FAULT,
                failure=failure,
                **facts,
            )
        facts |= {"confidence": judgement.confidence, "blame": judgement.blame}
        if judgement.error_type is ErrorType.NONE:
            facts.setdefault("score", 1.0 - judgement.confidence)
            # The model has found no error, so this rejection is never a confident one.
            facts["confidence"] = min(judgement.confidence, 1.0 - judgement.confidence)
            reasoning = (
                f"the model passed the output with a confidence of {judgement.confidence}, under "
                f"the threshold of {self._threshold}. {judgement.reasoning}"
            )
            return VerificationResult.fail(
                ErrorType.INCOMPLETE,
                hint=_truncate_hint(judgement.hint),
                reasoning=reasoning[:MAX_HINT_CHARS],
                **facts,
            )
        # Models also report a low confidence to mean "probably wrong", so no rejection may score as
        # a confident pass does.
        facts.setdefault("score", (1.0 + judgement.confidence) / 2)
        return VerificationResult.fail(
            judgement.error_type,
            hint=_truncate_hint(judgement.hint or judgement.reasoning),
            reasoning=judgement.reasoning[:MAX_HINT_CHARS],
            **facts,
        )

    @property
    def _source(self) -> str:
        return f"{self.provider}:{self.model}"

    def _time_left(self, request: VerifyInput, started: float) -> float:
        """Return the timeout of the next model call in seconds, including any queueing.

        The timeout expires just before the verdict's deadline, so that the resulting fault can
        report why the call was slow.
        """
        return max(0.001, self._time_of(request) - (time.perf_counter() - started))

    def _time_of(self, request: VerifyInput) -> float:
        return _TIME_SHARE * time_limit_s(request, self.needed_time_s())


def _options_json(
    given: Mapping[str, Any] | None, model: str, complete_fn: CompleteFunction | None
) -> str:
    if given and complete_fn is not None:
        raise InvalidConfig("options must be left unset with complete_fn, which sends the request.")
    options = RequestOptions(given)
    options.check([model])
    return json.dumps(json.loads(options.json_of(model)), sort_keys=True)


def _limits_for(tier: str | None, limits: ProviderLimits) -> ProviderLimits:
    if tier == "flex" and limits.call_timeout_s == ProviderLimits().call_timeout_s:
        return replace(limits, call_timeout_s=FLEX_TIMEOUT_S)
    return limits


def _quoted_in(judgement: object, output: str) -> tuple[str, ...]:
    """Return evidence for each part of the output that the model's hint quotes."""
    phrases = _IN_QUOTES.findall(judgement.hint or "") if isinstance(judgement, Judgement) else []
    values = (
        quote_value(phrase, text=output, start=output.index(phrase))
        for phrase in dict.fromkeys(phrases)
        if phrase in output
    )
    return tuple(evidence_line("named by the model", value) for value in values)[:MAX_EVIDENCE]


def _truncate_hint(hint: str | None) -> str | None:
    return hint[:MAX_HINT_CHARS] if hint else None


def detect(environ: Mapping[str, str]) -> Verifier | None:
    """Create the model verifier that the environment selects, without using the network.

    ``AGENTRAFT_VERIFIER_PROVIDER`` forces a provider. "none" means rules only, and "local" means
    your own model on vLLM. ``AGENTRAFT_VERIFIER_MODEL`` names the model, and is required with
    "local".

    Otherwise, the first provider with both credentials and an installed package is used, in the
    order Bedrock, OpenAI, Anthropic, Gemini. Set ``AGENTRAFT_USE_BEDROCK=1`` if the machine has an
    IAM role for Bedrock, which no variable reveals. A warning, logged once per process, names the
    provider and region that will receive the outputs. Credentials without the package also cause
    one warning, and the result is None, because an unusable verifier would block every step. So
    does a provider that is redirected to another server, unless a model is named.

    Args:
        environ: The environment variables, such as `os.environ`.

    Returns:
        The verifier, or None if only rules should be used.

    Raises:
        VerifierUnavailable: A forced provider is unknown, or lacks its package, its credentials
            or the name of another server's model. Bedrock's credentials need not be in `environ`.
        InvalidConfig: A local model is missing or incomplete.
    """
    return detect_for_pipeline(environ, "")


def detect_for_pipeline(
    environ: Mapping[str, str], step_with_model: str, *, is_implicit: bool = False
) -> Verifier | None:
    """Return `detect(environ)`, but ignore mere credentials if the given step names a model.

    With `is_implicit`, the judge reads no calls, files or folders.
    """
    found = find(environ, step_with_model)
    if found is None:
        return None
    if found.provider == LOCAL:
        from agentraft_ray.verifier.vllm._verifier import VLLMVerifier  # noqa: PLC0415 - only needed for a local model

        return VLLMVerifier(found.model)
    judge = LLMVerifier(provider=found.provider, model=found.model, region=found.region)
    judge._is_implicit = is_implicit
    return judge
