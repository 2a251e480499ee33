"""Verifiers that combine or wrap other verifiers: panels and per-step verifiers.

See `tiered` for `TieredVerifier`.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from typing import Any, Literal

from agentraft_ray._util.tracebacks import brief
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.taxonomy import (
    FREE,
    MAX_EVIDENCE,
    Cost,
    VerdictKind,
    VerificationResult,
    VerifierFault,
)
from agentraft_ray.verifier._combined import CombinedVerifier
from agentraft_ray.verifier.base import (
    PendingVerdict,
    Verifier,
    VerifyInput,
    ask,
    ask_now,
    fault,
    nonblocking,
    rest_of,
    settable,
    stop,
)
from agentraft_ray.verifier.schema import SchemaVerifier

__all__ = ["AllOf", "QuorumVerifier", "StepVerifier"]

# A panel combines several verifiers into one verdict with as few calls as possible.
#
# Safety comes from members that use different mechanisms, any of which may veto. Similar models
# make the same errors: in one measurement, nine models from seven families were worth about two
# votes.

Rule = Literal["veto", "k_of_n", "ahead_by"]


class QuorumVerifier(CombinedVerifier):
    """A panel that combines the verdicts of several verifiers by a voting rule.

    - ``rule="veto"``: Members run one at a time in the listed order, so list cheap ones first. The
      first rejection ends the vote. Passing takes `k` passes (default: all).
    - ``rule="k_of_n"``: Rule-based members run first, then all others concurrently. Passing takes
      `k` passes (default: a majority), and the output is rejected once rejections make that
      impossible. Remaining members are skipped or cancelled as soon as the outcome is decided.
    - ``rule="ahead_by"``: Members run one at a time until passes or rejections lead by `k`
      (default: 2), as in Wald's sequential test. List a verifier several times to let it vote
      several times.

    Faults and abstentions do not count as votes. If the vote is undecided, the result is a fault if
    the members that faulted could still produce a pass, and an abstention otherwise. A rejection
    has the most common error type among the rejecting members, with ties going to the earlier
    member, and takes its hint and blame from one such member, preferably one with blame.

    The cost is the sum over all members. If a call was cancelled, `usd` is None and `usd_at_least`
    holds the known part.

    Args:
        verifiers: The members.
        k: The number of passes, or the lead, that the rule requires.
        rule: The voting rule.
        name: The panel's name in verdicts.

    Raises:
        InvalidConfig: There are no members, the rule is unknown, or `k` is out of range.
    """

    def __init__(
        self,
        verifiers: Sequence[Verifier],
        *,
        k: int | None = None,
        rule: Rule = "veto",
        name: str = "quorum",
    ) -> None:
        self._members = tuple(verifiers)
        self._rule = rule
        self._name = name
        count = len(self._members)
        defaults = {"veto": count, "k_of_n": count // 2 + 1, "ahead_by": min(2, count)}
        if rule not in defaults:
            raise InvalidConfig(f"rule must be one of {', '.join(defaults)}, got {rule!r}.")
        self._k = defaults[rule] if k is None else k
        if not 1 <= self._k <= count:
            raise InvalidConfig(
                f"k must be from 1 to the number of verifiers ({count}), got {self._k}. A quorum "
                "needs at least one verifier."
            )

    @settable
    def name(self) -> str:
        """The verifier's name in verdicts."""
        return self._name

    @property
    def identity(self) -> str:
        """A string that identifies this verifier by its name and settings."""
        return (
            f"{self._name}({self._rule}, k={self._k}, "
            f"[{', '.join(member.identity for member in self._members)}])"
        )

    def _parts(self) -> Sequence[Verifier]:
        return self._members

    @nonblocking
    async def verify(self, request: VerifyInput) -> VerificationResult:
        """Collect the members' votes, and combine them by the voting rule."""
        if request.is_unexpectedly_empty and any(
            isinstance(member, SchemaVerifier) and member.allows_empty(request.output)
            for member in self._members
        ):
            request = replace(request, step=replace(request.step, may_be_empty=True))
        if self._rule == "k_of_n":
            votes, lost = await self._vote_concurrently(request)
        else:
            votes, lost = await self._vote_sequentially(request), FREE
        return self._verdict([votes[position] for position in sorted(votes)], lost)

    async def _vote_sequentially(self, request: VerifyInput) -> dict[int, VerificationResult]:
        started = time.monotonic()
        votes: dict[int, VerificationResult] = {}
        for position, member in enumerate(self._members):
            vote = ask_now(member, request)
            votes[position] = (
                vote if vote is not None else await ask(member, rest_of(request, started))
            )
            if self._is_settled(votes):
                break
        return votes

    async def _vote_concurrently(
        self, request: VerifyInput
    ) -> tuple[dict[int, VerificationResult], Cost]:
        """Collect votes concurrently until the outcome is decided.

        Return the votes and the cost of the members that were cancelled.
        """
        votes: dict[int, VerificationResult] = {}
        for position, member in enumerate(self._members):
            vote = ask_now(member, request)
            if vote is not None:
                votes[position] = vote
                if self._is_settled(votes):
                    return votes, FREE
        selected = {
            position: PendingVerdict(member, request)
            for position, member in enumerate(self._members)
            if position not in votes
        }
        pending = {entry.task for entry in selected.values()}
        try:
            while pending and not self._is_settled(votes):
                _, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
                votes |= {
                    position: entry.verdict
                    for position, entry in selected.items()
                    if entry.verdict is not None
                }
        finally:
            await stop(list(selected.values()))
        return votes, sum(
            (entry.cost() for position, entry in selected.items() if position not in votes), FREE
        )

    def _is_settled(self, votes: dict[int, VerificationResult]) -> bool:
        """Return whether further votes could no longer change the outcome."""
        passes, rejections, others = _tally(list(votes.values()))
        left = len(self._members) - len(votes)
        if self._rule == "veto":
            # Blame does not end the vote, because a later member may reject the output itself.
            is_wrong = any(it.kind is VerdictKind.REJECT and not it.blame for it in votes.values())
            return is_wrong or others > len(self._members) - self._k
        if self._rule == "k_of_n":
            # This many rejections make k passes impossible.
            against = len(self._members) - self._k + 1
            return (
                passes >= self._k
                or rejections >= against
                or (passes + left < self._k and rejections + left < against)
            )
        lead = abs(passes - rejections)
        return lead >= self._k or lead + left < self._k

    def _verdict(self, votes: list[VerificationResult], lost: Cost) -> VerificationResult:
        cost = sum((vote.cost for vote in votes), lost)
        passes, rejections, _ = _tally(votes)
        if self._passed(passes, rejections):
            passing = [vote for vote in votes if vote.kind is VerdictKind.PASS]
            return VerificationResult.ok(
                confidence=min(vote.confidence for vote in passing),
                reasoning=(
                    f"{len(passing)} of {len(self._members)} verifiers passed the "
                    f"output{_reasons(passing)}"
                ),
                verifier=self._deciders(passing),
                cost=cost,
                **_remarks(passing),
                **_versions(passing),
            )
        if self._rejected(passes, rejections):
            rejecting = [vote for vote in votes if vote.kind is VerdictKind.REJECT]
            if self._rule == "veto":
                rejecting = [vote for vote in rejecting if not vote.blame] or rejecting
            # The rejection is a fact if the factual rejections alone would decide the vote.
            is_fact = self._rejected(passes, sum(vote.is_fact for vote in rejecting))
            return replace(self._rejection(rejecting, cost), is_fact=is_fact)
        silent = [vote for vote in votes if vote.kind not in (VerdictKind.PASS, VerdictKind.REJECT)]
        against = [vote for vote in votes if vote.kind is not VerdictKind.PASS]
        reasoning = (
            f"{passes} verifiers passed and {rejections} rejected the output, but the "
            f"{self._rule} rule needs {self._k}{_reasons(against)}"
        )
        # Members that faulted may pass the output on a retry. Members that abstained will not,
        # which may be enough to prevent a pass.
        faults = sum(vote.kind is VerdictKind.FAULT for vote in silent)
        can_pass = faults and self._passed(
            passes + faults + len(self._members) - len(votes), rejections
        )
        answer = VerificationResult.fault if can_pass else VerificationResult.abstain
        short_of = next((vote.short_of for vote in silent if vote.short_of), "")
        return answer(
            reasoning,
            verifier=self._name,
            cost=cost,
            failure=_soonest(silent),
            short_of=short_of,
            **_remarks(against),
        )

    def _passed(self, passes: int, rejections: int) -> bool:
        if self._rule == "veto":
            return passes >= self._k and not rejections
        return passes - (rejections if self._rule == "ahead_by" else 0) >= self._k

    def _rejected(self, passes: int, rejections: int) -> bool:
        if self._rule == "veto":
            return rejections > 0
        if self._rule == "k_of_n":
            return rejections > len(self._members) - self._k
        return rejections - passes >= self._k

    def _rejection(self, rejecting: list[VerificationResult], cost: Cost) -> VerificationResult:
        classes = Counter(vote.error_type for vote in rejecting)
        most = max(classes.values())
        chosen = next(vote for vote in rejecting if classes[vote.error_type] == most)
        same = [vote for vote in rejecting if vote.error_type is chosen.error_type]
        evidence = [item for vote in same for item in vote.evidence]
        return replace(
            next((vote for vote in same if vote.blame), chosen),
            confidence=max(vote.confidence for vote in same),
            reasoning="; ".join(
                f"{vote.verifier}: {vote.error_type} {vote.reasoning}".strip() for vote in rejecting
            ),
            verifier=self._deciders(rejecting),
            evidence=tuple(evidence[:MAX_EVIDENCE]),
            cost=cost,
            **_versions(rejecting),
        )

    def _deciders(self, votes: list[VerificationResult]) -> str:
        """Return a name such as ``quorum:grounding+schema``, or a count for many members."""
        names = list(dict.fromkeys(vote.verifier for vote in votes))
        deciders = "+".join(names) if len(names) <= 3 else f"{len(votes)} of {len(self._members)}"
        return f"{self._name}:{deciders}"


def _reasons(votes: list[VerificationResult]) -> str:
    """Return the members' reasons in parentheses, to append to the panel's reason."""
    reasons = [f"{vote.verifier}: {vote.reasoning}" for vote in votes if vote.reasoning]
    return f" ({'; '.join(reasons)})" if reasons else ""


def _remarks(votes: list[VerificationResult]) -> dict[str, Any]:
    """Merge the members' hints and evidence for a reviewer or a retry."""
    hints = dict.fromkeys(vote.hint for vote in votes if vote.hint)
    return {
        "hint": " ".join(hints) or None,
        "evidence": tuple([item for vote in votes for item in vote.evidence][:MAX_EVIDENCE]),
    }


def _versions(votes: list[VerificationResult]) -> dict[str, Any]:
    """Merge the members' prompt versions, calibration versions and `cached` flags."""
    prompts = dict.fromkeys(vote.prompt for vote in votes if vote.prompt)
    calibrations = dict.fromkeys(vote.calibration for vote in votes if vote.calibration)
    return {
        "prompt": "+".join(prompts),
        "calibration": "+".join(calibrations),
        "cached": all(vote.cached for vote in votes),
    }


def _soonest(silent: list[VerificationResult]) -> VerifierFault | None:
    """Return the failure with the shortest retry delay, or None."""
    failures = [vote.failure for vote in silent if vote.failure is not None]
    return min(failures, key=lambda failure: failure.retry_after_s or 0.0, default=None)


class AllOf(QuorumVerifier):
    """A panel that passes an output only if every member passes it.

    Members run in the given order until one rejects without blame, so list cheap ones first.

    >>> from agentraft_ray.verifier import GroundingVerifier, RulesVerifier
    >>> AllOf(RulesVerifier(), GroundingVerifier()).name
    'all-of'
    """

    def __init__(self, *verifiers: Verifier, name: str = "all-of") -> None:
        super().__init__(verifiers, rule="veto", name=name)


def _tally(votes: list[VerificationResult]) -> tuple[int, int, int]:
    """Return the numbers of passes, rejections and other verdicts."""
    passes = sum(vote.kind is VerdictKind.PASS for vote in votes)
    rejections = sum(vote.kind is VerdictKind.REJECT for vote in votes)
    return passes, rejections, len(votes) - passes - rejections


_OWN = "step:"  # prefixes the name of a step's own verifier in verdicts
# The order of precedence when the two verifiers disagree.
_DECIDE = (VerdictKind.REJECT, VerdictKind.FAULT, VerdictKind.ABSTAIN, VerdictKind.PASS)

_Question = Callable[[int, VerifyInput], Awaitable[VerificationResult | None]]
"""Calls a verifier by index: 0 is the pipeline's verifier, and 1 is the step's own."""


class StepVerifier(CombinedVerifier):
    """A verifier that combines the pipeline's verifier with a step's own verifier.

    A cheap verifier runs first, and an expensive one is skipped if the cheap one rejects. Two
    verifiers of equal cost both run, so that the retry gets both hints. A verdict names the
    verifiers that gave it, as in ``rules-l1+step:schema``.

    Args:
        general: The pipeline's verifier.
        own: The step's verifier.
    """

    def __init__(self, general: Verifier, own: Verifier) -> None:
        self._both = (general, own)

    @settable
    def name(self) -> str:
        """The verifier's name in verdicts."""
        general, own = self._both
        return f"{general.name}+{_OWN}{own.name}"

    @property
    def identity(self) -> str:
        """A string that identifies this verifier by its name and settings."""
        general, own = self._both
        return f"{general.identity}+{_OWN}{own.identity}"

    def _parts(self) -> Sequence[Verifier]:
        return self._both

    @nonblocking
    async def verify(self, request: VerifyInput) -> VerificationResult:
        """Run the pipeline's verifier and the step's verifier, and merge the verdicts."""
        verdicts = await self._ask(request, self._verdict)
        return _joined([verdict for verdict in verdicts if verdict is not None])

    def verify_now(self, request: VerifyInput) -> VerificationResult | None:
        """Return the combined verdict if both verifiers respond immediately, or else None."""
        verdicts = []
        for number, verifier in enumerate(self._both):
            verdict = ask_now(verifier, request)
            if verdict is None:
                return None
            verdicts.append(_signed(number, verdict))
        return _joined(verdicts)

    async def second_opinion(
        self, request: VerifyInput, previous: str
    ) -> VerificationResult | None:
        """Get a second opinion from each verifier named in `previous`, and rerun any other.

        Args:
            request: The output and its context.
            previous: The verifier name in the first verdict.
        """
        general, _, own = previous.partition(_OWN)
        decided = (general.removesuffix("+") if own else general, own)

        async def opinion(number: int, selected: VerifyInput) -> VerificationResult | None:
            if not decided[number]:
                return await self._verdict(number, selected)
            verifier = self._both[number]
            try:
                return await verifier.second_opinion(selected, decided[number])
            except Exception as problem:  # noqa: BLE001 - a user's verifier may raise anything
                return fault(
                    problem,
                    f"{verifier.name} raised {brief(problem)}",
                    verifier.name,
                    selected.spending,
                )

        verdicts = await self._ask(request, opinion)
        return (
            None
            if None in verdicts
            else _joined([verdict for verdict in verdicts if verdict is not None])
        )

    async def _verdict(self, number: int, request: VerifyInput) -> VerificationResult | None:
        return await ask(self._both[number], request)

    async def _ask(
        self, request: VerifyInput, question: _Question
    ) -> list[VerificationResult | None]:
        """Call both verifiers, cheapest first, and stop once one does not pass the output.

        Verifiers of equal cost run concurrently.
        """
        started = time.monotonic()
        found: dict[int, VerificationResult | None] = {}
        for is_cheap in (True, False):
            selected = [
                number
                for number, verifier in enumerate(self._both)
                if verifier.is_cheap(request.step.criticality) is is_cheap
            ]
            verdicts = await asyncio.gather(
                *(question(number, rest_of(request, started)) for number in selected)
            )
            found |= {
                number: verdict and _signed(number, verdict)
                for number, verdict in zip(selected, verdicts, strict=True)
            }
            if any(verdict is None or not verdict.passed for verdict in found.values()):
                break
        return [found[number] for number in sorted(found)]


def _signed(number: int, verdict: VerificationResult) -> VerificationResult:
    return verdict.by(_OWN + verdict.verifier) if number else verdict


def _joined(verdicts: Sequence[VerificationResult]) -> VerificationResult:
    """Merge verdicts in order of precedence: rejection, fault, abstention, pass."""
    kind = next(kind for kind in _DECIDE if any(verdict.kind is kind for verdict in verdicts))
    deciding = [verdict for verdict in verdicts if verdict.kind is kind]
    # Only one step receives the hint, so a rejection without blame takes precedence.
    deciding = [verdict for verdict in deciding if verdict.blame is None] or deciding[:1]
    first, cost = deciding[0], sum((verdict.cost for verdict in verdicts), FREE)
    if len(deciding) == 1:
        return first if len(verdicts) == 1 else replace(first, cost=cost)
    return replace(
        first,
        confidence=min(verdict.confidence for verdict in deciding),
        hint=_text(" ", [verdict.hint for verdict in deciding]) or None,
        reasoning=_text(
            "; ",
            [
                verdict.reasoning and f"{verdict.verifier}: {verdict.reasoning}"
                for verdict in deciding
            ],
        ),
        verifier="+".join(verdict.verifier for verdict in deciding),
        evidence=tuple(item for verdict in deciding for item in verdict.evidence)[:MAX_EVIDENCE],
        cost=cost,
        prompt=_text("+", [verdict.prompt for verdict in deciding]),
        calibration=_text("+", [verdict.calibration for verdict in deciding]),
        failure=_last([verdict.failure for verdict in deciding if verdict.failure is not None]),
        cached=all(verdict.cached for verdict in deciding),
        short_of=next((verdict.short_of for verdict in deciding if verdict.short_of), ""),
        is_fact=any(verdict.is_fact for verdict in deciding),
    )


def _text(between: str, parts: Sequence[str | None]) -> str:
    return between.join(dict.fromkeys(part for part in parts if part))


def _last(failures: Sequence[VerifierFault]) -> VerifierFault | None:
    """Return the failure with the longest retry delay, since an earlier retry would fail."""
    return max(failures, key=lambda failure: failure.retry_after_s or 0.0, default=None)
