"""The self-hosted models of an `llm` step."""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from typing import Any, cast

from agentraft_ray._providers.base import ProviderConfig
from agentraft_ray._providers.options import check_entry
from agentraft_ray._providers.registry import VLLM, split_model
from agentraft_ray._serving.settings import EngineOptions, EngineSettings
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.pipeline._prompt import TRAINED

_SERVED = (VLLM, TRAINED)


class SelfHostedModels:
    """The `engine` argument of `llm`, and the settings of the models that have been opened.

    The settings travel with the step, so every node uses the files that the program has resolved.
    """

    def __init__(self, given: EngineOptions | Mapping[str, EngineOptions] | None) -> None:
        if not isinstance(given, Mapping | None):
            raise InvalidConfig(f"engine must be a dict of options, got {given!r:.100}.")
        self._entries: dict[str, Any] = dict(given or {})
        if given and not any(name in _SERVED or ":" in name for name in given):
            self._entries = {VLLM: self._entries}
        for entry, options in self._entries.items():
            if entry.partition(":")[0] not in _SERVED or not isinstance(options, Mapping):
                raise InvalidConfig(
                    f"Each entry of engine must map 'vllm', 'trained' or such a model to a dict, "
                    f"got {entry!r}: {options!r:.100}. Put the options of all models under 'vllm'."
                )
        self._opened: dict[str, EngineSettings] = {}

    @property
    def has_entries(self) -> bool:
        """Whether the argument has any options."""
        return bool(self._entries)

    def among(self, models: Iterable[str]) -> dict[str, EngineSettings]:
        """Return the settings of the self-hosted models. A model's first use reads its files."""
        return {model: self._open(model) for model in models if split_model(model)[0] == VLLM}

    def options_of(self, model: str) -> EngineOptions | None:
        """Return a model's options, which extend those of its kind, or None if it has no entry."""
        entries = [self._entries.get(name) for name in (model.partition(":")[0], model)]
        if entries == [None, None]:
            return None
        return cast("EngineOptions", {**(entries[0] or {}), **(entries[1] or {})})

    def check(self, models: Collection[str]) -> None:
        """Raise InvalidConfig if an option would be ignored."""
        for entry in self._entries:
            check_entry("engine", entry, models)

    def route_requests(self, config: ProviderConfig, max_tokens: int | None) -> ProviderConfig:
        """Return the settings of a self-hosted model's requests, with their client."""
        from agentraft_ray._serving.vllm.chat import EngineChat  # noqa: PLC0415 - slow import

        model = f"{VLLM}:{config.model}"
        if config.base_url or config.api_key:
            raise InvalidConfig(
                f"base_url and api_key must not apply to {model!r}, because AgentRaft runs its "
                f"server. For your own server, write 'openai:{config.model}'. For the step's other "
                "models, pass a dict by provider."
            )
        settings = self._open(model)
        max_tokens = max_tokens or settings.max_prompt_tokens
        return replace(config, client=EngineChat(settings), max_tokens=max_tokens)

    def _open(self, model: str) -> EngineSettings:
        from agentraft_ray._serving.options import generator_settings  # noqa: PLC0415

        if model not in self._opened:
            address = split_model(model)[1]
            self._opened[model] = generator_settings(address, self.options_of(model) or {})
        return self._opened[model]
