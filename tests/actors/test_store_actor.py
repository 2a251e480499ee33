"""The store actor without a server: what it is made of, and that what goes wrong crosses its
boundary as a value.
"""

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
    limits_of,
    open_store,
    refusal_of,
)
from agentraft_ray.actors.rpc.messages import decode, encode
from agentraft_ray.errors import InvalidConfig, PayloadTooLarge, StoreError, StoreUnavailable
from agentraft_ray.limits import Limits

NOWHERE = StoreSpec.server("unix:///nowhere/socket", limits=Limits(store_wait_s=0.05))


async def refusal(actor: CheckpointStoreActor) -> Exception:
    return error_from(decode(await actor.delete_run("run"), CallResult).refusal)


def test_an_error_keeps_its_class_and_one_of_an_unknown_class_is_a_failure_of_the_store() -> None:
    error = error_from(
        refusal_of(PayloadTooLarge("too large", document="d", size_bytes=2, limit_bytes=1))
    )
    assert (type(error), str(error), error.limit_bytes) == (PayloadTooLarge, "too large", 1)
    assert type(error_from(ErrorValue("SystemExit", "text"))) is StoreError


def test_a_spec_is_plain_data_and_says_which_limits_differ() -> None:
    spec = StoreSpec.embedded("data", prefix="p", durability="memory", limits=Limits(retention_s=7))
    assert decode(encode(spec), StoreSpec) == spec
    assert spec.limits == {"retention_s": 7}
    assert limits_of(spec) == Limits(retention_s=7)
    assert spec.place.startswith("/"), "another process has another working directory"
    store = open_store(spec)
    assert (store.keys.prefix, store.durability, store.limits) == (
        "p",
        "memory",
        Limits(retention_s=7),
    )
    assert "secret" not in repr(StoreSpec.server("redis://user:secret@host"))
    with pytest.raises(InvalidConfig, match="no_such_limit"):
        limits_of(msgspec.structs.replace(spec, limits={"no_such_limit": 1}))


async def test_an_actor_is_made_without_io_and_a_store_that_is_not_there_is_a_value() -> None:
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
    figures = await actor.stats()
    assert (figures["calls"], figures["refused"], figures["in_flight"]) == (2, 2, 0)
    await actor.drain()


async def test_a_spec_that_this_machine_cannot_use_does_not_keep_the_actor_from_answering() -> None:
    spec = msgspec.structs.replace(StoreSpec.embedded("data"), machine="elsewhere")
    actor = CheckpointStoreActor(encode(spec))
    value = await refusal(actor)
    assert isinstance(value, InvalidConfig)
    assert "elsewhere" in str(value)


async def test_a_store_that_failed_to_open_is_opened_again_at_the_next_call(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    actor = CheckpointStoreActor(encode(NOWHERE))

    async def fail() -> None:
        raise OSError(errno.EMFILE, "too many open files")

    with monkeypatch.context() as patch:
        patch.setattr(actor._made(), "open", fail)
        with pytest.raises(OSError, match="too many"):
            await refusal(actor)
    value = await refusal(actor)
    assert isinstance(value, StoreUnavailable)
