"""The names of a cluster's actors, and the assignment of runs to coordinators.

A name encodes the deployment, role and number. Having a name never proves ownership of a run.
"""

from __future__ import annotations

import re
import zlib
from typing import NamedTuple
from urllib.parse import parse_qsl, urlencode

from agentraft_ray.errors import InvalidConfig

__all__ = [
    "NAMESPACE",
    "Demands",
    "breaker",
    "check_deployment",
    "coordinator",
    "demands_of",
    "group_of",
    "shard_of",
    "store",
    "verifier",
    "worker",
]

NAMESPACE = "agentraft"
_DEPLOYMENT = re.compile(r"[A-Za-z0-9_-]{1,64}")


def check_deployment(name: str) -> str:
    """Validate a deployment name and return it.

    Raises:
        InvalidConfig: The name cannot be part of an actor name.
    """
    if not _DEPLOYMENT.fullmatch(name):
        raise InvalidConfig(
            f"The cluster name must be 1 to 64 characters from A-Z a-z 0-9 _ -, got {name!r}."
        )
    return name


def store(deployment: str) -> str:
    """Return the name of the store actor."""
    return f"{deployment}/store"


def breaker(deployment: str) -> str:
    """Return the name of the breaker actor."""
    return f"{deployment}/breaker"


def coordinator(deployment: str, index: int) -> str:
    """Return the name of the coordinator actor for a shard."""
    return f"{deployment}/coordinator/{index}"


def verifier(deployment: str, number: int) -> str:
    """Return the name of a verifier actor."""
    return f"{deployment}/verifier/{number}"


def worker(deployment: str, group: str, number: int) -> str:
    """Return the name of a worker actor in a group."""
    return f"{deployment}/worker/{group}/{number}"


def group_of(
    num_cpus: float | None,
    num_gpus: float | None,
    resources: dict[str, float] | None,
    isolate: str | None,
) -> str:
    """Return the name of the worker group for steps with these resource requirements.

    The default group is "". `demands_of` is the inverse of this function.
    """
    amounts = [("CPU", num_cpus), ("GPU", num_gpus), *sorted((resources or {}).items())]
    parts = [(name, f"{amount:.12g}") for name, amount in amounts if amount]
    return urlencode(parts + ([("isolate", isolate)] if isolate else []))


class Demands(NamedTuple):
    """The resource and isolation requirements of a worker group. See `Step`."""

    num_cpus: float
    num_gpus: float
    resources: dict[str, float]
    isolate: str | None


def demands_of(group: str) -> Demands:
    """Parse the requirements of a worker group from its name."""
    parts = dict(parse_qsl(group))
    isolate = parts.pop("isolate", None)
    amounts = {name: float(amount) for name, amount in parts.items()}
    return Demands(amounts.pop("CPU", 0.0), amounts.pop("GPU", 0.0), amounts, isolate)


def shard_of(run_id: str, coordinators: int) -> int:
    """Return the index of the coordinator that is responsible for a run."""
    return zlib.crc32(run_id.encode()) % coordinators
