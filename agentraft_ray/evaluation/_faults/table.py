"""The trials of an evaluation as a table with one row each."""

from collections.abc import Iterator, Sequence
from functools import reduce
from pathlib import Path
from typing import Any

from agentraft_ray._files.private_files import open_private
from agentraft_ray.batch._columns.schema import arrow, arrow_type
from agentraft_ray.evaluation._faults.trials import Trial

_CHUNK_ROWS = 4_000
_TEXTS = "id task_id step child node category site call caller argument".split()
_TEXTS += "fault error_type before after".split()
# The type of each column, and the path of its attribute in a `Trial`.
_COLUMNS = {name: ("text", name) for name in _TEXTS} | {
    "seed": ("int", "seed"),
    "outcome": ("text", "verified.outcome"),
    "is_wrong_action": ("bool", "is_wrong_action"),
    "caught_by": ("text", "verified.caught.by"),
    "caught_in": ("text", "verified.caught.step"),
    "blame": ("text", "verified.blame"),
    "detail": ("text", "verified.detail"),
    "output": ("text", "verified.output"),
    "extra_tokens": ("int", "verified.extra.tokens"),
    "extra_usd": ("float", "verified.extra.usd"),
    "unverified_outcome": ("text", "unverified.outcome"),
    "reproduce": ("text", "reproduce"),
}


def tables_of(trials: Sequence[Trial]) -> Iterator[Any]:
    """Yield the trials as one or more small Arrow tables."""
    pa = arrow()
    for start in range(0, len(trials) or 1, _CHUNK_ROWS):
        chunk = trials[start : start + _CHUNK_ROWS]
        yield pa.table(
            {
                name: pa.array(reduce(_attributes, path.split("."), chunk), arrow_type(kind))
                for name, (kind, path) in _COLUMNS.items()
            }
        )


def write_parquet(trials: Sequence[Trial], path: Path) -> None:
    """Write the trials to a file that only its owner can read."""
    schema = next(tables_of(())).schema
    from pyarrow import parquet  # noqa: PLC0415 - optional dependency

    with (
        open_private(path, "wb") as file,
        parquet.ParquetWriter(file, schema, compression="zstd") as writer,
    ):
        for table in tables_of(trials):
            writer.write_table(table)


def _attributes(values: Sequence[Any], name: str) -> Sequence[Any]:
    return [None if value is None else getattr(value, name) for value in values]
