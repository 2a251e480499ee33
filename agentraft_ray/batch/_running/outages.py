"""Describes the unavailable service for which a driver's rows wait."""

import contextlib
import itertools
import time
from collections.abc import Collection

from agentraft_ray._core.protocol.data.waits import Wait
from agentraft_ray._util.load import OutageNotice
from agentraft_ray.checkpoint._run_store import RunMeta
from agentraft_ray.client import Client
from agentraft_ray.errors import LogCorrupted, RunExpired, RunNotFound

_MAX_INSPECTED_RUNS = 8
_RETRY_GRACE_S = 10.0  # A client may take this long to fail again, with its own retries.


class OutageWatch:
    """The latest outage that the runs of a driver have reported.

    No description has the error's message, because that may quote a row.
    """

    def __init__(self, client: Client) -> None:
        self._client = client
        self._latest: OutageNotice | None = None
        self._run_id = ""
        self._valid_until = 0.0
        self._named: list[str] = []  # The description keeps its run, so that it does not flicker.

    def note(self, run_id: str, notice: OutageNotice) -> None:
        """Note that a call of a run, or of its child, has found its service unavailable."""
        self._latest = notice
        self._run_id = run_id
        self._valid_until = time.monotonic() + notice.delay_s + _RETRY_GRACE_S

    def explain(self, wait: Wait) -> str:
        """Return the address and error of the outage that a wait belongs to, or ""."""
        latest = self._latest
        is_same = latest is not None and wait.kind == "outage" and latest.step == wait.step
        return str(latest) if is_same else ""

    async def describe(self, run_ids: Collection[str], suspects: list[str]) -> str:
        """Describe the outage that stalls these runs, or return "" if there is none.

        The logs of `suspects` are read even if they are running, because a child may be waiting.
        """
        latest = self._latest if self._run_id in run_ids else None
        reporter = [] if latest is None else [self._run_id]
        others = [*itertools.islice(run_ids, _MAX_INSPECTED_RUNS)]
        metas = await self._client.store.metas(others) if others else []
        parked = [
            run_id
            for run_id, meta in zip(others, metas, strict=True)
            if isinstance(meta, RunMeta) and meta.status == "parked"
        ]
        named = [run_id for run_id in self._named if run_id in run_ids]
        found = await self._find_wait([*named, *reporter, *suspects[:_MAX_INSPECTED_RUNS], *parked])
        if found:
            run_id, wait = found
            self._named = [run_id]
            if wait.kind != "breaker":
                return _describe_service(wait.step, self.explain(wait), run_id)
            if latest is None:
                return f"Rows are waiting, because the breaker of {wait.message} is open."
        # A call waits out a short outage within its step, so no log shows it.
        if latest is not None and (found or time.monotonic() < self._valid_until):
            return _describe_service(latest.step, str(latest), run_id="")
        return ""

    async def _find_wait(self, run_ids: list[str]) -> tuple[str, Wait] | None:
        for run_id in dict.fromkeys(run_ids):
            # The task that follows the row reports these errors.
            with contextlib.suppress(RunNotFound, RunExpired, LogCorrupted):
                state = await self._client.logs.fold(run_id)
                for wait in state.parked or ():
                    if wait.kind in ("outage", "verifier", "breaker"):
                        return run_id, wait
                if found := await self._find_wait([*state.children]):
                    return found
        return None


def _describe_service(step: str, error: str, run_id: str) -> str:
    if not step:
        return f"Rows are waiting for a reply. {error}"
    sentences = [
        f"Rows are waiting for an unavailable service in step {step!r}.",
        error,
        run_id and f"To see the whole error: agentraft show {run_id}",
    ]
    return " ".join(filter(None, sentences))
