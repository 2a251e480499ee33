"""The models of an `llm` step, with their servers and options."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

from agentraft_ray._prompts.classes import ClassModel
from agentraft_ray._prompts.decisions import DecisionModel, Render
from agentraft_ray._prompts.engines import SelfHostedModels
from agentraft_ray._prompts.first_stages import FirstStages
from agentraft_ray._prompts.output import OutputFormat
from agentraft_ray._prompts.servers import Servers
from agentraft_ray._prompts.trained import TrainedModel
from agentraft_ray._providers import ProviderConfig
from agentraft_ray._providers.options import RequestOptions, version_of
from agentraft_ray._providers.output_limits import FIRST_TOKENS
from agentraft_ray._providers.registry import STEP_PROVIDERS, VLLM, split_model
from agentraft_ray.errors import InvalidConfig, NonRetryableError
from agentraft_ray.limits import ProviderLimits
from agentraft_ray.pipeline._prompt import TRAINED, may_abstain

_Stages = Sequence[Sequence[str]]


@dataclass(eq=False, kw_only=True)
class StepModels:
    """The arguments of `llm` that select and configure its models. See there for most fields.

    Attributes:
        listed: The models of a list, which become the stages of the step's vote.
        default: The model of a step without voters, or None.
        prompt_id: See `Prompt.id`.
        render: Fills in the system prompt and the prompt, for a decision model.
    """

    listed: tuple[str, ...]
    default: str | None
    form: OutputFormat
    servers: Servers
    options: RequestOptions
    self_hosted: SelfHostedModels
    limits: ProviderLimits
    region: str | None
    temperature: float | None
    max_tokens: int | None
    min_probability: float | None
    prompt_id: str
    render: Render
    _checked: list[list[str]] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.first_stages = FirstStages(self.min_probability, self._class_model)
        for name in self.named:
            if not self.first_stages.among([name]):
                self.config_of(name)

    @property
    def named(self) -> tuple[str, ...]:
        """The names in `model=`."""
        return self.listed if self.default is None else (self.default,)

    def config_of(self, model: str | None) -> ProviderConfig:
        """Return the settings of a model's requests, or raise InvalidConfig."""
        provider, name = split_model(str(model))
        if not provider:
            raise InvalidConfig(
                f"model must be 'provider:name' with one of {', '.join(STEP_PROVIDERS)}, "
                f"{TRAINED}, got {model!r}. Pass model= or Vote(voters=). For a compatible server, "
                "use 'openai:name' with base_url."
            )
        config = ProviderConfig(
            provider,
            name,
            self.servers.key_of(str(model)),
            self.region,
            self.servers.url_of(str(model)),
            self.temperature,
            self.max_tokens or FIRST_TOKENS,
            self.limits,
            reply=self.form.request,
            options_json=self.options.json_of(str(model)),
        )
        return (
            self.self_hosted.route_requests(config, self.max_tokens) if provider == VLLM else config
        )

    def _class_model(self, name: str) -> ClassModel:
        classes = self.form.classes(name)
        if _is_trained(name):
            return TrainedModel(name, classes, self.self_hosted.options_of(name))
        return DecisionModel(self.config_of(name), classes, self.render)

    def check_voters(self, stages: _Stages) -> None:
        """Raise InvalidConfig unless the arguments suit a step with these voters, or none."""
        voters = [name for stage in stages for name in stage]
        if self.listed and not (voters and {*voters} <= {*self.listed}):
            raise InvalidConfig(
                "llm(model=[...]) must be the function of a Step without other voters, because the "
                "list becomes that step's vote. Pass one model, or name the models only in Vote."
            )
        self.first_stages.check(stages, self.prompt_id)
        names = [*voters, *([self.default] if self.default or not voters else [])]
        configs = [self.config_of(name) for name in names if not _is_trained(name)]
        hosted = [f"{config.provider}:{config.model}" for config in configs]
        called = [*filter(_is_trained, voters), *hosted]
        # Audits and evaluations run a valid step with only some of its voters.
        if any({*called} <= {*earlier} for earlier in self._checked):
            return
        self.first_stages.check_used(called)
        self.servers.check(hosted)
        self.options.check(hosted)
        self.self_hosted.check(called)
        self._checked.append(called)

    def prepare(self, name: str | None, stages: _Stages) -> ProviderConfig:
        """Return `config_of` the model of a running step, whose voters are `stages`."""
        # `Step` cannot check a function that other code calls. The voters of a run may be those of
        # an earlier version, whose first stages are gone.
        has_entries = self.servers.base_url or self.servers.api_key or self.options.entries
        if has_entries or self.listed or self.self_hosted.has_entries or self.min_probability:
            with as_final_error():
                others = [stage for stage in stages if not may_abstain(stage[0])]
                self.check_voters(others or [[str(name)]])
        return self.config_of(name)

    def settings(self) -> dict[str, object]:
        """Return the settings that belong to the step's version."""
        options = _simplify_by_model(self.options.versioned, self.named)
        servers = _simplify_by_model(self.servers.addresses(), self.named)
        return self._settings(self.default, options, servers)

    def pilot_settings(self, default: str | None) -> dict[str, object]:
        """Return the `settings` of the step without first stages, and with this `model=`."""
        others = [default] if default else [it for it in self.listed if not may_abstain(it)]
        options = _without_first_stages(self.options.versioned, others)
        servers = _without_first_stages(self.servers.addresses(), others)
        return self._settings(default, options, servers)

    def _settings(
        self, default: str | None, options: Mapping[str, Any], servers: Mapping[str, str]
    ) -> dict[str, object]:
        weights = [it.version for it in self.self_hosted.among([default or ""]).values()]
        return {
            "model": default,
            "options": version_of(options),
            "temperature": self.temperature,
            "servers": servers,
            "region": self.region,
            "weights": weights or None,
        }


def _is_trained(model: str | None) -> bool:
    return str(model).startswith(f"{TRAINED}:")


def _simplify_by_model(entries: Mapping[str, Any], models: Sequence[str]) -> Mapping[str, Any]:
    """Return an argument by model as a single value, if its only entry applies to all models."""
    if len(entries) != 1 or not models:
        return entries
    ((entry, value),) = entries.items()
    is_shared = all(entry in (model, model.partition(":")[0]) for model in models)
    return {"": value} if is_shared else entries


def _without_first_stages(entries: Mapping[str, Any], others: Sequence[str]) -> Mapping[str, Any]:
    """Return the entries of an argument by model, as they were before a decision model was added.

    A second provider has forced the author to turn a single value into a dict. `others` are the
    remaining models, or an empty list if only a `Vote` names them.
    """
    kept = {name: value for name, value in entries.items() if not may_abstain(f"{name}:")}
    if not others and len(kept) == 1 < len(entries):
        return {"": next(iter(kept.values()))}
    return _simplify_by_model(kept, others)


@contextmanager
def as_final_error() -> Iterator[None]:
    """Convert InvalidConfig to NonRetryableError, so that the step fails without a retry."""
    try:
        yield
    except InvalidConfig as error:
        raise NonRetryableError(str(error)) from None
