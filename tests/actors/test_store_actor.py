"""Tests of the store actor's spec and error handling, without a server."""

from __future__ import annotations

import errno

import msgspec
import pytest

from agentraft_ray.actors.checkpoint_store import (
    CallResult,
    CheckpointStoreActor,
    ErrorValue,
    StoreSpec,
    error_from,
    error_value_of,
    limits_of,
    open_store,
)
from agentraft_ray.actors.rpc.messages import decode, encode
from agentraft_ray.errors import InvalidConfig, PayloadTooLarge, StoreError, StoreUnavailable
from agentraft_ray.limits import Limits

NOWHERE = StoreSpec.server("unix:///nowhere/socket", limits=Limits(store_wait_s=0.05))


async def refusal(actor: CheckpointStoreActor) -> Exception:
    return error_from(decode(await actor.delete_run("run"), CallResult).refusal)


def test_error_round_trips_and_unknown_class_is_store_error() -> None:
    error = error_from(
        error_value_of(PayloadTooLarge("too large", document="d", size_bytes=2, limit_bytes=1))
    )
    assert (type(error), str(error), error.limit_bytes) == (PayloadTooLarge, "too large", 1)
    assert type(error_from(ErrorValue("SystemExit", "text"))) is StoreError


def test_store_spec_round_trips_with_changed_limits() -> None:
    spec = StoreSpec.embedded("data", prefix="p", durability="memory", limits=Limits(retention_s=7))
    assert decode(encode(spec), StoreSpec) == spec
    assert spec.limits == {"retention_s": 7}
    assert limits_of(spec) == Limits(retention_s=7)
    assert spec.location.startswith("/"), (
        "the path must be absolute, because other processes use it"
    )
    store = open_store(spec)
    assert (store.keys.prefix, store.durability, store.limits) == (
        "p",
        "memory",
        Limits(retention_s=7),
    )
    assert "secret" not in repr(StoreSpec.server("redis://user:secret@host"))
    with pytest.raises(InvalidConfig, match="no_such_limit"):
        limits_of(msgspec.structs.replace(spec, limits={"no_such_limit": 1}))


async def test_unreachable_store_is_returned_as_error_value() -> None:
    actor = CheckpointStoreActor(encode(NOWHERE))
    for call in (
        actor.put_document("name", b"data"),
        actor.delete_run("run"),
        actor.renew_lease("owner", 5),
        actor.revoke_lease("owner"),
    ):
        refusal = decode(await call, CallResult).refusal
        assert refusal is not None
        assert refusal.kind == "StoreUnavailable"
    statistics = await actor.stats()
    assert (statistics["calls"], statistics["refused"], statistics["in_flight"]) == (2, 2, 0)
    await actor.drain()


async def test_unusable_spec_is_returned_as_error_value() -> None:
    spec = msgspec.structs.replace(StoreSpec.embedded("data"), machine="elsewhere")
    actor = CheckpointStoreActor(encode(spec))
    value = await refusal(actor)
    assert isinstance(value, InvalidConfig)
    assert "elsewhere" in str(value)


async def test_failed_open_is_retried_on_next_call(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    actor = CheckpointStoreActor(encode(NOWHERE))

    async def fail() -> None:
        raise OSError(errno.EMFILE, "too many open files")

    with monkeypatch.context() as patch:
        patch.setattr(actor._get_store(), "open", fail)
        with pytest.raises(OSError, match="too many"):
            await refusal(actor)
    value = await refusal(actor)
    assert isinstance(value, StoreUnavailable)
