"""The operations that both controllers use: owned objects, finalizers, conditions and events."""

import asyncio
import datetime as dt
import hashlib
import json
import logging
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from agentraft_ray.cluster.kubernetes._api_server import ApiError, ApiServer, reference
from agentraft_ray.cluster.kubernetes._objects import CLUSTER_LABEL, Manifest
from agentraft_ray.cluster.kubernetes._resources import GROUP
from agentraft_ray.errors import InvalidConfig

_log = logging.getLogger("agentraft_ray")

FINALIZER = f"{GROUP}/cleanup"

_DIGEST = f"{GROUP}/digest"  # an annotation
_MAX_MESSAGE_CHARS = 1_000


class ResourceState(NamedTuple):
    """The reason and message of a condition."""

    reason: str
    message: str = ""
    is_warning: bool = False


def condition_of(item: Manifest, kind: str) -> Manifest:
    """Return a condition of an object, or an empty dict."""
    conditions = item.get("status", {}).get("conditions", [])
    return next((condition for condition in conditions if condition["type"] == kind), {})


def is_true(item: Manifest, kind: str) -> bool:
    """Return whether a condition of an object is true."""
    return condition_of(item, kind).get("status") == "True"


def is_deleted(item: Manifest) -> bool:
    """Return whether an object is marked for deletion and is waiting for its finalizers."""
    return "deletionTimestamp" in item["metadata"]


def has_finalizer(resource: Manifest) -> bool:
    """Return whether a resource has the operator's finalizer."""
    return FINALIZER in resource["metadata"].get("finalizers", [])


def is_owned(item: Manifest, owner: Manifest) -> bool:
    """Return whether `item` has an owner reference to `owner`."""
    owners = item["metadata"].get("ownerReferences", [])
    return any(one["uid"] == owner["metadata"]["uid"] for one in owners)


def digest_of(value: object) -> str:
    """Return a short hash of JSON data."""
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:16]


class Reconciler:
    """The state of one reconciliation pass, which lists each kind of object at most once.

    Args:
        namespace: The namespace of the resources, or None for all.
        applied: The version of each object after the previous pass, by uid.

    Attributes:
        applied: The version of each object that this pass has applied or checked, by uid.
    """

    def __init__(self, api: ApiServer, namespace: str | None, applied: Mapping[str, str]) -> None:
        self.api = api
        self.applied: dict[str, str] = {}
        self._namespace = namespace
        self._applied_before = applied
        self._lists: dict[str, list[Manifest]] = {}
        self._lock = asyncio.Lock()

    async def list_objects(self, kind: str, namespace: str | None = None) -> list[Manifest]:
        """List the objects of a kind that the operator manages. The list is cached for the pass."""
        async with self._lock:
            if kind not in self._lists:
                labels = "" if kind.startswith("AgentRaft") else CLUSTER_LABEL
                self._lists[kind] = await self.api.list(kind, self._namespace, labels)
        return [
            item for item in self._lists[kind] if namespace in (None, item["metadata"]["namespace"])
        ]

    async def find(self, kind: str, namespace: str, name: str) -> Manifest | None:
        """Return the named object from this pass's cached list, or None if it is not there."""
        items = await self.list_objects(kind, namespace)
        return next((item for item in items if item["metadata"]["name"] == name), None)

    async def list_owned(self, kind: str, owner: Manifest) -> list[Manifest]:
        """Return the objects of a kind that belong to `owner`."""
        items = await self.list_objects(kind, owner["metadata"]["namespace"])
        return [item for item in items if is_owned(item, owner)]

    async def ensure(self, desired: Manifest, owner: Manifest) -> Manifest:
        """Apply an object unless it is up to date, and return its current version.

        Raises:
            InvalidConfig: An object with this name belongs to something else.
        """
        kind = desired["kind"]
        metadata = desired["metadata"]
        digest = digest_of(desired)
        live = await self.find(kind, metadata["namespace"], metadata["name"])
        live = live or await self.api.get(desired)
        if live is not None and not is_owned(live, owner):
            raise InvalidConfig(
                f"{kind} {metadata['name']!r} exists and does not belong to this resource. "
                "Delete it, or use another name."
            )
        if live is None or not self._is_current(live, digest):
            link = _identity(owner) | {"controller": True}
            metadata = metadata | {"ownerReferences": [link], "annotations": {_DIGEST: digest}}
            live = await self.api.apply(desired | {"metadata": metadata})
        self.applied[live["metadata"]["uid"]] = _version(live)
        return live

    def _is_current(self, live: Manifest, digest: str) -> bool:
        if live["metadata"].get("annotations", {}).get(_DIGEST) != digest:
            return False
        # Ray's autoscaler edits KubeRay's objects. An edit of any other object is reverted.
        is_shared: bool = live["apiVersion"].startswith("ray.io/")
        return is_shared or self._applied_before.get(live["metadata"]["uid"]) == _version(live)

    async def pod_refusal(
        self, namespace: str, templates: Iterable[Manifest]
    ) -> ResourceState | None:
        """Create pods in a dry run, and return a state for the first rejection, or None.

        The API server accepts an object such as a Job even if it will reject that object's pods,
        for example because of Pod Security. The dry run reveals the reason.
        """
        for template in templates:
            metadata = template["metadata"] | {"namespace": namespace, "name": "agentraft-dry-run"}
            pod = reference("Pod", namespace) | {"metadata": metadata, "spec": template["spec"]}
            try:
                await self.api.create(pod, dry_run=True)
            except ApiError as error:
                if error.status_code >= 500:
                    raise
                return ResourceState("PodsRejected", str(error), is_warning=True)
        return None

    async def set_finalizer(self, resource: Manifest, *, is_set: bool) -> None:
        """Add or remove the operator's finalizer, and update `resource` in place."""
        if has_finalizer(resource) != is_set:
            names = [one for one in resource["metadata"].get("finalizers", []) if one != FINALIZER]
            metadata = {"finalizers": [*names, FINALIZER] if is_set else names}
            resource.update(await self.api.patch(resource, metadata=metadata))

    async def set_status(
        self,
        resource: Manifest,
        state: ResourceState,
        conditions: Mapping[str, bool],
        **fields: Any,
    ) -> None:
        """Write a resource's status if it has changed, and create an event for a new reason.

        Args:
            resource: The custom resource, which is updated in place.
            state: The reason and message of all conditions.
            conditions: The value of each condition, by type.
            fields: The fields to change. None removes a field.
        """
        old = resource.get("status", {})
        metadata = resource["metadata"]
        state = state._replace(message=state.message[:_MAX_MESSAGE_CHARS])
        status = old | fields | {"observedGeneration": metadata["generation"]}
        status = {name: value for name, value in status.items() if value is not None}
        status["conditions"] = [_condition(resource, *pair, state) for pair in conditions.items()]
        if status == old:
            return
        before = condition_of(resource, next(iter(conditions)))
        identity = {name: metadata[name] for name in ("name", "namespace", "resourceVersion")}
        body = reference(resource["kind"], None) | {"metadata": identity, "status": status}
        resource.update(await self.api.apply(body, "status"))
        if before.get("reason") != state.reason:
            await self.record(resource, state)

    async def record(self, resource: Manifest, state: ResourceState) -> None:
        """Log a resource's state, and try to create a Kubernetes Event for it."""
        namespace = resource["metadata"]["namespace"]
        name = resource["metadata"]["name"]
        _log.info(
            "%s %s/%s: %s. %s", resource["kind"], namespace, name, state.reason, state.message
        )
        event = reference("Event", namespace) | {
            "metadata": {"namespace": namespace, "generateName": f"{name}-"},
            "involvedObject": _identity(resource) | {"namespace": namespace},
            "type": "Warning" if state.is_warning else "Normal",
            "reason": state.reason,
            "message": state.message,
            "source": {"component": "agentraft-operator"},
            "firstTimestamp": _now(),
            "lastTimestamp": _now(),
            "count": 1,
        }
        try:
            await self.api.create(event)
        except ApiError as error:  # as in a namespace that is being deleted
            _log.warning("The event was not created: %s", error)


def _condition(resource: Manifest, kind: str, value: bool, state: ResourceState) -> Manifest:
    old = condition_of(resource, kind)
    status = str(value)
    return {
        "type": kind,
        "status": status,
        "reason": state.reason,
        "message": state.message,
        "lastTransitionTime": old["lastTransitionTime"] if old.get("status") == status else _now(),
        "observedGeneration": resource["metadata"]["generation"],
    }


def _identity(item: Manifest) -> Manifest:
    metadata = item["metadata"]
    return {
        "apiVersion": item["apiVersion"],
        "kind": item["kind"],
        "name": metadata["name"],
        "uid": metadata["uid"],
    }


def _version(item: Manifest) -> str:
    return str(item["metadata"].get("generation") or item["metadata"]["resourceVersion"])


def _now() -> str:
    return dt.datetime.now(dt.UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
