"""The fleet logic of a verifier actor.

The fleet is the cluster's set of model servers and deployed verifiers. This module keeps the fleet
controller's routing table, runs the deployed verifiers, and compares the verdicts of trial (shadow)
versions with those of the live versions.
"""

from __future__ import annotations

import asyncio
import logging
import pickle
import secrets
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace

from agentraft_ray._providers.connections import (
    VerdictScope,
    current_verdict_scope,
    in_verdict_scope,
)
from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray._util.tracebacks import brief
from agentraft_ray.actors.fleet.messages import (
    CommandReply,
    FleetCommand,
    FleetReport,
    FleetTable,
    FleetUpdate,
    ShadowResults,
    VersionRef,
)
from agentraft_ray.actors.fleet.router import Router
from agentraft_ray.actors.fleet.status import Disagreement
from agentraft_ray.actors.rpc.peer import Peer
from agentraft_ray.limits import Limits
from agentraft_ray.taxonomy import FaultKind, VerificationResult, VerifierFault
from agentraft_ray.verifier._engine_settings import EngineSettings, Input, Scores
from agentraft_ray.verifier.base import GIVEN, Spending, Verifier, VerifyInput, ask

__all__ = ["FleetMember"]

_log = logging.getLogger("agentraft_ray.shadow")

# The maximum number of shadow verdicts in flight. Further outputs are skipped.
_MAX_SHADOW_VERDICTS = 8
_MAX_REASONING_CHARS = 300
_RETRY_AFTER_S = 5.0
_DEFAULT_TIMEOUT_S = Limits().verifier_timeout_s


class FleetMember:
    """A verifier actor's access to the cluster's model servers and deployed verifiers.

    It implements `Engines` and `DeployedVerifiers`. Use an instance from one event loop only.
    """

    def __init__(self, peer: Callable[[str], Peer]) -> None:
        self._router = Router(peer)
        self._table = FleetTable()
        self._has_table = asyncio.Event()
        self._required: dict[EngineSettings, None] = {}
        self._versions: dict[VersionRef, asyncio.Task[Verifier | str]] = {}
        self._shadow_tasks: set[asyncio.Task[None]] = set()
        self._results: dict[tuple[str, str, str], ShadowResults] = {}
        self._commands: dict[str, FleetCommand] = {}
        self._replies: dict[str, asyncio.Future[CommandReply]] = {}

    def require(self, engines: Iterable[EngineSettings]) -> None:
        """Mark models as required, so that the controller keeps them running."""
        self._required.update(dict.fromkeys(engines))

    async def forward(self, command: FleetCommand) -> CommandReply:
        """Pass a command to the controller and wait for the reply.

        The controller has no address of its own. It collects the command when it next polls this
        actor.
        """
        command_id = secrets.token_hex(8)
        self._commands[command_id] = command
        self._replies[command_id] = asyncio.get_running_loop().create_future()
        try:
            return await self._replies[command_id]
        finally:
            del self._replies[command_id]

    def exchange(self, update: FleetUpdate) -> FleetReport:
        """Apply the controller's update, and return this actor's report."""
        if update.table is not None:
            self._apply(update.table)
        for command_id, reply in update.replies.items():
            if (future := self._replies.get(command_id)) and not future.done():
                future.set_result(reply)
        results, commands, self._results, self._commands = self._results, self._commands, {}, {}
        loaded = {version: task.result() for version, task in self._versions.items() if task.done()}
        errors = {
            version: result if isinstance(result, str) else "" for version, result in loaded.items()
        }
        depths = self._router.take_queue_depths()
        return FleetReport(
            self._table.revision,
            list(self._required),
            depths,
            errors,
            list(results.values()),
            commands,
        )

    async def score(
        self, settings: EngineSettings, inputs: Sequence[Input]
    ) -> Scores | VerifierFault:
        """Score the inputs on a replica of the model."""
        return await self._router.score(settings, inputs)

    async def live_version(self, name: str) -> tuple[str, Verifier] | VerifierFault:
        """Return the id and verifier of the live version deployed under `name`, or a fault."""
        await self._has_table.wait()
        if (version := self._table.live.get(name)) is None:
            message = (
                f"No verifier named {name!r} is deployed. Call cluster.fleet.deploy({name!r}, "
                "verifier)."
            )
            return VerifierFault(FaultKind.BUSY, message, name, _RETRY_AFTER_S)
        verifier = await asyncio.shield(self._versions[version])
        return (
            VerifierFault(FaultKind.UNAVAILABLE, verifier, name)
            if isinstance(verifier, str)
            else (version.id, verifier)
        )

    def shadow(
        self, name: str, live: str, request: VerifyInput, verdict: VerificationResult
    ) -> None:
        """Run the verifier's trial (shadow) version, if any, in the background.

        Its verdict is only compared with `verdict`, which the live version returned.
        """
        version = self._table.shadows.get(name)
        if version is None or verdict.kind not in GIVEN:
            return
        key, loading = (name, live, version.id), self._versions[version]
        verifier = loading.result() if loading.done() else ""
        is_full = len(self._shadow_tasks) >= _MAX_SHADOW_VERDICTS
        if (
            isinstance(verifier, str)
            or is_full
            or any(map(self._router.is_saturated, verifier.engines()))
        ):
            self._record(key, "skipped")
            return
        # The shadow verdict has its own budget and deadline, and takes no slot of the actor.
        request = replace(request, spending=Spending(), deadline_s=_DEFAULT_TIMEOUT_S)
        with in_verdict_scope(VerdictScope(current_verdict_scope().connections)):
            task = asyncio.create_task(self._compare(key, verifier, request, verdict))
        self._shadow_tasks.add(task)
        task.add_done_callback(self._shadow_tasks.discard)

    async def _compare(
        self,
        key: tuple[str, str, str],
        verifier: Verifier,
        request: VerifyInput,
        live: VerificationResult,
    ) -> None:
        shadow = await ask(verifier, request)
        where = (request.task.id, request.step.name, request.attempt)
        if shadow.kind not in GIVEN:
            outcome = self._record(key, "undecided")
        elif shadow.passed == live.passed:
            outcome = self._record(key, "agreed")
        else:
            reasoning = (shadow if live.passed else live).reasoning[:_MAX_REASONING_CHARS]
            outcome = self._record(
                key,
                "newly_rejected" if live.passed else "newly_passed",
                Disagreement(*where, live.passed, reasoning),
            )
        _log.info(
            "verifier=%s live=%s shadow=%s task=%s step=%s attempt=%d outcome=%s",
            *key,
            *where,
            outcome,
        )

    def _record(self, key: tuple[str, str, str], outcome: str, *disagreements: Disagreement) -> str:
        self._results.setdefault(key, ShadowResults(*key)).add({outcome: 1}, list(disagreements))
        return outcome

    def _apply(self, table: FleetTable) -> None:
        self._table = table
        self._router.update(table.routes)
        self._versions = {
            version: self._versions.get(version)
            or asyncio.create_task(runtime_threads.run(_load, pickled))
            for version, pickled in table.versions.items()
        }
        self._has_table.set()


def _load(pickled: bytes) -> Verifier | str:
    """Unpickle a verifier, or return the reason why this process cannot use it."""
    try:
        verifier: Verifier = pickle.loads(pickled)  # noqa: S301 - it came over an authenticated connection, as pipelines do
        missing = verifier.missing()
    except Exception as error:  # noqa: BLE001 - unpickling runs the user's code
        return f"the verifier cannot be loaded on the cluster: {brief(error)}"
    return " ".join(missing) or verifier
