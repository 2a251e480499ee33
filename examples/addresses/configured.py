"""The pipeline of each batch, which the cluster and `agentraft review` import.

The models of a batch are saved beside the store, so that a review needs no variables. A review
calls none of these models. It stores the decisions, and the next run of the job applies them.
"""

from pathlib import Path

from agentraft_ray import Pipeline
from agentraft_ray.checkpoint.directories import data_directory
from examples.addresses.job import build


def _file_of(batch: str) -> Path:
    return data_directory() / f"{batch}.models"


def save_models(batch: str, models: list[str]) -> str:
    """Save the models of a batch, and return the import path of its pipeline."""
    file = _file_of(batch)
    file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    file.touch(mode=0o600)  # A server's URL may contain a key.
    file.write_text("\n".join(models))
    return f"{__name__}:{batch.replace('-', '_')}"


def saved_models(batch: str) -> list[str]:
    """Return the models with which a batch last ran, or an empty list for a new batch."""
    file = _file_of(batch)
    return file.read_text().split() if file.exists() else []


def __getattr__(name: str) -> Pipeline:
    if name.startswith("addresses_") and (models := saved_models(name.replace("_", "-"))):
        return build(",".join(models))
    raise AttributeError(name)
