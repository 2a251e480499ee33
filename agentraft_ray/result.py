"""The results of a run: `RunResult`, and one `StepRun` per step."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Literal

from agentraft_ray import errors
from agentraft_ray.checkpoint.codec import output_as_json
from agentraft_ray.protocol.records import Wait
from agentraft_ray.taxonomy import FREE, Cost, VerificationResult

__all__ = ["RunResult", "RunStatusName", "StepRun"]

RunStatusName = Literal["succeeded", "failed", "cancelled", "waiting", "running"]


class StepRun:
    """How one step went. `attempts` = the number really made; `elapsed_ms` of the attempt that was committed, its verdict included.

    `output` is decoded at each access, so that changes of one copy stay there; None if nothing is committed.
    `error` = why the last attempt of a step that is not committed failed, with file and line where it raised; `traceback` is that of
    what it raised, cut to a bounded length. Both are "" where nothing failed.
    """

    __slots__ = ("_judged", "_load", "attempts", "cost", "elapsed_ms", "error", "index", "name", "status", "traceback")

    def __init__(
        self,
        index: int,
        name: str,
        status: str,
        attempts: int,
        judged: Callable[[], VerificationResult] | None = None,
        elapsed_ms: float = 0.0,
        cost: Cost = FREE,
        load: Callable[[], Any] | None = None,
        error: str = "",
        traceback: str = "",
    ) -> None:
        self.index = index
        self.name = name
        self.status = status
        self.attempts = attempts
        self._judged = judged
        self.elapsed_ms = elapsed_ms
        self.cost = cost
        self._load = load
        self.error = error
        self.traceback = traceback

    @property
    def verification(self) -> VerificationResult | None:
        """The last verdict: the passing one of a committed step, the last rejection of a failed one, what a person is to decide about."""
        return self._judged() if self._judged is not None else None

    @property
    def output(self) -> Any:
        return self._load() if self._load is not None else None

    def to_dict(self) -> dict[str, Any]:
        """Plain data for JSON, without the output."""
        return {
            "index": self.index,
            "name": self.name,
            "status": self.status,
            "attempts": self.attempts,
            "error": self.error or None,
            "traceback": self.traceback or None,
            "verification": self.verification.to_dict() if self.verification is not None else None,
            "elapsed_ms": round(self.elapsed_ms, 1),
            "cost": _cost(self.cost),
        }

    def __reduce__(self) -> Any:
        """A copy, also one for another process, holds the verdict and the output themselves, not where to read them."""
        judged, load = partial(_itself, self.verification), partial(_itself, self.output)
        values = (self.index, self.name, self.status, self.attempts, judged, self.elapsed_ms, self.cost, load, self.error, self.traceback)
        return StepRun, values

    def __repr__(self) -> str:
        error = f", error={self.error!r}" if self.error else ""
        return f"StepRun({self.index}, {self.name!r}, {self.status!r}, attempts={self.attempts}{error})"


def _itself(value: Any) -> Any:
    return value


def _cost(cost: Cost) -> dict[str, Any]:
    return {"tokens": cost.tokens, "usd": cost.usd, "seconds": cost.seconds}


@dataclass
class RunResult:
    """The outcome of a run. `status` "waiting" = parked on `waiting_for`, to be resumed; "running" = not at an end yet, seen from
    outside while its owner works or after that died; every other status is final.

    `output` is that of the step listed last, also where the pipeline is a graph with several ends; the others are in `steps`. `error` is
    "ErrorClass: message" or None. `rollbacks` counts how often a rejected output was discarded and the run went back to a checkpoint.
    `reliability` = committed steps / steps of the pipeline. `resume_at` = seconds since the epoch when the wait may be over, None if
    unknown; a submitted run then resumes by itself.
    """

    task_id: str
    success: bool
    output: Any = None
    steps: Sequence[StepRun] = field(default_factory=list)
    rollbacks: int = 0
    elapsed_ms: float = 0.0
    error: str | None = None
    status: RunStatusName = "succeeded"
    waiting_for: tuple[str, ...] = ()
    verified_count: int = 0
    steps_total: int = 0
    cost: Cost = FREE
    error_kind: str = ""
    error_fields: dict[str, Any] = field(default_factory=dict)
    resume_at: float | None = None

    @property
    def run_id(self) -> str:
        return self.task_id

    @property
    def is_parked(self) -> bool:
        """Whether the run was suspended; a result that only says that the store was lost is not."""
        return self.status == "waiting" and not issubclass(self._error_class, errors.StoreError)

    @property
    def waits(self) -> tuple[Wait, ...]:
        """`waiting_for` as values with a `kind`.

        >>> RunResult("tides", False, waiting_for=("approval:publish",)).waits[0].kind
        'approval'
        """
        return tuple(map(Wait.of, self.waiting_for))

    @property
    def reliability(self) -> float:
        return self.verified_count / self.steps_total if self.steps_total else 0.0

    @property
    def failed_step(self) -> StepRun | None:
        """The step at which the run failed: rejected, raised, refused by a person, or short of budget. None for a run that did not fail."""
        index = self.error_fields.get("step_index") if self.status == "failed" else None
        if index is not None and index < len(self.steps):
            step: StepRun = self.steps[index]
            return step
        name = self.error_fields.get("step") if self.status == "failed" else None  # of a run that an earlier version has ended
        return next((step for step in self.steps if step.name == name), None) if name is not None else None

    def summary(self) -> dict[str, Any]:
        """The run on one line, as plain data; `to_dict` has all of it."""
        return {
            "task_id": self.task_id,
            "success": self.success,
            "verified": f"{self.verified_count}/{self.steps_total}",
            "rollbacks": self.rollbacks,
            "reliability": round(self.reliability, 4),
            "elapsed_ms": round(self.elapsed_ms, 1),
            "error": self.error,
        }

    def to_dict(self) -> dict[str, Any]:
        """All of it as plain data for JSON, for any class of the output; the steps come without their outputs.

        >>> import json
        >>> json.dumps(RunResult("tides", True, output=b"\\x00").to_dict()["output"])
        '{"base64": "AA=="}'
        """
        return {
            "run_id": self.run_id,
            "status": self.status,
            "success": self.success,
            "output": output_as_json(self.output),
            "error": self.error,
            "failed_step": self.failed_step.name if self.failed_step is not None else None,
            "waiting_for": list(self.waiting_for),
            "resume_at": self.resume_at,
            "steps": [step.to_dict() for step in self.steps],
            "verified": f"{self.verified_count}/{self.steps_total}",
            "reliability": round(self.reliability, 4),
            "rollbacks": self.rollbacks,
            "elapsed_ms": round(self.elapsed_ms, 1),
            "cost": _cost(self.cost),
        }

    @property
    def _error_class(self) -> type[errors.AgentRaftError]:
        found: type[errors.AgentRaftError] = getattr(errors, self.error_kind, errors.AgentRaftError)
        return found

    def raise_for_error(self) -> None:
        """Raise what `error` names, with its fields; nothing for a run that succeeded."""
        if self.success:
            return
        raise self._error_class(self.error or f"run {self.task_id} did not succeed", **self.error_fields)
