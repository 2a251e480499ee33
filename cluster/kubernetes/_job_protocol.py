"""The interface of a batch's Job: its command line, its exit codes and its progress reports.

The container needs the store settings of the Ray pods, `RAY_AUTH_TOKEN`, and network access to the
store and to Ray's dashboard port. It needs no access to the Kubernetes API.
"""

import contextlib
import time
from collections.abc import Sequence
from typing import NamedTuple

import msgspec

FINAL_EXIT_CODE = 4
"""The exit code for a paused batch, and for a batch that must not start.

A `podFailurePolicy` must fail the Job on this code, because a restart would resume the batch.
"""

TERMINATION_GRACE_S = 60
"""The pod's `terminationGracePeriodSeconds`: the time that the command has to stop its Ray job."""

_MAX_PREFIX_CHARS = 55


class JobReport(msgspec.Struct, frozen=True, rename="camel", omit_defaults=True):
    """The progress of a batch, which the Job's container prints as one line of JSON.

    Attributes:
        batch: The name of the batch in the store.
        state: A `BatchStatus.state`, or "pending" until the batch exists.
        message: Why the batch is paused or its driver has failed, or which rows are out of date.
    """

    batch: str
    state: str
    total: int | None = None
    running: int = 0
    waiting: int = 0
    succeeded: int = 0
    failed: int = 0
    cancelled: int = 0
    tokens: int = 0
    usd: float | None = None
    message: str = ""


class ScheduledBatch(NamedTuple):
    """The identity of a CronJob, used to find the batches that it has started.

    A CronJob deletes its old Jobs, although their batches may still have unfinished rows.

    Attributes:
        name: The name of the CronJob.
        created_at: A Unix time before its first execution.
    """

    name: str
    created_at: int

    def has_started(self, batch: str) -> bool:
        """Return whether a batch is named like a Job of this CronJob: NAME-UNIX_MINUTE."""
        name, _, minute = batch.rpartition("-")
        return (
            name == self.name
            and minute.isdecimal()
            and self.created_at <= int(minute) * 60 <= time.time()
        )


def last_report(log: str) -> JobReport | None:
    """Return the last report in a container's log, or None if there is none."""
    for line in reversed(log.splitlines()):
        with contextlib.suppress(msgspec.DecodeError):
            return msgspec.json.decode(line, type=JobReport)
    return None


def batch_name(name: str, uid: str = "") -> str:
    """Return the name under which the batch of a Job or an `AgentRaftBatch` is stored.

    With `uid`, a resource that is recreated under the same name gets a new batch.
    """
    return (f"{name[:_MAX_PREFIX_CHARS]}-{uid[:8]}" if uid else name).replace(".", "_")


def job_command(
    *,
    name: str,
    ray_url: str,
    arguments: Sequence[str],
    wait_for_decisions: bool,
    stop_after_effects_of: str = "",
) -> list[str]:
    """Return the command of a Job's container.

    Args:
        name: The name of the batch. In a CronJob, a reference to the Job's name: "$(JOB_NAME)".
        ray_url: The address of Ray's dashboard, such as "http://demo-head-svc:8265".
        arguments: The arguments of `agentraft batch run`, without `--name` and `--cluster`.
        wait_for_decisions: Whether the Job stays active while rows wait for a human. Otherwise it
            completes, so that it does not hold back the next Job of a schedule.
        stop_after_effects_of: The name of a CronJob. The batch does not start if an earlier
            execution of that CronJob has had effects.
    """
    options = ["--wait-for-decisions"] if wait_for_decisions else []
    if stop_after_effects_of:
        options += ["--stop-after-effects-of", stop_after_effects_of]
    return [*_command("run-job", [name], ray_url), *options, "--", *arguments]


def cancel_command(
    *, names: Sequence[str], ray_url: str, schedule: ScheduledBatch | None = None
) -> list[str]:
    """Return the command that cancels the named batches and all executions of a schedule."""
    options = [] if schedule is None else ["--schedule", *map(str, schedule)]
    return [*_command("cancel-job", names, ray_url), *options]


def _command(verb: str, names: Sequence[str], ray_url: str) -> list[str]:
    options = [word for name in names for word in ("--name", name)]
    return [
        "python",
        "-P",
        "-m",
        "agentraft_ray._cli.kubernetes_job",
        verb,
        *options,
        "--ray-url",
        ray_url,
    ]
