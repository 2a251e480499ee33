"""The requests that every row is certain to make, and that a provider accepts in a job.

Bedrock, Gemini, self-hosted models, prompt functions, agents and child runs stay live. So does a
step with a first stage, a service tier or `extra_headers`, and any model on Azure. If no step is
left for jobs, the plan rejects the setting. `rate_limits=` does not apply to jobs. A compatible
server must have the provider's API for jobs at the same `base_url`. In a vote, a job takes the
samples that the first stage draws at once.
"""

import os
import re
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cached_property

from agentraft_ray._batch_table.head import Head
from agentraft_ray._batch_table.settings import BatchSettings
from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline
from agentraft_ray._core.protocol.data.plan import Plan
from agentraft_ray._core.protocol.state.votes import count_stage
from agentraft_ray._providers import PROVIDERS, ProviderConfig, base_url_in
from agentraft_ray._providers.prompt_request import RequestMaker
from agentraft_ray._providers.registry import split_model
from agentraft_ray._providers.tiers import requested_tier
from agentraft_ray._util.display import format_count
from agentraft_ray._util.identity import digest_of_parts
from agentraft_ray.checkpoint._run_store import RunStore
from agentraft_ray.checkpoint.memory import InMemoryCheckpointStore
from agentraft_ray.client._provider_jobs import name_of
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.pipeline._prompt import Prompt, may_abstain

_ALWAYS_LIVE = (
    "Live in any case: the first rows, retries, further samples, judges, and requests that the "
    "prompt cache makes cheaper than a job."
)
_SOURCE_BYTES = 8
_MAX_LISTED_JOBS = 5
_RETENTION = "The jobs of OpenAI and Anthropic are not eligible for zero data retention."
# On Azure, a job needs a deployment of its own, and files that are kept for at least 14 days.
_AZURE_URL = re.compile(
    r"[?&]api-version=|^https?://[^/]*\.(?:(?:openai|cognitiveservices|services\.ai)\.azure\.\w+|"
    r"api\.cognitive\.microsoft\.com|azure-api\.net)(?:[:/?]|$)",
    re.IGNORECASE,
)


@dataclass(frozen=True, eq=False)
class FirstRequest:
    """One sample of a step whose request goes into a job.

    Attributes:
        step: The name of the step.
        sample: The number of the sample.
        model: The model, as ``provider:name``.
        voter: The `StepContext.voter` of the sample.
    """

    step: str
    sample: int
    model: str
    voter: str | None
    prompt: Prompt

    @property
    def maker(self) -> RequestMaker:
        """The functions that build the request."""
        assert isinstance(self.prompt.request_maker, RequestMaker)
        return self.prompt.request_maker

    @cached_property
    def declared(self) -> ProviderConfig:
        """The settings of the request, as the prompt declares them."""
        return self.maker.config_of(self.model)

    @cached_property
    def config(self) -> ProviderConfig:
        """The same settings, with the server that this process's environment selects."""
        config = self.declared
        return replace(config, base_url=config.base_url or base_url_in(config.provider, os.environ))

    @cached_property
    def source(self) -> bytes:
        """A digest of the parts of the request that are the same in all rows."""
        model = self.declared.traits_key, str(self.declared.temperature)
        parts = self.step, str(self.sample), self.prompt.id, *model
        return digest_of_parts(*(part.encode() for part in parts))[:_SOURCE_BYTES]


@dataclass(frozen=True)
class JobStep:
    """The use of jobs by one step.

    Attributes:
        requests: The first requests that go into jobs.
        reasons: The reasons why its other first requests are live.
    """

    name: str
    requests: tuple[FirstRequest, ...] = ()
    reasons: tuple[str, ...] = ()


def job_steps(compiled: CompiledPipeline) -> list[JobStep]:
    """Return the use of jobs by each declared step of a pipeline."""
    return [
        _job_step(compiled.plan, index, function.fn)
        for index, function in enumerate(compiled.functions)
    ]


def job_sources(compiled: CompiledPipeline) -> set[bytes]:
    """Return the `FirstRequest.source` of each reply that a pipeline can use."""
    return {request.source for step in job_steps(compiled) for request in step.requests}


def _job_step(plan: Plan, index: int, prompt: object) -> JobStep:
    name = plan.name(index)
    spec = plan.step(index)
    if not isinstance(prompt, Prompt):
        return JobStep(name, reasons=("its function is not llm()",))
    if prompt.template is None:
        return JobStep(name, reasons=("a function builds its prompt",))
    if plan.parents(index):
        return JobStep(name, reasons=("it follows another step",))
    if spec.approve_before:
        return JobStep(name, reasons=("it waits for an approval",))
    voters = [""]
    if spec.votes:
        stage = spec.stage(0)
        voters = list(stage.voters[: count_stage([], len(stage.voters), stage.margin).wanted])
    requests = []
    reasons = []
    for sample, voter in enumerate(voters):
        request = FirstRequest(name, sample, voter or prompt.models[0], voter or None, prompt)
        if reason := _reason_to_stay_live(request):
            reasons.append(reason)
        else:
            requests.append(request)
    return JobStep(name, tuple(requests), tuple(dict.fromkeys(reasons)))


def _reason_to_stay_live(request: FirstRequest) -> str:
    model = request.model
    if may_abstain(model):
        return f"{model} answers first, so a row may need no other model"
    provider = PROVIDERS.get(split_model(model)[0])
    if provider is None or not provider.jobs:
        return f"jobs are not supported for {model}"
    if _AZURE_URL.search(request.config.base_url or ""):
        return f"jobs are not supported on Azure, which serves {model}"
    options = request.declared.options
    if requested_tier(options):
        return f"the options of {model} select a service tier"
    if "extra_headers" in options:
        return f"the options of {model} have headers"
    return ""


def describe_jobs(
    compiled: CompiledPipeline, settings: BatchSettings, head: Head
) -> tuple[str, ...]:
    """Return a plan's lines about the open jobs, and about the requests that go into jobs."""
    open_jobs = tuple(_fates_of_jobs(compiled, settings, head))
    if not settings.provider_jobs:
        return open_jobs
    steps = job_steps(compiled)
    lines = [line for step in steps for line in _lines_about(step)]
    return *lines, _ALWAYS_LIVE, _RETENTION, *open_jobs


def _fates_of_jobs(
    compiled: CompiledPipeline, settings: BatchSettings, head: Head
) -> Iterator[str]:
    jobs = [job for job in head.jobs.values() if job.is_open]
    sources = job_sources(compiled) if jobs else set()
    for job in jobs[:_MAX_LISTED_JOBS]:
        if job.source not in sources:
            fate = (
                "is cancelled, because the prompt or the model has changed. Its finished replies "
                "are paid for, but not used"
            )
        elif settings.provider_jobs:
            fate = "stays open while rows await it"
        else:
            fate = "is cancelled. Its finished replies are used"
        yield f"The {name_of(job)} {fate}."
    if len(jobs) > _MAX_LISTED_JOBS:
        subject = format_count(len(jobs) - _MAX_LISTED_JOBS, "further job is", "further jobs are")
        yield f"{subject} open."


def _lines_about(step: JobStep) -> Iterator[str]:
    if step.requests:
        models = ", ".join(request.model for request in step.requests)
        yield f"In jobs: the first requests of step {step.name!r} to {models}."
    for reason in step.reasons:
        yield f"Live: step {step.name!r}, because {reason}."


def check_jobs(compiled: CompiledPipeline, store: RunStore) -> None:
    """Raise InvalidConfig unless a pipeline and its store can use jobs."""
    advice = "or pass provider_jobs=False (--no-provider-jobs)."
    if isinstance(store, InMemoryCheckpointStore):
        raise InvalidConfig(
            "provider_jobs needs a durable store, because a job outlives this process, got a store "
            f"in memory. Pass store='embedded' or a Redis URL to wrap(), {advice}"
        )
    steps = job_steps(compiled)
    if not any(step.requests for step in steps):
        reasons = " ".join(line for step in steps for line in _lines_about(step))
        raise InvalidConfig(
            "provider_jobs needs a first step that sends an llm() template to OpenAI or Anthropic, "
            f"got none. {reasons} Change the pipeline, {advice}"
        )
