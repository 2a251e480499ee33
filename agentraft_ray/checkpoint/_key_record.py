"""The record of a store's encryption. See decision 0097.

The record is encrypted with the store's newest key, or plain in a plain store. Only a cipher that
can read it may write to the store.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import NamedTuple

import msgspec

from agentraft_ray.checkpoint.encryption import KEY_VARIABLE, Cipher, NoCipher, is_encrypted
from agentraft_ray.errors import KeyMismatch, LogCorrupted

KEY_TABLE, KEY_FIELD = "encryption", "keys"
OLD_FORKS_FIELD = "old-forks"  # Set if the store had runs before it had this record.


class KeyRecord(NamedTuple):
    """A stored record, and a secret in it that stays the same when keys are rotated."""

    data: bytes
    secret: bytes


def accept_cipher(stored: bytes | None, cipher: Cipher) -> KeyRecord:
    """Return the record that a store needs before `cipher` writes, or raise `KeyMismatch`."""
    own, checks = cipher.blob_name(b"key check"), []
    if stored is not None:
        try:
            plain = cipher.decrypt_blob(KEY_TABLE, b"", stored)
        except LogCorrupted:
            raise _mismatch(stored, cipher) from None
        checks = msgspec.msgpack.decode(plain, type=list[bytes])
    if stored is None or own not in checks:
        checks.append(own)
        stored = cipher.encrypt_blob(KEY_TABLE, b"", msgspec.msgpack.encode(checks))
    return KeyRecord(stored, checks[0])


def check_earlier_runs(first_records: Mapping[str, bytes], cipher: Cipher) -> None:
    """Raise `KeyMismatch` unless a cipher suits the runs of a store that has no record.

    Release 0.2 could mix plain and encrypted runs. Such a store counts as encrypted.
    """
    encrypted = {run_id: data for run_id, data in first_records.items() if is_encrypted(data)}
    deciding = encrypted or first_records
    for run_id, data in deciding.items():
        with suppress(LogCorrupted):
            cipher.decrypt(run_id, 0, data)
            return
    if deciding:
        raise _mismatch(next(iter(deciding.values())), cipher)


def _mismatch(stored: bytes, cipher: Cipher) -> KeyMismatch:
    if not is_encrypted(stored):
        return KeyMismatch(
            "The store is not encrypted, and cannot be encrypted later. Use the key with a new "
            f"store or prefix, or unset encryption_key and {KEY_VARIABLE}."
        )
    if isinstance(cipher, NoCipher):
        return KeyMismatch(
            f"The store is encrypted. Pass the encryption key as encryption_key or {KEY_VARIABLE}."
        )
    return KeyMismatch(
        "The store is encrypted with another key. Pass its newest key. To rotate keys, pass "
        "both, separated by a comma: NEW,OLD."
    )
