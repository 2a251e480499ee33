"""Encryption: turns encoded records and blobs into stored bytes, and back. Plain, or AES-256-GCM.

An encrypted value is bound to its run and its place, and a record to all records before it, so that
a writer on the server cannot move, swap or forge one. Encrypted bytes: a mark, key id (1 byte),
nonce (12 bytes), for records the head hash before it (32 bytes), ciphertext and tag. The mark is
0xC0 for records, since none begins with it, and else 0xC1, which begins no msgpack value. The first
release wrote records with 0xC1, too, bound to run and position alone.
"""

from __future__ import annotations

import base64
import binascii
import functools
import hashlib
import hmac
import os
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Protocol

from agentraft_ray._identity import GENESIS
from agentraft_ray.errors import InvalidConfig, LogCorrupted
from agentraft_ray.extras import importing_extra

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

__all__ = ["Cipher", "EncryptingCipher", "NoCipher"]

_MARK = 0xC1
_RECORD_MARK = 0xC0
_MARKS = (bytes((_MARK,)), bytes((_RECORD_MARK,)))
_KEYLESS = "is encrypted, but this store was opened without a key: give it the key"
_KEY_BYTES = 32
_NONCE_BYTES = 12
_HEADER_BYTES = 2 + _NONCE_BYTES
_TAG_BYTES = 16
_RUN_KEYS_KEPT = 4096  # derived keys in memory, about 1 KB each


class Cipher(Protocol):
    """Between the codec and the store. All calls are pure but for the nonce, and safe from any
    thread.

    `decrypt` and `decrypt_blob` raise LogCorrupted for bytes that this cipher did not make for that
    run and place.
    """

    def encrypt(self, run_id: str, index: int, data: bytes, head: bytes = GENESIS) -> bytes:
        """The bytes to store for the record at `index`; `head` = the head hash of the log before
        it.
        """

    def decrypt(self, run_id: str, index: int, data: bytes, head: bytes | None = None) -> bytes:
        """The record that `encrypt` was given. Who reads a log from its begin gives the `head` that
        this led to; None: a record alone.
        """

    def blob_name(self, digest: bytes) -> bytes:
        """The name under which to write the blob with this content digest."""

    def blob_names(self, digest: bytes) -> tuple[bytes, ...]:
        """All names under which it may be stored, the one to write under first; more than one after
        a change of keys.
        """

    def encrypt_blob(self, run_id: str, name: bytes, data: bytes) -> bytes:
        """The bytes to store for a blob."""

    def decrypt_blob(self, run_id: str, name: bytes, data: bytes) -> bytes:
        """The blob that `encrypt_blob` was given."""


class NoCipher:
    """No encryption: bytes are stored as they are and blobs are named by their digest."""

    def encrypt(self, run_id: str, index: int, data: bytes, head: bytes = GENESIS) -> bytes:
        """`data` itself."""
        return data

    def decrypt(self, run_id: str, index: int, data: bytes, head: bytes | None = None) -> bytes:
        """`data` itself. Raises LogCorrupted if it is encrypted."""
        if data[:1] in _MARKS:
            raise _corrupted(run_id, index, _KEYLESS)
        return data

    def blob_name(self, digest: bytes) -> bytes:
        """`digest` itself."""
        return digest

    def blob_names(self, digest: bytes) -> tuple[bytes, ...]:
        """The one name."""
        return (digest,)

    def encrypt_blob(self, run_id: str, name: bytes, data: bytes) -> bytes:
        """`data` itself."""
        return data

    def decrypt_blob(self, run_id: str, name: bytes, data: bytes) -> bytes:
        """`data` itself. Raises LogCorrupted if it is encrypted."""
        if data[:1] == _MARKS[0]:
            raise _corrupted(run_id, None, _KEYLESS)
        return data


class EncryptingCipher:
    """AES-256-GCM with a random nonce, the run and the place as associated data, and blob names
    that only the key can compute.

    `key` is 32 bytes, or their base64 text; or several, newest first: the first one encrypts, all
    of them decrypt, so that a key is changed by putting the new one in front and dropping the old
    one when no run needs it any more. Every run gets its own key, derived from the master key, so
    that the limit of 2^32 messages for random nonces counts per run.

    Still visible: run ids, the number and sizes of records and blobs, times, whether a run has
    succeeded, and which blobs or tasks of one deployment are equal. A fork copies records to
    another run id, so they are decrypted and encrypted again.

    Raises:
        InvalidConfig: a key that is not 32 bytes, or the package `cryptography` is missing.
    """

    def __init__(self, key: bytes | str | Sequence[bytes | str]) -> None:
        given = [key] if isinstance(key, (bytes, str)) else list(key)
        if not given:
            raise InvalidConfig(
                "encryption needs at least one key of 32 bytes; make one with `openssl rand "
                "-base64 32`"
            )
        self._keys = tuple(map(_key_bytes, given))
        self._ids = tuple(map(_key_id, self._keys))
        self._name_keys = tuple(_derive(one, b"blob name") for one in self._keys)
        make_cipher = _cipher_maker()
        keys = self._keys

        @functools.lru_cache(maxsize=_RUN_KEYS_KEPT)
        def cipher(number: int, run_id: str) -> AESGCM:
            return make_cipher(_derive(keys[number], b"run\x00" + run_id.encode()))

        self._cipher = cipher

    def __repr__(self) -> str:
        return f"EncryptingCipher({len(self._keys)} key(s))"

    def encrypt(self, run_id: str, index: int, data: bytes, head: bytes = GENESIS) -> bytes:
        """`data` encrypted for the record at `index` of the run, after the records that led to
        `head`.
        """
        return self._encrypt(run_id, _record_place(run_id, index), data, head)

    def decrypt(self, run_id: str, index: int, data: bytes, head: bytes | None = None) -> bytes:
        """The record. Raises LogCorrupted for a wrong key, another run, index or history, or
        changed bytes.
        """
        if (
            data[:1] == _MARKS[1]
            and head is not None
            and data[_HEADER_BYTES : _HEADER_BYTES + len(head)] != head
        ):
            raise _corrupted(
                run_id,
                index,
                "does not follow the records before it: it belongs to another log, or one of them "
                "was changed",
            )
        return self._decrypt(run_id, index, _record_place(run_id, index), data)

    def blob_name(self, digest: bytes) -> bytes:
        """HMAC-SHA256 of the digest under the newest key: equal contents share a name, outsiders
        cannot test a guess.
        """
        return hmac.digest(self._name_keys[0], digest, "sha256")

    def blob_names(self, digest: bytes) -> tuple[bytes, ...]:
        """The names under all keys, the newest first."""
        return tuple(hmac.digest(key, digest, "sha256") for key in self._name_keys)

    def encrypt_blob(self, run_id: str, name: bytes, data: bytes) -> bytes:
        """`data` encrypted for the blob `name` of the run."""
        return self._encrypt(run_id, _blob_place(run_id, name), data)

    def decrypt_blob(self, run_id: str, name: bytes, data: bytes) -> bytes:
        """The blob. Raises LogCorrupted as `decrypt` does."""
        return self._decrypt(run_id, None, _blob_place(run_id, name), data)

    def _encrypt(self, run_id: str, place: bytes, data: bytes, head: bytes = b"") -> bytes:
        nonce = os.urandom(_NONCE_BYTES)
        mark = _RECORD_MARK if head else _MARK
        return (
            bytes((mark, self._ids[0]))
            + nonce
            + head
            + self._cipher(0, run_id).encrypt(nonce, data, place + head)
        )

    def _decrypt(self, run_id: str, index: int | None, place: bytes, data: bytes) -> bytes:
        from cryptography.exceptions import InvalidTag  # noqa: PLC0415

        start = _HEADER_BYTES + (len(GENESIS) if index is not None and data[:1] == _MARKS[1] else 0)
        if len(data) < start + _TAG_BYTES or (data[0] != _MARK and start == _HEADER_BYTES):
            raise _corrupted(
                run_id,
                index,
                "is not encrypted, but this store was opened with a key: open it without one",
            )
        numbers = [number for number, key_id in enumerate(self._ids) if key_id == data[1]]
        if not numbers:
            raise _corrupted(
                run_id,
                index,
                f"was encrypted with a key that was not given (key id {data[1]}): add it to the "
                "keys",
            )
        for number in numbers:
            try:
                return self._cipher(number, run_id).decrypt(
                    data[2:_HEADER_BYTES], data[start:], place + data[_HEADER_BYTES:start]
                )
            except InvalidTag:
                continue
        raise _corrupted(
            run_id,
            index,
            "does not open: it was changed, moved from another place, or the key is not the one",
        )


def _record_place(run_id: str, index: int) -> bytes:
    return b"record\x00" + run_id.encode() + b"\x00" + index.to_bytes(8, "big")


def _blob_place(run_id: str, name: bytes) -> bytes:
    return b"blob\x00" + run_id.encode() + b"\x00" + name


def _derive(key: bytes, purpose: bytes) -> bytes:
    return hmac.digest(key, b"agentraft seal 1\x00" + purpose, "sha256")


def _key_id(key: bytes) -> int:
    return hashlib.sha256(_derive(key, b"key id")).digest()[0]


def _key_bytes(key: bytes | str) -> bytes:
    """32 key bytes; no message ever shows the key."""
    if isinstance(key, bytes) and len(key) == _KEY_BYTES:
        return key
    try:
        text = key if isinstance(key, str) else key.decode("ascii")
        raw = base64.b64decode(
            text.strip().replace("-", "+").replace("_", "/") + "===", validate=False
        )
    except (binascii.Error, ValueError):
        raw = b""
    if len(raw) != _KEY_BYTES:
        raise InvalidConfig(
            "an encryption key must be 32 bytes or their base64 text; make one with `openssl rand "
            "-base64 32`"
        )
    return raw


def _cipher_maker() -> Callable[[bytes], AESGCM]:
    with importing_extra("Encryption", "encryption"):
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM  # noqa: PLC0415
    return AESGCM


def _corrupted(run_id: str, index: int | None, what: str) -> LogCorrupted:
    place = "a blob" if index is None else f"record {index}"
    return LogCorrupted(f"{place} of run {run_id!r} {what}", run_id=run_id, index=index)
