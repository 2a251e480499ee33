"""Functions that read a run's log as records or as checkpoints."""

from agentraft_ray._core.protocol.data.records import Record, StepCommitted, decode_record
from agentraft_ray._core.protocol.folding.apply import apply_record
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._util.identity import GENESIS, chain
from agentraft_ray._values.codec import decode_output
from agentraft_ray.checkpoint._encryption import Cipher
from agentraft_ray.checkpoint._run_store import RunStore
from agentraft_ray.checkpoint.base import Checkpoint
from agentraft_ray.events import verdict_of

MAX_READ_RECORDS = 5_000
"""The number of records in one request to the store."""


async def read_records(store: RunStore, cipher: Cipher, run_id: str) -> list[tuple[Record, bytes]]:
    """Return all records of a run, each with its stored bytes.

    Raises:
        LogCorrupted: A record cannot be decrypted or decoded.
    """
    found: list[tuple[Record, bytes]] = []
    head = GENESIS
    while True:
        batch = await store.read(run_id, len(found), MAX_READ_RECORDS)
        for stored in batch:
            found.append((decode_record(cipher.decrypt(run_id, len(found), stored, head)), stored))
            head = chain(head, stored)
        if len(batch) < MAX_READ_RECORDS:
            return found


async def read_blob(store: RunStore, cipher: Cipher, run_id: str, digest: bytes) -> bytes | None:
    """Return the content of a run's blob, or None if the store does not have it.

    Raises:
        LogCorrupted: The blob cannot be decrypted.
    """
    for name in cipher.blob_names(digest):
        stored = await store.blob(run_id, name)
        if stored is not None:
            return cipher.decrypt_blob(run_id, name, stored)
    return None


async def read_checkpoints(store: RunStore, cipher: Cipher, run_id: str) -> list[Checkpoint]:
    """Return one checkpoint for each committed step of a run, in pipeline order."""
    meta = await store.meta(run_id)
    if meta is None or meta.expired:
        return []
    records = await read_records(store, cipher, run_id)
    state = RunState(run_id)
    for record, stored in records:
        apply_record(state, record, stored)
    found = []
    for step in range(state.plan.size):
        if state.is_committed(step):
            record = records[state.position(step)][0]
            assert isinstance(record, StepCommitted)
            data = record.output.data
            if data is None:
                data = await read_blob(store, cipher, run_id, record.output.digest) or b""
            verdict = verdict_of(record.certificate).to_dict()
            name_ = state.plan.name(step)
            found.append(
                Checkpoint(
                    run_id,
                    step,
                    name_,
                    decode_output(data),
                    record.certificate.attempt,
                    verdict,
                    record.at,
                )
            )
    return found
