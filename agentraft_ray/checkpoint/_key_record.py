"""The record of a store's encryption.

The record is encrypted with the store's newest key, or plain in a plain store. Only a cipher that
can read it may write to the store.

The first write creates the record. A plain store never becomes encrypted, because its files would
keep the plain text, and running plain writers would have to be stopped. The oldest listed key names
the entity leases, so that dropping a key cannot hide a lease.
"""

from typing import NamedTuple

import msgspec

from agentraft_ray.checkpoint._encryption import KEY_VARIABLE, Cipher, NoCipher, is_encrypted
from agentraft_ray.errors import KeyMismatch, LogCorrupted

KEY_TABLE = "encryption"
KEY_FIELD = "keys"


class KeyRecord(NamedTuple):
    """A stored record, and a secret in it that stays the same when keys are rotated."""

    data: bytes
    secret: bytes


def accept_cipher(stored: bytes | None, cipher: Cipher) -> KeyRecord:
    """Return the record that a store needs before `cipher` writes, or raise `KeyMismatch`."""
    own = cipher.blob_name(b"key check")
    checks = []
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
