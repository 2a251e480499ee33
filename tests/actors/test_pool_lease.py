"""A pool sends nothing while its coordinator's lease is late, whatever it was about to send when the process was stopped."""

from __future__ import annotations

import asyncio
import time
from typing import Any

from agentraft_ray import Step
from agentraft_ray.actors.rpc.messages import (
    Answered,
    DefinitionMissing,
    Loaded,
    Reply,
    Returning,
    SessionChanged,
    StepRequest,
    decode,
    encode,
)
from agentraft_ray.actors.rpc.pool import Pool
from agentraft_ray.actors.rpc.server import ClientQueue
from agentraft_ray.actors.rpc.timings import Timings
from agentraft_ray.actors.worker import WorkerActor
from agentraft_ray.identity import OwnerToken
from agentraft_ray.pipeline import StepContext
from agentraft_ray.protocol.messages import Call, RunStep, StepReturned
from tests.actors.hosted import Client, compiled, worker
from tests.actors.local_cluster import until


class Worker:
    """A peer that answers everything at once; `unknown`: it must load the definition first, which takes until `loads` is set."""

    name = "worker"

    def __init__(self, *, unknown: bool = False) -> None:
        self.begun: list[int] = []
        self.loads = asyncio.Event()
        self.asked_to_load = False
        self._unknown = unknown

    async def call(self, method: str, *args: Any) -> Any:
        if method == "load":
            self.asked_to_load = True
            await self.loads.wait()
            self._unknown = False
            return encode(Loaded(b"it"))
        assert method == "exchange"
        replies: list[Reply] = []
        for work in decode(args[1], list[StepRequest]):
            if self._unknown:
                replies.append(DefinitionMissing(work.ticket))
            else:
                self.begun.append(work.ticket)
                replies.append(returned(work.ticket, b""))
        return encode(replies)


class Direct:
    """A real worker in this process as a peer."""

    name = "worker"

    def __init__(self, actor: WorkerActor) -> None:
        self._actor = actor

    async def call(self, method: str, *args: Any) -> Any:
        return await getattr(self._actor, method)(*args)


class Lease:
    late = False


def pool(peer: Worker, lease: Lease) -> tuple[Pool, list[Reply]]:
    replies: list[Reply] = []
    return Pool("client", [peer], lambda _: b"its text", replies.extend, lambda _: None, is_late=lambda: lease.late), replies


CALL = Call(OwnerToken(1, "owner"), 1)


def returned(ticket: int, data: bytes) -> Answered:
    return Answered(ticket, StepReturned(CALL, data))


def work(ticket: int) -> StepRequest:
    return StepRequest(ticket, b"it", "run", RunStep(CALL, 0, 0, 0, 0, None, None, False), None, ())


async def test_what_was_queued_when_the_lease_became_late_waits_until_it_is_fresh() -> None:
    peer, lease = Worker(), Lease()
    made, replies = pool(peer, lease)
    made.send(work(1))
    lease.late = True  # the process is stopped here, before its loop comes to send
    for _ in range(20):
        await asyncio.sleep(0)
    assert peer.begun == []
    assert made.cancel(1), "it was never sent, and can be called off"
    made.send(work(2))
    lease.late = False
    made.hold(False)
    await until(lambda: bool(replies), "a reply")
    assert peer.begun == [2]
    made.close()


async def test_what_waited_for_its_definition_is_not_sent_by_a_late_coordinator() -> None:
    peer, lease = Worker(unknown=True), Lease()
    made, replies = pool(peer, lease)
    made.send(work(1))
    await until(lambda: peer.asked_to_load, "it is loaded")
    lease.late = True
    peer.loads.set()
    await until(lambda: len(made.queue) == 1, "it is back in the queue")
    assert peer.begun == []
    lease.late = False
    made.hold(False)
    await until(lambda: bool(replies), "a reply")
    assert peer.begun == [1]
    made.close()


async def test_a_message_that_was_under_way_while_its_sender_was_stopped_is_handed_back() -> None:
    here = ClientQueue[str]("client")
    assert not here.is_old("", time.monotonic() - 1e6, 2.0), "the clocks of two machines differ by anything; the first message is believed"
    assert not here.is_old(here.session, time.monotonic() - 1e6 - 1.0, 2.0)
    assert here.is_old(here.session, time.monotonic() - 1e6 - 3.0, 2.0)
    assert not here.is_old(here.session, time.monotonic() - 1e6, 2.0)
    assert not here.is_old(here.session, 0.0, 0.0), "a sender that does not mind"
    assert here.is_old("another", time.monotonic() - 1e6, 2.0), "it was sent to an outbox that is gone"


async def test_a_worker_does_not_begin_what_an_old_message_asks_for() -> None:
    of = compiled([Step("a", lambda ctx: ctx.run_id)])
    here = Client(worker(of), of)
    await here.load()
    ask, now = here.work(), time.monotonic()
    await here.actor.exchange("client", encode([]), now, 2.0)
    replies = decode(await here.actor.exchange("client", encode([ask]), now - 3.0, 2.0), list[Reply | SessionChanged])
    assert replies[-1] == Returning(ask.ticket)


async def test_what_a_stopped_coordinator_had_sent_is_handed_back_when_others_have_resumed_its_runs() -> None:
    """The worker has forgotten it by then: whether its message is old cannot be seen from what came before."""
    ran: list[str] = []
    of = compiled([Step("a", lambda ctx: ran.append(ctx.run_id) or "done")])  # type: ignore[func-returns-value]
    here = Client(worker(of), of, "cluster/0:first")
    await here.load()
    assert isinstance(await here.ask(here.work(run_id="before")), StepReturned)
    late = here.work(run_id="after")
    session, sent_at = here.session, time.monotonic() - 15.0
    await here.actor.disown("cluster/0:", "cluster/1:heir")
    replies = decode(await here.actor.exchange(here.name, encode([late]), sent_at, 2.0, session), list[Reply | SessionChanged])
    assert isinstance(replies[0], SessionChanged)
    assert replies[1:] == [Returning(late.ticket)]
    assert ran == ["before"]
    here.session = replies[0].session
    assert isinstance(await here.ask(here.work(run_id="its own still")), StepReturned)


async def test_a_coordinator_that_was_replaced_while_it_was_well_asks_before_it_sends_again_what_a_worker_hands_back() -> None:
    """Nothing was stopped and no lease is late: only the worker's new session tells that there is a successor."""
    ran: list[str] = []
    gate = asyncio.Event()

    async def step(ctx: StepContext) -> str:
        ran.append(ctx.run_id)
        await gate.wait()
        return "done"

    of = compiled([Step("a", step)])
    actor, lease = worker(of, hold_s=0.05), Lease()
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
