"""The plan of a run: its pipeline as the protocol sees it. Static data and graph questions about
it; no functions to call.

The plan travels in `RunAdmitted`, so that a log can be folded, audited and resumed without the code
it was made by; its digest is the fingerprint. A repeated block is stored once.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import lru_cache
from typing import Literal

import msgspec
from msgspec.structs import replace

from agentraft_ray._identity import digest, digest_of_parts
from agentraft_ray.errors import InvalidPipeline
from agentraft_ray.limits import OnBreakerOpen, OnUndecided
from agentraft_ray.taxonomy import APPROVAL_NOT_NEEDED, Cost

__all__ = [
    "BudgetSpec",
    "Plan",
    "PlanSpec",
    "Policies",
    "StepSpec",
    "essence_of",
    "fingerprint_of",
    "plan_of",
]

_PLAN_FORMAT = b"plan.2"
# Names come from models too, and `int` refuses other digits, and thousands of them.
_END_OF_REPEAT = re.compile(r"[0-9]{1,18}]")


class BudgetSpec(msgspec.Struct, frozen=True):
    """Limits of one run; None = none. `reserve` = tokens, US dollars and seconds that are reserved
    for every dispatch.

    It has the form that it was first stored in, since the first fingerprint of a plan is over its
    bytes.
    """

    attempts: int | None = None
    tokens: int | None = None
    usd: float | None = None
    seconds: float | None = None
    reserve: tuple[int, float | None, float] = (0, 0.0, 0.0)

    @property
    def reserved(self) -> Cost:
        """`reserve` as a cost."""
        return Cost(*self.reserve)


class StepSpec(msgspec.Struct, frozen=True, omit_defaults=True):
    """One step of the block. `parents` are positions in the block; `goal` is the text that its
    outputs are judged by.

    `needs_approval` = "by_output" if a function of the output decides whether a person must approve
    it; its answer is in the certificate.
    """

    name: str
    parents: tuple[int, ...]
    goal: str = ""
    criticality: str = "medium"
    max_retries: int = 2
    max_errors: int | None = None
    timeout_s: float | None = None
    needs_approval: bool | Literal["by_output"] = False
    approve_before: bool = False
    vote_margin: int = 0
    max_samples: int = 0
    version: str = ""
    output_schema: str = ""
    may_be_empty: bool = False

    def asks_a_person(self, approval: str) -> bool:
        """Whether a person must approve an output whose certificate has this `approval`. Where a
        function decides about that, only its plain no spares the person.
        """
        return self.needs_approval is True or (
            self.needs_approval == "by_output" and approval != APPROVAL_NOT_NEEDED
        )


class Policies(msgspec.Struct, frozen=True, omit_defaults=True):
    """What holds for the whole run. Units: seconds. `breaker` = permits are asked for; `verifier` =
    its identity; `step_verifiers` = what the steps of the block have of their own, "" for none; ()
    where no step has one.

    `keep_rejected` = what a verifier rejects stays in the store beside the log, which names its
    digest alone. `host_times_steps` = the host ends a step at its time-out, counted from its real
    start. `on_undecided` = what becomes of an output that verifiers cannot settle: "ask" a person,
    or "fail" the run. `outage_timeout_s` = how long it waits for an unavailable service.
    """

    verifier: str = ""
    base_delay_s: float = 0.0
    max_delay_s: float = 8.0
    rollback_on_failure: bool = True
    max_rollback_depth: int = 0
    max_rollbacks: int = 8
    rollback_on_exhaustion: bool = False
    on_breaker_open: OnBreakerOpen = "park"
    breaker: bool = False
    budget: BudgetSpec | None = None
    max_worker_losses: int = 3
    max_claims: int = 3
    max_verifier_faults: int = 3
    verifier_retry_delay_s: float = 0.5
    verifier_timeout_s: float = 120.0
    max_inline_bytes: int = 65_536
    host_times_steps: bool = False
    verifier_hold_s: float = 5.0
    keep_rejected: bool = False
    step_verifiers: tuple[str, ...] = ()
    on_undecided: OnUndecided = "ask"
    outage_timeout_s: float = 900.0
    # Part of the fingerprint, so that a process without the redaction hook cannot resume the run.
    redacts: bool = False


class PlanSpec(msgspec.Struct, frozen=True, cache_hash=True):
    """The stored form of a plan: a block of steps, how often it is repeated in a chain, and the
    run's policies.

    Every admission looks it up twice (`plan_of`, `fingerprint_of`), so its hash is kept.
    """

    name: str
    block: tuple[StepSpec, ...]
    repeats: int = 1
    policies: Policies = Policies()


class Plan:
    """A `PlanSpec` with its graph. Steps are positions from 0 to `size` - 1. Runs of one pipeline
    share one plan.

    `fingerprint` = digest over the names, edges, goals, schemas, versions and verifiers of the
    steps; never over code, nor over how a run waits. `roots` = the steps without parents.
    `standards` = `goal` and `judged_by` of each step of the block, under this plan's verifier.
    """

    def __init__(self, spec: PlanSpec) -> None:
        if spec.repeats > 1 and any(
            step.parents != ((k - 1,) if k else ()) for k, step in enumerate(spec.block)
        ):
            raise InvalidPipeline(f"plan {spec.name!r}: a repeated block must be a chain")
        self.spec = spec
        self.policies = spec.policies
        self.width = len(spec.block)
        self.size = self.width * spec.repeats
        self.is_chain = all(
            step.parents == ((k - 1,) if k else ()) for k, step in enumerate(spec.block)
        )
        self.fingerprint = fingerprint_of(spec)
        self.roots = tuple(k for k, step in enumerate(spec.block) if not step.parents)
        self._block = spec.block
        self._index = {step.name: k for k, step in enumerate(spec.block)}
        self._children = _invert(spec.block)
        self._scopes = tuple(f"{spec.name}/{step.name}" for step in spec.block)
        goals = [digest(step.goal.encode()) for step in spec.block]
        self.standards = tuple(
            zip(goals, self._judged_by_verifier(spec.policies.verifier), strict=True)
        )
        self._judged_before: dict[str, tuple[bytes, ...]] = {}

    def within(self, budget: BudgetSpec) -> Plan:
        """The same plan under another budget. Its fingerprint is the same."""
        return plan_of(replace(self.spec, policies=replace(self.spec.policies, budget=budget)))

    def step(self, index: int) -> StepSpec:
        return self._block[index % self.width]

    def name(self, index: int) -> str:
        name = self._block[index % self.width].name
        return name if self.spec.repeats == 1 else f"{name}[{index // self.width}]"

    def index_of(self, name: str) -> int | None:
        """The position of the step with this name, or None."""
        return self._index.get(name) if self.spec.repeats == 1 else self._index_of_repeat(name)

    def goal(self, index: int) -> bytes:
        """Digest of the goal that outputs of this step are judged by."""
        return self.standards[index % self.width][0]

    def judged_by(self, index: int, verifier: str) -> bytes:
        """Digest of the policy that its verdicts are made under: verifiers, criticality, output
        schema. `verifier` = the identity of the pipeline's.
        """
        if verifier not in self._judged_before:
            self._judged_before[verifier] = self._judged_by_verifier(verifier)
        return self._judged_before[verifier][index % self.width]

    def _judged_by_verifier(self, verifier: str) -> tuple[bytes, ...]:
        own = self.policies.step_verifiers or ("",) * self.width
        parts = [
            (verifier, step.criticality, step.output_schema, own[k])
            for k, step in enumerate(self._block)
        ]
        return tuple(
            digest_of_parts(*(part.encode() for part in (four if four[-1] else four[:-1])))
            for four in parts
        )

    def scope(self, index: int) -> str:
        """The breaker's name for this step, the same in all runs and in all repeats of a block."""
        return self._scopes[index % self.width]

    def parents(self, index: int) -> tuple[int, ...]:
        if self.is_chain:
            return (index - 1,) if index else ()
        return self._block[index].parents

    def children(self, index: int) -> tuple[int, ...]:
        if self.is_chain:
            return (index + 1,) if index + 1 < self.size else ()
        return self._children[index]

    def descendants(self, index: int) -> Iterator[int]:
        """All steps that need `index`, directly or not; without itself."""
        if self.is_chain:
            yield from range(index + 1, self.size)
            return
        yield from _reach(index, self._children)

    def ancestors(self, index: int) -> Iterator[int]:
        """All steps that `index` needs, directly or not, nearest first where it is a chain; without
        itself.
        """
        if self.is_chain:
            yield from range(index - 1, -1, -1)
            return
        yield from _reach(index, tuple(step.parents for step in self.spec.block))

    def depth_to(self, index: int, ancestor: int) -> int | None:
        """Edges on the shortest way from `index` back to `ancestor`; None if it is no ancestor."""
        if self.is_chain:
            return index - ancestor if 0 <= ancestor < index else None
        level, depth, seen = {index}, 0, {index}
        while level:
            level = {parent for step in level for parent in self.spec.block[step].parents} - seen
            seen |= level
            depth += 1
            if ancestor in level:
                return depth
        return None

    def _index_of_repeat(self, name: str) -> int | None:
        base, bracket, number = name.rpartition("[")
        place = self._index.get(base)
        if not bracket or place is None or not _END_OF_REPEAT.fullmatch(number):
            return None
        index = int(number[:-1]) * self.width + place
        return index if index < self.size else None


def essence_of(spec: PlanSpec) -> PlanSpec:
    """What makes a pipeline the one that it is: what its steps are, what they need, who judges and
    approves them. Settings that say how to wait, to retry or to spend do not count: a run has those
    that it was admitted with.
    """
    usual = StepSpec("", ())
    kept = {
        "max_retries": usual.max_retries,
        "max_errors": None,
        "timeout_s": None,
        "may_be_empty": False,
    }
    policies = Policies(
        verifier=spec.policies.verifier,
        step_verifiers=spec.policies.step_verifiers,
        redacts=spec.policies.redacts,
    )
    return replace(
        spec, block=tuple(replace(step, **kept) for step in spec.block), policies=policies
    )


@lru_cache(maxsize=256)
def fingerprint_of(spec: PlanSpec) -> bytes:
    """The fingerprint of the plan of `spec`, which need not be sound."""
    return digest(_PLAN_FORMAT + msgspec.json.encode(essence_of(spec)))


@lru_cache(maxsize=256)
def plan_of(spec: PlanSpec) -> Plan:
    """The plan of `spec`; thousands of runs of one pipeline share it."""
    return Plan(spec)


def _invert(block: tuple[StepSpec, ...]) -> tuple[tuple[int, ...], ...]:
    children: list[list[int]] = [[] for _ in block]
    for position, step in enumerate(block):
        for parent in step.parents:
            children[parent].append(position)
    return tuple(map(tuple, children))


def _reach(start: int, edges: tuple[tuple[int, ...], ...]) -> Iterator[int]:
    seen, queue = {start}, list(edges[start])
    while queue:
        step = queue.pop(0)
        if step not in seen:
            seen.add(step)
            yield step
            queue.extend(edges[step])
