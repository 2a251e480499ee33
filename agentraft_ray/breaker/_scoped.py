"""Circuit breakers that many runs share, one for each scope (such as a step or a model).

This is a deterministic state machine that takes the time as an argument and never waits. The
in-process runtime, the simulator and an actor can therefore all host it, and a restarted host can
continue from a snapshot.
"""

from collections import Counter, deque
from dataclasses import dataclass, field
from typing import Any, Literal

import msgspec

from agentraft_ray.breaker._plain import BreakerState
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.limits import ProviderLimits

_PROBE_TTL_IN_CALLS = 1.5  # A probe's permit must outlive its request to the provider.

Outcome = Literal[
    "success", "failure", "rejected", "exhausted", "disputed", "abstained", "error", "released"
]
"""The outcome of the work done under a permit.

- "failure": a model's provider failed in a way that affects all runs, such as a server error.
- "rejected": the output was rejected, and a retry follows.
- "exhausted": the last attempt was rejected.
- "disputed": the voters of the last stage did not agree.
- "abstained": the verifier abstained in the last attempt.
- "error": the code raised. Only the plain breaker counts this.
- "released": there is no information.
"""


@dataclass(frozen=True, slots=True)
class BreakerPolicy:
    """The rules for when a scope's breaker opens, and for how long.

    A breaker opens if either condition holds, and the failures come from at least `min_runs`
    different runs:

    - There were `failure_threshold` consecutive failures.
    - At least `failure_share` of the last `window` outcomes are failures, and there are at least
      `min_samples` outcomes. This keeps occasional successes from hiding a cascade. With the
      defaults, that is half of the last 20 to 40 outcomes.

    Attributes:
        failure_threshold: The number of consecutive failures that opens the breaker. `window` and
            `min_samples` scale with it, so raising it relaxes both conditions.
        cooldown_s: How long the breaker stays open, in seconds.
        min_runs: The minimum number of different runs that must have failed. A single run can open
            the breaker only if this is 1.
        failure_share: The share of failures in the window that opens the breaker.
        permit_ttl_s: The longest time for which a probe is valid, in seconds.
        probe_ttl_s: How long the first probe of a half-open breaker is valid, in seconds.
        max_scopes: The maximum number of scopes to track.
        max_counted: The number of attempts to remember, so that none is counted twice.
        counts_runs: Whether rejections open the breaker only if nearly all runs end with one.
            Otherwise, each rejected attempt is a failure.
    """

    failure_threshold: int = 5
    cooldown_s: float = 30.0
    min_runs: int = 3
    failure_share: float = 0.5
    # Longer than any reasonable step.
    permit_ttl_s: float = 3600.0
    # Doubles after each consecutive lost probe, so that a slower step can still report its outcome.
    probe_ttl_s: float = 60.0
    max_scopes: int = 10_000  # A new scope evicts the oldest closed scope.
    max_counted: int = 10_000
    counts_runs: bool = False

    def __post_init__(self) -> None:
        minimums = {
            "failure_threshold": 1,
            "min_runs": 1,
            "max_scopes": 1,
            "max_counted": 1,
            "cooldown_s": 0,
        }
        for name, low in minimums.items():
            if getattr(self, name) < low:
                raise InvalidConfig(
                    f"BreakerPolicy.{name} must be at least {low}, got {getattr(self, name)}."
                )
        if not 0 < self.failure_share <= 1:
            raise InvalidConfig(
                "BreakerPolicy.failure_share must be greater than 0 and at most 1, got "
                f"{self.failure_share}."
            )
        if not 0 < self.probe_ttl_s <= self.permit_ttl_s:
            raise InvalidConfig(
                "BreakerPolicy.probe_ttl_s must be positive and at most permit_ttl_s "
                f"({self.permit_ttl_s}), got {self.probe_ttl_s}."
            )

    def is_failure(self, outcome: str) -> bool:
        """Return True if an attempt's outcome counts toward `failure_threshold`."""
        is_rejection = outcome in ("rejected", "exhausted", "disputed")
        return outcome == "failure" or (is_rejection and not self.counts_runs)

    @property
    def window(self) -> int:
        """The number of recent outcomes over which the failure share is computed."""
        return 8 * self.failure_threshold

    @property
    def min_samples(self) -> int:
        """The minimum number of outcomes before the failure share can open the breaker."""
        return 4 * self.failure_threshold


def step_policy(failure_threshold: int | None, cooldown_s: float) -> BreakerPolicy:
    """Return the breaker policy for the steps of a pipeline. See `wrap` for the arguments."""
    if failure_threshold is None:
        return BreakerPolicy(cooldown_s=cooldown_s, counts_runs=True)
    return BreakerPolicy(failure_threshold, cooldown_s, failure_share=1.0)


def provider_policy(limits: ProviderLimits) -> BreakerPolicy:
    """Return the breaker policy for requests to a provider's model.

    A single run can open this breaker, because a provider failure affects all runs alike.
    """
    probe_ttl_s = min(_PROBE_TTL_IN_CALLS * limits.call_timeout_s, BreakerPolicy().permit_ttl_s)
    return BreakerPolicy(
        limits.failure_threshold, limits.cooldown_s, min_runs=1, probe_ttl_s=probe_ttl_s
    )


class Permit(msgspec.Struct, frozen=True, gc=False):
    """Permission for one attempt to probe a half-open scope.

    A scope is the name of one breaker. Its generation is a number that changes when the breaker
    opens, closes or grants a probe, and is never reused. The attempt's outcome counts only before
    `expires_at_s` on the host's clock, and only while the scope is in `generation`.
    """

    scope: str
    generation: int
    attempt_id: str
    owner: str
    expires_at_s: float


class LocalPermit(msgspec.Struct, frozen=True, gc=False):
    """Permission for one attempt while a breaker is closed.

    `ScopedBreakers` keeps no record of this permit, so a remote host can issue it too. The
    attempt's outcome counts only while the scope is in `generation`.
    """

    scope: str
    generation: int
    attempt_id: str
    run_id: str


class Denied(msgspec.Struct, frozen=True, gc=False):
    """A rejected request for a permit. Do not retry before `retry_at_s`."""

    scope: str
    retry_at_s: float


class ScopeStatus(msgspec.Struct, frozen=True, gc=False):
    """The state of a scope, as reported to a remote host.

    Attributes:
        generation: The generation for the permits that the host issues while the scope is closed.
        state: The state of the scope's breaker.
        retry_at_s: The earliest time at which a permit may be granted. It is not in the future if
            the scope is closed, or is half-open without a probe in flight.
    """

    generation: int
    state: BreakerState
    retry_at_s: float


@dataclass(slots=True)
class Window:
    """The consecutive failures and recent outcomes that a closed breaker has counted."""

    in_a_row: int = 0
    runs_in_a_row: set[str] = field(default_factory=set)  # Holds at most min_runs runs.
    outcomes: deque[tuple[str, bool]] = field(default_factory=deque)  # (run, failed), oldest first
    failures_by_run: Counter[str] = field(default_factory=Counter)

    def add(self, run_id: str, failed: bool, policy: BreakerPolicy) -> None:
        self.outcomes.append((run_id, failed))
        if failed:
            self.in_a_row += 1
            if len(self.runs_in_a_row) < policy.min_runs:
                self.runs_in_a_row.add(run_id)
            self.failures_by_run[run_id] += 1
        elif self.in_a_row:
            self.in_a_row = 0
            self.runs_in_a_row.clear()
        if len(self.outcomes) > policy.window:
            oldest, has_failed = self.outcomes.popleft()
            if has_failed:
                self.failures_by_run[oldest] -= 1
                if not self.failures_by_run[oldest]:
                    del self.failures_by_run[oldest]

    def is_cascade(self, policy: BreakerPolicy) -> bool:
        if self.in_a_row >= policy.failure_threshold and len(self.runs_in_a_row) >= policy.min_runs:
            return True
        samples = len(self.outcomes)
        if samples < policy.min_samples or len(self.failures_by_run) < policy.min_runs:
            return False
        return self.failures_by_run.total() >= policy.failure_share * samples


_UNCOUNTED_OUTCOMES = frozenset({"error", "released"})
_Counted = tuple[str, int, str]  # scope, generation, attempt


@dataclass(slots=True)
class _Scope:
    """The state of one scope.

    `tripped_at_s` is None while the scope is closed. The time since then distinguishes open from
    half-open. `open_s`, if set, overrides the policy's cooldown.
    """

    generation: int
    tripped_at_s: float | None = None
    probe: Permit | None = None
    probes_lost: int = 0
    window: Window = field(default_factory=Window)
    open_s: float | None = None
    has_retried: bool = False


class ScopedBreakers:
    """A set of circuit breakers, one for each scope, that issue permits and count outcomes.

    Methods take the time as `now_s`, from any clock that all callers share, such as the server's.
    If that clock jumps back, work is delayed by at most one cooldown.

    An unknown scope is closed and in `first_generation`. That number changes whenever a scope is
    evicted, so that earlier attempts do not count if the scope is created again.

    Args:
        policy: The policy for all scopes. Use a separate instance for each policy.
        after_generation: The lowest generation to use. A host that cannot read its snapshot passes
            a number that none of its predecessors can have reached.
    """

    def __init__(self, policy: BreakerPolicy | None = None, *, after_generation: int = 0) -> None:
        self.policy = policy or BreakerPolicy()
        self._scopes: dict[str, _Scope] = {}
        self._generations = after_generation
        self._first_generation = after_generation
        self._counted: set[_Counted] = set()
        self._counted_in_order: deque[_Counted] = deque()

    @property
    def generations(self) -> int:
        """The highest generation number that any breaker has used so far.

        A breaker gets a new number whenever it opens, closes or grants a probe.
        """
        return self._generations

    @property
    def first_generation(self) -> int:
        """The generation (state version number) assumed for a scope that has no stored state."""
        return self._first_generation

    def state(self, scope: str, now_s: float) -> BreakerState:
        """Return the state of a scope's breaker. An unknown scope is closed.

        Args:
            scope: The name of the scope.
            now_s: The current time, in seconds.
        """
        return self.status(scope, now_s).state

    def acquire(
        self, scope: str, attempt_id: str, owner: str, run_id: str, now_s: float
    ) -> LocalPermit | Permit | Denied:
        """Request a permit for an attempt.

        A closed scope always grants it, an open scope denies it, and a half-open scope grants one
        probe at a time. If the same owner repeats a request, it receives the same probe while that
        is valid.

        Args:
            scope: The name of the scope.
            attempt_id: The unique id of the attempt.
            owner: The coordinator that executes the attempt.
            run_id: The id of the attempt's run.
            now_s: The current time, in seconds.

        Returns:
            The permit, or a denial with the time at which to retry.
        """
        found = self._scopes.get(scope) or self._create_scope(scope)
        if found.tripped_at_s is None:
            return LocalPermit(scope, found.generation, attempt_id, run_id)
        # If the clock has jumped back, restart the cooldown. Otherwise the scope would stay open
        # until the clock catches up.
        found.tripped_at_s = min(found.tripped_at_s, now_s)
        retry_at_s = found.tripped_at_s + self._open_s(found)
        if now_s < retry_at_s:
            return Denied(scope, retry_at_s)
        return self._acquire_probe(found, scope, attempt_id, owner, now_s)

    def settle(
        self, permit: LocalPermit | Permit, outcome: Outcome, now_s: float
    ) -> BreakerState | None:
        """Report the outcome of the work done under a permit.

        A permit is ignored if it is from an earlier generation, or is an expired or settled
        probe. An attempt counts once in each generation, however many permits it had.

        Args:
            permit: The permit that `acquire` returned.
            outcome: The outcome. "released" and "error" free the permit without being counted.
            now_s: The current time, in seconds.

        Returns:
            OPEN or CLOSED if this outcome changed the scope to that state, and otherwise None.
        """
        if isinstance(permit, Permit):
            return self._settle_probe(permit, outcome, now_s)
        failed = self.policy.is_failure(outcome)
        if not failed and outcome != "success":
            return None
        return self.observe(
            permit.scope, permit.generation, permit.attempt_id, permit.run_id, failed, now_s
        )

    def observe(
        self, scope: str, generation: int, attempt_id: str, run_id: str, failed: bool, now_s: float
    ) -> BreakerState | None:
        """Count the outcome of an attempt that ran under a `LocalPermit`.

        The outcome counts once for each attempt, and only while the scope is closed in
        `generation`.

        Args:
            scope: The name of the scope.
            generation: The generation of the permit.
            attempt_id: The unique id of the attempt.
            run_id: The id of the attempt's run.
            failed: Whether the attempt failed.
            now_s: The current time, in seconds.

        Returns:
            OPEN if this outcome opened the breaker, and otherwise None.
        """
        found = self._scopes.get(scope)
        if found is None and generation == self._first_generation:
            found = self._create_scope(scope)
        if found is None or found.generation != generation or found.tripped_at_s is not None:
            return None
        key = scope, found.generation, attempt_id
        if key in self._counted:
            return None
        self._counted.add(key)
        self._counted_in_order.append(key)
        if len(self._counted_in_order) > self.policy.max_counted:
            self._counted.discard(self._counted_in_order.popleft())
        found.window.add(run_id, failed, self.policy)
        if not failed or not found.window.is_cascade(self.policy):
            return None
        return self._trip(scope, now_s)

    def open_for(self, scope: str, for_s: float, now_s: float) -> None:
        """Open a scope's breaker because its step is broken or its service requested a pause.

        A breaker that would stay open for longer anyway is left unchanged.

        Args:
            scope: The name of the scope.
            for_s: How long the breaker stays open, in seconds.
            now_s: The current time, in seconds.
        """
        found = self._scopes.get(scope)
        if found is None:
            self._evict_if_full()
        elif (
            found.tripped_at_s is not None
            and min(found.tripped_at_s, now_s) + self._open_s(found) >= now_s + for_s
        ):
            return
        self._scopes[scope] = _Scope(self._next_generation(), tripped_at_s=now_s, open_s=for_s)

    def status(self, scope: str, now_s: float) -> ScopeStatus:
        """Return the state of a scope's breaker, and the earliest time for a new permit.

        A remote host uses this status to issue permits itself while the breaker is closed.

        Args:
            scope: The name of the scope.
            now_s: The current time, in seconds.
        """
        found = self._scopes.get(scope)
        if found is None:
            return ScopeStatus(self._first_generation, BreakerState.CLOSED, now_s)
        if found.tripped_at_s is None:
            return ScopeStatus(found.generation, BreakerState.CLOSED, now_s)
        retry_at_s = min(found.tripped_at_s, now_s) + self._open_s(found)
        if now_s < retry_at_s:
            return ScopeStatus(found.generation, BreakerState.OPEN, retry_at_s)
        if found.probe is not None and self._is_awaited(found, found.probe, now_s):
            retry_at_s = found.probe.expires_at_s
        return ScopeStatus(found.generation, BreakerState.HALF_OPEN, max(retry_at_s, now_s))

    def is_healthy(self, scope: str) -> bool:
        """Return True if a breaker's window of recent outcomes is full and has no failures.

        Callers then do not need to report further successes.
        """
        found = self._scopes.get(scope)
        return (
            found is not None
            and len(found.window.outcomes) == self.policy.window
            and not found.window.failures_by_run
        )

    def statuses(self, now_s: float) -> dict[str, tuple[ScopeStatus, int, int]]:
        """Return the status, recent failure count and recent outcome count of each scope."""
        windows = {scope: found.window for scope, found in self._scopes.items()}
        return {
            scope: (
                self.status(scope, now_s),
                window.failures_by_run.total(),
                len(window.outcomes),
            )
            for scope, window in windows.items()
        }

    def changed_scopes(self) -> list[str]:
        """Return the scopes whose breakers have a generation other than `first_generation`.

        Callers can treat every other scope like a new one, whose breaker is closed.
        """
        return [
            scope
            for scope, found in list(self._scopes.items())
            if found.generation != self._first_generation
        ]

    def snapshot(self) -> dict[str, Any]:
        """Return the state as plain data for `restore`. The policy is not included."""
        return {
            "generations": self._generations,
            "first_generation": self._first_generation,
            "counted": [list(entry) for entry in self._counted_in_order],
            "scopes": {name: _scope_to_plain(found) for name, found in self._scopes.items()},
        }

    def restore(self, data: dict[str, Any]) -> None:
        """Replace the state with a snapshot."""
        self._generations = data["generations"]
        self._first_generation = data["first_generation"]
        self._counted_in_order = deque(
            (scope, generation, attempt_id) for scope, generation, attempt_id in data["counted"]
        )
        self._counted = set(self._counted_in_order)
        self._scopes = {name: _scope_from_plain(plain) for name, plain in data["scopes"].items()}

    def recall(self, data: dict[str, Any]) -> None:
        """Merge in a snapshot that was unreadable at startup and has become available since.

        Scopes that have opened since the restart keep their current state.
        """
        earlier = ScopedBreakers(self.policy)
        earlier.restore(data)
        for name, found in earlier._scopes.items():
            current = self._scopes.get(name)
            if current is None or (
                current.tripped_at_s is None and current.generation == self._first_generation
            ):
                self._scopes[name] = found
        self._generations = max(self._generations, earlier._generations)

    def _acquire_probe(
        self, found: _Scope, scope: str, attempt_id: str, owner: str, now_s: float
    ) -> Permit | Denied:
        if found.probe is not None:
            if self._is_awaited(found, found.probe, now_s):
                same = (found.probe.attempt_id, found.probe.owner) == (attempt_id, owner)
                return found.probe if same else Denied(scope, found.probe.expires_at_s)
            found.probes_lost += 1
        found.generation = self._next_generation()
        expires_at_s = now_s + self._probe_ttl_s(found)
        found.probe = Permit(scope, found.generation, attempt_id, owner, expires_at_s)
        return found.probe

    def _settle_probe(self, permit: Permit, outcome: Outcome, now_s: float) -> BreakerState | None:
        found = self._scopes.get(permit.scope)
        if found is None or found.probe != permit or now_s >= permit.expires_at_s:
            return None
        found.probe = None
        if outcome in _UNCOUNTED_OUTCOMES:
            return None
        # The step may pass only with a hint, so the retry of a rejected probe follows at once.
        if outcome == "rejected" and self.policy.counts_runs and not found.has_retried:
            found.has_retried = True
            return None
        if outcome != "success":
            return self._trip(permit.scope, now_s)
        self._scopes[permit.scope] = _Scope(self._next_generation())
        return BreakerState.CLOSED

    def _trip(self, scope: str, now_s: float) -> BreakerState:
        self._scopes[scope] = _Scope(self._next_generation(), tripped_at_s=now_s)
        return BreakerState.OPEN

    def _create_scope(self, scope: str) -> _Scope:
        self._evict_if_full()
        created = self._scopes[scope] = _Scope(self._first_generation)
        return created

    def _evict_if_full(self) -> None:
        if len(self._scopes) < self.policy.max_scopes:
            return
        closed = (name for name, found in self._scopes.items() if found.tripped_at_s is None)
        del self._scopes[next(closed, next(iter(self._scopes)))]
        self._first_generation = self._next_generation()

    def _open_s(self, found: _Scope) -> float:
        return self.policy.cooldown_s if found.open_s is None else found.open_s

    def _probe_ttl_s(self, found: _Scope) -> float:
        return min(
            self.policy.permit_ttl_s, self.policy.probe_ttl_s * 2.0 ** min(found.probes_lost, 30)
        )

    def _is_awaited(self, found: _Scope, probe: Permit, now_s: float) -> bool:
        # A probe that expires later than its lifetime allows was issued before the clock jumped
        # back, and also counts as lost.
        return now_s < probe.expires_at_s <= now_s + self._probe_ttl_s(found)

    def _next_generation(self) -> int:
        self._generations += 1
        return self._generations


def _scope_to_plain(found: _Scope) -> dict[str, Any]:
    return {
        "generation": found.generation,
        "tripped_at_s": found.tripped_at_s,
        "open_s": found.open_s,
        "probe": None if found.probe is None else msgspec.to_builtins(found.probe),
        "has_retried": found.has_retried,
        "probes_lost": found.probes_lost,
        "in_a_row": found.window.in_a_row,
        "runs_in_a_row": sorted(found.window.runs_in_a_row),
        "outcomes": [list(outcome) for outcome in found.window.outcomes],
    }


def _scope_from_plain(plain: dict[str, Any]) -> _Scope:
    outcomes = deque((run_id, failed) for run_id, failed in plain["outcomes"])
    return _Scope(
        generation=plain["generation"],
        tripped_at_s=plain["tripped_at_s"],
        open_s=plain["open_s"],
        probe=None if plain["probe"] is None else msgspec.convert(plain["probe"], Permit),
        has_retried=plain["has_retried"],
        probes_lost=plain["probes_lost"],
        window=Window(
            in_a_row=plain["in_a_row"],
            runs_in_a_row=set(plain["runs_in_a_row"]),
            outcomes=outcomes,
            failures_by_run=Counter(run_id for run_id, failed in outcomes if failed),
        ),
    )
