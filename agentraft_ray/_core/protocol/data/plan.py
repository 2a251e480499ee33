"""The plan of a run: a description of its pipeline as static data, with graph queries.

The plan is stored in `RunAdmitted`, so a log can be replayed, audited and resumed without the code
that produced it. The plan's digest is the pipeline's fingerprint. A repeated block is stored once.

The fingerprint does not cover code, checks, or the settings for retries, timeouts and budgets.
"""

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import lru_cache
from typing import Literal, NamedTuple

import msgspec
from msgspec.structs import replace

from agentraft_ray._util.identity import digest, digest_of_parts
from agentraft_ray.errors import AgentRaftError, InvalidPipeline
from agentraft_ray.limits import OnBreakerOpen, OnUndecided
from agentraft_ray.taxonomy import APPROVAL_NOT_NEEDED, Cost

UNNAMED = "pipeline"
"""The name of a pipeline that was not given one."""

_APPROVALS = (False, "by_output", True)  # The values of `needs_approval`, weakest first.
_MAX_LISTED_STEPS = 10
# Step names can come from models, and `int` rejects some Unicode digits and very long numbers.
_END_OF_REPEAT = re.compile(r"[0-9]{1,18}]")


class BudgetSpec(msgspec.Struct, frozen=True):
    """The limits of one run, where None means unlimited.

    `reserve` holds the tokens, US dollars and seconds that are reserved for each dispatch.
    """

    attempts: int | None = None
    tokens: int | None = None
    usd: float | None = None
    seconds: float | None = None
    reserve: tuple[int, float | None, float] = (0, 0.0, 0.0)

    @property
    def reserved(self) -> Cost:
        """The reservation for each dispatch, as a `Cost`."""
        return Cost(*self.reserve)


class Stage(NamedTuple):
    """One round of a vote: the voter of each sample ("" if unnamed), and the lead that wins."""

    number: int
    voters: tuple[str, ...]
    margin: int


def stage_with_new_voters(stages: Sequence[Sequence[str]], current: int) -> int | None:
    """Return the first stage after `current` that repeats none of the voters so far, or None.

    >>> stage_with_new_voters([["small"], ["small"], ["large"]], 0)
    2
    """
    asked = {voter for stage in stages[: current + 1] for voter in stage}
    later = range(current + 1, len(stages))
    return next((number for number in later if asked.isdisjoint(stages[number])), None)


class StepSpec(msgspec.Struct, frozen=True, omit_defaults=True):
    """The description of one step in a plan's block, the list of steps that the plan may repeat.

    Attributes:
        parents: The positions of the step's dependencies in the block.
        goal: The text that the step's outputs are verified against.
        needs_approval: "by_output" if a function of the output decides whether a human must approve
            it. The function's result is stored with the verdict.
        vote_margin: The lead that wins a vote, or 0 for unanimous stages or no vote.
        voters: The voters of each stage. `max_retries` is then the number of further stages.
        output_keys: A digest of the keys of the output's TypedDicts, because a stored dict does not
            show that a key was renamed. The fingerprint omits it.
        shape: The encoded `Shape` of the output, for reviewers. The fingerprint omits it.
        is_typed: See `Step._is_typed`. The fingerprint omits it.
        is_certified: Whether the step has an error bound. The fingerprint omits it.
        prompts: `Step._prompt_texts`, so that labelled cases give a judge the same prompt as the
            run. The fingerprint omits it.
        placeholders: The names in the step's template, which are the default inputs of a trained
            classifier. The fingerprint omits them.
        checks: The ids of the members of the step's own verifier, and of its type's validators.
            The fingerprint omits them.
        node_checks: A digest for each checked node, of its name, checks and approvals. The
            fingerprint omits them.
        check_names: The names of the step's checks, including the pipeline's. See `Plan.continues`.
        model: The only model of a prompt that generates text, or "". See `Step._only_model`. The
            fingerprint omits it.
        prompt_id: See `Prompt.id`, or "". The fingerprint omits it.
        judges: The number of the step's judges, including the pipeline's, or 0 in a log of 0.7.
            The fingerprint omits it.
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
    voters: tuple[tuple[str, ...], ...] = ()
    output_keys: str = ""
    is_typed: bool = False
    shape: bytes = b""
    is_certified: bool = False
    prompts: tuple[tuple[str, str, str], ...] = ()
    placeholders: tuple[str, ...] = ()
    checks: tuple[str, ...] = ()
    check_names: tuple[str, ...] = ()
    node_checks: tuple[str, ...] = ()
    model: str = ""
    prompt_id: str = ""
    judges: int = 0

    def had_other_keys(self, output_keys: str) -> bool:
        """Return True if the output's keys are known, and differ from these."""
        return self.output_keys not in ("", output_keys)

    def with_limits(self, earlier: StepSpec) -> StepSpec:
        """Return a copy with the limits and voters of `earlier`, and the approvals of both."""
        needs_approval = max(self.needs_approval, earlier.needs_approval, key=_APPROVALS.index)
        # The retries of a vote are its stages. Only a step that a release has added can change it.
        limits = earlier if earlier.vote == self.vote else self
        return replace(
            self,
            max_retries=limits.max_retries,
            max_errors=limits.max_errors,
            timeout_s=limits.timeout_s,
            voters=limits.voters,
            approve_before=self.approve_before or earlier.approve_before,
            needs_approval=needs_approval,
        )

    @property
    def vote(self) -> tuple[int, int, bool]:
        """The margin, the number of samples, and whether voters other than first stages exist."""
        return self.vote_margin, self.max_samples, bool(self.voters and not self.model)

    @property
    def votes(self) -> bool:
        """Whether the step's output is chosen by a vote."""
        return bool(self.vote_margin or self.voters)

    def stage(self, rejections: int) -> Stage:
        """Return the stage that follows this many rejections and disagreements."""
        if not self.voters:
            return Stage(rejections, ("",) * self.max_samples, self.vote_margin)
        number = min(rejections, len(self.voters) - 1)
        size = len(self.voters[number])
        return Stage(number, self.voters[number], min(self.vote_margin or size, size))

    def sample_key(self, stage: int, sample: int) -> tuple[str, int]:
        """Return a sample's voter, and how many of that voter's samples precede it in the vote."""
        if not self.voters:
            return "", stage * self.max_samples + sample
        voter = self.voters[stage][sample]
        earlier = (*self.voters[:stage], self.voters[stage][:sample])
        return voter, sum(voters.count(voter) for voters in earlier)

    def may_act(self, rejections: int) -> bool:
        """Return True if effects are allowed, because no stage with several samples remains."""
        if not self.voters:
            return not self.vote_margin
        return all(len(voters) == 1 for voters in self.voters[self.stage(rejections).number :])

    def requires_approval(self, approval: str) -> bool:
        """Return True if a human must approve an output of this step.

        `approval` is the recorded result of the step's `needs_approval` function. If the step has
        such a function, approval is required unless the function explicitly returned False.
        """
        return self.needs_approval is True or (
            self.needs_approval == "by_output" and approval != APPROVAL_NOT_NEEDED
        )


class Policies(msgspec.Struct, frozen=True, omit_defaults=True):
    """The settings that apply to a whole run. Durations are in seconds.

    Attributes:
        verifier: The identity of the pipeline's verifier without its checks.
        checks: The ids of the members of that verifier. The fingerprint omits them.
        breaker: Whether attempts need a permit from a circuit breaker.
        host_times_steps: Whether the host enforces step timeouts, from each step's actual start.
        keep_rejected: Whether rejected outputs are stored as blobs. The log has only their digests.
        step_verifiers: The identity of each step's own verifier without its checks, or () if no
            step has a judge.
        on_undecided: Whether to "ask" a human or "fail" the run when verifiers cannot decide.
        outage_timeout_s: How long to keep retrying an unavailable service.
    """

    verifier: str = ""
    base_delay_s: float = 0.0
    max_delay_s: float = 8.0
    rollback_on_failure: bool = True
    max_rollbacks: int = 8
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
    checks: tuple[str, ...] = ()


class PlanSpec(msgspec.Struct, frozen=True, cache_hash=True):
    """The stored form of a plan: a block of steps, its number of repeats, and the policies.

    The hash is cached because every submission looks the spec up twice, in `plan_of` and
    `fingerprint_of`.
    """

    name: str
    block: tuple[StepSpec, ...]
    repeats: int = 1
    policies: Policies = Policies()


class Plan:
    """A `PlanSpec` with its dependency graph, shared by all runs of a pipeline.

    Steps are identified by their positions, from 0 to `size - 1`.

    Attributes:
        fingerprint: A digest of the steps' names, edges, goals, schemas, versions and judges. It
            covers neither code nor checks nor timing settings.
        definition_id: A digest of the fingerprint and the checks.
        has_voters: Whether a step has named voters.
        roots: The steps without parents.
        covered: The steps with an error bound, and their ancestors.
        standards: The goal digest and policy digest of each step in the block.
    """

    def __init__(self, spec: PlanSpec) -> None:
        if spec.repeats > 1 and any(
            step.parents != ((k - 1,) if k else ()) for k, step in enumerate(spec.block)
        ):
            raise InvalidPipeline(
                f"plan {spec.name!r}: the steps of a repeated block must be a chain, in which "
                "each step depends only on the previous step"
            )
        self.spec = spec
        self.policies = spec.policies
        self.width = len(spec.block)
        self.size = self.width * spec.repeats
        self.is_chain = all(
            step.parents == ((k - 1,) if k else ()) for k, step in enumerate(spec.block)
        )
        self.fingerprint = fingerprint_of(spec)
        self._checks = tuple((*spec.policies.checks, *step.checks) for step in spec.block)
        nodes = [(step.name, step.node_checks) for step in spec.block if step.node_checks]
        all_checks = (self._checks, nodes) if nodes else self._checks
        self.definition_id = digest_of_parts(self.fingerprint, ascii(all_checks).encode())
        self.has_voters = any(step.voters for step in spec.block)
        self.roots = tuple(k for k, step in enumerate(spec.block) if not step.parents)
        certified = [k for k, step in enumerate(spec.block) if step.is_certified]
        self.covered = frozenset(certified).union(*map(self.ancestors, certified))
        self._block = spec.block
        self._index = {step.name: k for k, step in enumerate(spec.block)}
        self._children = _invert(spec.block)
        self._scopes = tuple(f"{spec.name}/{step.name}" for step in spec.block)
        self.standards = tuple(
            (digest(step.goal.encode()), self.policy_digest(k, spec.policies.verifier))
            for k, step in enumerate(spec.block)
        )

    def within(self, budget: BudgetSpec) -> Plan:
        """Return a copy of the plan with another budget and the same fingerprint."""
        return plan_of(replace(self.spec, policies=replace(self.spec.policies, budget=budget)))

    def step(self, index: int) -> StepSpec:
        return self._block[index % self.width]

    def name(self, index: int) -> str:
        name = self._block[index % self.width].name
        return name if self.spec.repeats == 1 else f"{name}[{index // self.width}]"

    def index_of(self, name: str) -> int | None:
        """Return the position of the step with this name, or None."""
        return self._index.get(name) if self.spec.repeats == 1 else self._index_of_repeat(name)

    def require_index(self, name: str, run_id: str) -> int:
        """Return the position of the step with this name, or raise an error about `run_id`."""
        index = self.index_of(name)
        if index is None:
            raise AgentRaftError(
                f"run {run_id}: {self.unknown_step(name)}", run_id=run_id, step=name
            )
        return index

    def unknown_step(self, name: str) -> str:
        """Return the error message for an unknown step name, with the first valid names."""
        names = [self.name(index) for index in range(min(self.size, _MAX_LISTED_STEPS))]
        more = f" and {self.size - len(names)} more" if self.size > len(names) else ""
        return (
            f"pipeline {self.spec.name!r} has no step {name!r}. "
            f"Its steps are: {', '.join(names)}{more}"
        )

    def goal(self, index: int) -> bytes:
        """Return the digest of the goal that the step's outputs are verified against."""
        return self.standards[index % self.width][0]

    def checks(self, index: int) -> tuple[str, ...]:
        """Return the ids of all members of a step's verifiers, starting with the pipeline's."""
        return self._checks[index % self.width]

    def continues(self, admitted: Plan) -> bool:
        """Return True if this plan equals `admitted`, apart from edited and further checks."""
        return self.fingerprint == admitted.fingerprint and not self.lacking_checks(admitted)

    def is_release_of(self, other: Plan) -> bool:
        """Return True if both plans have one fingerprint, or one name that the user has given."""
        return self.fingerprint == other.fingerprint or self.spec.name == other.spec.name != UNNAMED

    def find_losses(self, submitted: Plan) -> list[str]:
        """Describe each step, dependency, vote, check and judge that only `submitted` has."""
        is_repeated = self.spec.repeats > 1 or submitted.spec.repeats > 1
        if is_repeated and (self.width, self.size) != (submitted.width, submitted.size):
            return ["the repeated steps differ"]
        lacking_checks = self.lacking_checks(submitted)
        losses = []
        for old, step in enumerate(submitted.spec.block):
            new = self._index.get(step.name)
            if new is None:
                losses.append(f"step {step.name!r} was removed")
                continue
            for parent in step.parents:
                name = submitted.step(parent).name
                if name in self._index and not self.depends_on(new, self._index[name]):
                    losses.append(f"step {step.name!r} no longer depends on {name!r}")
            if self.step(new).vote != step.vote:
                losses.append(f"step {step.name!r} has another `vote`")
            if checks := lacking_checks.get(step.name):
                losses.append(f"step {step.name!r} lacks the `verifier` {', '.join(checks)}")
            counts = zip(self._count_judges(new), submitted._count_judges(old), strict=True)
            if any(now < before for now, before in counts):
                losses.append(f"step {step.name!r} has lost a judge")
        return losses

    def _count_judges(self, index: int) -> tuple[int, bool, bool]:
        """Return `StepSpec.judges`, and whether the pipeline and the step itself have a judge."""
        step = self.step(index)
        own = self.policies.step_verifiers
        has_general = bool(self.policies.verifier) and step.criticality != "low"
        return step.judges, has_general, bool(own and own[index])

    def describe_change(self, index: int, new: Plan) -> str:
        """Describe how another plan changes the identity of a step, or return ""."""
        new_index = new.index_of(self.name(index))
        if new_index is None:
            return "was removed"
        if new_index != index:
            return "has another position"
        before = self.step(index)
        after = new.step(index)
        if self.parents(index) != new.parents(index):
            return "has other dependencies (`after`)"
        if before.version != after.version:
            return "has another `version`"
        if before.vote != after.vote:
            return "has another `vote`"
        if before.output_schema != after.output_schema or before.had_other_keys(after.output_keys):
            return "has another output type"
        if after.approve_before and not before.approve_before:
            return "has gained `approve_before`"
        return ""

    def with_limits(self, run_plan: Plan) -> Plan:
        """Return a copy of the plan with the limits, voters and approvals that a run has."""
        known = {step.name: step for step in run_plan.spec.block}
        block = tuple(step.with_limits(known.get(step.name, step)) for step in self.spec.block)
        policies = replace(
            run_plan.policies,
            verifier=self.policies.verifier,
            step_verifiers=self.policies.step_verifiers,
            checks=self.policies.checks,
            verifier_timeout_s=self.policies.verifier_timeout_s,
        )
        return plan_of(replace(self.spec, block=block, policies=policies))

    def lacking_checks(self, admitted: Plan) -> dict[str, list[str]]:
        """Return the names of the checks that only `admitted` has, by the name of their step."""
        if self.definition_id == admitted.definition_id:
            return {}
        present = {step.name: step.check_names for step in self._block}
        return {
            step.name: sorted(lacking)
            for step in admitted.spec.block
            if (lacking := Counter(step.check_names) - Counter(present.get(step.name, ())))
            and step.name in present
        }

    def policy_digest(self, index: int, verifier: str) -> bytes:
        """Return the digest of the step's verification policy.

        The policy consists of the judges, the criticality and the output schema. `verifier` is
        the identity of the pipeline's verifier.
        """
        step = self.step(index)
        parts = [verifier, step.criticality, step.output_schema]
        own = self.policies.step_verifiers
        if own and own[index % self.width]:
            parts.append(own[index % self.width])
        return digest_of_parts(*map(str.encode, parts))

    def scope(self, index: int) -> str:
        """Return the name of the step's circuit breaker, shared by all runs and all repeats."""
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
        """Yield every step that depends on `index`, directly or indirectly."""
        if self.is_chain:
            yield from range(index + 1, self.size)
            return
        yield from _reach(index, self._children)

    def ancestors(self, index: int) -> Iterator[int]:
        """Yield every step that `index` depends on, directly or indirectly, nearest first."""
        if self.is_chain:
            yield from range(index - 1, -1, -1)
            return
        yield from _reach(index, tuple(step.parents for step in self.spec.block))

    def depends_on(self, index: int, other: int) -> bool:
        """Return True if the step `other` is an ancestor of the step `index`."""
        return 0 <= other < index if self.is_chain else other in self.ancestors(index)

    def _index_of_repeat(self, name: str) -> int | None:
        base, bracket, number = name.rpartition("[")
        position_in_block = self._index.get(base)
        if not bracket or position_in_block is None or not _END_OF_REPEAT.fullmatch(number):
            return None
        index = int(number[:-1]) * self.width + position_in_block
        return index if index < self.size else None


def identifying_part(spec: PlanSpec) -> PlanSpec:
    """Return the part of a plan that the pipeline's fingerprint covers.

    This includes the steps, edges, judges and approvals. Timeouts, retries, budgets and the
    names of voters are reset, because a run keeps the values that it was submitted with. So are
    first stages, which lets the open runs of a pilot continue after such a stage was added.
    """
    default = StepSpec("", ())
    kept = {
        "max_retries": default.max_retries,
        "max_errors": None,
        "timeout_s": None,
        "may_be_empty": False,
        "output_keys": "",
        "is_typed": False,
        "is_certified": False,
        "shape": b"",
        "prompts": (),
        "placeholders": (),
        "checks": (),
        "check_names": (),
        "node_checks": (),
        "model": "",
        "prompt_id": "",
        "judges": 0,
    }
    policies = Policies(
        verifier=spec.policies.verifier,
        step_verifiers=spec.policies.step_verifiers,
    )
    block = (
        replace(step, **kept, voters=((),) if step.voters and not step.model else ())
        for step in spec.block
    )
    return replace(spec, block=tuple(block), policies=policies)


@lru_cache(maxsize=256)
def fingerprint_of(spec: PlanSpec) -> bytes:
    """Return the fingerprint of `spec` without validating the plan."""
    # Logs store the result, so the prefix must never change.
    return digest(b"plan.2" + msgspec.json.encode(identifying_part(spec)))


@lru_cache(maxsize=256)
def plan_of(spec: PlanSpec) -> Plan:
    """Return the cached `Plan` for `spec`, which all runs of a pipeline share."""
    return Plan(spec)


def _invert(block: tuple[StepSpec, ...]) -> tuple[tuple[int, ...], ...]:
    children: list[list[int]] = [[] for _ in block]
    for position, step in enumerate(block):
        for parent in step.parents:
            children[parent].append(position)
    return tuple(map(tuple, children))


def _reach(start: int, edges: tuple[tuple[int, ...], ...]) -> Iterator[int]:
    seen = {start}
    queue = list(edges[start])
    while queue:
        step = queue.pop(0)
        if step not in seen:
            seen.add(step)
            yield step
            queue.extend(edges[step])
