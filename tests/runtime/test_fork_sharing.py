"""What a fork shares with its origin: whatever has not changed and does not need the step that it
begins at; and the keys.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable
from random import Random
from typing import Any

import pytest

from agentraft_ray import (
    Coordinator,
    ErrorType,
    InMemoryCheckpointStore,
    Pipeline,
    Step,
    StepContext,
    Task,
    VerificationResult,
    VerifyInput,
    wrap,
)
from agentraft_ray.client import Client
from agentraft_ray.errors import FingerprintMismatch
from agentraft_ray.verifier import CallableVerifier

pytestmark = pytest.mark.usefixtures("fast_polling", "short_drain")

GRAPH = {
    "read": (),
    "left": ("read",),
    "right": ("read",),
    "more": ("right",),
    "join": ("left", "more"),
}


class Graph:
    """Pipelines of named steps that note who ran, on one store. `last` is the step that commits
    after all that do not need it.
    """

    def __init__(self, last: str = "") -> None:
        self.calls: list[str] = []
        self.keys: list[str] = []
        self.last = last
        self.store = InMemoryCheckpointStore()

    def coordinator(
        self, graph: dict[str, tuple[str, ...]] | None = None, **versions: str
    ) -> Coordinator:
        graph = graph or GRAPH
        done = {name: asyncio.Event() for name in graph}

        async def work(ctx: StepContext) -> str:
            self.calls.append(ctx.step_name)
            self.keys.append(ctx.idempotency_key)
            if ctx.step_name == self.last:
                await asyncio.gather(
                    *(done[name].wait() for name in ("left", "right") if name != self.last)
                )
            done[ctx.step_name].set()
            return f"{ctx.step_name}({','.join(sorted(ctx.outputs))})"

        steps = [
            Step(name, work, after=after, version=versions.get(name, ""))
            for name, after in graph.items()
        ]
        return wrap(
            Pipeline(steps, "graph"), store=self.store, verifier=CallableVerifier(_doubts, "v")
        )

    async def forked(self, coordinator: Coordinator, step: str, **options: Any) -> list[str]:
        """The steps that a fork at `step` runs."""
        self.calls.clear()
        self.last = ""
        result = await coordinator.resume(await coordinator.fork("r", step, **options))
        assert result.success, result.error
        return sorted(self.calls)


def _doubts(request: VerifyInput) -> VerificationResult:
    """Rejects the first attempt at "left", so that branches have a history."""
    is_bad = (
        request.step.name == "left"
        and request.attempt == 0
        and request.task.inputs.get("doubt", False)
    )
    return (
        VerificationResult.fail(ErrorType.GOAL_DRIFT, is_fact=True)
        if is_bad
        else VerificationResult.ok()
    )


@pytest.mark.parametrize("last", ["", "left", "right"])
@pytest.mark.parametrize(
    ("step", "runs"),
    [
        ("left", ["join", "left"]),
        ("right", ["join", "more", "right"]),
        ("more", ["join", "more"]),
        ("join", ["join"]),
    ],
)
async def test_other_branches_are_kept_whenever_they_were_committed(
    last: str, step: str, runs: list[str]
) -> None:
    scene = Graph(last)
    coordinator = scene.coordinator()
    assert (await coordinator.run(Task("t", id="r"))).success
    assert await scene.forked(coordinator, step) == runs


async def test_a_branch_is_kept_with_the_attempts_that_led_to_it() -> None:
    store = InMemoryCheckpointStore()
    calls: list[tuple[str, int]] = []
    right_began = asyncio.Event()

    async def work(ctx: StepContext) -> str:
        calls.append((ctx.step_name, ctx.attempt))
        if ctx.step_name == "right":
            right_began.set()
        elif ctx.step_name == "left":
            await right_began.wait()
        return f"{ctx.step_name} {ctx.attempt}"

    steps = [
        Step("right", work, after=()),
        Step("left", work, after=()),
        Step("join", work, after=("left", "right")),
    ]
    coordinator = wrap(Pipeline(steps), store=store, verifier=CallableVerifier(_doubts, "v"))
    await coordinator.run(Task("t", {"doubt": True}, id="r"))
    calls.clear()
    result = await coordinator.resume(await coordinator.fork("r", "right", new_id="f"))
    assert (calls, [step.output for step in result.steps]) == (
        [("right", 0), ("join", 0)],
        ["right 0", "left 1", "join 0"],
    )
    assert (await Client(store).audit("f")).is_sound


CHANGES: dict[str, tuple[dict[str, Any], str, list[str]]] = {
    "a step more, before all others": ({"new": (), **GRAPH}, "new", ["new"]),
    "a step more, in a branch": (
        {**GRAPH, "check": ("more",), "join": ("left", "check")},
        "check",
        ["check", "join"],
    ),
    "a step less": (
        {
            name: after
            for name, after in {**GRAPH, "join": ("left", "right")}.items()
            if name != "more"
        },
        "join",
        ["join"],
    ),
    "another order": (dict(sorted(GRAPH.items())), "more", ["join", "more"]),
}


@pytest.mark.parametrize(("graph", "step", "runs"), CHANGES.values(), ids=CHANGES)
async def test_steps_go_by_their_names_in_a_new_pipeline(
    graph: dict[str, Any], step: str, runs: list[str]
) -> None:
    scene = Graph("left")
    await scene.coordinator().run(Task("t", id="r"))
    assert await scene.forked(scene.coordinator(graph), step) == runs


async def test_another_branch_that_has_changed_runs_again_and_one_before_the_step_is_refused() -> (
    None
):
    scene = Graph()
    await scene.coordinator().run(Task("t", id="r"))
    changed = scene.coordinator(right="2")
    assert await scene.forked(changed, "left") == ["join", "left", "more", "right"]
    with pytest.raises(FingerprintMismatch, match="'right', which the fork would keep, differs"):
        await changed.fork("r", "more")


async def test_forks_have_the_keys_of_the_first_run_unless_they_are_to_have_new_ones() -> None:
    scene = Graph()
    coordinator = scene.coordinator({"pay": ()})
    await coordinator.run(Task("t", id="r"))
    first = await coordinator.fork("r", "pay")
    second = await coordinator.fork(first, "pay")
    own = await coordinator.fork(second, "pay", new_keys=True)
    of_own = await coordinator.fork(own, "pay")
    for run_id in (first, second, own, of_own):
        assert (await coordinator.resume(run_id)).success
    assert [len(list(same)) for _, same in itertools.groupby(scene.keys)] == [3, 2]


async def test_a_run_that_was_tried_again_is_forked_behind_its_first_end() -> None:
    is_broken = [True]

    def work(ctx: StepContext) -> str:
        if ctx.step_name == "b" and is_broken[0]:
            raise ValueError("broken")
        return ctx.step_name

    steps: list[Step | Callable[..., Any]] = [Step(name, work) for name in "abc"]
    coordinator = wrap(Pipeline(steps), store="memory", verifier=CallableVerifier(_doubts, "v"))
    assert (await coordinator.run(Task("t", id="r"))).status == "failed"
    is_broken[0] = False
    assert (await coordinator.retry("r")).success
    is_broken[0] = True  # what is kept does not run
    assert (await coordinator.resume(await coordinator.fork("r", "c"))).success


@pytest.mark.parametrize("seed", range(40))
async def test_a_fork_of_any_graph_runs_its_step_and_what_needs_it_and_no_other(seed: int) -> None:
    """Also behind failures. Where earlier steps were blamed, it may run more, but always to the
    end.
    """
    rng = Random(seed)
    names = [f"s{number}" for number in range(rng.randint(2, 7))]
    graph = {
        name: tuple(rng.sample(names[:at], rng.randint(0, min(2, at))))
        for at, name in enumerate(names)
    }
    fails = {name for name in names if rng.random() < 0.3}
    blames = {
        name: rng.choice(after)
        for name, after in graph.items()
        if after and rng.random() < 0.2 * (seed % 2)
    }
    calls: list[str] = []
    is_first = [True]

    async def work(ctx: StepContext) -> int:
        calls.append(ctx.step_name)
        for _ in range(rng.randint(0, 5)):  # so that branches commit in any order
            await asyncio.sleep(0)
        if is_first[0] and ctx.step_name in fails and not ctx.attempt:
            raise ValueError("not at first")
        return ctx.lineage

    def judge(request: VerifyInput) -> VerificationResult:
        is_bad = is_first[0] and (
            request.is_suspect or (request.step.name in blames and not request.output)
        )
        return (
            VerificationResult.fail(ErrorType.CONTRADICTION, blame=blames.get(request.step.name))
            if is_bad
            else VerificationResult.ok()
        )

    store, steps = (
        InMemoryCheckpointStore(),
        [Step(name, work, after=after) for name, after in graph.items()],
    )
    coordinator = wrap(
        Pipeline(steps), store=store, verifier=CallableVerifier(judge, "v"), max_retries=6
    )
    await coordinator.run(Task("t", id="r"))
    is_first[0] = False
    for name in names:
        calls.clear()
        fork = await coordinator.fork("r", name)
        result = await coordinator.resume(fork)
        needs_it = {name}
        needs_it |= {
            other
            for other in names
            if needs_it.intersection(graph[other]) and not needs_it.add(other)
        }
        assert (result.status, len(calls)) == ("succeeded", len(set(calls))), result.error
        assert needs_it <= set(calls)
        assert blames or needs_it == set(calls)
        assert (await Client(store).audit(fork)).is_sound
