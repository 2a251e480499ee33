"""The hardware of an engine: which GPUs this process may use, their leases and memory, and the fastest number format."""

from __future__ import annotations

import fcntl
import os
import subprocess
import tempfile
import time
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import IO, NamedTuple

from agentraft_ray._private_files import private_folder
from agentraft_ray.errors import AgentRaftError, InvalidConfig
from agentraft_ray.verifier.vllm._settings import EngineSettings

__all__ = ["Gpu", "GpuLease", "GpuTaken", "computes_in_bfloat16", "processor_dtype", "quickest_dtype", "visible_gpus"]

# GPUs for an engine, apart from vLLM itself: which ones this process may use, that no other engine uses them, and that their memory is
# free.
#
# Without a GPU, none of this is used. It reads `nvidia-smi`, so that CUDA is not loaded before vLLM does it.

_ASK_S = 20.0
_POLL_S = 0.2
_WAIT_S = 60.0  # what an engine that was killed held is free after some seconds
_FREE_SHARE = 0.5  # of a GPU's memory, before an engine is started on it
_MIB = 1024**2


class GpuTaken(AgentRaftError):
    """Another engine, or another program, holds the GPU. Fields: gpu."""


class Gpu(NamedTuple):
    """One GPU of this machine, or a slice of one (MIG); memory in bytes, 0 if unknown."""

    number: str
    uuid: str
    total: int
    free: int


def visible_gpus(environ: Mapping[str, str] = os.environ) -> tuple[Gpu, ...]:
    """The GPUs that this process may use, by CUDA_VISIBLE_DEVICES (which Ray sets for an actor); () where there are none."""
    found = [
        Gpu(number, uuid, *_memory(total, free)) for number, uuid, total, free in _asked("--query-gpu=index,uuid,memory.total,memory.free")
    ]
    wanted = environ.get("CUDA_VISIBLE_DEVICES")
    if wanted is None:
        return tuple(found)
    names = [one.strip() for one in wanted.split(",") if one.strip()]
    slices = [Gpu(name, name, 0, 0) for name in names if found and name.startswith("MIG-")]  # nvidia-smi lists none of them as a GPU
    return tuple(gpu for name in names for gpu in (*found, *slices) if name == gpu.number or gpu.uuid.startswith(name))


def _memory(total: str, free: str) -> tuple[int, int]:
    """Both in bytes; 0 where a GPU that shares the machine's memory says "[N/A]"."""
    return (int(total) * _MIB, int(free) * _MIB) if total.isdigit() and free.isdigit() else (0, 0)


def _asked(query: str) -> list[list[str]]:
    try:
        done = subprocess.run(  # noqa: S603
            ["nvidia-smi", query, "--format=csv,noheader,nounits"],  # noqa: S607
            capture_output=True,
            text=True,
            timeout=_ASK_S,
            check=True,
        )
    except (OSError, subprocess.SubprocessError):
        return []
    return [[cell.strip() for cell in line.split(",")] for line in done.stdout.splitlines() if line.strip()]


class GpuLease:
    """A lock on some GPUs, one engine each: a locked file per GPU, which the kernel unlocks when its holder dies.

    It is taken before the engine starts, so that two that start together do not count each other's memory, and held for the engine's
    lifetime.
    """

    def __init__(self, files: Sequence[IO[str]]) -> None:
        self._files = list(files)

    @classmethod
    def take(cls, settings: EngineSettings, *, wait_s: float = _WAIT_S) -> GpuLease:
        """Hold as many GPUs as the settings ask for, once they are free. Raises InvalidConfig where there are fewer, else GpuTaken."""
        gpus = visible_gpus()
        if len(gpus) < settings.tensor_parallel:
            raise InvalidConfig(
                f"tensor_parallel={settings.tensor_parallel} GPUs are wanted, this process sees {len(gpus)}"
                f" (CUDA_VISIBLE_DEVICES={os.environ.get('CUDA_VISIBLE_DEVICES', 'not set')})"
            )
        lease = cls.of([gpu.uuid for gpu in gpus[: settings.tensor_parallel]], wait_s=wait_s)
        try:
            _wait_for_memory(settings.tensor_parallel, wait_s)
        except BaseException:
            lease.release()
            raise
        return lease

    @classmethod
    def of(cls, names: Sequence[str], *, wait_s: float) -> GpuLease:
        """Hold the files of these GPUs. Raises GpuTaken when another process does so for longer than `wait_s`."""
        folder = private_folder(Path(tempfile.gettempdir()) / f"agentraft-gpus-{os.getuid()}", alone=True)
        deadline = time.monotonic() + wait_s
        held: list[IO[str]] = []
        try:
            for name in sorted(names):  # in one order, so that two who want the same ones do not wait for each other
                file = _locked(folder / f"{name}.lock", deadline)
                held.append(file)
        except BaseException:
            cls(held).release()
            raise
        return cls(held)

    def release(self) -> None:
        """Unlock the GPUs."""
        for file in self._files:
            file.close()


def _locked(path: Path, deadline: float) -> IO[str]:
    file = path.open("a+", encoding="utf-8")
    while True:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            break
        except OSError:
            if time.monotonic() >= deadline:
                file.seek(0)
                holder = file.read().strip() or "unknown"
                file.close()
                raise GpuTaken(
                    f"GPU {path.stem} has an engine already (process {holder}); end that, or give this one another GPU", gpu=path.stem
                ) from None
            time.sleep(_POLL_S)
    file.truncate(0)
    file.write(str(os.getpid()))
    file.flush()
    return file


def _wait_for_memory(count: int, wait_s: float) -> None:
    """Wait until most of each GPU's memory is free: of an engine that was killed just now it is not. Raises GpuTaken.

    If the size is unknown (0), it does not wait.
    """
    deadline = time.monotonic() + wait_s
    while True:
        full = [gpu for gpu in visible_gpus()[:count] if gpu.free < _FREE_SHARE * gpu.total]
        if not full:
            return
        if time.monotonic() >= deadline:
            gpu = full[0]
            users = ", ".join(
                f"process {pid} with {used} MiB"
                for pid, used, uuid in _asked("--query-compute-apps=pid,used_memory,gpu_uuid")
                if uuid == gpu.uuid
            )
            raise GpuTaken(
                f"of GPU {gpu.number} only {gpu.free // _MIB} of {gpu.total // _MIB} MiB are free; its users: {users or 'unknown'}",
                gpu=gpu.uuid,
            )
        time.sleep(_POLL_S)


_FLAGS = frozenset({"amx_bf16", "avx512_bf16", "bf16"})  # x86 twice, ARM; elsewhere sixteen bits are emulated, at a tenth of the speed
_PROCESSOR = Path("/proc/cpuinfo")


def quickest_dtype() -> str:
    """The `dtype` for vLLM: its own choice on a GPU, else `processor_dtype`."""
    return "auto" if visible_gpus() else processor_dtype()


def processor_dtype() -> str:
    """What models without a GPU are quickest in: "bfloat16", or "float32" where that would be emulated."""
    return "bfloat16" if computes_in_bfloat16() else "float32"


@cache
def computes_in_bfloat16(processor: Path = _PROCESSOR) -> bool:
    """Whether the processor itself multiplies in bfloat16; False if unknown."""
    if not processor.exists():
        return False
    flags = next(
        (line for line in processor.read_text(encoding="utf-8").splitlines() if line.lower().startswith(("flags", "features"))), ""
    )
    return not _FLAGS.isdisjoint(flags.split())
