"""Tests for the calls, costs and verdicts of panels, tiers and caches of model verifiers."""

from __future__ import annotations

import asyncio
import pickle
from dataclasses import replace
from datetime import date
from typing import Any

import pytest

from agentraft_ray.errors import ErrorType, InvalidConfig
from agentraft_ray.pipeline import Criticality, Step, Task
from agentraft_ray.taxonomy import (
    Allowance,
    Cost,
    FaultKind,
    VerdictKind,
    VerificationResult,
    VerifierFault,
)
from agentraft_ray.verifier import (
    CachedVerifier,
    CalibratedVerifier,
    CallableVerifier,
    QuorumVerifier,
    RulesVerifier,
    Spending,
    TieredVerifier,
    Verifier,
)
from tests.verifier.scripted_models import Model, judge, request, until, verdict_json

DOWN = VerifierFault(FaultKind.CONNECTION, "no route", "p:m")


def test_wrappers_implement_every_verifier_method() -> None:
    """A method that is added to `Verifier` must also be forwarded by these wrappers."""
    every = {name for name in vars(Verifier) if not name.startswith("_")}
    assert every - set(vars(CachedVerifier)) == set()
    assert every - set(vars(TieredVerifier)) == set()
    assert every - {*vars(CalibratedVerifier), *vars(CalibratedVerifier.__base__)} == set()
    assert CalibratedVerifier.__base__ is not Verifier
    assert every - set(vars(QuorumVerifier)) == {"verify_now", "second_opinion"}


# --- panels ---


async def test_panel_cancels_and_charges_pending_calls_once_vote_is_decided() -> None:
    slow = Model(gate=asyncio.Event())
    panel = QuorumVerifier(
        [judge(Model()), judge(Model(), name="dear"), judge(slow)], rule="k_of_n"
    )
    verdict = await panel.verify(request())
    assert (verdict.passed, slow.asked, slow.cancelled) == (True, 1, 1)
    assert (verdict.cost.usd, verdict.cost.usd_at_least) == (None, pytest.approx(1.21))
    assert verdict.cost.tokens > 2_020 + 400  # the cancelled call may have used its max_tokens


async def test_cancelled_member_is_charged_for_finished_windows() -> None:
    gate = asyncio.Event()

    class Stops(Model):
        async def __call__(self, system: str, user: str) -> Any:
            self.gate = gate if self.asked == 1 else None
            return await super().__call__(system, user)

    stopping = Stops()
    first, second = Model(gate=asyncio.Event()), Model(gate=asyncio.Event())
    windows = {"window_chars": 1_000, "window_overlap_chars": 0}
    panel = QuorumVerifier([judge(first), judge(second), judge(stopping, **windows)], rule="k_of_n")
    asked = asyncio.create_task(panel.verify(request("word " * 300)))
    await until(lambda: stopping.asked == 2)
    for model in (first, second):
        assert model.gate is not None
        model.gate.set()
    verdict = await asked
    assert (verdict.passed, stopping.cancelled, verdict.cost.usd) == (True, 1, None)
    assert verdict.cost.usd_at_least == pytest.approx(0.33)


async def test_failed_provider_does_not_count_as_a_vote() -> None:
    down = [judge(Model(DOWN), name=f"down{n}") for n in range(2)]
    two_of_three = QuorumVerifier([judge(Model()), judge(Model()), down[0]], rule="k_of_n")
    assert (await two_of_three.verify(request())).passed
    verdict = await QuorumVerifier([judge(Model()), *down], rule="k_of_n").verify(request())
    assert (verdict.passed, verdict.kind) == (False, VerdictKind.FAULT)
    assert verdict.failure is not None
    assert "down0" in verdict.reasoning


async def test_panel_stops_when_no_outcome_is_reachable() -> None:
    slow = Model(gate=asyncio.Event())
    panel = QuorumVerifier([judge(Model(DOWN)), judge(Model(DOWN)), judge(slow)], rule="k_of_n")
    async with asyncio.timeout(10):
        verdict = await panel.verify(request())
    assert (verdict.kind, slow.cancelled) == (VerdictKind.FAULT, 1)


async def test_panel_reports_prompt_version_and_shares_budget() -> None:
    members = [judge(Model()) for _ in range(3)]
    verdict = await QuorumVerifier(members, rule="k_of_n").verify(request())
    assert verdict.prompt == members[0].identity.partition("prompt=")[2].partition(",")[0]
    most = (await members[0]._billing.max_cost("x" * 3_000)).tokens
    models = [Model(), Model(), Model()]
    panel = QuorumVerifier([judge(model) for model in models], rule="k_of_n")
    verdict = await panel.verify(request(spending=Spending(Allowance(tokens=most))))
    assert (verdict.passed, verdict.short_of) == (False, "tokens")
    assert sum(model.asked for model in models) < 3


async def test_cancelled_custom_member_has_unknown_cost() -> None:
    gate = asyncio.Event()

    async def own(_: Any) -> bool:
        return await gate.wait()

    panel = QuorumVerifier([judge(Model()), judge(Model()), CallableVerifier(own)], rule="k_of_n")
    assert (await panel.verify(request())).cost.usd is None
    rules = QuorumVerifier([judge(Model()), RulesVerifier(), RulesVerifier()], rule="k_of_n")
    assert (await rules.verify(request())).passed


async def test_escalated_verdict_includes_cost_of_both_tiers() -> None:
    tiers = TieredVerifier(
        l2=judge(Model(verdict_json(confidence=0.6))),
        l3=judge(Model(verdict_json("GOAL_DRIFT")), name="dear"),
    )
    verdict = await tiers.verify(request())
    assert (verdict.error_type, verdict.verifier, verdict.cost.usd) == (
        ErrorType.GOAL_DRIFT,
        "llm-custom:dear",
        pytest.approx(1.21),
    )
    handed_on = await TieredVerifier(l2=judge(Model(DOWN)), l3=judge(Model())).verify(request())
    assert handed_on.passed
    closed = await TieredVerifier(l3=judge(Model(DOWN)), on_fault="l1").verify(
        request(criticality=Criticality.HIGH)
    )
    assert closed.kind is VerdictKind.FAULT


# --- caches ---


@pytest.mark.parametrize(
    "reply", [verdict_json(), verdict_json("GOAL_DRIFT", hint="re-read", blame="extract")]
)
async def test_cache_hit_is_marked_and_free(
    reply: str,
) -> None:
    model = Model(reply)
    cached = CachedVerifier(judge(model))
    first, again = await cached.verify(request()), await cached.verify(request())
    assert (model.asked, first.cached, again.cached, again.cost) == (1, False, True, Cost())
    assert replace(again, cached=False, cost=first.cost) == first
    assert not again.passed or again.to_dict()["cached"]


CHANGED: dict[str, Any] = {
    "output": {"output": "Rome is new."},
    "output type": {"output": {"n": 1.0}},
    "key order": {"output": {"b": 1, "a": 2}},
    "attempt": {"attempt": 1},
    "history": {"history": [("extract", {"people": 2_800_001})]},
    "history step name": {"history": [("extracted", {"people": 2_800_000})]},
    "longer history": {"history": [("extract", {"people": 2_800_000}), ("x", None)]},
    "task goal": {"task": Task("Describe towns", {"city": "Rome"}, id="t")},
    "inputs": {"task": Task("Describe cities", {"city": "Rom"}, id="t")},
    "task id": {"task": Task("Describe cities", {"city": "Rome"}, id="u")},
    "step": {"step": Step("draft2", print, goal="Write about Rome")},
    "step goal": {"step": Step("draft", print, goal="Write about Roma")},
    "criticality": {
        "step": Step("draft", print, goal="Write about Rome", criticality=Criticality.HIGH)
    },
    "version": {"step": Step("draft", print, goal="Write about Rome", version="2")},
}


@pytest.mark.parametrize("changed", CHANGED.values(), ids=CHANGED)
async def test_any_request_change_misses_the_cache(changed: dict[str, Any]) -> None:
    model = Model()
    cached = CachedVerifier(judge(model))
    for output in ("Rome is old.", {"n": 1}, {"a": 2, "b": 1}):
        await cached.verify(request(output))
    await cached.verify(replace(request(), **changed))
    assert model.asked == 4


async def test_cache_distinguishes_types_and_skips_unencodable_values() -> None:
    model = Model()
    cached = CachedVerifier(judge(model))
    outputs: list[Any] = [
        date(2026, 1, 2),
        "2026-01-02",
        {"at": date(2026, 1, 2)},
        {"at": "2026-01-02"},
        object(),
        "\ud800",
        object(),
    ]
    for output in outputs:
        await cached.verify(request(output))
    assert (model.asked, cached.remembered) == (7, 4)


async def test_cache_key_ignores_budget_and_deadline() -> None:
    model = Model()
    cached = CachedVerifier(judge(model))
    await cached.verify(request(deadline_s=5.0))
    await cached.verify(request(deadline_s=7.0, spending=Spending(Allowance(tokens=0))))
    assert model.asked == 1


async def test_faults_and_abstentions_are_not_cached() -> None:
    model = Model(DOWN, VerifierFault(FaultKind.REFUSED, "no"), "no verdict", verdict_json())
    cached = CachedVerifier(judge(model))
    kinds = [(await cached.verify(request())).kind for _ in range(5)]
    assert kinds == [
        VerdictKind.FAULT,
        VerdictKind.ABSTAIN,
        VerdictKind.FAULT,
        VerdictKind.PASS,
        VerdictKind.PASS,
    ]
    assert model.asked == 4
    broken = CachedVerifier(
        CallableVerifier(lambda _: VerificationResult(True, ErrorType.GOAL_DRIFT))
    )
    await broken.verify(request())
    assert broken.remembered == 0


async def test_cache_evicts_least_recently_used_verdict() -> None:
    model = Model()
    cached = CachedVerifier(judge(model), max_verdicts=2)
    for output in ("a", "b", "a", "c", "a", "b"):
        await cached.verify(request(output))
    assert (model.asked, cached.remembered) == (4, 2)
    with pytest.raises(InvalidConfig):
        CachedVerifier(judge(model), max_verdicts=0)


async def test_cache_across_runs_ignores_task_id() -> None:
    model = Model()
    cached = CachedVerifier(judge(model), across_runs=True)
    for task_id in ("a", "b"):
        await cached.verify(
            replace(request(), task=Task("Describe cities", {"city": "Rome"}, id=task_id))
        )
    assert model.asked == 1
    assert cached.identity != CachedVerifier(judge(model)).identity


async def test_long_history_bypasses_the_cache() -> None:
    model = Model()
    cached = CachedVerifier(judge(model))
    for _ in range(2):
        await cached.verify(replace(request(), history=[(f"s{n}", n) for n in range(257)]))
    assert (model.asked, cached.remembered) == (2, 0)


async def test_cache_contents_are_not_pickled() -> None:
    cached = CachedVerifier(RulesVerifier())
    await cached.verify(request())
    assert (cached.remembered, pickle.loads(pickle.dumps(cached)).remembered) == (1, 0)


async def test_panel_verdict_is_marked_cached_only_if_every_vote_was_cached() -> None:
    members = [CachedVerifier(judge(Model())) for _ in range(2)]
    panel = QuorumVerifier(members)
    first, again = await panel.verify(request()), await panel.verify(request())
    assert (first.cached, again.cached, again.cost.tokens, again.cost.usd) == (False, True, 0, 0.0)
    await members[0].verify(request("another"))
    assert not (await panel.verify(request("another"))).cached
