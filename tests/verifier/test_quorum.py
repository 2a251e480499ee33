"""Tests for the voting rules and early stopping of `QuorumVerifier`."""

import asyncio
import itertools

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from agentraft_ray.errors import ErrorType, InvalidConfig
from agentraft_ray.pipeline import Step, Task
from agentraft_ray.taxonomy import Cost, VerdictKind, VerificationResult
from agentraft_ray.verifier import AllOf, QuorumVerifier, Verifier, VerifyInput

REQUEST = VerifyInput(Task("t"), Step("s", print), "fine")
PASS, REJECT, ABSTAIN, FAULT = VerdictKind


class Member(Verifier):
    is_judge = True

    def __init__(self, name, kind=PASS, error_type=ErrorType.GOAL_DRIFT, blame=None, gate=None):
        self._name = name
        self.kind = kind
        self.error_type = error_type
        self.blame = blame
        self.gate = gate
        self.asked = 0
        self.cancelled = False

    @property
    def name(self):
        return self._name

    async def verify(self, request):
        self.asked += 1
        if self.gate is not None:
            try:
                await self.gate.wait()
            except asyncio.CancelledError:
                self.cancelled = True
                raise
        cost = Cost(3, 0.5, 0.25)
        if self.kind is FAULT:
            raise RuntimeError("down")
        if self.kind is ABSTAIN:
            return VerificationResult.abstain("who knows", cost=cost)
        if self.kind is PASS:
            return VerificationResult.ok(confidence=0.9, cost=cost)
        return VerificationResult.fail(
            self.error_type,
            hint=f"hint of {self.name}",
            evidence=(self.name,),
            blame=self.blame,
            cost=cost,
        )


class Rule(Member):
    """A rule-based member that responds immediately."""

    is_judge = False

    def verify_now(self, request):
        self.asked += 1
        if self.kind is FAULT:
            raise RuntimeError("down")
        return (
            VerificationResult.ok()
            if self.kind is PASS
            else VerificationResult.fail(self.error_type)
        )


def panel(*kinds):
    return [Member(f"m{position}", kind) for position, kind in enumerate(kinds)]


async def test_veto_skips_remaining_members():
    members = panel(PASS, REJECT, PASS)
    verdict = await AllOf(*members).verify(REQUEST)
    assert (verdict.kind, verdict.error_type, verdict.verifier) == (
        REJECT,
        ErrorType.GOAL_DRIFT,
        "all-of:m1",
    )
    assert [member.asked for member in members] == [1, 1, 0]
    assert (verdict.cost.tokens, verdict.cost.usd) == (6, 1.0)


@pytest.mark.parametrize(
    ("kinds", "outcome", "models"),
    [
        ((PASS, PASS), PASS, 0),
        ((REJECT, REJECT), REJECT, 0),
        ((PASS, REJECT), PASS, 1),
        ((FAULT, PASS), PASS, 1),
        ((FAULT, REJECT), FAULT, 1),
    ],
)
async def test_model_is_called_only_if_rules_do_not_decide(kinds, outcome, models):
    model, rules = (
        Member("model"),
        [Rule(f"rule{position}", kind) for position, kind in enumerate(kinds)],
    )
    verdict = await QuorumVerifier([model, *rules], rule="k_of_n", k=2).verify(REQUEST)
    assert (verdict.kind, model.asked) == (outcome, models)
    assert [rule.asked for rule in rules] == [1, 1]
    assert verdict.cost.tokens == 3 * models


async def test_rule_rejection_vetoes_and_exception_is_a_fault():
    assert (
        await AllOf(Rule("rule", REJECT), model := Member("model")).verify(REQUEST)
    ).verifier == "all-of:rule"
    assert not model.asked
    fault = await AllOf(Rule("rule", FAULT), Member("model")).verify(REQUEST)
    assert fault.kind is FAULT
    assert "rule raised RuntimeError: down" in fault.reasoning


async def test_veto_panel_needs_k_passes():
    assert (await AllOf(*panel(PASS, PASS, PASS)).verify(REQUEST)).passed
    assert (await AllOf(*panel(PASS, ABSTAIN, PASS)).verify(REQUEST)).kind is ABSTAIN
    assert (await AllOf(*panel(PASS, FAULT, PASS)).verify(REQUEST)).kind is FAULT
    two_of_three = QuorumVerifier(panel(PASS, ABSTAIN, PASS), k=2)
    assert (await two_of_three.verify(REQUEST)).passed
    assert (await QuorumVerifier(panel(PASS, ABSTAIN, REJECT), k=1).verify(REQUEST)).kind is REJECT


async def test_panel_abstains_if_retrying_failed_members_cannot_reach_quorum():
    """A retry of the failed member cannot reach the quorum, because the other abstained."""
    assert (
        await QuorumVerifier(panel(ABSTAIN, FAULT), rule="k_of_n", k=2).verify(REQUEST)
    ).kind is ABSTAIN
    assert (
        await QuorumVerifier(panel(ABSTAIN, FAULT), rule="k_of_n", k=1).verify(REQUEST)
    ).kind is FAULT


async def test_k_of_n_cancels_remaining_members_at_unknown_cost():
    gate = asyncio.Event()
    slow = Member("slow", gate=gate)
    verdict = await QuorumVerifier([*panel(PASS, PASS), slow], rule="k_of_n").verify(REQUEST)
    assert verdict.passed
    assert slow.cancelled
    assert verdict.cost.usd is None
    assert verdict.cost.tokens == 6


async def test_cancelling_a_panel_cancels_its_members():
    gate = asyncio.Event()
    members = [Member("a", gate=gate), Member("b", gate=gate)]
    asked = asyncio.create_task(QuorumVerifier(members, rule="k_of_n").verify(REQUEST))
    while not all(member.asked for member in members):
        await asyncio.sleep(0)
    asked.cancel()
    with pytest.raises(asyncio.CancelledError):
        await asked
    assert all(member.cancelled for member in members)


async def test_ahead_by_rule_stops_at_required_lead():
    members = panel(PASS, REJECT, PASS, PASS, PASS)
    verdict = await QuorumVerifier(members, k=2, rule="ahead_by").verify(REQUEST)
    assert verdict.passed
    assert [member.asked for member in members] == [1, 1, 1, 1, 0]
    assert (
        await QuorumVerifier(panel(REJECT, REJECT, PASS), k=2, rule="ahead_by").verify(REQUEST)
    ).kind is REJECT
    undecided = panel(PASS, REJECT, PASS)
    assert (await QuorumVerifier(undecided, k=2, rule="ahead_by").verify(REQUEST)).kind is ABSTAIN
    assert [member.asked for member in undecided] == [1, 1, 0]  # a lead of two is out of reach


async def test_rejection_uses_most_common_error_type():
    members = [
        Member("a", REJECT, ErrorType.INCOMPLETE),
        Member("b", REJECT, ErrorType.HALLUCINATION),
        Member("c", REJECT, ErrorType.HALLUCINATION),
    ]
    verdict = await QuorumVerifier(members, k=1, rule="k_of_n").verify(REQUEST)
    assert verdict.error_type is ErrorType.HALLUCINATION
    assert (verdict.hint, verdict.evidence, verdict.blame) == (
        "hint of a hint of b hint of c",
        ("a", "b", "c"),
        None,
    )
    tied = await QuorumVerifier(members[:2], k=1, rule="k_of_n").verify(REQUEST)
    assert tied.error_type is ErrorType.INCOMPLETE
    for member in members:
        member.blame = "extract"
        verdict = await QuorumVerifier(members, k=1, rule="k_of_n").verify(REQUEST)
        assert verdict.blame == ("extract" if member is members[-1] else None)


@pytest.mark.slow
@given(
    st.lists(st.sampled_from(list(VerdictKind)), min_size=1, max_size=5),
    st.integers(1, 5),
    st.sampled_from(["veto", "k_of_n", "ahead_by"]),
)
@settings(max_examples=80, deadline=None)
def test_panel_never_passes_without_enough_votes(kinds, k, rule):
    k = min(k, len(kinds))
    verdict = asyncio.run(QuorumVerifier(panel(*kinds), k=k, rule=rule).verify(REQUEST))
    passes, rejections = kinds.count(PASS), kinds.count(REJECT)
    if rule == "veto":
        settled_by_others = (
            any(kind in (ABSTAIN, FAULT) for kind in kinds)
            and len(kinds) - passes - rejections > len(kinds) - k
        )
        assert verdict.passed == (rejections == 0 and passes >= k)
        assert rejections == 0 or settled_by_others or verdict.kind is REJECT
    elif rule == "k_of_n":
        assert verdict.passed == (passes >= k)
        assert (verdict.kind is REJECT) == (rejections > len(kinds) - k)
    else:
        leads = list(itertools.accumulate((kind is PASS) - (kind is REJECT) for kind in kinds))
        first = next((lead for lead in leads if abs(lead) >= k), 0)
        assert verdict.passed == (first >= k)
        assert (verdict.kind is REJECT) == (first <= -k)


@given(st.permutations([PASS, PASS, REJECT, REJECT, FAULT]))
@settings(max_examples=30, deadline=None)
def test_k_of_n_outcome_is_independent_of_vote_order(kinds):
    assert (
        asyncio.run(QuorumVerifier(panel(*kinds), k=3, rule="k_of_n").verify(REQUEST)).kind is FAULT
    )


def test_invalid_quorum_settings_are_rejected():
    for verifiers, k, rule in (
        ([], None, "veto"),
        (panel(PASS), 2, "veto"),
        (panel(PASS), 0, "k_of_n"),
        (panel(PASS), 1, "most"),
    ):
        with pytest.raises(InvalidConfig):
            QuorumVerifier(verifiers, k=k, rule=rule)


def test_identity_depends_on_rule_and_members():
    members = panel(PASS, PASS, PASS)
    panels = [
        QuorumVerifier(members),
        QuorumVerifier(members, k=2),
        QuorumVerifier(members, rule="k_of_n"),
        QuorumVerifier(members[::-1]),
    ]
    assert len({item.identity for item in panels}) == 4
