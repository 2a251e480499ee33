"""The store that the settings name, for commands and servers that work on it in their own process."""

from __future__ import annotations

import os
from dataclasses import replace
from typing import Any

from agentraft_ray.actors.checkpoint_store import StoreSpec, open_store
from agentraft_ray.checkpoint.encryption import Cipher, EncryptingCipher, NoCipher
from agentraft_ray.checkpoint.redis import RedisCheckpointStore
from agentraft_ray.cluster._settings import ClusterSettings, Setting, explain, made
from agentraft_ray.limits import DEPLOYMENT_LIMITS, Limits

__all__ = [
    "LOOK_S",
    "cipher_of",
    "explain_here",
    "limits_of",
    "settings_here",
    "store_of",
    "store_spec_of",
]


LOOK_S = 3.0
"""How long a reader waits for a store that does not answer; runs wait longer
(`Limits.store_wait_s`).
"""


def settings_here(**arguments: Any) -> ClusterSettings:
    """The settings for work in this process: as everywhere, but where no store is named REDIS_URL
    names it, as it does for `wrap`.

    Raises InvalidConfig.
    """
    return made(ClusterSettings, **_with_store(arguments))


def explain_here(**arguments: Any) -> list[Setting]:
    """Those settings with where each comes from."""
    with_store = _with_store(arguments)
    found = explain(ClusterSettings, **with_store)
    if with_store == arguments:
        return found
    return [
        one._replace(source="environment REDIS_URL") if one.name == "store" else one
        for one in found
    ]


def store_of(settings: ClusterSettings, *, wait_s: float | None = None) -> RedisCheckpointStore:
    """A store object for this process; it connects, and starts an embedded server, at its first
    call. Raises InvalidConfig.

    `wait_s` = how long to wait for a server that does not answer, if not as long as a run would.
    """
    limits = limits_of(settings)
    if wait_s is not None:
        limits = replace(limits, store_wait_s=wait_s)
    store = open_store(store_spec_of(settings, limits))
    store.own_cipher = cipher_of(settings)
    return store


def store_spec_of(settings: ClusterSettings, limits: Limits) -> StoreSpec:
    """The description of the store that the settings name. Raises InvalidConfig."""
    words: dict[str, Any] = {
        "prefix": settings.prefix,
        "durability": settings.durability,
        "limits": limits,
        "archive": settings.archive,
    }
    return (
        StoreSpec.embedded(settings.directory, **words)
        if settings.store == "embedded"
        else StoreSpec.server(settings.store, **words)
    )


def cipher_of(settings: ClusterSettings) -> Cipher:
    """What opens the logs of that store. Raises InvalidConfig for a key that is none."""
    key = settings.encryption_key
    return NoCipher() if key is None else EncryptingCipher(key.get_secret_value())


def limits_of(settings: ClusterSettings) -> Limits:
    """The limits that follow from the settings."""
    return Limits(**{name: getattr(settings, name) for name in DEPLOYMENT_LIMITS})


def _with_store(arguments: dict[str, Any]) -> dict[str, Any]:
    url = os.environ.get("REDIS_URL")
    if not url or "store" in arguments:
        return arguments
    named = next(one for one in explain(ClusterSettings, **arguments) if one.name == "store")
    return {**arguments, "store": url} if named.source == "default" else arguments
