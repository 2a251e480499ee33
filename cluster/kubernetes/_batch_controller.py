"""The controller of `AgentRaftBatch`.

It never connects to the store or to Ray. It reads the progress of a batch from the log of its Job,
and cancels a batch with another Job.

Access to the stores would give the operator every encryption key, and a Job that wrote its own
status would give user code a Kubernetes token. A batch is a plain Job, because KubeRay does not
resubmit a RayJob to an existing cluster. Runs are no resources, because etcd would receive the
store's load and unencrypted inputs.
"""

import datetime as dt
from typing import Any

from agentraft_ray.cluster.kubernetes._api_server import ApiError
from agentraft_ray.cluster.kubernetes._job_protocol import JobReport, batch_name, last_report
from agentraft_ray.cluster.kubernetes._objects import Manifest
from agentraft_ray.cluster.kubernetes._reconciler import (
    Reconciler,
    ResourceState,
    condition_of,
    digest_of,
    has_finalizer,
    is_deleted,
    is_true,
)
from agentraft_ray.cluster.kubernetes._render import render_batch, render_cancel_job
from agentraft_ray.cluster.kubernetes._resources import AgentRaftBatch, AgentRaftCluster

_LOG_LINES = 20
_FAILED_REASONS = ("Paused", "JobFailed")
_RESTARTING = ResourceState("Restarting", "The Job is being replaced.")


async def reconcile_batch(reconciler: Reconciler, resource: Manifest) -> None:
    """Apply a batch's Job or CronJob and report its progress, or clean up a deleted batch."""
    if is_deleted(resource):
        if has_finalizer(resource) and await _cancel(reconciler, resource):
            await reconciler.set_finalizer(resource, is_set=False)
        return
    if _is_final(resource):
        # The store forgets a finished batch, so another Job could run every row again.
        ended = condition_of(resource, "Complete")
        await set_batch_state(
            reconciler, resource, ResourceState(ended["reason"], ended["message"])
        )
        return
    await reconciler.set_finalizer(resource, is_set=True)
    batch = AgentRaftBatch.parse(resource)
    jobs = await _jobs(reconciler, resource)
    state = None
    if batch.spec.schedule is None and any(map(_is_replaced, jobs)):
        state = _RESTARTING
    elif batch.spec.schedule is not None or not any(map(_has_ended, jobs)):
        state = await _apply(reconciler, resource, batch, is_new=not jobs)
    fields: dict[str, Any] = {}
    if jobs:
        report = await _report(reconciler, jobs[-1])
        fields = _fields(resource, _name_in_store(batch, jobs[-1]), report)
        state = state or await _state(reconciler, batch, jobs[-1], report)
    if state is None and batch.spec.suspend:
        state = ResourceState("Suspended", "The batch is suspended.")
    waiting = ResourceState(
        "Scheduled" if batch.spec.schedule else "Starting", "No Job has started yet."
    )
    await set_batch_state(reconciler, resource, state or waiting, **fields)


async def set_batch_state(
    reconciler: Reconciler, resource: Manifest, state: ResourceState, **fields: Any
) -> None:
    """Write the conditions of a batch, and other fields of its status."""
    conditions = {
        "Complete": state.reason == "Completed",
        "Failed": state.reason in _FAILED_REASONS,
        "Suspended": state.reason == "Suspended",
    }
    await reconciler.set_status(resource, state, conditions, **fields)


def _is_final(resource: Manifest) -> bool:
    return "schedule" not in resource["spec"] and _has_ended(resource)


def _has_ended(item: Manifest) -> bool:
    return is_true(item, "Complete") or is_true(item, "Failed")


def _is_replaced(job: Manifest) -> bool:
    """Return whether a Job is being deleted before it has completed.

    The deletion may make the Job's pod fail, which must not count as a failure of the batch.
    """
    return is_deleted(job) and not is_true(job, "Complete")


def _has_pods(job: Manifest) -> bool:
    status = job.get("status", {})
    return bool(status.get("active") or status.get("terminating"))


def _name_in_store(batch: AgentRaftBatch, job: Manifest) -> str:
    if batch.spec.schedule is None:
        return batch_name(batch.name, batch.metadata.uid)
    return batch_name(job["metadata"]["name"])


async def _jobs(reconciler: Reconciler, resource: Manifest) -> list[Manifest]:
    """Return the Jobs that run a batch, oldest first."""
    owners = [resource, *await reconciler.list_owned("CronJob", resource)]
    jobs = [job for owner in owners for job in await reconciler.list_owned("Job", owner)]
    return sorted(jobs, key=_creation_order)


def _creation_order(item: Manifest) -> tuple[str, str]:
    return item["metadata"]["creationTimestamp"], item["metadata"]["name"]


async def _apply(
    reconciler: Reconciler, resource: Manifest, batch: AgentRaftBatch, *, is_new: bool
) -> ResourceState | None:
    """Apply a batch's Job or CronJob. Return None, or the reason why the batch must wait."""
    name = batch.spec.cluster
    cluster = await reconciler.find("AgentRaftCluster", batch.namespace, name)
    if cluster is None:
        return ResourceState("ClusterNotFound", f"AgentRaftCluster {name!r} does not exist.", True)
    if is_new and batch.spec.schedule is None and not is_true(cluster, "Ready"):
        return ResourceState("WaitingForCluster", f"AgentRaftCluster {name!r} is not ready.")
    [desired] = render_batch(batch, AgentRaftCluster.parse(cluster))
    try:
        live = await reconciler.ensure(desired, resource)
    except ApiError as error:
        if is_new or desired["kind"] != "Job" or "field is immutable" not in str(error):
            raise
        # The next Job has the same batch name, so it continues where this one stops.
        for job in await reconciler.list_owned("Job", resource):
            await reconciler.api.delete(job, "Foreground")
        return _RESTARTING
    # A suspended CronJob does not suspend the Jobs that it has started.
    await _suspend(reconciler, await reconciler.list_owned("Job", live), batch.spec.suspend)
    return None


async def _suspend(reconciler: Reconciler, items: list[Manifest], suspend: bool) -> None:
    for item in items:
        if not _has_ended(item) and item["spec"].get("suspend", False) != suspend:
            await reconciler.api.patch(item, spec={"suspend": suspend})


async def _report(reconciler: Reconciler, job: Manifest) -> JobReport | None:
    """Return the last progress report in the log of a Job's latest pod, or None."""
    labels = f"batch.kubernetes.io/controller-uid={job['metadata']['uid']}"
    pods = await reconciler.api.list("Pod", job["metadata"]["namespace"], labels)
    phases = ["Succeeded"] if is_true(job, "Complete") else ["Running", "Succeeded", "Failed"]
    pods = [pod for pod in pods if pod["status"]["phase"] in phases]
    if not pods:
        return None
    try:
        return last_report(
            await reconciler.api.log_tail(max(pods, key=_creation_order), _LOG_LINES)
        )
    except ApiError as error:
        # A completed batch's status is written only once, so retry until the log can be read.
        if error.status_code == 403 or (error.status_code >= 500 and is_true(job, "Complete")):
            raise
    return None


def _fields(resource: Manifest, name: str, report: JobReport | None) -> dict[str, Any]:
    """Return the name, row counts and cost to write to the status of an `AgentRaftBatch`.

    If the Job has printed no progress report and the status already describes batch `name`, the
    result is empty, so that the status keeps its previous counts.
    """
    if report is None and resource.get("status", {}).get("batchName") == name:
        return {}
    report = report or JobReport(name, "pending")
    return {
        "batchName": name,
        "total": report.total,
        "succeeded": report.succeeded,
        "failed": report.failed,
        "waiting": report.waiting,
        "costUsd": None if report.usd is None else round(report.usd, 6),
    }


async def _state(
    reconciler: Reconciler, batch: AgentRaftBatch, job: Manifest, report: JobReport | None
) -> ResourceState:
    message = report.message if report else ""
    if batch.spec.suspend and (batch.spec.schedule or not _has_ended(job)):
        if _has_pods(job):
            return ResourceState("Suspending", "The driver is stopping.")
        return ResourceState("Suspended", "The batch is suspended.")
    if is_true(job, "Complete"):
        stale = "" if report else " Its log is gone, so the counts may be incomplete."
        return ResourceState("Completed", f"The Job has completed.{stale}")
    if is_true(job, "Failed"):
        if report and report.state == "paused":
            return ResourceState("Paused", message, True)
        cause = condition_of(job, "Failed").get("message", "")
        return ResourceState("JobFailed", f"{cause}. {message}".strip(), True)
    if report and report.state == "waiting":
        return ResourceState(
            "WaitingForDecisions", "The remaining rows need a decision or a repair."
        )
    if report and message and report.state != "paused":
        return ResourceState("Retrying", message, True)
    if job.get("status", {}).get("ready"):
        return ResourceState("Running", "The Job is running.")
    templates = [] if _has_pods(job) else [job["spec"]["template"]]
    refusal = await reconciler.pod_refusal(batch.namespace, templates)
    return refusal or ResourceState("Starting", "The Job has no running pod.")


async def _cancel(reconciler: Reconciler, resource: Manifest) -> bool:
    """Stop the Jobs of a deleted batch and cancel its runs.

    Returns:
        True if the cleanup has finished or was abandoned, and False if it is still in progress.
    """
    if _is_final(resource) and is_true(resource, "Complete"):
        return True
    batch = AgentRaftBatch.parse(resource)
    jobs = await _jobs(reconciler, resource)
    await _suspend(reconciler, [*await reconciler.list_owned("CronJob", resource), *jobs], True)
    # If the Job is already deleted, only the status still has the batch's name in the store.
    last = resource.get("status", {}).get("batchName")
    names = sorted({_name_in_store(batch, job) for job in jobs} | ({last} if last else set()))
    if not names:
        return True
    if any(_has_pods(job) or not (_has_ended(job) or is_true(job, "Suspended")) for job in jobs):
        return False
    cluster = await reconciler.find("AgentRaftCluster", batch.namespace, batch.spec.cluster)
    if cluster is None:
        return await _give_up(reconciler, resource, "Its cluster does not exist.")
    created = dt.datetime.fromisoformat(resource["metadata"]["creationTimestamp"])
    job = render_cancel_job(
        batch,
        AgentRaftCluster.parse(cluster),
        names,
        created_at=int(created.timestamp()),
        suffix=digest_of([batch.metadata.uid, names]),
    )
    return await _run_cancel_job(reconciler, resource, job)


async def _run_cancel_job(reconciler: Reconciler, resource: Manifest, job: Manifest) -> bool:
    # This Job has no owner, because a foreground deletion would remove it before it runs.
    if (live := await reconciler.api.get(job)) is None:
        try:
            await reconciler.api.create(job)
        except ApiError as error:
            if "NamespaceTerminating" not in error.causes:
                raise
            return await _give_up(reconciler, resource, "Its namespace is being deleted.")
    if live is None or not _has_ended(live):
        return False
    if is_true(live, "Failed"):
        return await _give_up(
            reconciler, resource, f"See the log of Job {job['metadata']['name']}."
        )
    await reconciler.record(
        resource, ResourceState("Cancelled", "The unfinished rows were cancelled.")
    )
    return True


async def _give_up(reconciler: Reconciler, resource: Manifest, reason: str) -> bool:
    message = f"The runs of the batch were not cancelled. {reason}"
    await reconciler.record(resource, ResourceState("CancelFailed", message, is_warning=True))
    return True
