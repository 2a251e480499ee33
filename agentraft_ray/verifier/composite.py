"""Verifiers that are made of other verifiers: a quorum, all of several, a step's beside the
pipeline's, and a cache.

Tiers are in `tiered`.
"""

from __future__ import annotations

import asyncio
import hashlib
import time
from collections import Counter, OrderedDict
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from typing import Any, Literal

import msgspec

from agentraft_ray._blocking import in_thread
from agentraft_ray._tracebacks import brief
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.pipeline import Criticality
from agentraft_ray.taxonomy import (
    FREE,
    MAX_EVIDENCE,
    Cost,
    VerdictKind,
    VerificationResult,
    VerifierFault,
)
from agentraft_ray.verifier._content import leaves, plain
from agentraft_ray.verifier._fleet import uses_fleet
from agentraft_ray.verifier.base import (
    GIVEN,
    CalibrationSummary,
    PendingVerdict,
    Verifier,
    VerifyInput,
    ask,
    ask_now,
    fault,
    flaw_of,
    nonblocking,
    rest_of,
    settable,
    stop,
)
from agentraft_ray.verifier.schema import SchemaVerifier
from agentraft_ray.verifier.vllm._settings import EngineSettings

__all__ = ["AllOf", "CachedVerifier", "QuorumVerifier", "StepVerifier"]

# Panels: several verifiers, one verdict, with as few calls as possible.
#
# Safety comes from members of different mechanism, any of which may veto. Panels of similar models
# make the same errors: measured, nine models of seven families were worth about two votes.

Rule = Literal["veto", "k_of_n", "ahead_by"]


class QuorumVerifier(Verifier):
    """One verdict of several verifiers.

    - ``rule="veto"``: members are asked one after the other, cheap ones first as you list them; the
      first rejection ends it. Passes with `k` passes (default: all of them).
    - ``rule="k_of_n"``: fixed rules are asked first, then all others at once; passes with `k`
      passes (default: the majority), rejects once so many rejected that no `k` are left. The rest
      is cancelled, or not asked, as soon as the outcome is settled.
    - ``rule="ahead_by"``: asked one after the other until passes lead rejections by `k` or the
      other way round (default 2; Wald's sequential test). List a verifier several times to let it
      vote several times.

    Faults and abstentions are no votes, and without the passes that the rule needs there is no
    pass: the answer is then a fault (if the members that faulted could still make it a pass) or an
    abstention. A rejection has the class that most rejecting members gave, the earlier listed one
    where they tie, with the hint and blame of the first of those. Costs are summed, those of
    cancelled members too. The cost of a cancelled call is unknown: `usd` is None then, and
    `usd_at_least` the known part.

    Raises InvalidConfig for no members or a `k` that cannot be reached.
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
            raise InvalidConfig(f"unknown rule {rule!r}: use one of {', '.join(defaults)}")
        self._k = defaults[rule] if k is None else k
        if not 1 <= self._k <= count:
            raise InvalidConfig(
                f"a quorum of {count} verifiers cannot need k={self._k}; give at least one "
                f"verifier and 1 <= k <= {count}"
            )

    @settable
    def name(self) -> str:
        return self._name

    @property
    def identity(self) -> str:
        return (
            f"{self._name}({self._rule}, k={self._k}, "
            f"[{', '.join(member.identity for member in self._members)}])"
        )

    @property
    def has_score(self) -> bool:
        return False

    def uses_model(self, criticality: Criticality) -> bool:
        return any(member.uses_model(criticality) for member in self._members)

    def is_cheap(self, criticality: Criticality) -> bool:
        return all(member.is_cheap(criticality) for member in self._members)

    def calibrations(self, criticality: Criticality) -> tuple[CalibrationSummary | None, ...]:
        return tuple(one for member in self._members for one in member.calibrations(criticality))

    def missing(self) -> tuple[str, ...]:
        return tuple(line for member in self._members for line in member.missing())

    def engines(self) -> tuple[EngineSettings, ...]:
        return tuple(dict.fromkeys(one for member in self._members for one in member.engines()))

    @nonblocking
    async def verify(self, request: VerifyInput) -> VerificationResult:
        if request.says_nothing and any(
            isinstance(one, SchemaVerifier) and one.allows_empty(request.output)
            for one in self._members
        ):
            request = replace(request, step=replace(request.step, may_be_empty=True))
        if self._rule == "k_of_n":
            votes, lost = await self._ask_at_once(request)
        else:
            votes, lost = await self._ask_in_turn(request), FREE
        return self._verdict([votes[position] for position in sorted(votes)], lost)

    async def _ask_in_turn(self, request: VerifyInput) -> dict[int, VerificationResult]:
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

    async def _ask_at_once(
        self, request: VerifyInput
    ) -> tuple[dict[int, VerificationResult], Cost]:
        """The votes until the outcome is settled, and what the members have cost that were then
        cancelled.
        """
        votes: dict[int, VerificationResult] = {}
        for position, member in enumerate(self._members):
            vote = ask_now(member, request)
            if vote is not None:
                votes[position] = vote
                if self._is_settled(votes):
                    return votes, FREE
        asked = {
            position: PendingVerdict(member, request)
            for position, member in enumerate(self._members)
            if position not in votes
        }
        pending = {one.task for one in asked.values()}
        try:
            while pending and not self._is_settled(votes):
                _, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
                votes |= {
                    position: one.verdict
                    for position, one in asked.items()
                    if one.verdict is not None
                }
        finally:
            await stop(list(asked.values()))
        return votes, sum(
            (one.cost() for position, one in asked.items() if position not in votes), FREE
        )

    def _is_settled(self, votes: dict[int, VerificationResult]) -> bool:
        """Whether more votes could not change the kind of the outcome."""
        passes, rejections, others = _tally(list(votes.values()))
        left = len(self._members) - len(votes)
        if self._rule == "veto":
            return bool(rejections) or others > len(self._members) - self._k
        if self._rule == "k_of_n":
            against = len(self._members) - self._k + 1  # so many rejections make k impossible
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
                reasoning=f"{len(passing)} of {len(self._members)} passed it{_reasons(passing)}",
                verifier=self._deciders(passing),
                cost=cost,
                **_remarks(passing),
                **_versions(passing),
            )
        if self._rejected(passes, rejections):
            rejecting = [vote for vote in votes if vote.kind is VerdictKind.REJECT]
            # The facts alone would do.
            is_fact = self._rejected(passes, sum(vote.is_fact for vote in rejecting))
            return replace(self._rejection(rejecting, cost), is_fact=is_fact)
        silent = [vote for vote in votes if vote.kind not in (VerdictKind.PASS, VerdictKind.REJECT)]
        against = [vote for vote in votes if vote.kind is not VerdictKind.PASS]
        reasoning = (
            f"{passes} passed and {rejections} rejected it, {self._rule} needs "
            f"{self._k}{_reasons(against)}"
        )
        # Members that faulted may pass it when they are asked again. Those that abstain will not,
        # and may be enough to prevent a pass.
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
            chosen,
            confidence=max(vote.confidence for vote in same),
            reasoning="; ".join(
                f"{vote.verifier}: {vote.error_type} {vote.reasoning}".strip() for vote in rejecting
            ),
            verifier=self._deciders(rejecting),
            evidence=tuple(evidence[:MAX_EVIDENCE]),
            blame=next((vote.blame for vote in same if vote.blame), None),
            cost=cost,
            **_versions(rejecting),
        )

    def _deciders(self, votes: list[VerificationResult]) -> str:
        """``quorum:grounding+schema``, or the count where names would be too many."""
        names = list(dict.fromkeys(vote.verifier for vote in votes))
        return f"{self._name}:{'+'.join(names) if len(names) <= 3 else f'{len(votes)} of {len(self._members)}'}"


def _reasons(votes: list[VerificationResult]) -> str:
    """What the members said, behind what the panel says."""
    said = [f"{vote.verifier}: {vote.reasoning}" for vote in votes if vote.reasoning]
    return f" ({'; '.join(said)})" if said else ""


def _remarks(votes: list[VerificationResult]) -> dict[str, Any]:
    """The hints and the evidence of the members, for the person or retry that follows."""
    hints = dict.fromkeys(vote.hint for vote in votes if vote.hint)
    return {
        "hint": " ".join(hints) or None,
        "evidence": tuple([item for vote in votes for item in vote.evidence][:MAX_EVIDENCE]),
    }


def _versions(votes: list[VerificationResult]) -> dict[str, Any]:
    """By which prompts and calibrations a panel has decided, and whether it did so wholly from
    memory.
    """
    prompts = dict.fromkeys(vote.prompt for vote in votes if vote.prompt)
    calibrations = dict.fromkeys(vote.calibration for vote in votes if vote.calibration)
    return {
        "prompt": "+".join(prompts),
        "calibration": "+".join(calibrations),
        "cached": all(vote.cached for vote in votes),
    }


def _soonest(silent: list[VerificationResult]) -> VerifierFault | None:
    """The failure that is over first: then it makes sense to ask the panel again."""
    failures = [vote.failure for vote in silent if vote.failure is not None]
    return min(failures, key=lambda failure: failure.retry_after_s or 0.0, default=None)


class AllOf(QuorumVerifier):
    """A veto panel: every member must pass the output, asked in the order given (cheap ones first),
    until the first rejection.

    >>> from agentraft_ray.verifier import GroundingVerifier, RulesVerifier
    >>> AllOf(RulesVerifier(), GroundingVerifier()).name
    'all-of'
    """

    def __init__(self, *verifiers: Verifier, name: str = "all-of") -> None:
        super().__init__(verifiers, rule="veto", name=name)


def _tally(votes: list[VerificationResult]) -> tuple[int, int, int]:
    """(passes, rejections, neither)."""
    passes = sum(vote.kind is VerdictKind.PASS for vote in votes)
    rejections = sum(vote.kind is VerdictKind.REJECT for vote in votes)
    return passes, rejections, len(votes) - passes - rejections


_OWN = "step:"  # before the name of the step's own verifier, in the names of verdicts
# The first that one of the two says.
_DECIDE = (VerdictKind.REJECT, VerdictKind.FAULT, VerdictKind.ABSTAIN, VerdictKind.PASS)

_Question = Callable[[int, VerifyInput], Awaitable[VerificationResult | None]]
"""Asks the verifier with this number: 0 is the pipeline's, 1 the step's own."""


class StepVerifier(Verifier):
    """Judges the outputs of one step by `general`, the pipeline's verifier, and by `own`, that of
    the step.

    Cheap verifiers are asked first. If one of them rejects, a more expensive one is not asked; two
    of equal cost are both asked, so that the retry gets the hints of both. A verdict names who gave
    it: ``rules-l1+step:schema``.
    """

    def __init__(self, general: Verifier, own: Verifier) -> None:
        self._both = (general, own)

    @settable
    def name(self) -> str:
        general, own = self._both
        return f"{general.name}+{_OWN}{own.name}"

    @property
    def identity(self) -> str:
        general, own = self._both
        return f"{general.identity}+{_OWN}{own.identity}"

    @property
    def has_score(self) -> bool:
        return False

    def uses_model(self, criticality: Criticality) -> bool:
        return any(one.uses_model(criticality) for one in self._both)

    def is_cheap(self, criticality: Criticality) -> bool:
        return all(one.is_cheap(criticality) for one in self._both)

    def calibrations(self, criticality: Criticality) -> tuple[CalibrationSummary | None, ...]:
        return tuple(found for one in self._both for found in one.calibrations(criticality))

    def missing(self) -> tuple[str, ...]:
        return tuple(dict.fromkeys(line for one in self._both for line in one.missing()))

    def engines(self) -> tuple[EngineSettings, ...]:
        return tuple(dict.fromkeys(engine for one in self._both for engine in one.engines()))

    @nonblocking
    async def verify(self, request: VerifyInput) -> VerificationResult:
        verdicts = await self._ask(request, self._verdict)
        return _joined([verdict for verdict in verdicts if verdict is not None])

    def verify_now(self, request: VerifyInput) -> VerificationResult | None:
        """The verdict where both answer at once."""
        verdicts = []
        for number, one in enumerate(self._both):
            verdict = ask_now(one, request)
            if verdict is None:
                return None
            verdicts.append(_signed(number, verdict))
        return _joined(verdicts)

    async def second_opinion(
        self, request: VerifyInput, previous: str
    ) -> VerificationResult | None:
        """Whichever of the two has decided before (`previous`) must have another mechanism; the
        other one judges as always.

        A suspect was passed by both: where one has no other mechanism, it judges again itself.
        """
        general, _, own = previous.partition(_OWN)
        decided = (general.removesuffix("+") if own else general, own)

        async def opinion(number: int, asked: VerifyInput) -> VerificationResult | None:
            if not decided[number]:
                return await self._verdict(number, asked)
            one = self._both[number]
            try:
                other = await one.second_opinion(asked, decided[number])
            except Exception as problem:  # noqa: BLE001 - a verifier is foreign code and may raise anything
                return fault(
                    problem, f"{one.name} raised {brief(problem)}", one.name, asked.spending
                )
            return (
                await self._verdict(number, asked) if other is None and asked.is_suspect else other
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
        """The verdicts of the two: the cheaper one first, those of equal cost at the same time,
        until one does not pass it.
        """
        started = time.monotonic()
        found: dict[int, VerificationResult | None] = {}
        for is_cheap in (True, False):
            asked = [
                number
                for number, one in enumerate(self._both)
                if one.is_cheap(request.step.criticality) is is_cheap
            ]
            verdicts = await asyncio.gather(
                *(question(number, rest_of(request, started)) for number in asked)
            )
            found |= {
                number: verdict and _signed(number, verdict)
                for number, verdict in zip(asked, verdicts, strict=True)
            }
            if any(verdict is None or not verdict.passed for verdict in found.values()):
                break
        return [found[number] for number in sorted(found)]


def _signed(number: int, verdict: VerificationResult) -> VerificationResult:
    return verdict.by(_OWN + verdict.verifier) if number else verdict


def _joined(verdicts: Sequence[VerificationResult]) -> VerificationResult:
    """One verdict of all: a rejection before a fault, a fault before an abstention, and a pass only
    where all pass.
    """
    kind = next(kind for kind in _DECIDE if any(verdict.kind is kind for verdict in verdicts))
    deciding = [verdict for verdict in verdicts if verdict.kind is kind]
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
        blame=next((verdict.blame for verdict in deciding if verdict.blame), None),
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
    """The failure that lasts longest: before its end, asking again is useless."""
    return max(failures, key=lambda failure: failure.retry_after_s or 0.0, default=None)


_MAX_CACHED_HISTORY = 256  # earlier outputs, all of which are read to compute the key
_BASIC = (str, int, float, bool, bytes, type(None))


class CachedVerifier(Verifier):
    """Repeats what `verifier` has said about exactly the same: the same task, step, output, earlier
    outputs and attempt, judged by a verifier of the same identity, which names its prompt and its
    calibration.

    Only passes and rejections are remembered, never faults or abstentions. A cached verdict is
    marked (`VerificationResult.cached`, and the certificate), and costs nothing. At most
    `max_verdicts` are kept in each process, the one used longest ago goes first; on a cluster they
    are in the verifier actors, and gone when one restarts.

    The id of a task is a part of it, so a verdict is repeated within a run and its resumes and
    forks. With ``across_runs=True`` the id does not count, for verifiers that ignore it; all of
    ours do.

    Values that have no encoding, and requests with more than 256 earlier outputs, are judged each
    time. So is a committed output that a later verdict blames.
    """

    def __init__(
        self, verifier: Verifier, *, across_runs: bool = False, max_verdicts: int = 4_096
    ) -> None:
        if max_verdicts < 1:
            raise InvalidConfig(
                f"max_verdicts={max_verdicts} must be at least 1; for no cache, use the verifier "
                "alone"
            )
        if uses_fleet(verifier):
            raise InvalidConfig(
                f"verifier must not contain a FleetVerifier, got {verifier.identity}. Its "
                "verdicts would outlive their version. Deploy the CachedVerifier instead."
            )
        self._verifier = verifier
        self._across_runs = across_runs
        self._max_verdicts = max_verdicts
        self._kept: OrderedDict[bytes, VerificationResult] = OrderedDict()

    @settable
    def name(self) -> str:
        return self._verifier.name

    @property
    def identity(self) -> str:
        return f"cached({self._verifier.identity}{', across runs' if self._across_runs else ''})"

    @property
    def remembered(self) -> int:
        """How many verdicts are remembered in this process."""
        return len(self._kept)

    def __getstate__(self) -> dict[str, Any]:
        # What one process has learnt does not travel.
        return {**self.__dict__, "_kept": OrderedDict()}

    def uses_model(self, criticality: Criticality) -> bool:
        return self._verifier.uses_model(criticality)

    def is_cheap(self, criticality: Criticality) -> bool:
        return self._verifier.is_cheap(criticality)

    @property
    def has_score(self) -> bool:
        return self._verifier.has_score

    def calibrations(self, criticality: Criticality) -> tuple[CalibrationSummary | None, ...]:
        return self._verifier.calibrations(criticality)

    def missing(self) -> tuple[str, ...]:
        return self._verifier.missing()

    def engines(self) -> tuple[EngineSettings, ...]:
        return self._verifier.engines()

    def verify_now(self, request: VerifyInput) -> VerificationResult | None:
        return self._verifier.verify_now(request)

    async def second_opinion(
        self, request: VerifyInput, previous: str
    ) -> VerificationResult | None:
        return await self._verifier.second_opinion(request, previous)

    @nonblocking
    async def verify(self, request: VerifyInput) -> VerificationResult:
        key: bytes | None = (
            self._key(request)
            if isinstance(request.history, (list, tuple))
            else await in_thread(self._key, request)
        )
        if key is None:
            return await self._verifier.verify(request)
        # Or every suspect would be cleared by the verdict that passed it.
        known = None if request.is_suspect else self._kept.get(key)
        if known is not None:
            self._kept.move_to_end(key)
            return known
        verdict = await self._verifier.verify(request)
        if flaw_of(verdict) is None and verdict.kind in GIVEN:
            self._kept[key] = replace(
                verdict, cost=FREE, cached=True, verifier=verdict.verifier or self.name
            )
            self._kept.move_to_end(key)
            if len(self._kept) > self._max_verdicts:
                self._kept.popitem(last=False)
        return verdict

    def _key(self, request: VerifyInput) -> bytes | None:
        """A digest of everything that the verdict may depend on; None if there is none. It may read
        earlier outputs from a store.
        """
        task, step = request.task, request.step
        if len(request.history) > _MAX_CACHED_HISTORY:
            return None
        calls = [
            (
                call.kind,
                call.name,
                dict(call.arguments),
                call.result,
                call.status,
                call.error,
                call.is_generated,
                call.is_repeat,
                call.depth,
            )
            for call in request.calls
        ]
        try:
            whole = _ENCODER.encode(
                (
                    self._verifier.identity,
                    (task.goal, task.inputs, None if self._across_runs else task.id),
                    (step.name, step.goal, step.criticality, step.version),
                    request.output,
                    list(request.history),
                    request.attempt,
                    calls,
                    dict(request.arguments),
                    [
                        _types_in(one)
                        for one in (
                            request.output,
                            task.inputs,
                            list(request.history),
                            calls,
                            request.arguments,
                        )
                    ],
                )
            )
        except (TypeError, ValueError, OverflowError, RecursionError, AttributeError):
            # No plain data, or text that is no text.
            return None
        return hashlib.sha256(whole).digest()


def _types_in(value: Any) -> list[tuple[str, str]]:
    """Where there are types whose bytes another one may have too: a date and its text, a dataclass
    and a dict.
    """
    odd = [
        (place, type(leaf).__qualname__)
        for place, leaf in leaves(value)
        if type(leaf) not in _BASIC
    ]
    return [("", type(value).__qualname__), *odd]


def _as_plain(value: Any) -> Any:
    return (type(value).__qualname__, plain(value))


_ENCODER = msgspec.msgpack.Encoder(enc_hook=_as_plain)
