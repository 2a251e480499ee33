"""The run manager of a coordinator actor: repeated and conflicting submissions, failing
definitions, unavailable and rewound stores.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Any

import pytest

from agentraft_ray import Pipeline, RunResult, Step
from agentraft_ray._runtime.compiled_pipeline import CompiledPipeline, RunSettings
from agentraft_ray._runtime.definitions import Definition
from agentraft_ray.actors.checkpoint_store import StoreSpec, open_store
from agentraft_ray.actors.definitions import definition_of, load_compiled
from agentraft_ray.actors.rpc import names
from agentraft_ray.actors.rpc.messages import decode, encode
from agentraft_ray.cluster import Cluster
from agentraft_ray.cluster._client import Subscriber
from agentraft_ray.errors import (
    AgentRaftError,
    FingerprintMismatch,
    RunIdConflict,
    RunNotFound,
    StoreUnavailable,
)
from agentraft_ray.pipeline import StepContext
from agentraft_ray.verifier import CallableVerifier
from tests.actors import local_cluster
from tests.actors.conftest import Start
from tests.actors.local_cluster import LIMITS, QUICK, SERVER, Client, LocalCluster, until
from tests.checkpoint.servers import TestServer, binaries
from tests.checkpoint.servers import running as running_server

pytestmark = pytest.mark.server

COORDINATOR = names.coordinator("local", 0)
STORE = names.store("local")


def quick(name: str, **words: object) -> Step:
    async def run(ctx: StepContext) -> str:
        await asyncio.sleep(0)
        return f"This is {name}."

    return Step(name, run, **words)  # type: ignore[arg-type]


def gated(name: str, gate: asyncio.Event) -> Step:
    async def run(ctx: StepContext) -> str:
        await gate.wait()
        return f"This is {name}."

    return Step(name, run)


def is_watched(actor: Any, run_id: str) -> bool:
    """Return True if the actor waits for another owner of the run."""
    return getattr(actor.manager.pending.get(run_id), "watch", None) is not None


# --- repeated and conflicting submissions ---


async def test_submitting_twice_is_submitting_once(cluster: LocalCluster) -> None:
    one, other, gate = await cluster.client(), await cluster.client(), asyncio.Event()
    compiled = one.host([gated("a", gate)])
    followers = [
        await one.submit(compiled, "run"),
        await one.submit(compiled, "run"),
        await other.submit(compiled, "run"),
    ]
    gate.set()
    results = [
        await who.result(subscriber)
        for who, subscriber in zip((one, one, other), followers, strict=True)
    ]
    assert [result.output for result in results] == ["This is a."] * 3
    assert len(cluster.tally.ran) == 1
    await cluster.check("run")


async def test_a_run_that_has_finished_is_answered_from_its_log(cluster: LocalCluster) -> None:
    client = await cluster.client()
    compiled = client.host([quick("a"), quick("b")])
    first = await client.run(compiled, "run", listens=True)
    told = list(client.events["run"])
    again = await client.run(compiled, "run", listens=True)
    assert (again.output, again.verified_count) == (first.output, 2)
    live_only = [event for event in told if event.position < 0]
    assert len(client.events["run"]) == 2 * len(told) - len(live_only)
    assert len(cluster.tally.ran) == 2


async def test_an_id_that_stands_for_another_task_is_refused_while_its_run_is_here(
    cluster: LocalCluster,
) -> None:
    client, other, gate = await cluster.client(), await cluster.client(), asyncio.Event()
    compiled = client.host([gated("a", gate)])
    subscriber = await client.submit(compiled, "run", "one task")
    for who in (client, other):
        with pytest.raises(RunIdConflict, match="its goal differs"):
            await who.submit(compiled, "run", "another task")
    gate.set()
    assert (await client.result(subscriber)).success
    await cluster.check("run")


async def test_an_id_that_stands_for_another_task_is_refused_while_its_run_arrives(
    cluster: LocalCluster,
) -> None:
    client, other = await cluster.client(), await cluster.client()
    compiled = client.host([quick("a")])
    for who in (client, other):  # both know that the pipeline is registered
        assert (await who.run(compiled, f"before {who.name}".replace(" ", "-"))).success
    results = await asyncio.gather(
        client.run(compiled, "run", "one task"),
        other.run(compiled, "run", "another task"),
        return_exceptions=True,
    )
    assert sum(isinstance(one, RunIdConflict) for one in results) == 1
    assert sum(getattr(one, "success", False) for one in results) == 1
    await cluster.check("run")


async def test_an_id_that_stands_for_another_task_is_refused_after_its_run_has_ended(
    cluster: LocalCluster,
) -> None:
    client = await cluster.client()
    compiled = client.host([quick("a")])
    assert (await client.run(compiled, "run", "one task")).success
    with pytest.raises(RunIdConflict, match="its goal differs"):
        await client.submit(compiled, "run", "another task")
    assert (await client.run(client.host([quick("b")]), "run", "one task")).steps[0].name == "a", (
        "its log answers, whatever is there now"
    )


async def test_a_run_that_does_not_exist_cannot_be_followed(cluster: LocalCluster) -> None:
    client = await cluster.client()
    compiled = client.host([quick("a")])
    with pytest.raises(RunNotFound):
        await client.run(compiled, "nothing", None)
    assert not cluster.actor(COORDINATOR).manager.pending


async def test_every_client_that_follows_a_run_hears_its_events_and_its_end(
    cluster: LocalCluster,
) -> None:
    gate = asyncio.Event()
    clients = [await cluster.client() for _ in range(3)]
    compiled = clients[0].host([quick("a"), gated("b", gate), quick("c")])
    first = await clients[0].submit(compiled, "run")  # without events
    await until(lambda: cluster.tally.count("b"), "b")
    late = [await who.submit(compiled, "run", None, listens=True) for who in clients[1:]]
    gate.set()
    results = await asyncio.gather(
        *(who.result(one) for who, one in zip(clients, [first, *late], strict=True))
    )
    assert all(result.success for result in results)
    told = [[event.id for event in who.events["run"] if event.position >= 0] for who in clients[1:]]
    assert told[0] == told[1]
    assert len(told[0]) == len(set(told[0])) == 5  # the start, three commits, the end


async def test_a_client_that_starts_to_listen_during_an_append_misses_nothing(
    cluster: LocalCluster,
) -> None:
    client, gate = await cluster.client(), asyncio.Event()
    compiled = client.host([quick("a"), gated("b", gate), quick("c")])
    subscriber = await client.submit(compiled, "run")
    await until(lambda: cluster.tally.count("b"), "b")
    answered = cluster.faults.held[SERVER, "append"] = asyncio.Event()
    gate.set()
    await until(
        lambda: cluster.actor(COORDINATOR).scheduler.runs["run"].ready is not None,
        "the append of b",
    )
    listening = await client.submit(compiled, "run", None, listens=True)
    answered.set()
    assert (await client.result(subscriber)).success
    assert (await client.result(listening)).success
    positions = [event.position for event in client.events["run"] if event.position >= 0]
    assert positions == sorted(set(positions))
    assert positions == [0, 2, 3, 4, 5]


async def test_a_client_that_starts_to_listen_before_it_has_heard_of_the_end_misses_nothing(
    cluster: LocalCluster,
) -> None:
    client = await cluster.client()
    compiled = client.host([quick("a"), quick("b")])
    heard = cluster.faults.held[COORDINATOR, "channel"] = asyncio.Event()
    subscriber = await client.submit(compiled, "run")
    await until(
        lambda: cluster.tally.count("b") and not cluster.actor(COORDINATOR).scheduler.runs,
        "the end of the run",
    )
    listening = await client.submit(compiled, "run", None, listens=True)
    heard.set()
    assert (await client.result(subscriber)).success
    assert (await client.result(listening)).success
    assert [event.position for event in client.events["run"] if event.position >= 0] == [0, 2, 3, 4]


async def test_who_stops_to_follow_a_run_leaves_nothing_behind(cluster: LocalCluster) -> None:
    client, gate = await cluster.client(), asyncio.Event()
    compiled = client.host([gated("a", gate)])
    subscription = asyncio.create_task(client.run(compiled, "run", listens=True))
    await until(lambda: cluster.tally.count("a"), "a")
    subscription.cancel()
    await asyncio.wait([subscription])
    assert not client.client_of("run")._subscriptions
    cluster.hung.add((COORDINATOR, "submit"))
    submitting = asyncio.create_task(client.submit(compiled, "other"))
    await until(lambda: client.client_of("other")._subscriptions, "it is submitted")
    submitting.cancel()
    await asyncio.wait([submitting])
    assert not client.client_of("other")._subscriptions


# --- definitions ---


async def test_a_pipeline_is_registered_again_after_a_restart(cluster: LocalCluster) -> None:
    client = await cluster.client()
    compiled = client.host([quick("a")])
    assert (await client.run(compiled, "run1")).success
    cluster.kill(COORDINATOR)
    assert (await client.run(compiled, "run2")).success
    await cluster.check("run1", "run2")


async def test_pipelines_that_differ_in_their_code_alone_run_their_own(
    cluster: LocalCluster,
) -> None:
    client, other = await cluster.client(), await cluster.client()
    gate = asyncio.Event()

    def saying(word: str) -> CompiledPipeline:
        async def wait(ctx: StepContext) -> str:
            await gate.wait()
            return f"This is {word}."

        steps = [Step("a", wait), Step("b", lambda ctx: f"{ctx.outputs['a']} It is {word}.")]
        return client.host(steps, CallableVerifier(lambda given: word in given.output))

    before, after = saying("before"), saying("after")
    assert before.plan.fingerprint == after.plan.fingerprint
    first = await client.submit(before, "first")
    await until(lambda: cluster.tally.ran, "the first run is under way")
    second, third = await client.submit(after, "second"), await other.submit(after, "third")
    gate.set()
    assert (await client.result(first)).output == "This is before. It is before."
    assert (await client.result(second)).output == "This is after. It is after."
    assert (await other.result(third)).output == "This is after. It is after."
    await cluster.check("first", "second", "third")


class UserProgram:
    """Resumes a run as a program on a cluster does."""

    restart = Cluster.restart

    def __init__(self, client: Client) -> None:
        self._client = client
        self._client_for = client.client_of

    async def resume(self, compiled: CompiledPipeline, run_id: str) -> RunResult:
        await self.restart(compiled, run_id)  # type: ignore[misc]
        return await self._client.run(compiled, run_id, None, until_waiting=True)


async def test_a_run_is_resumed_with_the_code_of_who_resumes_it_whatever_others_submit_meanwhile(
    cluster: LocalCluster,
) -> None:
    client = await cluster.client()

    def saying(word: str) -> CompiledPipeline:
        return client.host(
            [quick("ask", needs_approval=True), Step("say", lambda ctx: f"This is {word}.")]
        )

    first, edited, own = (saying(word) for word in ("first", "edited", "own"))
    for run_id, compiled in (("run", first), ("other", edited)):
        await client.run(compiled, run_id, until_waiting=True)
    pipelines = cluster.actor(COORDINATOR).pipelines
    # As a submission does.
    cluster.faults.kill_at.append(
        (COORDINATOR, "register", "after", lambda: pipelines.use(edited.identity))
    )
    assert (await UserProgram(client).resume(own, "run")).status == "waiting"
    await client.decide("run", "approve", "ask")
    assert (await client.run(own, "run", None)).output == "This is own."
    await cluster.check("run")


async def test_a_run_that_has_finished_is_resumed_and_followed_without_a_worker(
    cluster: LocalCluster,
) -> None:
    client = await cluster.client()
    compiled = client.host([quick("a")])
    assert (await client.run(compiled, "run")).success
    for name in cluster.workers:
        cluster.kill(name, again=False)
    assert (await UserProgram(client).resume(compiled, "run")).output == "This is a."
    cluster.kill(COORDINATOR)  # now nobody knows the pipeline, and nobody can say whether it loads
    assert (await client.run(compiled, "run", None)).output == "This is a."


def by_value(*steps: Step) -> CompiledPipeline:
    """A pipeline that only those know to whom a program brings it."""
    return load_compiled(
        encode(
            definition_of(
                Pipeline(list(steps)), None, RunSettings(on_breaker_open="park", limits=LIMITS)
            )
        )
    )


async def test_who_follows_a_run_brings_its_pipeline_to_a_coordinator_that_was_restarted(
    cluster: LocalCluster,
) -> None:
    client, other = await cluster.client(), await cluster.client()
    compiled = by_value(quick("ask", needs_approval=True))
    await client.run(compiled, "run", until_waiting=True)
    await client.close()
    subscriber = await other.submit(compiled, "run", None)
    cluster.kill(COORDINATOR)
    await other.decide("run", "approve", "ask")
    assert (await other.result(subscriber)).output == "This is ask."


async def test_a_pipeline_that_is_brought_while_the_log_of_its_run_is_read_is_not_too_late(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    client, looked = await cluster.client(), asyncio.Event()
    compiled = by_value(quick("ask", needs_approval=True))
    await client.run(compiled, "run", until_waiting=True)
    subscriber = await client.submit(compiled, "run")
    cluster.kill(COORDINATOR)
    actor = cluster.actor(COORDINATOR)
    document = actor.store.document

    async def slow(name: str) -> bytes | None:
        if name.startswith("definition:"):
            await looked.wait()
        found: bytes | None = await document(name)
        return found

    monkeypatch.setattr(actor.store, "document", slow)
    await until(
        lambda: getattr(actor.manager.pending.get("run"), "hosted", None),
        "its client brings the pipeline",
    )
    looked.set()
    await client.decide("run", "approve", "ask")
    assert (await client.result(subscriber)).output == "This is ask."


async def test_a_pipeline_that_is_another_one_on_the_cluster_is_refused(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = await cluster.client()
    compiled = client.host([quick("a")])
    definition: Definition = decode(compiled.definition, Definition)
    monkeypatch.setitem(
        local_cluster._named, definition.pipeline.partition(":")[2], Pipeline([quick("changed")])
    )
    with pytest.raises(FingerprintMismatch, match="its files differ"):
        await client.submit(compiled, "run")


async def test_a_pipeline_that_no_worker_can_load_is_refused_before_anything_is_written(
    cluster: LocalCluster, spec: StoreSpec, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = await cluster.client()
    compiled = client.host([quick("a")])
    for name in cluster.workers:
        monkeypatch.setattr(cluster.actor(name), "_load", _fails)
    for _ in range(2):
        with pytest.raises(AgentRaftError, match="no such module"):
            await client.submit(compiled, "run")
    reader = open_store(spec)
    assert await reader.meta("run") is None
    assert not [name for name in await reader.documents() if name.startswith("definition:")]
    await reader.close()


def _fails(definition: bytes) -> object:
    raise ImportError("no such module")


async def test_a_pipeline_that_fails_to_load_does_not_take_others_with_it(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = await cluster.client()
    good, bad = client.host([quick("a")]), client.host([quick("b")])
    for name in cluster.workers:
        actor = cluster.actor(name)
        load = actor._load
        monkeypatch.setattr(
            actor,
            "_load",
            lambda data, load=load: _fails(data) if data == bad.definition else load(data),
        )
    results = await asyncio.gather(
        client.run(good, "good"), client.run(bad, "bad"), return_exceptions=True
    )
    assert getattr(results[0], "success", False), results
    assert isinstance(results[1], AgentRaftError)


async def test_a_worker_that_is_being_restarted_refuses_no_pipeline(cluster: LocalCluster) -> None:
    client = await cluster.client()
    compiled = client.host([quick("a")])
    for name in cluster.workers:
        cluster.kill(name, again=False)
    run = asyncio.create_task(client.run(compiled, "run"))
    await until(lambda: cluster.calls[cluster.workers[0], "load"] > 1, "looks for a worker")
    for name in cluster.workers:
        cluster.begin(name)
    assert (await run).success


# --- a store that fails ---


@pytest.fixture
async def own_server() -> AsyncIterator[TestServer]:
    """A server that a test may kill."""
    with running_server(binaries()["bundled"]) as made:
        yield made


async def test_runs_outlast_a_store_that_is_away_for_longer_than_is_waited(
    start: Start, own_server: TestServer
) -> None:
    limits = replace(LIMITS, store_wait_s=0.2, lease_ttl_s=2.0)
    cluster = await start(spec=StoreSpec.server(own_server.url, limits=limits), limits=limits)
    client, gate = await cluster.client(), asyncio.Event()
    compiled = client.host([quick("a"), gated("b", gate), quick("c")])
    followers = [await client.submit(compiled, f"run{n}", listens=True) for n in range(5)]
    await until(lambda: cluster.tally.count("b") == 5, "b")
    own_server.kill()
    gate.set()
    await until(
        lambda: len(cluster.actor(COORDINATOR).manager.pending) == 5,
        "the store's absence is noticed",
    )
    await asyncio.sleep(0.5)
    own_server.start()
    results = [await client.result(one) for one in followers]
    assert [result.status for result in results] == ["succeeded"] * 5
    assert cluster.tally.count("a") == 5
    await cluster.check(*[f"run{n}" for n in range(5)])


async def test_runs_outlast_a_store_that_is_full_for_longer_than_is_waited(
    start: Start, own_server: TestServer
) -> None:
    limits = replace(LIMITS, store_wait_s=0.2)
    cluster = await start(spec=StoreSpec.server(own_server.url, limits=limits), limits=limits)
    client, gate = await cluster.client(), asyncio.Event()
    compiled = client.host([quick("a"), gated("b", gate), quick("c")])
    followers = [await client.submit(compiled, f"run{n}") for n in range(5)]
    await until(lambda: cluster.tally.count("b") == 5, "b")
    with own_server.client() as server:
        server.config_set("maxmemory", 1)
        gate.set()
        await until(
            lambda: len(cluster.actor(COORDINATOR).manager.pending) == 5,
            "the store refuses their appends",
        )
        await asyncio.sleep(0.5)
        server.config_set("maxmemory", 0)
    results = [await client.result(one) for one in followers]
    assert [result.status for result in results] == ["succeeded"] * 5
    assert cluster.tally.count("a") == 5
    await cluster.check(*[f"run{n}" for n in range(5)])


async def test_a_coordinator_that_begins_while_its_store_is_full_waits_for_it(
    start: Start, own_server: TestServer
) -> None:
    limits = replace(LIMITS, store_wait_s=0.1)
    cluster = await start(spec=StoreSpec.server(own_server.url, limits=limits), limits=limits)
    client = await cluster.client()
    compiled = client.host([quick("a")])
    with own_server.client() as server:
        server.config_set("maxmemory", 1)
        run = asyncio.create_task(client.run(compiled, "run"))
        await asyncio.sleep(0.5)
        server.config_set("maxmemory", 0)
    assert (await run).success
    await cluster.check("run")


async def test_a_coordinator_that_starts_before_its_store_waits_for_it(
    start: Start, own_server: TestServer
) -> None:
    limits = replace(LIMITS, store_wait_s=0.1)
    cluster = await start(spec=StoreSpec.server(own_server.url, limits=limits), limits=limits)
    client = await cluster.client()
    compiled = client.host([quick("a")])
    own_server.kill()
    cluster.kill(COORDINATOR)
    run = asyncio.create_task(client.run(compiled, "run"))
    await asyncio.sleep(0.5)
    own_server.start()
    assert (await run).success
    await cluster.check("run")


async def test_a_run_whose_log_has_lost_records_is_parked_as_rewound(
    cluster: LocalCluster, spec: StoreSpec
) -> None:
    client, gate = await cluster.client(), asyncio.Event()
    compiled = client.host([quick("a"), quick("b"), gated("c", gate)])
    subscriber = await client.submit(compiled, "run", until_waiting=True)
    await until(lambda: cluster.tally.count("c"), "c")
    reader = open_store(spec)
    await _rewind(reader, "run", 1)
    gate.set()
    result = await client.result(subscriber)
    assert result.status == "waiting"
    assert result.waiting_for[0].startswith("rewound:")
    before = await cluster.records("run")
    cluster.kill(COORDINATOR)
    assert await cluster.resume_all(COORDINATOR) == 0
    assert await cluster.records("run") == before, "it waits for somebody"
    await client.client_of("run").call("resume", ["run"])
    assert (await client.run(compiled, "run", None)).success
    await reader.close()
    await cluster.check("run", strict=False)


async def test_a_log_that_cannot_be_read_keeps_a_new_coordinator_from_no_other_run(
    cluster: LocalCluster, spec: StoreSpec
) -> None:
    import redis

    client = await cluster.client()
    compiled = client.host([quick("ask", needs_approval=True)])
    for run_id in ("damaged", "whole"):
        assert (
            await client.result(await client.submit(compiled, run_id, until_waiting=True))
        ).waiting_for == ("approval:ask",)
    reader = open_store(spec)
    path = reader.url.removeprefix("unix://")
    with redis.Redis(
        connection_pool=redis.ConnectionPool(
            connection_class=redis.UnixDomainSocketConnection, path=path
        )
    ) as server:
        server.lset(reader.keys.run("damaged").log, -1, b"?")
    await reader.close()
    cluster.kill(COORDINATOR)
    await cluster.resume_all(COORDINATOR)
    await until(lambda: "whole" in cluster.actor(COORDINATOR).scheduler.runs, "the other run")


async def test_a_run_that_is_taken_while_its_log_is_read_stays_with_its_new_owner(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    clusters = [await start(), await start(name="other", cluster_id="c2")]
    clusters[1].tally = clusters[0].tally
    clients, gate = [await cluster.client() for cluster in clusters], asyncio.Event()
    compiled = clients[0].host([quick("ask", needs_approval=True), gated("work", gate)])
    await clients[0].run(compiled, "run", until_waiting=True)
    await clients[0].decide("run", "approve", "ask")
    actor, followers = clusters[0].actor(COORDINATOR), list[Subscriber]()
    fold = actor.manager.logs.fold

    async def slow(run_id: str, *note: object) -> object:
        monkeypatch.undo()
        await actor.store.release_lease(actor.owner.id)  # it takes longer than the lease lasts
        followers.append(await clients[1].submit(compiled, "run"))
        await until(lambda: clusters[0].tally.count("work"), "the new owner's work")
        return await fold(run_id, *note)

    monkeypatch.setattr(actor.manager.logs, "fold", slow)
    followers.append(await clients[0].submit(compiled, "run"))
    actor.manager.restart("run")
    await until(
        lambda: is_watched(actor, "run") or clusters[0].tally.count("work") > 1,
        "the first one goes on",
    )
    gate.set()
    for client, subscriber in zip(reversed(clients), followers, strict=True):
        assert (await client.result(subscriber)).success
    assert clusters[0].tally.count("work") == 1
    await clusters[0].check("run")


async def test_a_waiting_run_whose_claim_a_failover_has_lost_is_not_begun_again(
    cluster: LocalCluster, spec: StoreSpec
) -> None:
    client = await cluster.client()
    compiled = client.host([quick("a"), Step("b", str, needs_approval=True)])
    assert (await client.run(compiled, "run", until_waiting=True)).status == "waiting"
    lost = len(await cluster.records("run")) - 1
    await _rewind(open_store(spec), "run", lost, is_claimed=False)
    await asyncio.sleep(0.2)
    result = await client.run(compiled, "run", until_waiting=True)
    assert result.waiting_for[0].startswith("rewound:"), result
    assert cluster.tally.count("a") == 1


async def test_a_run_whose_end_a_failover_has_lost_is_resumed(
    cluster: LocalCluster, spec: StoreSpec
) -> None:
    client = await cluster.client()
    compiled = client.host([quick("a"), quick("b")])
    assert (await client.run(compiled, "run")).success
    await _rewind(open_store(spec), "run", 2, is_open=True)
    await until(lambda: cluster.tally.count("b") == 2, "the step whose commit was lost runs again")
    assert (await client.run(compiled, "run")).success
    assert cluster.tally.count("a") == 1


async def test_a_run_whose_admission_a_failover_has_lost_is_submitted_again(
    cluster: LocalCluster, spec: StoreSpec
) -> None:
    import redis

    client, gate = await cluster.client(), asyncio.Event()
    compiled = client.host([quick("a"), gated("b", gate)])
    subscriber = await client.submit(compiled, "run")
    await until(lambda: cluster.tally.count("b"), "b")
    reader = open_store(spec)
    pool = redis.ConnectionPool(
        connection_class=redis.UnixDomainSocketConnection, path=reader.url.removeprefix("unix://")
    )
    with redis.Redis(connection_pool=pool) as server:
        server.delete(*reader.keys.run("run"))
    pool.disconnect()
    gate.set()
    assert (await client.result(subscriber)).success


async def _rewind(
    reader: object, run_id: str, count: int, *, is_claimed: bool = True, is_open: bool = False
) -> None:
    """What a failover may leave: the log and its meta as they were some records ago, before anybody
    had claimed the run if it is not `is_claimed`, and before it had finished if it `is_open`.
    """
    import redis

    from agentraft_ray._identity import GENESIS, chain

    pool = redis.ConnectionPool(
        connection_class=redis.UnixDomainSocketConnection, path=reader.url.removeprefix("unix://")
    )  # type: ignore[attr-defined]
    keys = reader.keys.run(run_id)  # type: ignore[attr-defined]
    with redis.Redis(connection_pool=pool) as client:
        for _ in range(count):
            client.rpop(keys.log)
        head = GENESIS
        stored = client.lrange(keys.log, 0, -1)
        for one in stored:
            head = chain(head, one)
        client.hset(keys.meta, mapping={"index": len(stored), "head": head})
        if is_open:
            client.hset(keys.meta, mapping={"status": "open", "outcome": ""})
            client.delete(keys.tombstone)
            client.persist(keys.log)
            client.zadd(reader.keys.open, {run_id: 1})  # type: ignore[attr-defined]
        if not is_claimed:
            client.hset(keys.meta, mapping={"token": "0:", "last": "", "status": "open"})
    pool.disconnect()


# --- drain, silence, lateness ---


async def test_a_drained_coordinator_leaves_its_runs_to_another_cluster(
    start: Start, spec: StoreSpec
) -> None:
    cluster = await start(limits=replace(LIMITS, lease_ttl_s=600.0))
    client, gate = await cluster.client(), asyncio.Event()
    compiled = client.host([quick("a"), gated("b", gate)])
    asking = client.host([quick("ask", needs_approval=True)])
    followers = [await client.submit(compiled, f"run{n}", until_waiting=True) for n in range(5)]
    await client.run(asking, "waits", until_waiting=True)
    await until(lambda: cluster.tally.count("b") == 5, "b")
    assert await cluster.actor(COORDINATOR).shut_down() == 0
    for one in followers:
        assert (await client.result(one)).waiting_for == ("drained",)
    await client.close()
    await until(
        lambda: all(one.is_over for one in cluster.tally.ran),
        "steps that were under way are called off",
    )
    gate.set()
    other = await start(cluster_id="c2")
    other.tally = cluster.tally
    assert await other.resume_all(COORDINATOR) == 6
    again = await other.client()
    for n in range(5):
        assert (await again.run(compiled, f"run{n}", None)).success
    assert cluster.tally.count("a") == 5
    await again.decide("waits", "approve", "ask")
    assert (await again.run(asking, "waits", None)).success
    await other.check(*[f"run{n}" for n in range(5)], "waits")


async def test_what_arrives_while_a_coordinator_drains_is_not_begun(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    client, actor, answers = await cluster.client(), cluster.actor(COORDINATOR), asyncio.Event()
    compiled = client.host([quick("a")])
    assert (await client.run(compiled, "before")).success
    admit_many = actor.store.admit_many

    async def held_up(admissions: Any) -> Any:
        await answers.wait()
        return await admit_many(admissions)

    monkeypatch.setattr(actor.store, "admit_many", held_up)
    submitting = [asyncio.create_task(client.submit(compiled, f"run{n}")) for n in range(3)]
    await until(lambda: len(actor.manager.admitting) == 3, "the admission")
    draining = asyncio.create_task(actor.shut_down())
    await until(lambda: actor.scheduler.is_draining, "it drains")
    answers.set()
    assert await draining == 0
    for one in submitting:
        await one
    assert cluster.tally.count("a") == 1
    with pytest.raises(AgentRaftError, match="shut down"):
        await client.submit(compiled, "late")


async def test_who_follows_a_run_to_its_end_is_notified_when_a_draining_coordinator_gives_it_up(
    cluster: LocalCluster,
) -> None:
    client, other, gate = await cluster.client(), await cluster.client(), asyncio.Event()
    runs, waits = client.host([gated("a", gate)]), client.host([quick("ask", needs_approval=True)])
    followers = [
        await client.submit(runs, "runs"),
        await client.submit(waits, "waits", listens=True),
    ]
    patient = [
        await other.submit(runs, "runs", until_waiting=True),
        await client.submit(runs, "runs", until_waiting=True),
    ]
    here = cluster.actor(COORDINATOR).scheduler.runs
    await until(
        lambda: cluster.tally.count("a") and "waits" in here and here["waits"].state.parked,
        "one runs, one waits",
    )
    assert await cluster.actor(COORDINATOR).shut_down() == 0
    for one in followers:
        with pytest.raises(StoreUnavailable, match="shut down.*resume_all"):
            await client.result(one)
    assert (await other.result(patient[0])).waiting_for == ("drained",)
    assert (await client.result(patient[1])).waiting_for == ("drained",)


async def test_who_follows_a_run_that_a_draining_coordinator_does_not_have_is_notified(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    client, gate, found = await cluster.client(), asyncio.Event(), asyncio.Event()
    compiled = client.host([gated("a", gate)])
    followers = [
        await client.submit(compiled, run_id, listens=listens)
        for run_id, listens in (("read", True), ("foreign", False))
    ]
    await until(lambda: cluster.tally.count("a") == 2, "both run")
    actor = cluster.actor(COORDINATOR)
    read, foreign = (actor.scheduler.runs[one.run_id] for one in followers)
    actor.scheduler.drop(foreign)
    await actor.store.renew_lease("successor", 60.0)
    while (taken := await actor.manager.logs.meta("foreign")).token.owner != "successor":
        await actor.store.release_lease(actor.owner.id)
        await actor.manager.logs.claim("foreign", "successor", taken, 0)
    actor.manager._recover_again(foreign)
    await until(lambda: is_watched(actor, "foreign"), "another owner works on it")
    meta = actor.store.meta

    async def slow(run_id: str, *note: object) -> object:
        await found.wait()
        return await meta(run_id)

    monkeypatch.setattr(actor.store, "meta", slow)
    actor.manager.restart("read")  # its log is about to be read
    draining = asyncio.create_task(actor.shut_down())
    await asyncio.sleep(0.02)
    found.set()
    assert await draining == 0
    assert read.is_gone
    for one in followers:
        with pytest.raises(StoreUnavailable, match="shut down"):
            await client.result(one)


async def test_a_client_that_vanished_is_forgotten_and_its_runs_continue(start: Start) -> None:
    cluster = await start()
    client, gate = await cluster.client("gone"), asyncio.Event()
    compiled = client.host([gated("a", gate), quick("b")])
    subscriber = await client.submit(compiled, "run")
    subscriptions = cluster.actor(COORDINATOR).subscriptions
    assert len(subscriptions) == 1
    await client.coordinator_clients[0].close()
    await until(lambda: len(subscriptions) == 0, "it is forgotten")
    gate.set()
    while (await cluster.state("run")).finished is None:
        await asyncio.sleep(0.005)
    assert subscriptions.waiting == 0
    assert subscriber.run_id == "run"
    await cluster.check("run")


async def test_a_client_that_was_silent_for_too_long_asks_for_its_runs_anew(start: Start) -> None:
    now = {"s": 0.0}
    cluster = await start(timings=replace(QUICK, clock=lambda: now["s"]))
    client, gate = await cluster.client(), asyncio.Event()
    compiled = client.host([gated("a", gate), quick("b")])
    # As if the program had been asleep.
    awake = cluster.faults.held[COORDINATOR, "channel"] = asyncio.Event()
    subscriber = await client.submit(compiled, "run", listens=True)
    await until(lambda: cluster.tally.ran, "a")
    now["s"] = 61.0
    await until(lambda: len(cluster.actor(COORDINATOR).subscriptions) == 0, "it is forgotten")
    gate.set()
    while (await cluster.state("run")).finished is None:
        await asyncio.sleep(0.005)
    awake.set()
    assert (await client.result(subscriber)).success
    positions = [event.position for event in client.events["run"] if event.position >= 0]
    assert positions == sorted(set(positions))


async def test_a_lease_that_is_late_holds_dispatch(start: Start) -> None:
    cluster = await start(limits=replace(LIMITS, lease_ttl_s=0.4))
    client, gate = await cluster.client(), asyncio.Event()
    compiled = client.host([gated("a", gate), quick("b")])
    subscriber = await client.submit(compiled, "run")
    await until(lambda: cluster.tally.ran, "a")
    cluster.hung.add((STORE, "renew_lease"))
    actor = cluster.actor(COORDINATOR)
    await until(lambda: actor.pools[""].is_held, "the lease is late")
    gate.set()
    await asyncio.sleep(0.1)
    assert cluster.tally.count("b") == 0
    actor.owner._renewed_at = asyncio.get_running_loop().time()  # it is renewed after all
    await until(lambda: cluster.tally.count("b") == 1, "b is sent when the lease is fresh")
    assert (await client.result(subscriber)).success


async def test_a_run_that_is_taken_before_its_admission_is_answered_starts_nothing_here(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    client, actor, ran = await cluster.client(), cluster.actor(COORDINATOR), list[str]()
    admit_many, logs = actor.store.admit_many, actor.manager.logs

    async def answered_late(admissions: Any) -> Any:
        answers = await admit_many(admissions)
        await logs.store.renew_lease("successor", 60.0)
        while (meta := await logs.meta("run")).token.owner != "successor":
            await logs.store.release_lease(actor.owner.id)
            await logs.claim("run", "successor", meta, 0)
        actor.owner.lapses += 1
        await until(lambda: not actor.lease.is_late(), "it has looked which runs are still its own")
        return answers

    async def work(ctx: StepContext) -> str:
        ran.append(ctx.run_id)
        return "done"

    monkeypatch.setattr(actor.store, "admit_many", answered_late)
    await client.submit(client.host([Step("work", work)]), "run")
    await until(lambda: is_watched(actor, "run"), "it follows the run of the other owner")
    assert not ran
