"""Engine actors without vLLM: what is asked of one comes back, is taken back, outlives the loss of an engine; who starts which."""

from __future__ import annotations

import asyncio
import base64
from collections.abc import Callable, Sequence
from typing import Any

import pytest

from agentraft_ray.actors.rpc import names
from agentraft_ray.actors.rpc.messages import EngineState, Returning, Score, Scored, encode
from agentraft_ray.actors.rpc.peer import PeerLost
from agentraft_ray.actors.verifier import ClusterEngines
from agentraft_ray.actors.vllm import VLLMSettings, VLLMVerifierActor
from agentraft_ray.cluster._deployment import EngineActors, wanted_in
from agentraft_ray.errors import AgentRaftError, InvalidConfig
from agentraft_ray.taxonomy import FaultKind, VerifierFault
from agentraft_ray.verifier.vllm._process import EngineReady
from agentraft_ray.verifier.vllm._settings import EngineSettings, Scores
from tests.actors.channels import LocalChannel
from tests.actors.hosted import until
from tests.actors.local_cluster import QUICK
from tests.actors.scripted_peer import Scripted

SETTINGS = EngineSettings(model="/models/judge", digest="d1")
LOST = VerifierFault(FaultKind.SERVER_ERROR, "the engine of /models/judge is gone", "vllm")


class Engine:
    """In the place of an `EngineProcess`: answers when `answers` is set, and dies when it is asked to."""

    def __init__(self, settings: EngineSettings, on_death: Callable[[str], object]) -> None:
        self.on_death = on_death
        self.pid, self.failed_at = 4711, 0.0
        self.info: EngineReady | None = EngineReady("vllm-test-cpu", 7, 0.1)
        self.fault: VerifierFault | None = None
        self.answers, self.gone = asyncio.Event(), asyncio.Event()
        self.given_up: list[Sequence[str]] = []
        self.open = 0

    def die(self, why: str) -> None:
        self.on_death(why)
        self.fault = LOST
        self.gone.set()

    async def ready(self) -> EngineReady | VerifierFault:
        if self.info is None:
            await self.gone.wait()
        return self.fault or self.info

    async def score(self, texts: Sequence[str]) -> Scores | VerifierFault:
        self.open += 1
        try:
            await self.answers.wait()
        except asyncio.CancelledError:
            self.given_up.append(texts)
            raise
        finally:
            self.open -= 1
        return self.fault or Scores([[float(len(text))] for text in texts], len(texts), "vllm-test-cpu")

    def close(self) -> None:
        self.fault = LOST


class RestartingActor:
    """An actor that comes back when it has ended, as seen by its callers."""

    def __init__(self, name: str = "engine") -> None:
        self.name = name
        self.engines: list[Engine] = []
        self.calls: set[asyncio.Task[Any]] = set()
        self.begin()

    def begin(self) -> None:
        def start(*words: Any) -> Engine:
            self.engines.append(Engine(*words))
            return self.engines[-1]

        self.actor = VLLMVerifierActor(encode(VLLMSettings(SETTINGS)), leave=self.end, start=start)  # type: ignore[arg-type]

    def end(self, _: int) -> None:
        """What was asked is lost; Ray begins anew."""
        for call in self.calls:
            call.cancel()
        self.begin()

    async def call(self, method: str, *args: Any) -> Any:
        task = self._spawn(getattr(self.actor, method)(*args))
        await asyncio.wait([task])
        if task.cancelled():
            raise PeerLost("it ended", peer=self.name)
        return task.result()

    async def open_channel(self, receiver: Any, *args: Any) -> LocalChannel:
        actor = self.actor
        return LocalChannel().connect(receiver, LocalChannel(self._spawn, is_dead=lambda: self.actor is not actor), actor, args)

    def _spawn(self, work: Any) -> asyncio.Task[Any]:
        task = asyncio.ensure_future(work)
        self.calls.add(task)
        task.add_done_callback(self.calls.discard)
        return task


def engines_of(peer: RestartingActor) -> ClusterEngines:
    return ClusterEngines("client", "local", 1, lambda _: peer, QUICK)


async def test_texts_come_back_as_scores_through_one_engine_for_all() -> None:
    peer = RestartingActor()
    asked = engines_of(peer)
    many = [asyncio.create_task(asked.score(SETTINGS, ["x" * n])) for n in range(50)]
    await until(lambda: peer.engines and peer.engines[0].open == 50, "all are under way at once")
    peer.engines[0].answers.set()
    assert [one.probabilities for one in await asyncio.gather(*many)] == [[[float(n)]] for n in range(50)]
    assert len(peer.engines) == 1
    assert asked.wanted == (SETTINGS,)


async def test_what_is_given_up_is_taken_back_from_the_engine() -> None:
    peer = RestartingActor()
    asked = engines_of(peer)
    task = asyncio.create_task(asked.score(SETTINGS, ["long"]))
    await until(lambda: peer.engines and peer.engines[0].open, "it is under way")
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
    await until(lambda: peer.engines[0].given_up == [["long"]], "the engine is told")


async def test_a_request_that_was_given_up_and_comes_back_holds_up_no_other_one() -> None:
    peer = Scripted("engine", Score)
    asked = ClusterEngines("client", "local", 1, lambda _: peer, QUICK)
    given_up, other = (asyncio.create_task(asked.score(SETTINGS, ["text"])) for _ in range(2))
    await until(lambda: len(peer.got) == 2, "both are sent")
    given_up.cancel()
    await until(lambda: peer.cancelled, "the engine is told")
    peer.answer(Returning(peer.got[0]), Scored(peer.got[1], Scores([[1.0]], 1, "vllm-test-cpu")))
    async with asyncio.timeout(5):
        assert (await other).probabilities == [[1.0]]


async def test_an_engine_that_dies_takes_its_actor_along_and_the_next_one_answers() -> None:
    peer = RestartingActor()
    asked = engines_of(peer)
    task = asyncio.create_task(asked.score(SETTINGS, ["text"]))
    await until(lambda: peer.engines and peer.engines[0].open, "it is under way")
    first = peer.actor
    peer.engines[0].on_death("killed")
    assert peer.actor is not first
    await until(lambda: len(peer.engines) == 2, "a new engine")
    peer.engines[1].answers.set()
    assert (await task).probabilities == [[4.0]]


async def test_an_engine_that_dies_while_it_loads_says_why_to_who_waits_for_it(caplog: pytest.LogCaptureFixture) -> None:
    peer = RestartingActor()
    first = peer.actor
    await first.ready(1.0)
    (engine,) = peer.engines
    engine.info = None
    waiting = asyncio.create_task(first.ready(60.0))
    await asyncio.sleep(0)
    engine.die("its process ended (exit code -9)")
    assert await waiting == encode(EngineState("", LOST))
    assert peer.actor is first
    assert "the engine of /models/judge is gone: its process ended (exit code -9)" in caplog.text
    assert await first.ready(1.0) == encode(EngineState("vllm-test-cpu")), "who asks next gets a new engine"


async def test_an_engine_that_dies_while_it_loads_takes_its_actor_along_when_it_was_asked() -> None:
    peer = RestartingActor()
    asked = engines_of(peer)
    task = asyncio.create_task(asked.score(SETTINGS, ["text"]))
    await until(lambda: peer.engines and peer.engines[0].open, "it is asked")
    peer.engines[0].info = None
    peer.engines[0].die("killed")
    await until(lambda: len(peer.engines) == 2, "a new engine")
    peer.engines[1].answers.set()
    assert (await task).probabilities == [[4.0]]


async def test_a_text_that_kills_every_engine_is_not_sent_for_ever() -> None:
    peer = RestartingActor()
    task = asyncio.create_task(engines_of(peer).score(SETTINGS, ["deadly"]))
    for count in range(1, 4):
        await until(lambda count=count: len(peer.engines) == count and peer.engines[-1].open, f"engine {count} works on it")
        peer.engines[-1].on_death("killed")
    fault = await task
    assert isinstance(fault, VerifierFault)
    assert "3 engines were lost" in fault.message


async def test_an_actor_says_whether_its_engine_has_started_and_ends_it_in_good_order() -> None:
    peer = RestartingActor()
    assert await peer.actor.ready(1.0) == encode(EngineState("vllm-test-cpu"))
    engine = peer.engines[0]
    figures = await peer.actor.stats()
    assert (figures["model"], figures["engine"], figures["engine_pid"]) == ("/models/judge", "vllm-test-cpu", 4711)
    engine.info = None
    assert await peer.actor.ready(0.01) == encode(EngineState(""))  # it loads
    await peer.actor.shut_down()
    assert engine.fault is LOST


class ActorOperations:
    """See `EngineHands`: `says` is what an engine answers, by turns."""

    def __init__(self, *says: EngineState | None) -> None:
        self.says = [None if one is None else encode(one) for one in says]
        self.started: list[str] = []
        self.waits: list[float] = []
        self.stopped: list[str] = []
        self.told: dict[str, Any] = {}

    async def start_engine(self, name: str, settings: EngineSettings) -> None:
        self.started.append(name)

    async def engine_state(self, name: str, wait_s: float) -> bytes | None:
        self.waits.append(wait_s)
        return self.says.pop(0) if len(self.says) > 1 else self.says[0]

    async def figures(self, name: str) -> dict[str, Any]:
        return self.told

    async def stop_actor(self, name: str) -> None:
        self.stopped.append(name)


def deployed(operations: ActorOperations, count: int = 1) -> EngineActors:
    return EngineActors("local", ["verifier"], operations, count=count, sleep=lambda _: asyncio.sleep(0))


async def test_engines_are_started_once_and_waited_for() -> None:
    operations = ActorOperations(None, EngineState(""), EngineState("vllm-test-cpu"))
    of = deployed(operations, count=2)
    await of.make([SETTINGS])
    await of.make([SETTINGS])
    assert operations.started == [names.engine("local", SETTINGS.key, number) for number in range(2)] == of.names


async def test_an_actor_is_asked_often_enough_to_be_heard_before_its_time_is_up() -> None:
    operations = ActorOperations(EngineState(""), EngineState("vllm-test-cpu"))
    await deployed(operations).make([SETTINGS])
    assert max(operations.waits) < SETTINGS.startup_timeout_s / 10


async def test_an_engine_that_cannot_start_is_refused_and_stopped() -> None:
    operations = ActorOperations(EngineState("", VerifierFault(FaultKind.UNAVAILABLE, "the weights were cut short", "vllm")))
    with pytest.raises(InvalidConfig, match="no engine for the verifier: the weights were cut short"):
        await deployed(operations).make([SETTINGS])
    assert operations.stopped == operations.started


@pytest.mark.parametrize(("says", "why"), [(None, "may lack the CPUs or GPUs"), (EngineState(""), "is still loading")])
async def test_an_engine_that_does_not_come_in_time_says_what_it_lacks(says: EngineState | None, why: str) -> None:
    with pytest.raises(InvalidConfig, match=why):
        await deployed(ActorOperations(says)).make([EngineSettings(model="/models/judge", startup_timeout_s=0.05)])


async def test_an_engine_that_a_verifier_turns_out_to_ask_is_started() -> None:
    operations = ActorOperations(EngineState("vllm-test-cpu"))
    of = deployed(operations)
    operations.told = {"engines_wanted": base64.b64encode(encode([SETTINGS])).decode()}
    await of.look()
    await of.look()
    assert operations.started == of.names
    assert wanted_in({"engines_wanted": "not in base64!"}) == []


async def test_a_round_that_fails_is_followed_by_the_next_one() -> None:
    operations = ActorOperations(EngineState("vllm-test-cpu"))
    failures = [AgentRaftError("the verifier failed in stats")]

    async def figures(name: str) -> dict[str, Any]:
        if failures:
            raise failures.pop()
        return {"engines_wanted": base64.b64encode(encode([SETTINGS])).decode()}

    operations.figures = figures  # type: ignore[method-assign]
    task = asyncio.create_task(deployed(operations).run())
    await until(lambda: operations.started or task.done(), "the engine is started")
    task.cancel()
    await asyncio.wait([task])
    assert task.cancelled()
    assert operations.started
