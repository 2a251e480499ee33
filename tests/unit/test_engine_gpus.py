"""The seam to GPUs, with a program in the place of nvidia-smi: which ones are ours, one engine on each, and who holds its memory."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from agentraft_ray.errors import InvalidConfig
from agentraft_ray.verifier.vllm._gpu import Gpu, GpuLease, GpuTaken, computes_in_bfloat16, visible_gpus
from agentraft_ray.verifier.vllm._settings import EngineSettings

ONE = EngineSettings(model="/models/judge")
TWO = EngineSettings(model="/models/judge", tensor_parallel=2)
ROOT = Path(__file__).resolve().parents[2]


@pytest.fixture
def smi(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """Says what nvidia-smi says: lines of `index, uuid, MiB, MiB free`, and the processes there."""
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/bin:/bin")
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)

    def says(*gpus: str, users: str = "") -> None:
        program = tmp_path / "nvidia-smi"
        rows = "\n".join(gpus)
        program.write_text(f"#!/bin/sh\ncase $1 in *compute-apps*) echo '{users}';; *) echo '{rows}';; esac\n")
        program.chmod(0o755)

    return says


def test_a_process_sees_the_gpus_that_ray_gave_it(smi: Callable[..., None], monkeypatch: pytest.MonkeyPatch) -> None:
    smi("0, GPU-aaa, 80000, 79000", "1, GPU-bbb, 80000, 100")
    assert [gpu.uuid for gpu in visible_gpus()] == ["GPU-aaa", "GPU-bbb"]
    assert visible_gpus()[1].free == 100 * 1024**2
    for told, seen in [("1", ["GPU-bbb"]), ("GPU-b", ["GPU-bbb"]), ("1,0", ["GPU-bbb", "GPU-aaa"]), ("", [])]:
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", told)
        assert [gpu.uuid for gpu in visible_gpus()] == seen


def test_a_slice_of_a_gpu_is_held_by_its_own_name(smi: Callable[..., None], monkeypatch: pytest.MonkeyPatch) -> None:
    smi("0, GPU-aaa, 80000, 100")  # of the whole GPU, which others use too
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "MIG-one")
    lease = GpuLease.take(ONE, wait_s=0)
    with pytest.raises(GpuTaken, match="GPU MIG-one has an engine already"):
        GpuLease.take(ONE, wait_s=0)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "MIG-two")
    GpuLease.take(ONE, wait_s=0).release()
    lease.release()


def test_a_gpu_that_does_not_tell_its_memory_is_not_waited_for(smi: Callable[..., None]) -> None:
    smi("0, GPU-aaa, [N/A], [N/A]")
    assert visible_gpus() == (Gpu("0", "GPU-aaa", 0, 0),)
    GpuLease.take(ONE, wait_s=0).release()


def test_one_engine_holds_a_gpu_until_it_ends_or_is_killed(smi: Callable[..., None], tmp_path: Path) -> None:
    smi("0, GPU-aaa, 80000, 79000")
    program = (
        f"import tempfile; tempfile.tempdir = {str(tmp_path)!r}\n"
        "from agentraft_ray.verifier.vllm._gpu import GpuLease\n"
        "lease = GpuLease.of(['GPU-aaa'], wait_s=0)\nprint('held', flush=True)\ninput()\n"
    )
    holder = subprocess.Popen([sys.executable, "-c", program], cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    with holder:
        assert holder.stdout is not None
        assert holder.stdout.readline() == b"held\n"
        with pytest.raises(GpuTaken, match=rf"GPU-aaa has an engine already \(process {holder.pid}\)"):
            GpuLease.take(ONE, wait_s=0)
        holder.kill()
    lease = GpuLease.take(ONE, wait_s=10)
    lease.release()
    GpuLease.take(ONE, wait_s=0).release()


def test_an_engine_waits_for_memory_and_says_who_holds_it(smi: Callable[..., None]) -> None:
    smi("0, GPU-aaa, 80000, 79000", "1, GPU-bbb, 80000, 100", users="123, 70000, GPU-bbb")
    GpuLease.take(ONE, wait_s=0).release()
    with pytest.raises(GpuTaken, match="of GPU 1 only 100 of 80000 MiB are free; its users: process 123 with 70000 MiB"):
        GpuLease.take(TWO, wait_s=0)
    GpuLease.of(["GPU-aaa", "GPU-bbb"], wait_s=0).release()  # what was held meanwhile is free again


def test_fewer_gpus_than_wanted_are_a_mistake_in_the_settings(smi: Callable[..., None]) -> None:
    smi("0, GPU-aaa, 80000, 79000")
    with pytest.raises(InvalidConfig, match="tensor_parallel=2 GPUs are wanted, this process sees 1"):
        GpuLease.take(TWO, wait_s=0)


@pytest.mark.parametrize(
    ("told", "expected"),
    [
        ("flags\t\t: fpu avx512f avx512_bf16 amx_tile", True),
        ("Features\t: fp asimd bf16", True),
        ("flags\t\t: fpu avx2 avx512f", False),
        ("", False),
    ],
)
def test_sixteen_bits_are_chosen_where_the_processor_computes_with_them(tmp_path: Path, told: str, expected: bool) -> None:
    file = tmp_path / "cpuinfo"
    file.write_text(f"processor\t: 0\n{told}\n")
    assert computes_in_bfloat16(file) is expected
    assert computes_in_bfloat16(tmp_path / "none") is False
