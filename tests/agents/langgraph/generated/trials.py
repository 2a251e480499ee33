"""Comparisons of a generated graph with checked nodes and the same graph in LangGraph."""

import asyncio
import itertools
import os
import random
from collections import Counter
from contextlib import suppress

import pytest
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.types import Command
from openai import AsyncOpenAI

from agentraft_ray import (
    InMemoryCheckpointStore,
    NonRetryableError,
    OutputRejected,
    Step,
    Task,
    wrap,
)
from agentraft_ray.agents import Node, current_step, langgraph
from agentraft_ray.client import Decision
from agentraft_ray.testing import interrupt_at_call
from agentraft_ray.testing.model_server import Reply
from tests.agents.langgraph.generated.graphs import ANSWER, Generator, describe, digest

HINT = "Avoid that word."
SCENARIOS = ("kill", "release", "rejection", "blame", "edit")
OMITTED = {"blame": ("store",)}  # A rollback does not undo writes to the store.
# The places at which a row stands when its checks are edited, apart from its interrupts.
STOPS = ("end", "start of node", "update", "output", "failure", "kill")
# LangChain warns about the runtime of a Pydantic state. As an error, that would fail the tool.
allows_warning = pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")


def list_seeds(default):
    """Return the seeds in AGENTRAFT_GRAPH_SEEDS, such as "100-199", or else `default`."""
    first, _, last = os.environ.get("AGENTRAFT_GRAPH_SEEDS", "").partition("-")
    return range(int(first), int(last or first) + 1) if first else default


class Script:
    """A model that replies with a digest of its request. One node errs until it has a hint."""

    def __init__(self):
        self.faulty = ""
        self.requests = Counter()
        self.hinted = Counter()

    def __call__(self, request):
        key, text = (message["content"] for message in request.body["messages"][:2])
        text = text.partition("\n")[0]
        is_hinted = HINT in str(request.body)
        (self.hinted if is_hinted else self.requests)[key, text] += 1
        is_wrong = key == self.faulty and not is_hinted
        return Reply(text="wrong " * is_wrong + digest([key, text]))


async def ask(client, key, text):
    messages = [{"role": "system", "content": key}, {"role": "user", "content": text}]
    reply = await client.chat.completions.create(model="m", messages=messages)
    return reply.choices[0].message.content


async def ask_on_cluster(key, text):
    async with AsyncOpenAI(base_url=current_step().task.inputs["url"], api_key="unused") as client:
        return await ask(client, key, text)


def passes(output) -> bool:
    return isinstance(output, dict)


def also_passes(output) -> bool:
    return output is not None


def is_right(output) -> bool:
    """Avoid that word."""
    return "wrong" not in str(output)


def blames(key):
    def follows_right_notes(state) -> bool:
        if any(note.startswith(f"{key} wrong") for note in state["notes"]):
            raise OutputRejected(HINT, blame=key)
        return True

    return follows_right_notes


def is_inside(key, outer):
    return key.startswith(f"{outer}/")


class Stopper:
    """The source of one failure at the end of a graph, or of one model call that never starts."""

    def __init__(self, ask_model):
        self._ask = ask_model
        self._state = {"calls": 0, "fails": False}  # Versions ignore mutable values.
        self.has_blocked = asyncio.Event()

    def arm(self, **state):
        self._state |= state

    async def ask(self, key, text):
        self._state["calls"] -= 1
        if not self._state["calls"]:
            self.has_blocked.set()
            await asyncio.Future()
        return await self._ask(key, text)

    def describe(self, state):
        if self._state["fails"]:
            self.arm(fails=False)
            raise NonRetryableError("The graph has failed once.")
        return describe(state)


class Trial:
    """One seed's graph, scenario and checks.

    Attributes:
        faulty: The key of the node whose model errs, or "".
        stop: One of `STOPS`, or "" if no check is edited.
    """

    def __init__(self, seed, ask_model, scenarios=SCENARIOS, without=()):
        self.scenario = scenarios[seed % len(scenarios)]
        self.random = random.Random(f"checks {seed}")
        self.stop = STOPS[seed // len(scenarios) % len(STOPS)] if self.scenario == "edit" else ""
        self.stopper = Stopper(ask_model)
        self._arguments = (
            seed,
            self.stopper.ask if self.stop else ask_model,
            (*without, *OMITTED.get(self.scenario, ())),
        )
        generator = self.generate()
        self.features = generator.features
        self.faulty = ""
        required = {}
        if self.scenario == "blame" and generator.neighbours:
            self.faulty, accuser = self.random.choice(generator.neighbours)
            required = {self.faulty: None, accuser: blames(self.faulty)}
        elif self.scenario in ("blame", "rejection") and generator.writers:
            self.scenario = "rejection"
            self.faulty = self.random.choice(generator.writers)
            required = {self.faulty: is_right}
        elif self.scenario in ("release", "edit"):
            required = {generator.keys[0]: passes}  # That is the last node to run.
        self.last = generator.keys[0]
        self.checks = self._choose_checks(generator.keys, required)

    def _choose_checks(self, keys, required):
        rate = self.random.choice([0, 0.5, 0.5, 1])
        checks = dict(required)
        for key in self.random.sample(keys, len(keys)):
            overlaps = any(is_inside(key, other) or is_inside(other, key) for other in checks)
            if key not in checks and not overlaps and self.random.random() < rate:
                checks[key] = self.random.choice([None, passes, passes, Node(acts="declared")])
        return checks

    def generate(self, **options):
        return Generator(*self._arguments, **options)

    def build_step(self, checks, generator=None):
        generator = generator or self.generate()
        agent = langgraph(
            generator.compile(),
            prompt=lambda _: generator.create_input(),
            output=self.stopper.describe if self.stop else describe,
            checks=checks,
        )
        return Step("graph", agent, needs_approval=self.stop == "output")

    async def run_bare(self, script):
        """Return LangGraph's final state, the items in its store, and the model's requests."""
        # A checkpoint loses changes in place, so such a graph receives its answers at once.
        is_saved = "interrupts" in self.features and "changes in place" not in self.features
        generator = self.generate() if is_saved else self.generate(ask_human=lambda _: ANSWER)
        graph = generator.compile(checkpointer=InMemorySaver() if is_saved else None)
        config = {"configurable": {"thread_id": "bare"}}
        script.faulty = ""
        final = await graph.ainvoke(generator.create_input(), config)
        while "__interrupt__" in final:
            answers = {interrupt.id: ANSWER for interrupt in final["__interrupt__"]}
            final = await graph.ainvoke(Command(resume=answers), config)
        # LangGraph repeats the request before an interrupt.
        requests = Counter(set(script.requests))
        script.requests.clear()
        script.faulty = self.faulty
        return describe(final), list_items(generator), requests

    def compare_requests(self, script, expected):
        """Assert that the model has received LangGraph's requests, and no needless others."""
        if "kill" in (self.scenario, self.stop) and "parallel" in self.features:
            assert script.requests.keys() == expected.keys()  # A call in flight is lost.
        elif self.scenario != "blame":
            assert script.requests == expected
        else:
            assert script.requests >= expected
            assert script.requests.total() <= (1 + script.hinted.total()) * expected.total()
        faulty = Counter(request for request in expected if request[0] == self.faulty)
        assert script.hinted == faulty
        assert all(script.requests[request] == 1 for request in faulty)


def list_items(generator):
    return [(item.key, item.value) for item in generator.store.search(("memo",), limit=99)]


async def finish(coordinator, result):
    """Answer the questions of a run, and return its result once it has none."""
    for _ in range(100):
        waits = await coordinator.client.waits(result.task_id) if result.status == "waiting" else []
        if not (questions := [wait for wait in waits if wait.about == "question"]):
            return result
        await coordinator.answer(questions[0].run_id, ANSWER, question=questions[0].id, by="ann")
        result = await coordinator.resume(result.task_id)
    raise AssertionError("the run keeps asking")


def read_output(result):
    assert result.success, f"the run is {result.status}: {result.error or result.waits}"
    return result.output


async def run_once(trial, generator):
    async with wrap(trial.build_step(trial.checks, generator), store="memory") as coordinator:
        return read_output(await finish(coordinator, await coordinator.run(Task("Go", id="r"))))


async def run_with_kill(trial, generator, script, calls):
    def start(store):
        return wrap(trial.build_step(trial.checks, generator), store=store)

    call = trial.random.randint(1, 2 * calls + 1)
    while True:
        with suppress(ValueError):  # The run has fewer calls.
            run = await interrupt_at_call(start, Task("Go", id="r"), call, answer=lambda _: ANSWER)
            return read_output(run.result)
        assert call > 1
        call //= 2
        script.requests.clear()
        for key, _ in list_items(generator):
            generator.store.delete(("memo",), key)


async def run_with_release(trial, generator):
    """Stop before the last node, and continue under a release that lists further nodes."""
    store = InMemoryCheckpointStore()
    stop = {trial.last: Node(approve_before=True)}
    earlier = {key: check for key, check in trial.checks.items() if trial.random.random() < 0.5}
    async with wrap(trial.build_step(earlier | stop, generator), store=store) as coordinator:
        result = await finish(coordinator, await coordinator.run(Task("Go", id="r")))
    async with wrap(trial.build_step(trial.checks | stop, generator), store=store) as coordinator:
        await coordinator.accept(*result.waits[0].children[-1], by="ann")
        return read_output(await finish(coordinator, await coordinator.resume("r")))


async def run_until_stop(trial, batch):
    running = asyncio.create_task(batch.run())
    blocked = asyncio.create_task(trial.stopper.has_blocked.wait())
    await asyncio.wait([running, blocked], return_when=asyncio.FIRST_COMPLETED)
    running.cancel()
    blocked.cancel()
    with suppress(asyncio.CancelledError):
        await running
    trial.stopper.arm(calls=0)


async def run_with_edited_checks(trial, generator, calls):
    """Edit the checks at each stop of a row, before and after the decision, and at its end."""
    store = InMemoryCheckpointStore()
    trial.stopper.arm(
        calls=trial.random.randint(1, calls + 1) if trial.stop == "kill" else 0,
        fails=trial.stop == "failure",
    )
    gates = {
        "approve_before": trial.stop == "start of node",
        "needs_approval": trial.stop == "update",
    }
    outputs = []
    for number, check in zip(range(40), itertools.cycle([passes, also_passes]), strict=False):
        checks = {key: check if it is passes else it for key, it in trial.checks.items()}
        checks[trial.last] = Node(check, **gates)
        async with wrap(trial.build_step(checks, generator), store=store) as coordinator:
            batch = coordinator.batch([{"goal": "Go"}], name="rows", max_failure_rate=1).aio
            if number:
                await batch.retry(stale=not await batch.rows(status="failed"))
            else:
                await run_until_stop(trial, batch)
            [row] = await batch.rows()
            assert row.status != "failed" or "has failed once" in row.reason, row.reason
            assert not await batch.rows(stale=True)
            if row.status == "succeeded":
                outputs.append(row.output)
            elif row.status == "waiting" and number:
                wait = (await coordinator.client.waits(row.run_id))[0]
                decision = ("answer", ANSWER) if wait.about == "question" else ("accept",)
                await coordinator.client.decide(Decision(wait.run_id, wait.id, *decision))
                if wait.about == "running":  # A fork does not inherit the approval of a start.
                    await batch.run()
        if len(outputs) == 2:
            break
    assert outputs == [outputs[0]] * 2
    return outputs[0]
