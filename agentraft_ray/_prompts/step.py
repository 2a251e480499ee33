"""The `llm` step.

Its request is an ordinary recorded call, although that costs CPU. Otherwise a crash during
verification would pay for the call again, and traces and fault injection would not see it.
"""

import math
import os
import sys
from collections.abc import Awaitable, Callable, Hashable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import replace
from functools import cache, lru_cache, partial
from typing import Any, NamedTuple

from agentraft_ray._core.compiler.versions import short_digest
from agentraft_ray._core.worker.journal.call_specs import specify_call
from agentraft_ray._core.worker.journal.recording import lasting
from agentraft_ray._core.worker.running_step import RunningStep
from agentraft_ray._files.file import File
from agentraft_ray._prompts.candidates import CandidateSearch, chosen_reply
from agentraft_ray._prompts.engines import SelfHostedModels
from agentraft_ray._prompts.escapes import check_escapes
from agentraft_ray._prompts.inputs import with_decoded_media
from agentraft_ray._prompts.models import StepModels, as_final_error
from agentraft_ray._prompts.output import OutputFormat
from agentraft_ray._prompts.prepaid import prepaid_first
from agentraft_ray._prompts.retries import (
    Resampling,
    correction,
    correction_by_reviewers,
    find_noted_reply,
    resampling_for,
)
from agentraft_ray._prompts.row_text import needs_row, row_texts
from agentraft_ray._prompts.servers import Servers, require_provider
from agentraft_ray._prompts.template import (
    check_attached,
    check_names,
    enum_legend,
    placeholders_of,
    render,
    render_system,
)
from agentraft_ray._providers import (
    Completion,
    ProviderConfig,
    ProviderLimits,
    StopReason,
    base_url_in,
    generate,
)
from agentraft_ray._providers.api_keys import ApiKey
from agentraft_ray._providers.attachments import Content
from agentraft_ray._providers.connections import loop_connections
from agentraft_ray._providers.options import RequestOptions, sets_safety, thinking_budget
from agentraft_ray._providers.prompt_request import PromptRequest, RequestMaker, text_of
from agentraft_ray._providers.registry import VLLM
from agentraft_ray._providers.responses.values import IncompleteResponse
from agentraft_ray._providers.tiers import FLEX_TIMEOUT_S
from agentraft_ray._providers.whole_reply import request_whole_reply
from agentraft_ray._serving.settings import EngineOptions
from agentraft_ray._util.blocking import in_thread
from agentraft_ray._util.model_waits import around_model_waits
from agentraft_ray._util.outages import model_fault
from agentraft_ray._util.running_step import assigned
from agentraft_ray._util.signatures import declare_return_type
from agentraft_ray._util.tracebacks import brief
from agentraft_ray._util.waves import next_stage
from agentraft_ray._values.output_type import OutputType
from agentraft_ray.errors import InvalidConfig, NonRetryableError, OutputMismatch, OutputRejected
from agentraft_ray.pipeline import StepContext
from agentraft_ray.pipeline._prompt import Prompt, PromptFunction, may_abstain
from agentraft_ray.taxonomy import ErrorType, FaultKind

_Parts = Sequence[str | File]

_MAX_CONNECTIONS = 1_000  # The limit on the threads and connections of a Bedrock client.
_MAX_PREPARED = 256
_TOKENS_PER_TIMEOUT = 16_384


def llm(
    prompt: str | PromptFunction,
    *,
    model: str | Sequence[str] | None = None,
    output: object = str,
    system: str = "",
    max_tokens: int | None = None,
    temperature: float | None = None,
    candidates: int | None = None,
    options: Mapping[str, Any] | None = None,
    base_url: str | Mapping[str, str] | None = None,
    api_key: ApiKey | Mapping[str, ApiKey] | None = None,
    region: str | None = None,
    timeout_s: float = FLEX_TIMEOUT_S,
    engine: EngineOptions | Mapping[str, EngineOptions] | None = None,
    min_probability: float | None = None,
) -> Prompt:
    """Return a step function that sends one prompt to a model and returns the typed reply.

    The call is recorded, metered and rate limited. A reply that does not match `output` is
    rejected, and the retry's prompt includes the reason. Verifiers use the task and earlier outputs
    as sources, but not the prompt, so an answer copied from an example is not grounded.

    A trained classifier or a decision model is a first stage, which abstains if it is unsure:

    - After an abstention, the next stage answers without a hint. The breaker, the failure rate and
      the report's rejections ignore the abstention.
    - The stage abstains on any hint, such as a reviewer's note, because it would repeat its answer.
    - A single large model after the first stages keeps the step's `max_retries`. With several,
      stages replace retries. As in any vote, a row whose last attempt is rejected goes to review.
    - A pilot with one model must name it in `model=`. `Vote([[model]])` has no retries and is
      another version, so the plan would report its rows as stale.
    - The prompt must be the function of a `Step`, in a pipeline or in a child run. That step cannot
      have `calibration=`, and the same model cannot also be its verifier.
    - A classifier runs on the CPU of the process or worker, and its loading counts against no
      timeout. A worker without the extra `encoder` uses the fleet. To always use a vLLM server,
      pass its settings, as in `engine={"trained": {"gpus": 0.1}}`.

    The rules of `VLLMVerifier` decide which changes of a self-hosted model make rows stale. A new
    address counts too, as when you move the model to a bucket. The weights of a model whose prompt
    your own function calls do not count. After you add, remove or change a self-hosted voter, a
    retry calls all voters again.

    Examples:
        >>> from dataclasses import dataclass
        >>> from agentraft_ray import Step, Task, llm, wrap
        >>> @dataclass
        ... class Receipt:
        ...     shop: str
        ...     total: float
        >>> read = llm("Read this receipt: {text}", output=Receipt, model="openai:gpt-6-luna")
        >>> task = Task("Read the receipt", {"text": "Kiosk, 2 coffees, total 7.80"})
        >>> wrap(Step("read", read)).run_sync(task).output
        Receipt(shop='Kiosk', total=7.8)

    Args:
        prompt: A template, or a sync or async function of the step's context. In a template,
            ``{name}`` is an input of the task, the output of an earlier step, or the task's
            ``goal``, and ``{name.field}`` is a field. A `File` or bytes value is attached, and
            other values are written as JSON. A function returns text, or a list of text and files.
        model: ``provider:name``, where the provider is bedrock, openai, anthropic or gemini.
            ``vllm:ADDRESS`` is a model that AgentRaft runs on the cluster or as a child process,
            from a folder, a Hugging Face id or the URL of an object store.
            With `Vote(voters=)`, each sample calls its voter instead. A list is short for stages of
            one voter, so each rejection moves to the next model. It may start with
            models that answer if they are sure of a class, and otherwise abstain:
            ``trained:ADDRESS`` for a classifier of `train_verifier`, and ``system-one:NAME`` or
            ``openai-decisions:NAME`` for a decision model.
        output: `str`, a type such as a dataclass, a pydantic model or ``list[int]``, or a JSON
            Schema. The request uses the strongest output format that the server accepts.
        system: The template of the system prompt. Its values must not be files.
        max_tokens: The limit on the reply's tokens, including reasoning. By default, it starts at
            4,096, and a reply that is cut off is requested again with four times the limit, up to
            128,000 or the server's maximum. A reply that is still cut off fails without a retry.
            Later requests start from the limit that the step's recent replies have needed.
            A reply that is cut off in a loop is rejected instead, and retried with the same limit.
            The reply of a ``vllm:`` model may fill the rest of its context.
        temperature: The sampling temperature, for models that accept one. A retry that would repeat
            a rejected request at temperature 0 is sent at temperature 1.
        candidates: The number of samples in a retry, such as 8. The retry omits the hint of a
            check, and returns the likeliest sample that has not been rejected. It needs one model
            whose server supports ``n`` and ``logprobs``, and a step without a vote.
        options: Further fields of the provider's request, such as ``{"service_tier": "flex"}``, or
            a dict of such fields by ``provider:name`` or provider. They count for the step's
            version, except ``{"stream": True}``, which only changes the transport.
        base_url: The URL of a compatible server, or a dict of URLs by ``provider:name`` or
            provider. Defaults to the SDK's environment variable.
        api_key: The key of one server, or such a dict. Defaults to the SDK's credentials, which
            are never sent to another server that `base_url` names. For ``openai:`` models, a key
            may be a sync or async function, which is called before each request.
        region: The AWS region, for Bedrock.
        timeout_s: The time limit of one request. The default of 900 seconds suits the flex tier.
            It grows in proportion if the default token limit is raised beyond 16,384.
        engine: The server's settings for ``vllm:`` models, such as ``{"gpus": 0.5}``, or a dict of
            such settings by ``vllm:ADDRESS``. They are the options of `VLLMVerifier`. An entry
            ``trained`` runs a classifier on such a server, instead of in the step's process.
        min_probability: The probability, from 0 to 1, below which a model abstains. For a
            classifier, it is ``p1 / (p1 + p2)`` of the two likeliest classes, and defaults to the
            threshold that training has chosen. For a decision model, it is the probability of the
            likeliest class in the least sure field, and defaults to 0.95.

    Raises:
        InvalidConfig: An argument is invalid, or the templates have no placeholder or use the
            syntax of another template language, such as Jinja's statements.

    Notes:
        For an Azure deployment, use `openai:NAME`, `api_key`, and a `base_url` that ends in
        `/openai/deployments/NAME?api-version=...`.

        If a gateway closes silent connections, pass `options={"stream": True}` to `llm` or
        `LLMVerifier`, or `--stream`. The step still receives one whole reply. This option makes no
        row stale, and `vllm:` models reject it. If a server rejects `stream_options`, the cost may
        be estimated.

        With `candidates`, a retry pays for all of its samples, and a longer search gets more wrong
        results past a weak check. Any difference makes a reply new, so remove the fields that
        nothing reads.

        A write to the prompt cache costs a quarter more than plain input.

        When two recent requests have had the same start of at least 2,000 characters, the next
        request marks it for the cache. The start may be a system prompt, a template, a column or a
        PDF, and its text never changes. Other requests wait up to five seconds for that write,
        which does not count towards a step's timeout. Marks do not count for a step's version or
        its error bound.

        - Text that is sent once or twice is never written. Text that is sent exactly three times
          costs 8 % more.
        - Different models, output types and processes of a cluster learn separately.
        - A judge caches the step's templates, but not the text of a prompt function or of a prompt
          that a step function calls.
        - A name that hides the model, such as an ARN on Bedrock or an alias behind `anthropic:`,
          gets marks. Other models behind `openai:` get none. If a gateway rejects the marks, the
          process stops sending them.
        - If your `options=` have `cache_control`, `cachePoint` or `prompt_cache_options`, AgentRaft
          adds no marks. To turn caching off, pass `{"cache_control": None}` for Anthropic, or
          `{"prompt_cache_options": {"mode": "explicit"}}` for OpenAI.
        - In your own `Price`, set `cached_input`. Otherwise, reads are booked at the full price.

        For the flex tier, Bedrock takes `{"serviceTier": {"type": "flex"}}`, but not for Claude.
        The cost follows the tier that the reply reports, but your own `Price` applies to every
        tier.

        If a server rejects a request, `llm` and judges try once with the system prompt in the
        user's message, because some chat templates have no system role.

        After a content filter of OpenAI, Azure, DeepSeek or Alibaba, the other models of a list or
        vote may still answer. They also may after Gemini's `PROHIBITED_CONTENT`, its `SAFETY`
        without safety settings, or a gateway's error with unknown wording. The step fails after any
        other block by Gemini, Azure's custom blocklists and optional filters, a Bedrock guardrail,
        Portkey's status 446, or LiteLLM's guardrails and policies. Azure does not report a changed
        threshold of a default filter.
    """
    if max_tokens is not None and (type(max_tokens) is not int or max_tokens < 1):
        raise InvalidConfig(f"max_tokens must be a positive integer, got {max_tokens!r}.")
    placeholders = placeholders_of(prompt, system)
    if isinstance(model, list | tuple) and len(model) == 1:
        model = model[0]
    if isinstance(model, str) and may_abstain(model):
        model = [model]
    listed = tuple(map(str, model)) if isinstance(model, list | tuple) else ()
    form = OutputFormat(output)
    instructions = _paragraphs(system, form.instructions)
    # Prompts with the same purpose have replies of similar length.
    purpose = (system, prompt if isinstance(prompt, str) else getattr(prompt, "__qualname__", ""))

    async def render_prompts(ctx: StepContext) -> tuple[str, _Parts]:
        parts = await _render_parts(prompt, ctx)
        filled = render_system(system, prompt, ctx) if system else ""
        return _paragraphs(filled, enum_legend(placeholders, form.instructions, ctx)), parts

    models = StepModels(
        listed=listed,
        default=None if listed or model is None else str(model),
        form=form,
        servers=Servers(base_url, api_key),
        options=RequestOptions(options),
        self_hosted=SelfHostedModels(engine),
        limits=ProviderLimits(call_timeout_s=timeout_s, max_connections=_MAX_CONNECTIONS),
        region=region,
        temperature=temperature,
        max_tokens=max_tokens,
        min_probability=min_probability,
        prompt_id=short_digest(prompt if isinstance(prompt, str) else "", system),
        render=render_prompts,
    )

    async def first_request(ctx: StepContext) -> PromptRequest:
        filled, parts = await render_prompts(ctx)
        sent = _paragraphs(filled, form.instructions)
        return PromptRequest(sent, parts)

    async def step(ctx: StepContext) -> Any:
        host = ctx.host if isinstance(ctx.host, RunningStep) else None
        # A run that started before its step got a first stage has no voter.
        name = ctx.voter or models.default or (host.model_of(declared) if host else None)
        if any(map(may_abstain, [name] if name else listed)):
            with as_final_error(), _untimed_model_waits(ctx):
                return await models.first_stages.answer(declared, ctx)
        votes = host is not None and host.votes
        grows = max_tokens is None
        sender = _sender(models.prepare, name, ctx.voters, purpose, grows=grows, votes=votes)
        filled, unhinted = await render_prompts(ctx)
        text = text_of(unhinted)
        # The description of the output is no template.
        sent = _paragraphs(filled, form.instructions)
        read = partial(_parse_reply, form, filled + text, ctx)
        load_row = partial(row_texts, [filled, *unhinted], system, prompt)
        retry = await search.for_retry(ctx, declared, sent, text, read, load_row)
        draft = await find_noted_reply(ctx, sent, text)
        hint = correction_by_reviewers(ctx, draft) if retry else correction(ctx, draft)
        parts = _append_hint(unhinted, hint)
        text = text_of(parts)
        retry = retry or await resampling_for(ctx, sender.config, name, sent, text)
        ask = _bind_send(sender.ask, parts, retry)
        if host is not None and host.has_prepaid:
            ask = prepaid_first(ask, host, PromptRequest(sent, parts).digest(sender.config, ctx))
        await next_stage()
        call = None
        if host is not None and host.runs(declared):
            call = host.open_wave_call(lambda: specify_call(ask, (sent, text), {}, name, "model"))
        with _untimed_model_waits(ctx):
            if call is None:
                reply = await ctx.call(ask, sent, text, name=name, kind="model")
            else:
                if (first := await call.send()) is not None and not needs_row(first):
                    await next_stage()
                    with suppress(OutputRejected):  # The journal must know a rejected reply.
                        return read((), first)
                reply = await call.hand_over()
        data = read(await load_row() if needs_row(reply) else (), reply)
        return data if output is str else _convert_reply(data, declared, ctx)

    search = CandidateSearch(
        candidates, models.config_of(models.default) if models.default else None
    )
    settings: dict[str, object] = {
        "prompt": prompt,
        "instructions": instructions,
        "format": form.request.schema_json,
        **({"candidates": candidates} if candidates else {}),
    }
    declare_return_type(step, form.annotation)
    # A cluster looks for the pipeline in the modules of its steps.
    step.__module__ = sys._getframe(1).f_globals.get("__name__", __name__)
    declared = Prompt(
        template=prompt if isinstance(prompt, str) else None,
        function=None if isinstance(prompt, str) else prompt,
        system=system,
        output=output,
        models=models.named,
        placeholders=placeholders,
        escalates=bool(listed),
        instructions=instructions,
        settings=settings | models.settings(),
        pilot_settings=lambda default: settings | models.pilot_settings(default),
        first_stages=models.first_stages.among,
        id=models.prompt_id,
        check_voters=models.check_voters,
        check_names=partial(check_names, placeholders),
        engines=models.self_hosted.among,
        request_maker=RequestMaker(models.config_of, first_request, max_tokens is not None),
        run=step,
        schema_shape=form.shape,
        schema_classes=form.schema_classes,
        schema_problem=form.schema_problem,
    )
    return declared


def _untimed_model_waits(ctx: StepContext) -> AbstractContextManager[None]:
    """Return a context in which a wait for a self-hosted model stops the step's clock."""
    if not isinstance(ctx.host, RunningStep):
        return nullcontext()
    return assigned(around_model_waits, ctx.host.clock_stopped)


_output_type = lru_cache(maxsize=_MAX_PREPARED)(OutputType)


def _convert_reply(data: Any, prompt: Callable[..., Any], ctx: StepContext) -> Any:
    """Convert a reply to the prompt's type, unless the runtime does so. Raises OutputRejected."""
    host = ctx.host if isinstance(ctx.host, RunningStep) else None
    if host is not None and host.runs(prompt):
        return data
    declared = _output_type(prompt, ctx.step_name)
    try:
        value = declared.decode(declared.encode(data), is_new=True)
    except OutputMismatch as error:
        hint = f"The output does not have the required form. {'; '.join(error.flaws)}."
        raise OutputRejected(str(error), hint=hint, output=data) from None
    if host is not None:
        host.note_reply(value, declared)
    return value


def _parse_reply(
    form: OutputFormat, prompt: str, ctx: StepContext, row: Sequence[str], reply: str
) -> Any:
    """Return a reply's data, before its conversion to the type. Raises OutputRejected."""
    # In JSON, the row's tags are within strings, so they never start the reply.
    data = form.parse(reply, prompt, () if form.instructions else row)
    check_escapes(data, prompt, row, ctx)
    return data


def _append_hint(parts: _Parts, hint: str | None) -> _Parts:
    return [*parts, f"\n\n{hint}"] if hint else parts


class _Sender(NamedTuple):
    config: ProviderConfig
    ask: Callable[..., Awaitable[str]]


@lru_cache(maxsize=_MAX_PREPARED)
def _sender(
    prepare: Callable[..., ProviderConfig],
    name: str | None,
    stages: Hashable,
    purpose: Hashable,
    *,
    grows: bool,
    votes: bool,
) -> _Sender:
    """Return the function that sends a step's prompts to one model, and its settings.

    The cache is outside the step, because a cluster receives the step in pickled form.
    """
    config = prepare(name, stages)
    at_url = cache(lambda url: replace(config, base_url=url))

    @lasting
    async def ask(system: str, prompt: str | _Parts, retry: Resampling | None = None) -> str:
        target = at_url(config.base_url or base_url_in(config.provider, os.environ))
        if retry is not None:
            target = retry.apply_to(target)
        reply = partial(_reply, target, system, purpose=purpose, retry=retry)
        if isinstance(prompt, str):
            return await reply(prompt, grows=grows, votes=votes)
        async with (
            loop_connections().files[target.traits_key].open_content(target, prompt) as content
        ):
            return await reply(content, grows=grows, votes=votes)

    return _Sender(config, ask)


def _bind_send(
    send: Callable[..., Awaitable[str]], parts: _Parts, retry: Resampling | None
) -> Callable[..., Awaitable[str]]:
    """Return a function of the recorded texts, in which files appear only as digests."""
    has_files = any(isinstance(part, File) for part in parts)
    if not has_files and retry is None:
        return send

    async def ask(system: str, prompt: str) -> str:
        return await send(system, parts if has_files else prompt, retry)

    return ask


def _paragraphs(*texts: str | None) -> str:
    return "\n\n".join(filter(None, texts))


async def _render_parts(prompt: str | PromptFunction, ctx: StepContext) -> _Parts:
    given = render(prompt, ctx) if isinstance(prompt, str) else await in_thread(prompt, ctx)
    parts = given if isinstance(given, list | tuple) else [given]
    is_valid = all(isinstance(part, str | File) for part in parts)
    if not is_valid or not any(isinstance(part, File) or part.strip() for part in parts):
        raise NonRetryableError(
            "the prompt must be text that is not empty, or a list of text and files, got "
            f"{given!r:.100}."
        )
    if isinstance(given, str):
        check_attached(given, ctx)
    return with_decoded_media(parts, ctx, prompt if isinstance(prompt, str) else "")


async def _generate_whole(
    config: ProviderConfig, system: str, prompt: Content, purpose: Hashable
) -> Completion:
    """Return a reply under the limit that the recent replies for this `purpose` have needed."""

    def send(tokens: int) -> Awaitable[Completion]:
        return generate(_with_limit(config, tokens), system, prompt)

    return await request_whole_reply(
        send,
        loop_connections().output_limits,
        (config.traits_key, purpose),
        default=config.max_tokens + thinking_budget(config.options),
    )


def _with_limit(config: ProviderConfig, tokens: int) -> ProviderConfig:
    if tokens == config.max_tokens:
        return config
    timeout_s = config.limits.call_timeout_s * math.ceil(tokens / _TOKENS_PER_TIMEOUT)
    limits = replace(config.limits, call_timeout_s=timeout_s)
    return replace(config, max_tokens=tokens, limits=limits)


async def _reply(
    config: ProviderConfig,
    system: str,
    prompt: Content,
    *,
    purpose: Hashable,
    retry: Resampling | None,
    grows: bool,
    votes: bool,
) -> str:
    """Return the text of a complete reply, or raise OutputRejected.

    A failure that the same request would repeat is final, unless other samples of a vote follow.
    """
    if config.provider == VLLM:
        grows = False  # The default limit is already the model's context.
    else:
        require_provider(config)
    try:
        if grows:
            reply = await _generate_whole(config, system, prompt, purpose)
        else:
            reply = await generate(config, system, prompt)
    except Exception as error:
        if votes or model_fault(error) is not FaultKind.BAD_REQUEST:
            raise
        advice = " With candidates=, the server must accept n and logprobs." * (config.samples > 1)
        raise NonRetryableError(
            f"the request was rejected in every format: {brief(error)}{advice}"
        ) from None
    text = reply.answer_text
    if reply.stop is StopReason.COMPLETE:
        return chosen_reply(reply, config, retry) if retry and retry.samples > 1 else text
    if reply.is_looping:
        raise IncompleteResponse(
            f"The reply of {config.model!r} repeated itself in a loop until it was cut off. "
            "If the repetition is correct, set a higher max_tokens.",
            hint="Your reply repeated itself until it was cut off. Answer once, and then stop.",
            output=text,
            error_type=ErrorType.INCOMPLETE,
        )
    if reply.stop is StopReason.TOO_LONG:
        raise NonRetryableError(
            f"the prompt and reply must fit the model's context: {reply.detail}",
            is_model_limit=True,
        )
    if reply.stop is StopReason.TRUNCATED and not votes:
        limit = "the highest possible max_tokens" if grows else f"max_tokens={config.max_tokens}"
        remedy = "Read the input in parts, as with File.split" if grows else "Raise or omit it"
        if config.provider == VLLM and reply.tokens_out < config.max_tokens:
            limit = "the end of its context"
            remedy = "Raise max_prompt_tokens in engine="
        raise NonRetryableError(f"the reply of {config.model!r} was cut off at {limit}. {remedy}.")
    assert reply.response is not None
    response = replace(reply.response, text=text)
    raise response.failure(config.model, has_default_filters=not sets_safety(config.options))
