"""The requests that the operator sends to the Kubernetes API server."""

import json
from typing import TYPE_CHECKING, Any

from agentraft_ray.cluster.kubernetes._objects import Manifest
from agentraft_ray.cluster.kubernetes._resources import API_VERSION
from agentraft_ray.errors import AgentRaftError

if TYPE_CHECKING:
    from kr8s.asyncio import Api

_FIELD_MANAGER = "agentraft-operator"
_TIMEOUT_S = 15.0

# The API version and the plural of each kind.
KINDS = {
    "AgentRaftBatch": (API_VERSION, "agentraftbatches"),
    "AgentRaftCluster": (API_VERSION, "agentraftclusters"),
    "ConfigMap": ("v1", "configmaps"),
    "CronJob": ("batch/v1", "cronjobs"),
    "Event": ("v1", "events"),
    "Job": ("batch/v1", "jobs"),
    "Lease": ("coordination.k8s.io/v1", "leases"),
    "NetworkPolicy": ("networking.k8s.io/v1", "networkpolicies"),
    "PersistentVolumeClaim": ("v1", "persistentvolumeclaims"),
    "Pod": ("v1", "pods"),
    "PodDisruptionBudget": ("policy/v1", "poddisruptionbudgets"),
    "RayCluster": ("ray.io/v1", "rayclusters"),
    "RayService": ("ray.io/v1", "rayservices"),
    "Secret": ("v1", "secrets"),
    "Service": ("v1", "services"),
    "StatefulSet": ("apps/v1", "statefulsets"),
}


class ApiError(AgentRaftError):
    """An error response of the API server.

    Attributes:
        status_code: The HTTP status.
        causes: The machine-readable reasons in the response's details.
    """

    def __init__(self, message: str, status_code: int = 500, causes: tuple[str, ...] = ()) -> None:
        super().__init__(message)
        self.causes = causes
        self.status_code = status_code


def reference(kind: str, namespace: str | None, name: str = "") -> Manifest:
    """Return a minimal manifest that identifies an object by its kind, namespace and name."""
    metadata = {"namespace": namespace, "name": name}
    return {"apiVersion": KINDS[kind][0], "kind": kind, "metadata": metadata}


class ApiServer:
    """A Kubernetes API client that represents objects as plain dicts.

    The kr8s library provides authentication and connections.
    """

    def __init__(self, api: Api) -> None:
        self._api = api

    async def get(self, item: Manifest) -> Manifest | None:
        """Return the current version of an object, or None if it does not exist."""
        try:
            return await self._json("GET", item)
        except ApiError as error:
            if error.status_code != 404:
                raise
        return None

    async def list(self, kind: str, namespace: str | None, labels: str = "") -> list[Manifest]:
        """Return the objects that match a label selector, in one namespace or in all."""
        found = await self._json("GET", reference(kind, namespace), labelSelector=labels)
        return [reference(kind, namespace) | item for item in found["items"]]

    async def create(self, item: Manifest, *, dry_run: bool = False) -> None:
        """Create an object, or raise `ApiError` with status 409 if it already exists."""
        collection = reference(item["kind"], item["metadata"]["namespace"])
        await self._json("POST", collection, item, **({"dryRun": "All"} if dry_run else {}))

    async def apply(self, item: Manifest, subresource: str = "") -> Manifest:
        """Send an object with server-side apply, and return the result."""
        return await self._json(
            "PATCH",
            item,
            item,
            subresource=subresource,
            content_type="application/apply-patch+yaml",
            fieldManager=_FIELD_MANAGER,
            force="true",
        )

    async def patch(self, item: Manifest, **changes: Any) -> Manifest:
        """Merge changes into an object, and return its new version.

        Raises:
            ApiError: With status 409, if the object has changed since `item` was read.
        """
        version = {"resourceVersion": item["metadata"]["resourceVersion"]}
        changes["metadata"] = changes.get("metadata", {}) | version
        return await self._json("PATCH", item, changes, content_type="application/merge-patch+json")

    async def delete(self, item: Manifest, propagation: str = "Background") -> None:
        """Delete an object that was read from the server, but no later object with its name."""
        options = {
            "propagationPolicy": propagation,
            "preconditions": {"uid": item["metadata"]["uid"]},
        }
        try:
            await self._request("DELETE", item, options)
        except ApiError as error:
            if error.status_code not in (404, 409):
                raise

    async def log_tail(self, pod: Manifest, lines: int) -> str:
        """Return the last lines of the log of a pod's first container."""
        container = pod["spec"]["containers"][0]["name"]
        return await self._request(
            "GET", pod, subresource="log", container=container, tailLines=str(lines)
        )

    async def _json(
        self, method: str, item: Manifest, body: Any = None, **options: str
    ) -> Manifest:
        result: Manifest = json.loads(await self._request(method, item, body, **options))
        return result

    async def _request(
        self,
        method: str,
        item: Manifest,
        body: Any = None,
        *,
        subresource: str = "",
        content_type: str = "application/json",
        **query: str,
    ) -> str:
        version, plural = KINDS[item["kind"]]
        async with self._api.call_api(
            method,
            version=version,
            namespace=item["metadata"]["namespace"],
            url="/".join(filter(None, [plural, item["metadata"]["name"], subresource])),
            params=query,
            content=None if body is None else json.dumps(body),
            headers={"Content-Type": content_type},
            timeout=_TIMEOUT_S,
            # After a 403, kr8s would close the connections of all other requests and retry.
            raise_for_status=False,
        ) as response:
            status_code = response.status_code
            text = response.text
        if status_code == 401:
            # The token was rotated. kr8s reads it again when a request with its defaults fails.
            async with self._api.call_api("GET", version="", base="/api", timeout=_TIMEOUT_S):
                pass
        if status_code >= 400:
            raise _parse_error(text, status_code)
        return text


def _parse_error(text: str, status_code: int) -> ApiError:
    """Return the error that a `Status` object describes. A proxy may send any other text."""
    try:
        status = json.loads(text)
        causes = (status.get("details") or {}).get("causes") or ()
        reasons = tuple(cause.get("reason", "") for cause in causes)
        return ApiError(str(status["message"]), status_code, reasons)
    except AttributeError, KeyError, TypeError, ValueError:
        return ApiError(text.strip(), status_code)
