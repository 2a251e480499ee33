"""A pool sends nothing while its coordinator's lease is late, whatever it was about to send when
the process was stopped.
"""

from __future__ import annotations

import asyncio
from typing import Any

from agentraft_ray import Step
from agentraft_ray._identity import OwnerToken
from agentraft_ray._protocol.messages import Call, RunStep, StepReturned
from agentraft_ray.actors.rpc.messages import (
    Answered,
    DefinitionMissing,
    Loaded,
    Reply,
    Returning,
    StepRequest,
)
from agentraft_ray.actors.rpc.pool import Pool
from agentraft_ray.actors.rpc.timings import Timings
from agentraft_ray.actors.worker import WorkerActor
from agentraft_ray.pipeline import StepContext
from tests.actors.channels import LocalChannel
from tests.actors.hosted import Client, compiled, worker
from tests.actors.local_cluster import until
from tests.actors.scripted_peer import Scripted


def answering(*, unknown: bool = False) -> Scripted:
    """Return a peer that answers immediately. With `unknown`, it must load the definition first."""
    peer = Scripted("worker")
    peer.loads = lambda: Loaded(b"it")
    peer.on_work = lambda one: (
        DefinitionMissing(one.ticket) if unknown and not peer.loaded else returned(one.ticket, b"")
    )
    peer.finishes_loading.clear()
    return peer


class Direct:
    """A real worker in this process as a peer."""

    name = "worker"

    def __init__(self, actor: WorkerActor) -> None:
        self._actor = actor

    async def call(self, method: str, *args: Any) -> Any:
        return await getattr(self._actor, method)(*args)

    async def open_channel(self, receiver: Any, *args: Any) -> LocalChannel:
        return LocalChannel().connect(receiver, LocalChannel(), self._actor, args)


class Lease:
    late = False


def pool(peer: Scripted, lease: Lease) -> tuple[Pool, list[Reply]]:
    replies: list[Reply] = []
    return Pool(
        "client",
        [peer],
        lambda _: b"its text",
        replies.extend,
        lambda _: None,
        is_late=lambda: lease.late,
    ), replies


CALL = Call(OwnerToken(1, "owner"), 1)


def returned(ticket: int, data: bytes) -> Answered:
    return Answered(ticket, StepReturned(CALL, data))


def work(ticket: int) -> StepRequest:
    return StepRequest(ticket, b"it", "run", RunStep(CALL, 0, 0, 0, 0, None, None, False), None, ())


async def test_what_was_queued_when_the_lease_became_late_waits_until_it_is_fresh() -> None:
    peer, lease = answering(), Lease()
    made, replies = pool(peer, lease)
    made.send(work(1))
    lease.late = True  # the process is stopped here, before its loop comes to send
    for _ in range(20):
        await asyncio.sleep(0)
    assert peer.got == []
    assert made.cancel(1), "it was never sent, and can be called off"
    made.send(work(2))
    lease.late = False
    made.hold(False)
    await until(lambda: bool(replies), "a reply")
    assert peer.got == [2]
    made.close()


async def test_what_waited_for_its_definition_is_not_sent_by_a_late_coordinator() -> None:
    peer, lease = answering(unknown=True), Lease()
    made, replies = pool(peer, lease)
    made.send(work(1))
    await until(lambda: peer.loaded, "it is loaded")
    lease.late = True
    peer.finishes_loading.set()
    await until(lambda: len(made.queue) == 1, "it is back in the queue")
    assert peer.got == [1]
    lease.late = False
    made.hold(False)
    await until(lambda: bool(replies), "a reply")
    assert peer.got == [1, 1]
    made.close()


async def test_lease_is_checked_after_the_channel_opens() -> None:
    peer, lease = answering(), Lease()
    peer.accepts.clear()
    made, _ = pool(peer, lease)
    made.send(work(1))
    await until(lambda: not made.waiting, "it is assigned to the peer")
    lease.late = True
    peer.accepts.set()
    await until(lambda: made.waiting == 1, "it is back in the queue")
    assert peer.got == []
    made.close()


async def test_worker_returns_stale_requests() -> None:
    of = compiled([Step("a", lambda ctx: ctx.run_id)])
    here = Client(worker(of), of)
    await here.load()
    ask = here.work()
    assert await here.exchange(ask, age_s=300.0) == [Returning(ask.ticket)]


async def test_a_coordinator_that_was_replaced_while_it_was_well_asks_before_it_sends_again_what_a_worker_hands_back() -> (
    None
):
    """Nothing was stopped and no lease is late: only the closed channel tells that there is a
    successor.
    """
    ran: list[str] = []
    gate = asyncio.Event()

    async def step(ctx: StepContext) -> str:
        ran.append(ctx.run_id)
        await gate.wait()
        return "done"

    of = compiled([Step("a", step)])
    actor, lease = worker(of), Lease()
    asked = asyncio.Event()

    async def confirm() -> None:
        asked.set()
        lease.late = True

    peer = Direct(actor)
    made = Pool(
        "cluster/0:first", [peer], lambda _: b"its text", lambda _: None, lambda _: None, is_late=lambda: lease.late, confirm=confirm,
        timings=Timings(rest_s=0.01),
    )  # fmt: skip
    made.send(Client(actor, of).work(run_id="its run"))
    await until(lambda: ran == ["its run"], "it has begun")
    await actor.disown("cluster/0:", "cluster/0:second")
    await until(asked.is_set, "it asks whose runs these are")
    for _ in range(10):
        await asyncio.sleep(0.01)
    assert ran == ["its run"]
    assert made.waiting == 1
    made.close()
