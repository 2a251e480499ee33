"""Multi-GPU execution of a function. No other module uses Ray Train."""

from __future__ import annotations

from collections.abc import Callable

from agentraft_ray._util.extras import importing_extra

__all__ = ["run_on_gpus"]


def run_on_gpus(work: Callable[[], None], gpus: int, *, use_gpu: bool = True) -> None:
    """Run `work` in `gpus` processes with one GPU each, and wait for them to finish.

    The current Ray connection is used, or a local Ray instance is started. With `use_gpu=False`,
    each process gets a CPU instead, which is useful for testing.

    Raises:
        MissingExtra: Ray Train is not installed.
    """
    with importing_extra(f"Training on {gpus} GPUs", "ray-train"):
        from ray.train import ScalingConfig  # noqa: PLC0415
        from ray.train.torch import TorchTrainer  # noqa: PLC0415
    TorchTrainer(work, scaling_config=ScalingConfig(num_workers=gpus, use_gpu=use_gpu)).fit()
