"""Verifiers that combine or wrap other verifiers: panels and per-step verifiers.

See `tiered` for `TieredVerifier`.
"""

import asyncio
import time
from collections.abc import Iterable, Sequence, Set
from dataclasses import replace
from typing import Literal

from agentraft_ray._util.tracebacks import brief
from agentraft_ray._util.verdicts import describe_findings, merge_verdicts, plain_name
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.pipeline._operations import VerifierLike
from agentraft_ray.taxonomy import FREE, Cost, VerdictKind, VerificationResult, VerifierFault
from agentraft_ray.verifier._base import Verifier, VerifyInput, fault, nonblocking, settable
from agentraft_ray.verifier._calling import (
    PendingVerdict,
    ask,
    ask_now,
    attribute_verdict,
    stop,
    with_remaining_time,
)
from agentraft_ray.verifier._checks import FunctionCheck
from agentraft_ray.verifier._combined import CombinedVerifier, member_id
from agentraft_ray.verifier.schema import SchemaVerifier

__all__ = [
    "AllOf",
    "QuorumVerifier",
]

# A panel combines several verifiers into one verdict with as few calls as possible.
#
# Safety comes from members that use different mechanisms, any of which may veto. Similar models
# make the same errors: in one measurement, nine models from seven families were worth about two
# votes.

Rule = Literal["veto", "k_of_n", "ahead_by"]
_MAX_NAMES = 3


def as_verifier(given: object, subject: str = "verifier") -> Verifier:
    """Return a verifier, a function or a list of them as one verifier, or raise InvalidConfig."""
    if isinstance(given, Verifier):
        return given
    if isinstance(given, list | tuple) and given:
        members = [as_verifier(member, subject) for member in given]
        return AllOf(*members) if len(members) > 1 else members[0]
    if isinstance(given, type):
        raise InvalidConfig(
            f"{subject} must be a Verifier instance or a function, got the class {given.__name__}."
            + (f" Use {given.__name__}()." if issubclass(given, Verifier) else "")
        )
    if not callable(given):
        raise InvalidConfig(
            f"{subject} must be a Verifier, a function or a non-empty list of them, got "
            f"{type(given).__name__}."
        )
    return FunctionCheck(given)


async def ask_all(
    members: Sequence[Verifier],
    request: VerifyInput,
    *,
    spare: int = 0,
    is_concurrent: bool = False,
) -> dict[int, VerificationResult]:
    """Run all checks, and then the judges for as long as the output can still pass.

    Args:
        members: The verifiers, each of which may reject the output.
        request: The output and its context.
        spare: The number of members that may abstain or fail.
        is_concurrent: Whether the judges run together.

    Returns:
        The verdicts by position. A verdict that has ended the round lists the skipped judges.
    """
    started = time.monotonic()
    votes = dict[int, VerificationResult]()
    judges = [position for position, member in enumerate(members) if member.is_judge]
    for position, member in enumerate(members):
        if position not in judges:
            votes[position] = await _ask_member(member, with_remaining_time(request, started))
    while judges:
        _, rejections, others = _tally(list(votes.values()))
        if rejections or others > spare:
            position, vote = next((at, it) for at, it in votes.items() if not it.passed)
            skipped = [member_id(members[at]) for at in judges]
            votes[position] = replace(vote, skipped=(*vote.skipped, *skipped))
            break
        due, judges = (judges, []) if is_concurrent else (judges[:1], judges[1:])
        calls = (_ask_member(members[at], with_remaining_time(request, started)) for at in due)
        votes.update(zip(due, await asyncio.gather(*calls), strict=True))
    return votes


async def _ask_member(member: Verifier, request: VerifyInput) -> VerificationResult:
    return ask_now(member, request) or await ask(member, request)


class QuorumVerifier(CombinedVerifier):
    """A panel that combines the verdicts of several verifiers by a voting rule.

    - ``rule="veto"``: Members run as in `AllOf`, and any rejection decides the vote. Passing takes
      `k` passes (default: all).
    - ``rule="k_of_n"``: Rule-based members run first, then all others concurrently. Passing takes
      `k` passes (default: a majority), and the output is rejected once rejections make that
      impossible. Remaining members are skipped or cancelled as soon as the outcome is decided.
    - ``rule="ahead_by"``: Members run one at a time until passes or rejections lead by `k`
      (default: 2), as in Wald's sequential test. List a verifier several times to let it vote
      several times.

    Faults and abstentions do not count as votes. If the vote is undecided, the result is a fault if
    the members that faulted could still produce a pass, and an abstention otherwise. A rejection
    has the most common error type among the rejecting members, with ties going to the earlier
    member, and the distinct hints of all. It blames an earlier step only if all of them blame one.

    The cost is the sum over all members. If a call was cancelled, `usd` is None and `usd_at_least`
    holds the known part.

    Args:
        verifiers: The members: verifiers, functions or lists of them.
        k: The number of passes, or the lead, that the rule requires.
        rule: The voting rule.
        name: The panel's name in verdicts.

    Raises:
        InvalidConfig: There are no members, the rule is unknown, or `k` is out of range.
    """

    def __init__(
        self,
        verifiers: Sequence[VerifierLike],
        *,
        k: int | None = None,
        rule: Rule = "veto",
        name: str = "quorum",
    ) -> None:
        if not isinstance(verifiers, Iterable):
            raise InvalidConfig(f"verifiers must be a list, got {type(verifiers).__name__}.")
        self._members = tuple(as_verifier(it, f"Each member of {name}") for it in verifiers)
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
        elif self._rule == "veto":
            spare = len(self._members) - self._k
            votes = await ask_all(self._members, request, spare=spare)
            lost = FREE
        else:
            votes = await self._vote_sequentially(request)
            lost = FREE
        verdict = self._verdict([votes[position] for position in sorted(votes)], lost)
        if self._rule == "veto" or verdict.passed:
            return verdict
        # Further judges would only be more votes, but a check may have a finding of its own.
        rest = [it for at, it in enumerate(self._members) if at not in votes and not it.is_judge]
        return replace(verdict, skipped=(*verdict.skipped, *map(member_id, rest)))

    async def _vote_sequentially(self, request: VerifyInput) -> dict[int, VerificationResult]:
        started = time.monotonic()
        votes: dict[int, VerificationResult] = {}
        for position, member in enumerate(self._members):
            votes[position] = await _ask_member(member, with_remaining_time(request, started))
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
        passes, rejections, _ = _tally(list(votes.values()))
        left = len(self._members) - len(votes)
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
        passes, rejections, _ = _tally(votes)
        if self._has_passed(passes, rejections):
            verdict = merge_verdicts(votes, VerdictKind.PASS)
            summary = f"{passes} of {len(self._members)} verifiers passed the output"
            reasoning = f"{summary} ({verdict.reasoning})" if verdict.reasoning else summary
            verdict = self._name_verdict(replace(verdict, reasoning=reasoning), passes)
        elif self._has_rejected(passes, rejections):
            verdict = self._name_verdict(merge_verdicts(votes, VerdictKind.REJECT), rejections)
            # The rejection is a fact if the factual rejections alone would decide the vote.
            facts = sum(vote.is_fact for vote in votes if vote.kind is VerdictKind.REJECT)
            verdict = replace(
                verdict, is_fact=verdict.is_fact and self._has_rejected(passes, facts)
            )
        elif self._rule == "veto" and self._k == len(self._members):
            verdict = self._name_verdict(merge_verdicts(votes), len(votes) - passes)
        else:
            verdict = self._undecided_verdict(votes)
        return replace(verdict, cost=verdict.cost + lost)

    def _undecided_verdict(self, votes: list[VerificationResult]) -> VerificationResult:
        passes, rejections, _ = _tally(votes)
        # Members that faulted may pass the output on a retry. Members that abstained will not,
        # which may be enough to prevent a pass.
        faults = sum(vote.kind is VerdictKind.FAULT for vote in votes)
        can_pass = faults and self._has_passed(
            passes + faults + len(self._members) - len(votes), rejections
        )
        answer = VerificationResult.fault if can_pass else VerificationResult.abstain
        whole = merge_verdicts(votes)
        return answer(
            f"{passes} verifiers passed and {rejections} rejected the output, but the "
            f"{self._rule} rule needs {self._k} ({describe_findings(whole)})",
            verifier=self._name,
            failure=_soonest(votes),
            short_of=next((vote.short_of for vote in votes if vote.short_of), ""),
            cost=whole.cost,
            hint=whole.hint,
            evidence=whole.evidence,
            findings=whole.findings,
            skipped=whole.skipped,
            is_retryable=whole.is_retryable,
            score=whole.score,
        )

    def _has_passed(self, passes: int, rejections: int) -> bool:
        if self._rule == "veto":
            return passes >= self._k and not rejections
        return passes - (rejections if self._rule == "ahead_by" else 0) >= self._k

    def _has_rejected(self, passes: int, rejections: int) -> bool:
        if self._rule == "veto":
            return rejections > 0
        if self._rule == "k_of_n":
            return rejections > len(self._members) - self._k
        return rejections - passes >= self._k

    def _name_verdict(self, verdict: VerificationResult, count: int) -> VerificationResult:
        """Give a verdict a name such as ``quorum:grounding+schema``, or a count for many names."""
        is_short = count <= _MAX_NAMES or verdict.verifier.count("+") < _MAX_NAMES
        deciders = verdict.verifier if is_short else f"{count} of {len(self._members)}"
        return verdict.by(f"{self._name}:{deciders}")


def _soonest(votes: list[VerificationResult]) -> VerifierFault | None:
    """Return the failure with the shortest retry delay, or None."""
    failures = [vote.failure for vote in votes if vote.failure is not None]
    return min(failures, key=lambda failure: failure.retry_after_s or 0.0, default=None)


class AllOf(QuorumVerifier):
    """A panel that passes an output only if every member passes it.

    All checks run, in the given order, and the verdict has all their findings and hints. Judges
    (`Verifier.is_judge`) follow one at a time while every verdict is a pass. The remaining judges
    run only before a human sees the output.

    In a disputed vote, only the checks run on the candidates. The judges then verify the value that
    the reviewer chooses.

    Examples:
        >>> from agentraft_ray.verifier import GroundingVerifier, RulesVerifier
        >>> AllOf(RulesVerifier(), GroundingVerifier()).name
        'all-of'
    """

    def __init__(self, *verifiers: VerifierLike, name: str = "all-of") -> None:
        members = [
            it
            for given in verifiers
            for it in (given if isinstance(given, list | tuple) else [given])
        ]
        super().__init__(members, rule="veto", name=name)


def members_of(verifier: Verifier) -> list[Verifier]:
    """Return the verifiers that must each pass an output for this verifier to pass it.

    Only a list and `AllOf` have several. Any other panel gives one verdict as a whole.
    """
    if type(verifier) not in (AllOf, QuorumVerifier):
        return [verifier]
    assert isinstance(verifier, QuorumVerifier)
    if verifier._rule != "veto" or verifier._k < len(verifier._members):
        return [verifier]
    return [member for part in verifier._members for member in members_of(part)]


def without(verifier: Verifier, ids: Sequence[str], omitted: Set[str]) -> Verifier | None:
    """Return a verifier without some of its `members_of`, which have these ids, or None."""
    members = members_of(verifier)
    rest = [member for member, key in zip(members, ids, strict=False) if key not in omitted]
    if len(rest) == len(members):
        return verifier
    return AllOf(*rest, name=verifier.name) if rest else None


def _tally(votes: list[VerificationResult]) -> tuple[int, int, int]:
    """Return the numbers of passes, rejections and other verdicts."""
    passes = sum(vote.kind is VerdictKind.PASS for vote in votes)
    rejections = sum(vote.kind is VerdictKind.REJECT for vote in votes)
    return passes, rejections, len(votes) - passes - rejections


_OWN = "step:"  # prefixes the name of a step's own verifier in verdicts


class StepVerifier(CombinedVerifier):
    """A verifier that combines the pipeline's verifier with a step's own verifier.

    They run as in `AllOf`, except that two judges run concurrently. A verdict names the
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

    def _is_instant(self) -> bool:
        return all(part._is_instant() for part in self._both)

    @nonblocking
    async def verify(self, request: VerifyInput) -> VerificationResult:
        """Run the pipeline's verifier and the step's verifier, and merge the verdicts."""
        return _merge_step_verdicts(await ask_all(self._both, request, is_concurrent=True))

    def verify_now(self, request: VerifyInput) -> VerificationResult | None:
        """Return the combined verdict if both verifiers respond immediately, or else None."""
        verdicts = {}
        for number, verifier in enumerate(self._both):
            verdict = ask_now(verifier, request)
            if verdict is None:
                return None
            verdicts[number] = verdict
        return _merge_step_verdicts(verdicts)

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
        started = time.monotonic()
        verdicts = {}
        for number in sorted((0, 1), key=lambda number: not decided[number]):
            verifier = self._both[number]
            rest = with_remaining_time(request, started)
            verdict = await (
                _ask_second_opinion(verifier, rest, decided[number])
                if decided[number]
                else ask(verifier, rest)
            )
            if verdict is None:
                return None
            verdicts[number] = verdict
        return _merge_step_verdicts(verdicts)


async def _ask_second_opinion(
    verifier: Verifier, request: VerifyInput, previous: str
) -> VerificationResult | None:
    try:
        verdict = await verifier.second_opinion(request, previous)
    except Exception as problem:  # noqa: BLE001 - a user's verifier may raise anything
        reason = f"{plain_name(verifier.name)} raised {brief(problem)}"
        verdict = fault(problem, reason, verifier.name, request.spending)
    return verdict and attribute_verdict(verdict, verifier)


def _merge_step_verdicts(verdicts: dict[int, VerificationResult]) -> VerificationResult:
    """Merge the verdicts of the pipeline's verifier (0) and the step's verifier (1)."""
    return merge_verdicts(
        [it.by(_OWN + it.verifier) if number else it for number, it in sorted(verdicts.items())]
    )
