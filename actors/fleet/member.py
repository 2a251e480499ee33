"""The part of a process that uses the fleet's models, versions and shadow mode."""

import asyncio
import logging
import math
import pickle
import secrets
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import cache, partial
from typing import Any

from agentraft_ray._providers.connections import (
    VerdictScope,
    current_verdict_scope,
    in_verdict_scope,
)
from agentraft_ray._serving.settings import EngineSettings, Input, Scores
from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray._util.tracebacks import brief
from agentraft_ray.actors.fleet.applications import Applications
from agentraft_ray.actors.fleet.batching import Result, ScoreSender
from agentraft_ray.actors.fleet.status import Disagreement
from agentraft_ray.actors.fleet.table import FleetSettings, FleetTable, Rollout, ShadowResults
from agentraft_ray.actors.fleet.use import ModelUse
from agentraft_ray.actors.rpc.messages import encode
from agentraft_ray.actors.rpc.peer import PeerLost
from agentraft_ray.limits import Limits
from agentraft_ray.taxonomy import FaultKind, VerificationResult, VerifierFault
from agentraft_ray.verifier._base import Verifier, VerifyInput
from agentraft_ray.verifier._calling import GIVEN, ask
from agentraft_ray.verifier._spending import Spending

REFRESH_S = 1.0
"""The maximum age of the table from which a verdict takes its version."""

_log = logging.getLogger("agentraft_ray.shadow")

# The maximum number of shadow verdicts in flight. Further outputs are skipped.
_MAX_SHADOW_VERDICTS = 8
_RETRY_AFTER_S = 5.0
_DEFAULT_TIMEOUT_S = Limits().verifier_timeout_s


class FleetMember:
    """A process's access to the cluster's model servers and deployed verifiers.

    It implements `Engines` and `DeployedVerifiers`. Use an instance from one event loop only.
    """

    def __init__(self, applications: Applications) -> None:
        self._applications = applications
        self._id = secrets.token_hex(8)
        self._use = ModelUse(applications)
        self._senders: dict[EngineSettings, ScoreSender] = {}
        self._table = FleetTable()
        self._read_at = -math.inf
        self._reading = asyncio.Lock()
        self._versions: dict[bytes, asyncio.Task[Verifier | str]] = {}  # by their pickle
        self._shadow_tasks: set[asyncio.Task[None]] = set()
        self._results: dict[str, ShadowResults] = {}  # by the id of the rollout
        self._unreported: set[str] = set()
        self._reporter: asyncio.Task[None] | None = None

    async def score(
        self, settings: EngineSettings, inputs: Sequence[Input]
    ) -> Scores | VerifierFault:
        """Score the inputs on a replica of the model."""
        if settings not in self._senders:
            self._senders[settings] = ScoreSender(partial(self._send, settings))
        return await self._use.run(settings, partial(self._senders[settings].score, inputs))

    async def chat(
        self, settings: EngineSettings, body: Mapping[str, Any]
    ) -> Mapping[str, Any] | VerifierFault:
        """Send a Chat Completions request alone, because a batch ends with its longest reply."""
        send = partial(self._applications.call, settings, "chat", body)
        return await self._use.run(settings, send)

    async def ready(self, settings: EngineSettings) -> VerifierFault | None:
        """Wait until a model has a replica, or return the reason why it cannot start."""
        return await self._use.run(settings, lambda: asyncio.sleep(0))

    def outage(self, settings: EngineSettings) -> VerifierFault | None:
        """Return the reason why requests for a model are waiting, if it is not running."""
        return self._use.outage(settings)

    async def _send(self, settings: EngineSettings, batch: list[Sequence[Input]]) -> list[Result]:
        results: list[Result] | VerifierFault = await self._applications.call(
            settings, "score", batch
        )
        return [results] * len(batch) if isinstance(results, VerifierFault) else results

    async def live_version(self, name: str) -> tuple[str, Verifier] | VerifierFault:
        """Return the id and verifier of the live version deployed under `name`, or a fault."""
        try:
            await self._refresh()
        except PeerLost as error:
            return VerifierFault(FaultKind.CONNECTION, str(error), name)
        if (rollout := self._table.rollouts.get(name)) is None:
            message = (
                f"No verifier named {name!r} is deployed. Call cluster.fleet.deploy({name!r}, "
                "verifier)."
            )
            return VerifierFault(FaultKind.BUSY, message, name, _RETRY_AFTER_S)
        verifier = await asyncio.shield(self._versions[rollout.live.pickled])
        return (
            VerifierFault(FaultKind.UNAVAILABLE, verifier, name)
            if isinstance(verifier, str)
            else (rollout.live.id, verifier)
        )

    def shadow(
        self, name: str, live: str, request: VerifyInput, verdict: VerificationResult
    ) -> None:
        """Run the verifier's trial (shadow) version, if any, in the background.

        Its verdict is only compared with `verdict`, which the live version returned.
        """
        if (rollout := self._table.rollouts.get(name)) is None:
            return
        if rollout.shadow is None or rollout.live.id != live or verdict.kind not in GIVEN:
            return
        is_full = len(self._shadow_tasks) >= _MAX_SHADOW_VERDICTS
        if is_full or any(map(self._is_saturated, rollout.shadow.engines)):
            self._record(rollout, "skipped")
            return
        loading = self._versions[rollout.shadow.pickled]
        # The shadow verdict has its own budget and deadline, and takes no slot of the actor.
        request = replace(request, spending=Spending(), deadline_s=_DEFAULT_TIMEOUT_S)
        with in_verdict_scope(VerdictScope(current_verdict_scope().connections)):
            task = asyncio.create_task(self._compare(name, rollout, loading, request, verdict))
        self._shadow_tasks.add(task)
        task.add_done_callback(self._shadow_tasks.discard)

    async def _compare(
        self,
        name: str,
        rollout: Rollout,
        loading: asyncio.Task[Verifier | str],
        request: VerifyInput,
        live: VerificationResult,
    ) -> None:
        assert rollout.shadow is not None
        if isinstance(verifier := await loading, str):
            self._record(rollout, "undecided")
            return
        shadow = await ask(verifier, request)
        where = (request.task.id, request.step.name, request.attempt)
        if shadow.kind not in GIVEN:
            outcome = self._record(rollout, "undecided")
        elif shadow.passed == live.passed:
            outcome = self._record(rollout, "agreed")
        else:
            # A reasoning may quote the output, and Ray's store is neither encrypted nor erased.
            error_type = (shadow if live.passed else live).error_type.value
            outcome = self._record(
                rollout,
                "newly_rejected" if live.passed else "newly_passed",
                Disagreement(*where, live.passed, error_type),
            )
        _log.info(
            "verifier=%s live=%s shadow=%s task=%s step=%s attempt=%d outcome=%s",
            name,
            rollout.live.id,
            rollout.shadow.id,
            *where,
            outcome,
        )

    def _is_saturated(self, engine: EngineSettings) -> bool:
        """Return True if this actor has more open requests than the engine's servers should."""
        depth = self._use.depth(engine.key)
        scaling = engine.scaling
        return depth > scaling.target_queue_depth * scaling.max_replicas

    def _record(self, rollout: Rollout, outcome: str, *disagreements: Disagreement) -> str:
        self._results.setdefault(rollout.id, ShadowResults()).add({outcome: 1}, disagreements)
        self._unreported.add(rollout.id)
        if self._reporter is None or self._reporter.done():
            self._reporter = asyncio.create_task(self._report())
        return outcome

    async def _report(self) -> None:
        report = self._applications.registry.report
        while self._unreported:
            rollout = self._unreported.pop()
            try:
                await runtime_threads.run(report, rollout, self._id, encode(self._results[rollout]))
            except PeerLost:
                self._unreported.add(rollout)
            await asyncio.sleep(REFRESH_S)

    async def _refresh(self) -> None:
        oldest = time.monotonic() - REFRESH_S
        async with self._reading:
            if self._read_at >= oldest:
                return
            now = time.monotonic()
            table = await runtime_threads.run(lambda: self._applications.registry.read(self._table))
            self._table = table
            self._read_at = now
            self._versions = {
                pickled: self._versions.get(pickled)
                or asyncio.create_task(runtime_threads.run(load_verifier, pickled))
                for pickled in {version.pickled for version in table.versions}
            }


@cache
def shared_applications(settings: FleetSettings) -> Applications:
    """Return the connection to a fleet that all event loops of an actor share."""
    return Applications(settings)


def load_verifier(pickled: bytes) -> Verifier | str:
    """Unpickle a verifier, or return the reason why this process cannot use it."""
    try:
        verifier: Verifier = pickle.loads(pickled)  # noqa: S301 - it comes from Ray, which runs the code of its clients anyway
        missing = verifier.missing()
    except Exception as error:  # noqa: BLE001 - unpickling runs the user's code
        return f"the verifier cannot be loaded on the cluster: {brief(error)}"
    return " ".join(missing) or verifier
