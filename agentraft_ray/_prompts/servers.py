"""The server and key of each model that an `llm` step calls."""

import os
import socket
from collections import defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import cast

from agentraft_ray._providers import ProviderConfig, check_base_url
from agentraft_ray._providers.api_keys import ApiKey
from agentraft_ray._providers.options import check_entry
from agentraft_ray._providers.registry import HOSTED_PROVIDERS, server_address, split_model
from agentraft_ray.errors import AgentRaftError, InvalidConfig

ByModel = str | Mapping[str, str] | None
"""One value for all models, or values by ``provider:name`` or provider."""


class ModelUnavailable(AgentRaftError):
    """A node lacks a model's SDK or credentials. The run waits, as it does for an invalid key."""


def require_provider(config: ProviderConfig) -> None:
    """Raise ModelUnavailable unless this node can call a hosted model."""
    has_key = config.api_key is not None or config.base_url is not None
    if problem := HOSTED_PROVIDERS[config.provider].missing(os.environ, has_key=has_key):
        raise ModelUnavailable(
            f"on the node {socket.gethostname()}, the model {config.provider}:{config.model} "
            f"{problem}"
        )


@dataclass(frozen=True)
class Servers:
    """The `base_url` and `api_key` arguments of `llm`."""

    base_url: ByModel
    api_key: ApiKey | Mapping[str, ApiKey] | None = field(repr=False)

    def __post_init__(self) -> None:
        for argument, entry in self._entries():
            if entry not in HOSTED_PROVIDERS and not split_model(str(entry))[0]:
                raise InvalidConfig(
                    f"Each entry of {argument} must be a provider or 'provider:name', got "
                    f"{entry!r}. For a compatible server, write 'openai:{entry}'."
                )
        if isinstance(self.base_url, Mapping):
            for url in self.base_url.values():
                check_base_url(url)
        elif self.base_url is not None:
            check_base_url(self.base_url)

    def url_of(self, model: str) -> str | None:
        """Return the URL for a model, or None for the SDK's default."""
        return _lookup(self.base_url, model)[1]

    def key_of(self, model: str) -> ApiKey | None:
        """Return the key for a model, or None for the SDK's default."""
        return cast("ApiKey | None", _lookup(self.api_key, model)[1])

    def addresses(self) -> dict[str, str]:
        """Return the URLs by entry, without the parts that can hold a key."""
        urls = self.base_url if isinstance(self.base_url, Mapping) else {"": self.base_url}
        return {entry: server_address(url) for entry, url in urls.items() if url}

    def check(self, models: Collection[str]) -> None:
        """Raise InvalidConfig if a prompt or a key could reach an unintended server.

        Args:
            models: All models that the step calls, as ``provider:name``.
        """
        providers = {split_model(model)[0] for model in models}
        for argument, entry in self._entries():
            check_entry(argument, entry, models)
        if len(providers) > 1 and isinstance(self.base_url, str):
            raise InvalidConfig(
                "base_url must be a dict by provider for several providers, got one URL for "
                f"{', '.join(sorted(providers))}."
            )
        servers = defaultdict[str, dict[object, str]](dict)
        for model in models:
            entry, key = _lookup(self.api_key, model)
            if key:
                servers[entry][split_model(model)[0], self.url_of(model)] = model
        for shared in servers.values():
            if len(shared) > 1:
                raise InvalidConfig(
                    "Each api_key must be for one server, got one key for the servers of "
                    f"{' and '.join(shared.values())}. Pass a dict of keys by model."
                )

    def _entries(self) -> list[tuple[str, str]]:
        return [
            (argument, entry)
            for argument, given in (("base_url", self.base_url), ("api_key", self.api_key))
            if isinstance(given, Mapping)
            for entry in given
        ]


def _lookup[T](given: T | Mapping[str, T] | None, model: str) -> tuple[str, T | None]:
    """Return the entry that applies to a model, or "" for a single value, and its value."""
    if not isinstance(given, Mapping):
        return "", given
    entry = model if model in given else split_model(model)[0]
    return entry, given.get(entry)
