"""The `llm` step."""

from __future__ import annotations

import os
import socket
import sys
from collections.abc import Awaitable, Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from functools import cache, lru_cache, partial
from typing import Any, NamedTuple

from agentraft_ray._prompts.candidates import CandidateSearch, chosen_reply
from agentraft_ray._prompts.engines import SelfHostedModels
from agentraft_ray._prompts.escapes import check_escapes
from agentraft_ray._prompts.inputs import with_decoded_media
from agentraft_ray._prompts.output import OutputFormat
from agentraft_ray._prompts.retries import (
    Resampling,
    correction,
    correction_by_reviewers,
    resampling_for,
)
from agentraft_ray._prompts.row_text import row_texts
from agentraft_ray._prompts.servers import Servers
from agentraft_ray._prompts.template import (
    check_attached,
    check_names,
    placeholders_of,
    render,
    render_system,
)
from agentraft_ray._prompts.whole_reply import whole_reply
from agentraft_ray._providers import (
    PROVIDERS,
    ProviderConfig,
    ProviderLimits,
    StopReason,
    base_url_in,
    generate,
)
from agentraft_ray._providers.api_keys import ApiKey
from agentraft_ray._providers.attachments import Content
from agentraft_ray._providers.connections import loop_connections
from agentraft_ray._providers.options import RequestOptions
from agentraft_ray._providers.output_limits import FIRST_TOKENS
from agentraft_ray._providers.registry import STEP_PROVIDERS, VLLM, split_model
from agentraft_ray._providers.responses.values import IncompleteResponse
from agentraft_ray._providers.tiers import FLEX_TIMEOUT_S
from agentraft_ray._serving.settings import EngineOptions
from agentraft_ray._util.blocking import in_thread
from agentraft_ray._util.model_waits import around_model_waits
from agentraft_ray._util.outages import model_fault
from agentraft_ray._util.running_step import assigned
from agentraft_ray._util.tracebacks import brief
from agentraft_ray._values.file import File
from agentraft_ray._values.output_type import OutputType
from agentraft_ray._worker.journal.recording import lasting
from agentraft_ray._worker.step_runner import RunningStep
from agentraft_ray.errors import (
    AgentRaftError,
    InvalidConfig,
    NonRetryableError,
    OutputMismatch,
    OutputRejected,
)
from agentraft_ray.pipeline import StepContext
from agentraft_ray.pipeline._prompt import Prompt, PromptFunction
from agentraft_ray.taxonomy import ErrorType, FaultKind

_Parts = Sequence[str | File]

_MAX_CONNECTIONS = 1_000  # The limit on the threads and connections of a Bedrock client.
_MAX_PREPARED = 256


class ModelUnavailable(AgentRaftError):
    """A node lacks a model's SDK or credentials. The run waits, as it does for an invalid key."""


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
) -> Prompt:
    """Return a step function that sends one prompt to a model and returns the typed reply.

    The call is recorded, metered and rate limited. A reply that does not match `output` is
    rejected, and the retry's prompt includes the reason. Verifiers use the task and earlier outputs
    as sources, but not the prompt, so an answer copied from an example is not grounded.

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
            one voter, so each rejection moves to the next model.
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
            such settings by ``vllm:ADDRESS``. They are the options of `VLLMVerifier`.

    Raises:
        InvalidConfig: An argument is invalid, or the templates have no placeholder or use the
            syntax of another template language, such as Jinja's statements.
    """
    if max_tokens is not None and (type(max_tokens) is not int or max_tokens < 1):
        raise InvalidConfig(f"max_tokens must be a positive integer, got {max_tokens!r}.")
    placeholders = placeholders_of(prompt, system)
    models = tuple(model) if isinstance(model, list | tuple) else ()
    default = None if models or model is None else str(model)
    form = OutputFormat(output)
    servers = Servers(base_url, api_key)
    own_options = RequestOptions(options)
    self_hosted = SelfHostedModels(engine)
    limits = ProviderLimits(call_timeout_s=timeout_s, max_connections=_MAX_CONNECTIONS)
    instructions = _paragraphs(system, form.instructions)
    # Prompts with the same purpose have replies of similar length.
    purpose = (system, prompt if isinstance(prompt, str) else getattr(prompt, "__qualname__", ""))

    def config_of(model: str | None) -> ProviderConfig:
        provider, name = split_model(str(model))
        if not provider:
            raise InvalidConfig(
                f"model must be 'provider:name' with one of {', '.join(STEP_PROVIDERS)}, got "
                f"{model!r}. Pass model= or Vote(voters=). For a compatible server, use "
                "'openai:name' with base_url."
            )
        key = servers.key_of(str(model))
        url = servers.url_of(str(model))
        config = ProviderConfig(
            provider,
            name,
            key,
            region,
            url,
            temperature,
            max_tokens or FIRST_TOKENS,
            limits,
            reply=form.request,
            options_json=own_options.json_of(str(model)),
        )
        return self_hosted.routed(config, max_tokens) if provider == VLLM else config

    checked: list[list[str]] = []

    def check_voters(stages: Sequence[Sequence[str]]) -> None:
        voters = [name for stage in stages for name in stage]
        if models and not (voters and {*voters} <= {*models}):
            raise InvalidConfig(
                "llm(model=[...]) must be the function of a Step without other voters, because the "
                "list becomes that step's vote. Pass one model, or name the models only in Vote."
            )
        configs = map(config_of, [*voters, *([default] if default or not voters else [])])
        called = [f"{config.provider}:{config.model}" for config in configs]
        # Audits and evaluations run a valid step with only some of its voters.
        if any({*called} <= {*earlier} for earlier in checked):
            return
        servers.check(called)
        own_options.check(called)
        self_hosted.check(called)
        checked.append(called)

    def prepare(name: str | None, stages: Sequence[Sequence[str]]) -> ProviderConfig:
        # `Step` cannot check a function that other code calls.
        if base_url or api_key or models or options or engine:
            with _as_final_error():
                check_voters(stages or [[str(name)]])
        return config_of(name)

    async def step(ctx: StepContext) -> Any:
        votes = isinstance(ctx.host, RunningStep) and ctx.host.votes
        name = ctx.voter or default
        sender = _sender(prepare, name, ctx.voters, purpose, grows=max_tokens is None, votes=votes)
        parts = unhinted = await _parts_of(prompt, ctx)
        text = _text_of(parts)
        filled = render_system(system, prompt, ctx) if system else ""
        # The description of the output is no template.
        sent = filled + instructions.removeprefix(system)
        read = partial(_data_in, form, filled + text, ctx)
        retry = await search.for_retry(ctx, declared, sent, text, read)
        parts = _followed_by(parts, correction_by_reviewers(ctx) if retry else correction(ctx))
        text = _text_of(parts)
        retry = retry or await resampling_for(ctx, sender.config, name, sent, text)
        with _untimed_model_waits(ctx):
            reply = await ctx.call(
                _bound(sender.ask, parts, retry), sent, text, name=name, kind="model"
            )
        if output is str:
            return read(reply, await row_texts(reply, [filled, *unhinted], system, prompt))
        return _validated(read(reply), declared, ctx)

    named = models if default is None else (default,)
    configs = [*map(config_of, named)]
    search = CandidateSearch(candidates, configs[0] if default else None)
    settings = {
        "prompt": prompt,
        "instructions": instructions,
        "format": form.request.schema_json,
        "model": default,
        "options": own_options.version,
        "temperature": temperature,
        **({"candidates": candidates} if candidates else {}),
        "servers": servers.addresses(),
        "region": region,
        "weights": [it.version for it in self_hosted.among([default or ""]).values()] or None,
    }
    step.__annotations__["return"] = form.annotation
    # A cluster looks for the pipeline in the modules of its steps.
    step.__module__ = sys._getframe(1).f_globals.get("__name__", __name__)
    declared = Prompt(
        template=prompt if isinstance(prompt, str) else None,
        function=None if isinstance(prompt, str) else prompt,
        system=system,
        output=output,
        models=named,
        placeholders=placeholders,
        escalates=bool(models),
        instructions=instructions,
        settings=settings,
        check_voters=check_voters,
        check_names=partial(check_names, placeholders),
        engines=self_hosted.among,
        run=step,
        schema_shape=form.shape,
        schema_problem=form.schema_problem,
    )
    return declared


@contextmanager
def _as_final_error() -> Iterator[None]:
    """Convert InvalidConfig to NonRetryableError, so that the step fails without a retry."""
    try:
        yield
    except InvalidConfig as error:
        raise NonRetryableError(str(error)) from None


def _untimed_model_waits(ctx: StepContext) -> AbstractContextManager[None]:
    """Return a context in which a wait for a self-hosted model stops the step's clock."""
    if not isinstance(ctx.host, RunningStep):
        return nullcontext()
    return assigned(around_model_waits, ctx.host.clock_stopped)


_output_type = lru_cache(maxsize=_MAX_PREPARED)(OutputType)


def _validated(data: Any, prompt: Callable[..., Any], ctx: StepContext) -> Any:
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


def _data_in(
    form: OutputFormat, prompt: str, ctx: StepContext, reply: str, row: Sequence[str] = ()
) -> Any:
    """Return a reply's data, before its conversion to the type. Raises OutputRejected."""
    data = form.parse(reply, prompt, row)
    check_escapes(data, prompt, ctx)
    return data


def _followed_by(parts: _Parts, hint: str | None) -> _Parts:
    return [*parts, f"\n\n{hint}"] if hint else parts


def _text_of(parts: _Parts) -> str:
    return "".join(it if isinstance(it, str) else f"<file {it.digest}>" for it in parts)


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
            target = retry.applied_to(target)
        reply = partial(_reply, target, system, purpose=purpose, retry=retry)
        if isinstance(prompt, str):
            return await reply(prompt, grows=grows, votes=votes)
        async with loop_connections().files[target.traits_key].loaded(target, prompt) as content:
            return await reply(content, grows=grows, votes=votes)

    return _Sender(config, ask)


def _bound(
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


async def _parts_of(prompt: str | PromptFunction, ctx: StepContext) -> _Parts:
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
    has_key = config.api_key is not None or config.base_url is not None
    if config.provider == VLLM:
        grows = False  # The default limit is already the model's context.
    elif problem := PROVIDERS[config.provider].missing(os.environ, has_key=has_key):
        raise ModelUnavailable(
            f"on the node {socket.gethostname()}, the model {config.provider}:{config.model} "
            f"{problem}"
        )
    try:
        if grows:
            reply = await whole_reply(config, system, prompt, purpose)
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
            f"the prompt and reply must fit the model's context: {reply.detail}"
        )
    if reply.stop is StopReason.TRUNCATED and not votes:
        limit = "the highest possible max_tokens" if grows else f"max_tokens={config.max_tokens}"
        remedy = "Read the input in parts, as with File.split" if grows else "Raise or omit it"
        if config.provider == VLLM and reply.tokens_out < config.max_tokens:
            limit = "the end of its context"
            remedy = "Raise max_prompt_tokens in engine="
        raise NonRetryableError(f"the reply of {config.model!r} was cut off at {limit}. {remedy}.")
    assert reply.response is not None
    raise replace(reply.response, text=text).failure(config.model)
