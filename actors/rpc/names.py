"""The names of a cluster's actors, and the assignment of runs to coordinators.

A name encodes the deployment, role and number. Having a name never proves ownership of a run.
"""

import json
import re
import zlib
from urllib.parse import urlencode

from agentraft_ray._util.identity import digest
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.pipeline._step import Step, ray_options_of

NAMESPACE = "agentraft"
DEFAULT = "default"  # The deployment that `agentraft cluster up` starts without a name.
_AMOUNTS = {"num_cpus": "CPU", "num_gpus": "GPU", "memory": "memory"}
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


def controller(deployment: str) -> str:
    """Return the name of the controller actor."""
    return f"{deployment}/controller"


def pool(deployment: str, role: str, group: str = "") -> str:
    """Return the name of a pool. Its actors append their number, if they have one."""
    return f"{deployment}/worker/{group}" if role == "worker" else f"{deployment}/{role}"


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


def group_of(step: Step) -> str:
    """Return the name of the worker group for a step's Ray options. The default group is "".

    Options other than amounts appear as a digest, because they may contain secrets.
    """
    options = ray_options_of(step)
    amounts = [(name, options.pop(key, 0)) for key, name in _AMOUNTS.items()]
    amounts += sorted(options.pop("resources", {}).items())
    parts = [urlencode({name: f"{amount:.12g}"}) for name, amount in amounts if amount]
    if options:
        parts.append(digest(json.dumps(options, sort_keys=True).encode())[:6].hex())
    if step.isolate:
        parts.append("isolated")
    return "&".join(parts)


def reserves(group: str) -> bool:
    """Return True if the steps of a group reserve resources."""
    return "=" in group


def is_isolated(group: str) -> bool:
    """Return True if the steps of a group set `isolate`."""
    return group.endswith("isolated")


def is_exclusive(group: str) -> bool:
    """Return True if each worker of a group runs one step at a time."""
    return reserves(group) or is_isolated(group)


def shard_of(run_id: str, coordinators: int) -> int:
    """Return the index of the coordinator that is responsible for a run."""
    return zlib.crc32(run_id.encode()) % coordinators


def coordinator_of(client: str) -> str:
    """Return the name of the coordinator that workers and verifiers know as `client`."""
    deployment, _, index = client.partition(":")[0].rpartition("/")
    return coordinator(deployment, int(index))
