"""The Ray Data stage behind `Batch.map_dataset`.

Its actors join the cluster as clients, and pass each block to `Batch.process`. Steps still run on
the cluster's workers. This module imports Ray Data, so it is imported on first use.

A block is returned whole, because Ray repeats the tasks of a lost actor. A task that returned the
rows of other tasks would lose or duplicate them.
"""

import logging
import secrets
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import ray
import ray.data

from agentraft_ray.batch import AsyncBatch, Batch
from agentraft_ray.batch._planning.plan import parse_risks
from agentraft_ray.batch._running.driver import rows_per_block
from agentraft_ray.coordinator._coordinator import Coordinator
from agentraft_ray.errors import InvalidConfig, StoreUnavailable

_log = logging.getLogger("agentraft_ray")

# A block stays open until its slowest row has ended. The other blocks wait unread in Ray's object
# store until `Batch.process` has slots for them.
BLOCKS_PER_ACTOR = 128
_START_TIMEOUT_S = 600
_RETRY_S = 1.0


@dataclass(frozen=True)
class DatasetStage:
    """The settings of one Ray Data stage.

    Attributes:
        name: The name of the batch.
        settings: The arguments of `Coordinator.batch`, as `validate_settings` returns them.
        bookkeeping: See `Batch.export`.
        known: The number of rows that the batch had before the stage.
        allow: See `Batch.process`.
        job: See `Batch.process`.
    """

    name: str
    settings: Mapping[str, Any]
    bookkeeping: bool
    known: int
    allow: frozenset[str] = frozenset()
    job: str = field(default_factory=lambda: secrets.token_hex(8))

    def apply(
        self, dataset: object, join: Callable[[], Coordinator], actors: int, max_concurrency: int
    ) -> ray.data.Dataset:
        """Add this stage to `dataset`, and return the lazy dataset of results.

        Each Ray Data actor calls `join` to connect to the cluster and get a coordinator.
        """
        if not isinstance(dataset, ray.data.Dataset):
            raise InvalidConfig(
                f"dataset must be a Ray Dataset, got {type(dataset).__name__}. Pass other inputs "
                "to batch() and call run()."
            )
        if ray.available_resources().get("CPU", 0.0) < 1:
            _log.warning(
                "Ray Data will wait until a whole CPU is free to read and write. Add a node, or "
                "lower the setting worker_cpus."
            )
        # Ray stores the arguments of an actor in its own server, and a pickled pipeline may contain
        # keys.
        results = in_blocks(dataset, max_concurrency).map_batches(
            RunPipeline,
            fn_constructor_args=(self, [ray.put(join)]),
            batch_size=None,
            batch_format="pyarrow",
            zero_copy_batch=True,
            compute=ray.data.ActorPoolStrategy(
                size=actors,
                max_concurrent_calls_per_actor=BLOCKS_PER_ACTOR,
                max_tasks_in_flight_per_actor=BLOCKS_PER_ACTOR,
                enable_true_multi_threading=True,
            ),
            num_cpus=0,
        )
        if actors > 1 and results.context.wait_for_min_actors_s <= 0:
            # Otherwise, the first actor that starts would receive all blocks of a small input.
            results.context.wait_for_min_actors_s = _START_TIMEOUT_S
        return results


def in_blocks(dataset: ray.data.Dataset, max_concurrency: int) -> ray.data.Dataset:
    """Split a dataset into small blocks.

    Otherwise one actor could receive all rows and return nothing until it has finished them all.
    """
    return dataset.repartition(target_num_rows_per_block=rows_per_block(max_concurrency))


class RunPipeline:
    """The actor class of a stage. Ray Data displays its name and calls it from threads."""

    def __init__(self, stage: DatasetStage, join: Sequence[Any]) -> None:
        coordinator: Coordinator = ray.get(join[0])()
        self._batch = Batch(
            AsyncBatch(
                coordinator.client, stage.name, coordinator=coordinator, settings=stage.settings
            ),
            coordinator.connection,
        )
        self._bookkeeping = stage.bookkeeping
        self._known = stage.known
        self._job = stage.job
        self._allow = parse_risks(stage.allow)
        self._outage_timeout_s = coordinator.compiled.plan.policies.outage_timeout_s

    def __call__(self, block: Any) -> Any:
        """Process a block, retrying during a store outage because an exception ends the job."""
        deadline = None
        while True:
            try:
                return self._batch.process(
                    block,
                    allow=self._allow,
                    known=self._known,
                    job=self._job,
                    bookkeeping=self._bookkeeping,
                )
            except StoreUnavailable as error:
                deadline = deadline or time.monotonic() + self._outage_timeout_s
                if time.monotonic() >= deadline:
                    raise
                _log.warning("Batch %s is waiting for its store: %s", self._batch.name, error)
                time.sleep(_RETRY_S)
