"""The entries of the store's index of waits, from which the review inbox reads its pages.

An entry is the name of a list followed by a cursor. Each cause has one list of all waits, and one
for each pipeline, each batch, and each pipeline in a batch. With an encryption key, the names are
keyed digests.

An entry is written before its record and removed after its wait ends, so readers check it against
the log. There is no index by score, which would double the writes and reveal the scores of an
encrypted store.
"""

from collections.abc import Iterable
from itertools import product

from agentraft_ray._core.protocol.data.messages import WaitEntry
from agentraft_ray._util.identity import digest_of_parts, is_batch_run, is_experiment_run
from agentraft_ray.checkpoint._encryption import Cipher


def batch_of(run_id: str) -> str:
    """Return the name of the batch that a run or its parent belongs to, or ""."""
    return run_id.partition(".")[0] if is_batch_run(run_id) else ""


def list_names(cipher: Cipher, cause: str, pipeline: str = "", batch: str = "") -> list[str]:
    """Return the name of a list under each encryption key, starting with the current key."""
    name = digest_of_parts(b"waits", cause.encode(), pipeline.encode(), batch.encode())
    return [keyed[:6].hex() for keyed in cipher.blob_names(name)]


def cursor_of(run_id: str, entry: WaitEntry) -> str:
    """Return the text by which a wait is sorted. The oldest run comes first."""
    return f"{int(entry.admitted_at * 1e6):014x}:{run_id}:{entry.step}:{entry.position}"


def parse_cursor(cursor: str) -> tuple[str, int]:
    """Return the run id and the log position in a cursor."""
    _, run_id, _, position = cursor.split(":")
    return run_id, int(position)


def index_entries(
    cipher: Cipher, run_id: str, entries: Iterable[WaitEntry], *, all_keys: bool = False
) -> tuple[str, ...]:
    """Return the stored form of a run's entries, under the current key or under all keys."""
    if is_experiment_run(run_id):  # Nobody has to decide in an experiment.
        return ()
    return tuple(
        name + cursor_of(run_id, entry)
        for entry in entries
        for scope in sorted({*product(("", entry.pipeline), ("", batch_of(run_id)))})
        for name in list_names(cipher, entry.cause, *scope)[: None if all_keys else 1]
    )
