"""Store construction from settings, for commands and servers that access it directly."""

from __future__ import annotations

import os
from dataclasses import replace
from typing import Any

from agentraft_ray.actors.checkpoint_store import StoreSpec, open_store
from agentraft_ray.checkpoint.encryption import Cipher, cipher_for
from agentraft_ray.checkpoint.redis import RedisCheckpointStore
from agentraft_ray.cluster._settings import ClusterSettings, Setting, explain, load_settings
from agentraft_ray.limits import DEPLOYMENT_LIMITS, Limits

__all__ = [
    "READ_WAIT_S",
    "cipher_of",
    "explain_local_settings",
    "limits_of",
    "local_settings",
    "store_of",
    "store_spec_of",
]


READ_WAIT_S = 3.0
"""How many seconds read-only commands wait for an unresponsive store.

Runs wait longer (`Limits.store_wait_s`).
"""


def local_settings(**arguments: Any) -> ClusterSettings:
    """Load `ClusterSettings` for a command or server, or raise `InvalidConfig`.

    As in `wrap`, `REDIS_URL` selects the store if no other source does.
    """
    return load_settings(ClusterSettings, **_with_store(arguments))


def explain_local_settings(**arguments: Any) -> list[Setting]:
    """Return the value and source of each setting that `local_settings` loads."""
    with_store = _with_store(arguments)
    found = explain(ClusterSettings, **with_store)
    if with_store == arguments:
        return found
    return [
        setting._replace(source="environment REDIS_URL") if setting.name == "store" else setting
        for setting in found
    ]


def store_of(settings: ClusterSettings, *, wait_s: float | None = None) -> RedisCheckpointStore:
    """Create the configured store, which connects or starts its server on first use.

    `wait_s` overrides how long to wait for an unresponsive server.

    Raises:
        InvalidConfig: The store settings are invalid.
    """
    limits = limits_of(settings)
    if wait_s is not None:
        limits = replace(limits, store_wait_s=wait_s)
    store = open_store(store_spec_of(settings, limits))
    store.use_cipher(cipher_of(settings))
    return store


def store_spec_of(settings: ClusterSettings, limits: Limits) -> StoreSpec:
    """Build the `StoreSpec` for the configured store, or raise `InvalidConfig`."""
    options: dict[str, Any] = {
        "prefix": settings.prefix,
        "durability": settings.durability,
        "limits": limits,
        "archive": settings.archive,
    }
    return (
        StoreSpec.embedded(settings.directory, **options)
        if settings.store == "embedded"
        else StoreSpec.server(settings.store, **options)
    )


def cipher_of(settings: ClusterSettings) -> Cipher:
    """Return the cipher for the configured key, or raise `InvalidConfig` if it is invalid."""
    key = settings.encryption_key
    return cipher_for(None if key is None else key.get_secret_value())


def limits_of(settings: ClusterSettings) -> Limits:
    """Build the store's `Limits` from the settings."""
    return Limits(**{name: getattr(settings, name) for name in DEPLOYMENT_LIMITS})


def _with_store(arguments: dict[str, Any]) -> dict[str, Any]:
    url = os.environ.get("REDIS_URL")
    if not url or "store" in arguments:
        return arguments
    named = next(
        setting for setting in explain(ClusterSettings, **arguments) if setting.name == "store"
    )
    return {**arguments, "store": url} if named.source == "default" else arguments
