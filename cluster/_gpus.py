"""Runs a function on several GPUs at once through Ray Train, one process for each GPU. The only
file that uses Ray Train.
"""

from __future__ import annotations

from collections.abc import Callable

from agentraft_ray.extras import importing_extra

__all__ = ["run_on_gpus"]


def run_on_gpus(work: Callable[[], None], gpus: int, *, use_gpu: bool = True) -> None:
    """Run `work` in `gpus` processes with a GPU each, on the Ray that this process is connected to
    (or starts), and wait for the end.

    `use_gpu=False` takes a CPU for each instead, to try it without a GPU.

    Raises MissingExtra where Ray Train is not installed.
    """
    with importing_extra(f"Training on {gpus} GPUs", "ray-train"):
        from ray.train import ScalingConfig  # noqa: PLC0415
        from ray.train.torch import TorchTrainer  # noqa: PLC0415
    TorchTrainer(work, scaling_config=ScalingConfig(num_workers=gpus, use_gpu=use_gpu)).fit()
