"""The chaos workload: twenty short steps and a verifier that tally their own executions.

The task input `trouble` maps a step to the fault that it simulates. A marker file ensures that each
fault happens once across all processes. Only "huge" happens on every attempt, because an oversized
output must fail the run.
"""

import asyncio
import hashlib
import os
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

from agentraft_ray import (
    ErrorType,
    Pipeline,
    Step,
    StepContext,
    VerificationResult,
    Verifier,
    VerifyInput,
)

__all__ = [
    "BEGAN",
    "ENDED",
    "GOAL",
    "JUDGE",
    "JUDGED",
    "PIPELINE",
    "TROUBLE",
    "TROUBLES",
    "Line",
    "Tally",
    "expected_values",
    "inputs_of",
    "note",
    "read_all",
]

# The tally is a record of executions that is independent of the library. Each worker and verifier
# process writes its own file.
#
# Each line is a single append, so a killed process never leaves a partial line. Times are
# `time.time()` values, which are comparable because all processes run on one machine.

BEGAN, ENDED = "began", "ended"  # For a step execution, `word` is its attempt key.
# For a verification, `word` is the verified value. `JUDGED` prefixes it with "pass:" or "reject:".
JUDGING, JUDGED = "judging", "judged"
TROUBLE = "trouble"  # For a simulated step fault, `word` is the kind of fault.

_files: dict[str, int] = {}


class Line(NamedTuple):
    """One event in the tally. `lineage` counts the step's rollbacks, and is -1 for a verdict."""

    kind: str
    run: str
    step: str
    lineage: int
    attempt: int
    word: str
    pid: int
    at: float


def note(
    directory: str, kind: str, run: str, step: str, lineage: int, attempt: int, word: str
) -> None:
    """Append a line to this process's file."""
    pid = os.getpid()
    path = f"{directory}/{pid}"
    fd = _files.get(path)
    if fd is None:
        fd = _files[path] = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
    os.write(
        fd, f"{kind} {run} {step} {lineage} {attempt} {word} {pid} {time.time():.6f}\n".encode()
    )


def _lines(data: bytes) -> Iterator[Line]:
    for line in data.decode().splitlines():
        kind, run, step, lineage, attempt, word, pid, at = line.split()
        yield Line(kind, run, step, int(lineage), int(attempt), word, int(pid), float(at))


def read_all(directory: Path) -> list[Line]:
    """Return the tally lines of all processes in chronological order."""
    found = [line for path in directory.iterdir() for line in _lines(path.read_bytes())]
    return sorted(found, key=lambda line: line.at)


class Tally:
    """An incremental reader of the tally that tracks in-flight work and counts step faults."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._read: dict[str, int] = {}
        self._open: dict[int, Counter[tuple[str, str, str, int, int]]] = {}
        self.troubles: Counter[str] = Counter()

    def poll(self) -> None:
        """Read the lines that were appended since the last call."""
        for entry in os.scandir(self._directory):
            before = self._read.get(entry.name, 0)
            if entry.stat().st_size > before:
                with Path(entry.path).open("rb") as file:
                    file.seek(before)
                    data = file.read()
                whole = data[: data.rfind(b"\n") + 1]
                self._read[entry.name] = before + len(whole)
                self._take(_lines(whole))

    def _take(self, lines: Iterable[Line]) -> None:
        for line in lines:
            call = (line.kind, line.run, line.step, line.lineage, line.attempt)
            there = self._open.setdefault(line.pid, Counter())
            if line.kind == TROUBLE:
                self.troubles[line.word] += 1
            elif line.kind in {BEGAN, JUDGING}:
                there[call] += 1
            else:
                there[(BEGAN if line.kind == ENDED else JUDGING, *call[1:])] -= 1

    def open_at(self, pid: int) -> set[str]:
        """Return the runs with work in flight in a process, now or when the process died."""
        return {call[1] for call, count in self._open.get(pid, Counter()).items() if count > 0}

    def open_now(self) -> set[str]:
        """Return the runs with work in flight in any live process."""
        return {
            run for pid in self._open if Path(f"/proc/{pid}").exists() for run in self.open_at(pid)
        }


GOAL = "survive"
TROUBLES = ("die", "hang", "huge", "unpicklable")
STEP_TIMEOUT_S = 2.0

_HUGE_BYTES = 10 * 1024 * 1024
_HANG_S = 2.5 * STEP_TIMEOUT_S
# The verifier blames the suspect step two steps later, at the accuser step.
_SUSPECT, _ACCUSER = "left.1", "left.3"
_AFTER: dict[str, tuple[str, ...]] = {
    **{f"head.{n}": (f"head.{n - 1}",) if n else () for n in range(4)},
    **{f"left.{n}": (f"left.{n - 1}",) if n else ("head.3",) for n in range(6)},
    **{f"right.{n}": (f"right.{n - 1}",) if n else ("head.3",) for n in range(6)},
    "join": ("left.5", "right.5"),
    **{f"tail.{n}": (f"tail.{n - 1}",) if n else ("join",) for n in range(3)},
}


def inputs_of(tally: Path, trouble: tuple[str, str] | None) -> dict[str, Any]:
    """Return the task inputs: the tally directory and an optional (step, fault) pair."""
    return {"tally": str(tally), "trouble": dict([trouble]) if trouble else {}}


@cache
def expected_values(run: str) -> Mapping[str, str]:
    """Return the value of every step in a run without faults."""
    values: dict[str, str] = {}
    for name, parents in _AFTER.items():
        values[name] = _value(run, name, [values[parent] for parent in parents])
    return values


def _value(run: str, step: str, seen: list[str]) -> str:
    return hashlib.sha256("\n".join([GOAL, run, step, *seen]).encode()).hexdigest()[:32]


def attempt_id(ctx: StepContext) -> str:
    """Return a word that differs for each attempt, and stays the same after a crash."""
    attempt = (ctx.run_id, ctx.step_name, ctx.lineage, ctx.attempt)
    return hashlib.sha256(ascii(attempt).encode()).hexdigest()[:32]


def _share(*parts: object) -> float:
    """Hash the arguments to a number in [0, 1)."""
    return int.from_bytes(hashlib.sha256(repr(parts).encode()).digest()[:6]) / 2**48


class _Unpicklable(Exception):
    """An exception that cannot be pickled."""

    def __init__(self) -> None:
        super().__init__("simulated unpicklable error")
        self.callback = lambda: self

    def __reduce__(self) -> tuple[Any, ...]:
        raise TypeError("this exception cannot be pickled")


class _Body:
    """A step that sleeps 20 to 100 ms, hashes its parents' values and tallies its execution."""

    def __init__(self, step: str, parents: tuple[str, ...]) -> None:
        self._step = step
        self._parents = parents

    async def on_loop(self, ctx: StepContext) -> dict[str, Any]:
        self._note(ctx, BEGAN)
        try:
            await asyncio.sleep(_HANG_S if self._trouble(ctx) == "hang" else self._pause_s(ctx))
            return self._done(ctx)
        finally:
            self._note(ctx, ENDED)

    def in_thread(self, ctx: StepContext) -> dict[str, Any]:
        self._note(ctx, BEGAN)
        try:
            time.sleep(_HANG_S if self._trouble(ctx) == "hang" else self._pause_s(ctx))
            return self._done(ctx)
        finally:
            self._note(ctx, ENDED)

    def _done(self, ctx: StepContext) -> dict[str, Any]:
        trouble = self._trouble(ctx)
        if trouble and self._strikes(ctx, trouble):
            if trouble == "die":
                # Die after the side effect (the tally line) but before the result is reported.
                os._exit(1)
            elif trouble == "huge":
                return {
                    "value": "x" * _HUGE_BYTES,
                    "draft": False,
                    "flawed": False,
                    "inherits_flaw": False,
                }
            raise _Unpicklable
        seen = [ctx.outputs[parent] for parent in self._parents]
        return {
            "value": _value(ctx.run_id, self._step, [output["value"] for output in seen]),
            "draft": ctx.attempt == 0 and _share("draft", ctx.run_id, self._step) < 0.25,
            "flawed": self._step == _SUSPECT and ctx.lineage == 0,
            "inherits_flaw": any(output["flawed"] or output["inherits_flaw"] for output in seen),
        }

    def _trouble(self, ctx: StepContext) -> str:
        how: str = ctx.task.inputs["trouble"].get(self._step, "")
        return how if how != "hang" or self._strikes(ctx, how) else ""

    def _strikes(self, ctx: StepContext, how: str) -> bool:
        """Return whether to simulate the fault now, which happens once across all processes."""
        marks = Path(ctx.task.inputs["tally"] + ".marks")
        try:
            os.close(os.open(marks / f"{ctx.run_id}.{self._step}", os.O_CREAT | os.O_EXCL, 0o600))
        except FileExistsError:
            return how == "huge"
        self._note(ctx, TROUBLE, how)
        return True

    def _pause_s(self, ctx: StepContext) -> float:
        return 0.02 + 0.08 * _share("pause", attempt_id(ctx))

    def _note(self, ctx: StepContext, kind: str, word: str = "") -> None:
        note(
            ctx.task.inputs["tally"],
            kind,
            ctx.run_id,
            self._step,
            ctx.lineage,
            ctx.attempt,
            word or attempt_id(ctx),
        )


class Judge(Verifier):
    """A verifier that takes 5 to 30 ms and triggers retries and rollbacks.

    It rejects drafts, and blames the suspect step for a flaw that the accuser step inherits.
    """

    async def verify(self, request: VerifyInput) -> VerificationResult:
        return await self._noted(request, self._verdict(request))

    def _verdict(self, request: VerifyInput) -> VerificationResult:
        output = request.output
        if output["draft"]:
            return VerificationResult.fail(ErrorType.INCOMPLETE, reasoning="a draft", is_fact=True)
        if request.step.name == _ACCUSER and output["inherits_flaw"]:
            return VerificationResult.fail(
                ErrorType.CONTRADICTION,
                reasoning="it rests on a flaw",
                blame=_SUSPECT,
                is_fact=True,
            )
        return VerificationResult.ok()

    async def _noted(self, request: VerifyInput, found: VerificationResult) -> VerificationResult:
        tally, value = request.task.inputs["tally"], request.output["value"]
        call = (request.task.id, request.step.name, -1, request.attempt)
        note(tally, JUDGING, *call, value)
        await asyncio.sleep(0.005 + 0.025 * _share("verdict", *call))
        note(tally, JUDGED, *call, f"{'pass' if found.passed else 'reject'}:{value}")
        return found


def _pipeline() -> Pipeline:
    steps = []
    for position, (step, parents) in enumerate(_AFTER.items()):
        body = _Body(step, parents)
        steps.append(
            Step(
                step,
                body.in_thread if position % 4 == 0 else body.on_loop,
                after=parents,
                timeout_s=STEP_TIMEOUT_S,
            )
        )
    return Pipeline(steps, name="chaos")


PIPELINE = _pipeline()
JUDGE = Judge()
