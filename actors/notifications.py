"""Notifications for the clients of a coordinator: the events of their runs, and how a run ended or what it waits for."""

from __future__ import annotations

import asyncio

from agentraft_ray.actors.pending_runs import ATTACHED, PendingRuns
from agentraft_ray.actors.pipelines import LiveRun
from agentraft_ray.actors.rpc.client_messages import EventNotification, outcome_of
from agentraft_ray.actors.rpc.subscriptions import Subscriptions
from agentraft_ray.protocol.messages import Announce
from agentraft_ray.protocol.records import needs_people

__all__ = ["Notifications"]


class Notifications:
    """Notifies the clients of a run. Tells `PendingRuns` when a run leaves, so that another one can start."""

    def __init__(self, pending_runs: PendingRuns, subscriptions: Subscriptions) -> None:
        self._pending_runs = pending_runs
        self._subscriptions = subscriptions

    def told(self, live: LiveRun, announce: Announce) -> None:
        """An event of a run, for those who listen."""
        if announce.type == ATTACHED:
            self._pending_runs.attached(live, announce.detail)
            return
        told = EventNotification(live.run_id, announce)
        for client in live.listeners:
            self._subscriptions.put(client, told)

    def finished(self, live: LiveRun) -> None:
        """A run has ended, and its log records it."""
        self._pending_runs.left(live)
        if not live.clients:
            return
        last = live.state.plan.size - 1
        near = live.outputs.at_hand((last,)) if live.state.committed == live.state.plan.size else {}
        if near or live.state.finished is None or live.state.finished.outcome != "succeeded":
            self._tell(live, near.get(last))
        else:  # the output has left memory: it is read like that of any run that has finished
            self._pending_runs.recover([live.run_id], dict.fromkeys(live.clients, False))

    def waiting(self, live: LiveRun) -> None:
        """A run waits for something that may take long, or was released."""
        self._tell(live, None)
        if live.is_gone:
            self._pending_runs.left(live)
        elif needs_people(live.state.parked or (), live.machine.wake_at):
            self._pending_runs.rests(live)
        elif live.machine.wake_at is None:
            delay = live.hosted.compiled.limits.verifier_park_retry_s
            asyncio.get_running_loop().call_later(delay, self._ask_again, live)

    def _tell(self, live: LiveRun, output: bytes | None) -> None:
        if live.clients:
            outcome = outcome_of(live.state, output, live.machine.wake_at if live.state.finished is None else None)
            for client in live.clients:
                self._subscriptions.put(client, outcome)

    def _ask_again(self, live: LiveRun) -> None:
        """A run waits for a verifier: recover it to ask again."""
        if not live.is_gone and live.state.parked is not None:
            self._pending_runs.restart(live.run_id)
