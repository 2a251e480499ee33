"""The names of a cluster's actors, and the coordinator that a run belongs to.

A name encodes deployment, role and number; it never proves that its bearer owns anything.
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
    "engine",
    "group_of",
    "shard_of",
    "store",
    "verifier",
    "worker",
]

NAMESPACE = "agentraft"
_DEPLOYMENT = re.compile(r"[A-Za-z0-9_-]{1,64}")


def check_deployment(name: str) -> str:
    """Return the name of a deployment. Raises InvalidConfig for one that cannot be part of an
    actor's name.
    """
    if not _DEPLOYMENT.fullmatch(name):
        raise InvalidConfig(f"cluster name {name!r} is not allowed: use 1 to 64 of A-Z a-z 0-9 _ -")
    return name


def store(deployment: str) -> str:
    return f"{deployment}/store"


def breaker(deployment: str) -> str:
    return f"{deployment}/breaker"


def coordinator(deployment: str, index: int) -> str:
    return f"{deployment}/coordinator/{index}"


def verifier(deployment: str, number: int) -> str:
    return f"{deployment}/verifier/{number}"


def engine(deployment: str, key: str, number: int) -> str:
    return f"{deployment}/engine/{key}/{number}"


def worker(deployment: str, group: str, number: int) -> str:
    return f"{deployment}/worker/{group}/{number}"


def group_of(
    num_cpus: float | None,
    num_gpus: float | None,
    resources: dict[str, float] | None,
    isolate: str | None,
) -> str:
    """The name of the group of workers that steps with these demands share; "" for none.
    `demands_of` reads them from it.
    """
    amounts = [("CPU", num_cpus), ("GPU", num_gpus), *sorted((resources or {}).items())]
    parts = [(name, f"{amount:.12g}") for name, amount in amounts if amount]
    return urlencode(parts + ([("isolate", isolate)] if isolate else []))


class Demands(NamedTuple):
    """What the steps of a group ask for; see `Step`."""

    num_cpus: float
    num_gpus: float
    resources: dict[str, float]
    isolate: str | None


def demands_of(group: str) -> Demands:
    """What the workers of a group need to have."""
    parts = dict(parse_qsl(group))
    isolate = parts.pop("isolate", None)
    amounts = {name: float(amount) for name, amount in parts.items()}
    return Demands(amounts.pop("CPU", 0.0), amounts.pop("GPU", 0.0), amounts, isolate)


def shard_of(run_id: str, coordinators: int) -> int:
    """The number of the coordinator that a run belongs to."""
    return zlib.crc32(run_id.encode()) % coordinators
