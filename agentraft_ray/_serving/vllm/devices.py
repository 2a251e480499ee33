"""Assigns the GPUs of this process to its vLLM servers, each of which would take the first.

Without a cluster, each server gets the first visible GPU that has room for its share, or else the
least used one. Separate programs do not coordinate. A server whose `server_args` set a parallel
size sees all GPUs.
"""

import contextlib
import os
import re
import subprocess
import threading
from collections.abc import Iterator

from agentraft_ray._serving.settings import EngineSettings

_LIST_TIMEOUT_S = 30
# With these arguments, a server needs more GPUs than its setting `gpus` states.
_PARALLELISM = re.compile(r"--[\w-]*parallel[-_]size|-(?:pp|dp|pcp)\b")

_lock = threading.Lock()
_claims: dict[object, dict[str, float]] = {}  # each server's share of each of its devices


@contextlib.contextmanager
def claim_devices(settings: EngineSettings) -> Iterator[list[str]]:
    """Reserve GPUs for a server, and yield their ids, or [] if it keeps all visible GPUs.

    A server gets the first GPUs that have room for its share, and otherwise the least used ones.
    This call blocks.
    """
    is_parallel = any(map(_PARALLELISM.match, settings.server_args))
    visible = _visible_devices() if settings.gpus and not is_parallel else []
    share = min(1.0, settings.gpus)

    def excess(device: str) -> float:
        used = sum(claim.get(device, 0.0) for claim in _claims.values())
        return max(0.0, round(used + share - 1, 6))

    key = object()
    with _lock:
        chosen = sorted(visible, key=excess)[: settings.whole_gpus]
        _claims[key] = dict.fromkeys(chosen, share)
    try:
        yield chosen
    finally:
        with _lock:
            del _claims[key]


def _visible_devices() -> list[str]:
    """Return the ids of the GPUs that this process may use, without initializing CUDA."""
    if (listed := os.environ.get("CUDA_VISIBLE_DEVICES")) is not None:
        return listed.replace(",", " ").split()
    try:
        output = subprocess.check_output(
            ["nvidia-smi", "--list-gpus"],  # noqa: S607 - its folder depends on the driver
            stdin=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            text=True,
            timeout=_LIST_TIMEOUT_S,
        )
    except OSError, subprocess.SubprocessError:
        return []
    return re.findall(r"^GPU (\d+):", output, re.MULTILINE)
