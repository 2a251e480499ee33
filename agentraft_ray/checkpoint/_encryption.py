"""Optional AES-256-GCM encryption of records and blobs.

An encrypted value is bound to its run and position, and a record also to all records before it, so
that someone with write access to the server cannot move, swap or forge a value.

The stored format is a marker byte, the key id (1 byte), the nonce (12 bytes), for records the
previous head hash (32 bytes), the ciphertext and the tag. The marker is 0xC0 for records, which no
plain record starts with, and otherwise 0xC1, which no msgpack value starts with.
"""

import base64
import binascii
import functools
import hashlib
import hmac
import os
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Protocol

from agentraft_ray._util.extras import importing_extra
from agentraft_ray._util.identity import GENESIS
from agentraft_ray._util.settings_files import read_settings
from agentraft_ray.errors import InvalidConfig, LogCorrupted

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM


KEY_VARIABLE = "AGENTRAFT_ENCRYPTION_KEY"

_MARK = 0xC1
_RECORD_MARK = 0xC0
_MARKS = (bytes((_MARK,)), bytes((_RECORD_MARK,)))
_KEYLESS = "is encrypted, but the store was opened without a key. Pass the encryption key."
_KEY_BYTES = 32
_NONCE_BYTES = 12
_HEADER_BYTES = 2 + _NONCE_BYTES
_TAG_BYTES = 16
_RUN_KEYS_KEPT = 4096  # Cached derived keys, which take about 1 KB each.


class Cipher(Protocol):
    """The interface for encrypting records and blobs before they are stored.

    All methods are thread-safe, and deterministic apart from the nonce. `decrypt` and
    `decrypt_blob` raise `LogCorrupted` for bytes that this cipher did not produce for that run and
    position.
    """

    def encrypt(self, run_id: str, index: int, data: bytes, head: bytes = GENESIS) -> bytes:
        """Encrypt the record at `index`.

        Args:
            run_id: The id of the run.
            index: The position of the record in the log.
            data: The encoded record.
            head: The log's head hash before the record.
        """

    def decrypt(self, run_id: str, index: int, data: bytes, head: bytes | None = None) -> bytes:
        """Decrypt the record at `index`.

        When reading a log from the start, pass the `head` hash of the preceding records so that it
        is checked. Pass None for a single record.

        Args:
            run_id: The id of the run.
            index: The position of the record in the log.
            data: The record as it was stored.
            head: The head hash of the preceding records, or None to skip that check.
        """

    def blob_name(self, digest: bytes) -> bytes:
        """Return the name under which to store the blob with this content digest."""

    def blob_names(self, digest: bytes) -> tuple[bytes, ...]:
        """Return all names under which a blob may be stored, starting with `blob_name`.

        There are several after a key rotation.
        """

    def encrypt_blob(self, run_id: str, name: bytes, data: bytes) -> bytes:
        """Encrypt a blob of a run.

        Args:
            run_id: The id of the run.
            name: The name of the blob.
            data: The content of the blob.
        """

    def decrypt_blob(self, run_id: str, name: bytes, data: bytes) -> bytes:
        """Decrypt a blob of a run.

        Args:
            run_id: The id of the run.
            name: The name of the blob.
            data: The blob as it was stored.
        """


class NoCipher:
    """A cipher that stores bytes unchanged and names blobs by their digest."""

    def encrypt(self, run_id: str, index: int, data: bytes, head: bytes = GENESIS) -> bytes:
        """Return the record unchanged.

        Args:
            run_id: The id of the run.
            index: The position of the record in the log.
            data: The encoded record.
            head: The log's head hash before the record.
        """
        return data

    def decrypt(self, run_id: str, index: int, data: bytes, head: bytes | None = None) -> bytes:
        """Return the record unchanged, or raise `LogCorrupted` if it is encrypted.

        Args:
            run_id: The id of the run.
            index: The position of the record in the log.
            data: The record as it was stored.
            head: The head hash of the preceding records, or None to skip that check.
        """
        if is_encrypted(data):
            raise _corruption_error(run_id, index, _KEYLESS)
        return data

    def blob_name(self, digest: bytes) -> bytes:
        """Return the digest as the blob's name."""
        return digest

    def blob_names(self, digest: bytes) -> tuple[bytes, ...]:
        """Return the digest as the blob's only name."""
        return (digest,)

    def encrypt_blob(self, run_id: str, name: bytes, data: bytes) -> bytes:
        """Return the blob unchanged.

        Args:
            run_id: The id of the run.
            name: The name of the blob.
            data: The content of the blob.
        """
        return data

    def decrypt_blob(self, run_id: str, name: bytes, data: bytes) -> bytes:
        """Return the blob unchanged, or raise `LogCorrupted` if it is encrypted.

        Args:
            run_id: The id of the run.
            name: The name of the blob.
            data: The blob as it was stored.
        """
        if data[:1] == _MARKS[0]:
            raise _corruption_error(run_id, None, _KEYLESS)
        return data


class EncryptingCipher:
    """An AES-256-GCM cipher with random nonces and keyed blob names.

    The run id and the position are authenticated as associated data. Each run has its own key,
    derived from the master key, so the limit of 2^32 messages for random nonces applies per run. A
    fork copies records to another run id, so it decrypts and re-encrypts them.

    Encryption does not hide run ids, the number and sizes of records and blobs, timestamps, whether
    a run succeeded, or which blobs or tasks of a deployment are equal.

    Args:
        key: A 32-byte key or its base64 text, or a list of keys with the newest first. Text may
            list keys with commas. The first key encrypts and all keys decrypt. To rotate keys, put
            the new key first and drop the old one when no run or batch needs it.

    Raises:
        InvalidConfig: A key is not 32 bytes long, or the package `cryptography` is missing.
    """

    def __init__(self, key: bytes | str | Sequence[bytes | str]) -> None:
        if isinstance(key, bytes):
            key = [key] if len(key) == _KEY_BYTES else key.split(b",")
        given = key.split(",") if isinstance(key, str) else key
        if not given:
            raise InvalidConfig(
                "Encryption needs at least one key of 32 bytes. Generate one with `openssl rand "
                "-base64 32`."
            )
        self._keys = tuple(map(_key_bytes, given))
        self._ids = tuple(map(_key_id, self._keys))
        self._name_keys = tuple(_derive(entry, b"blob name") for entry in self._keys)
        make_cipher = _import_aesgcm()
        keys = self._keys

        @functools.lru_cache(maxsize=_RUN_KEYS_KEPT)
        def cipher(number: int, run_id: str) -> AESGCM:
            return make_cipher(_derive(keys[number], b"run\x00" + run_id.encode()))

        self._cipher = cipher

    def __repr__(self) -> str:
        return f"EncryptingCipher({len(self._keys)} key(s))"

    def encrypt(self, run_id: str, index: int, data: bytes, head: bytes = GENESIS) -> bytes:
        """Encrypt the record at `index`, bound to the preceding records through `head`.

        Args:
            run_id: The id of the run.
            index: The position of the record in the log.
            data: The encoded record.
            head: The log's head hash before the record.
        """
        return self._encrypt(run_id, _record_context(run_id, index), data, head)

    def decrypt(self, run_id: str, index: int, data: bytes, head: bytes | None = None) -> bytes:
        """Decrypt and authenticate the record at `index`.

        Args:
            run_id: The id of the run.
            index: The position of the record in the log.
            data: The record as it was stored.
            head: The head hash of the preceding records, or None to skip that check.

        Raises:
            LogCorrupted: The key, run, index or preceding records are wrong, or the bytes were
                modified.
        """
        if (
            data[:1] == _MARKS[1]
            and head is not None
            and data[_HEADER_BYTES : _HEADER_BYTES + len(head)] != head
        ):
            raise _corruption_error(
                run_id,
                index,
                "does not follow the records before it. It belongs to another log, or an earlier "
                "record was changed.",
            )
        return self._decrypt(run_id, index, _record_context(run_id, index), data)

    def blob_name(self, digest: bytes) -> bytes:
        """Return the HMAC-SHA256 of the digest under the newest key.

        Equal contents share a name, but nobody can test a guessed content without the key.
        """
        return hmac.digest(self._name_keys[0], digest, "sha256")

    def blob_names(self, digest: bytes) -> tuple[bytes, ...]:
        """Return the blob's name under each key, newest first."""
        return tuple(hmac.digest(key, digest, "sha256") for key in self._name_keys)

    def encrypt_blob(self, run_id: str, name: bytes, data: bytes) -> bytes:
        """Encrypt a blob, bound to its run and name.

        Args:
            run_id: The id of the run.
            name: The name of the blob.
            data: The content of the blob.
        """
        return self._encrypt(run_id, _blob_context(run_id, name), data)

    def decrypt_blob(self, run_id: str, name: bytes, data: bytes) -> bytes:
        """Decrypt and authenticate a blob, or raise `LogCorrupted`.

        Args:
            run_id: The id of the run.
            name: The name of the blob.
            data: The blob as it was stored.
        """
        return self._decrypt(run_id, None, _blob_context(run_id, name), data)

    def _encrypt(self, run_id: str, location: bytes, data: bytes, head: bytes = b"") -> bytes:
        nonce = os.urandom(_NONCE_BYTES)
        mark = _RECORD_MARK if head else _MARK
        return (
            bytes((mark, self._ids[0]))
            + nonce
            + head
            + self._cipher(0, run_id).encrypt(nonce, data, location + head)
        )

    def _decrypt(self, run_id: str, index: int | None, location: bytes, data: bytes) -> bytes:
        from cryptography.exceptions import InvalidTag  # noqa: PLC0415

        mark = _MARK if index is None else _RECORD_MARK
        start = _HEADER_BYTES + (0 if index is None else len(GENESIS))
        if len(data) < start + _TAG_BYTES or data[0] != mark:
            raise _corruption_error(
                run_id,
                index,
                "is not encrypted, but the store was opened with a key. Open the store without a "
                "key.",
            )
        numbers = [number for number, key_id in enumerate(self._ids) if key_id == data[1]]
        if not numbers:
            raise _corruption_error(
                run_id,
                index,
                f"was encrypted with a key that was not provided (key id {data[1]}). Add that key "
                "to the list of keys.",
            )
        for number in numbers:
            try:
                return self._cipher(number, run_id).decrypt(
                    data[2:_HEADER_BYTES], data[start:], location + data[_HEADER_BYTES:start]
                )
            except InvalidTag:
                continue
        raise _corruption_error(
            run_id,
            index,
            "cannot be decrypted. It was modified or moved, or the key is wrong.",
        )


def configured_cipher() -> Cipher:
    """Return the cipher for the key in the environment, or else in the settings files."""
    key = read_settings(["encryption_key"]).get("encryption_key")
    return cipher_from_key(None if key is None else str(key.value))


def cipher_from_key(key: bytes | str | None) -> Cipher:
    """Return the cipher for a key, or `NoCipher` for None."""
    return NoCipher() if key is None else EncryptingCipher(key)


def is_encrypted(stored: bytes) -> bool:
    """Return True if a stored record or msgpack value is encrypted."""
    return stored[:1] in _MARKS


def _record_context(run_id: str, index: int) -> bytes:
    return b"record\x00" + run_id.encode() + b"\x00" + index.to_bytes(8, "big")


def _blob_context(run_id: str, name: bytes) -> bytes:
    return b"blob\x00" + run_id.encode() + b"\x00" + name


def _derive(key: bytes, purpose: bytes) -> bytes:
    return hmac.digest(key, b"agentraft seal 1\x00" + purpose, "sha256")


def _key_id(key: bytes) -> int:
    return hashlib.sha256(_derive(key, b"key id")).digest()[0]


def _key_bytes(key: bytes | str) -> bytes:
    """Decode and validate a 32-byte key. Error messages never include the key."""
    if isinstance(key, bytes) and len(key) == _KEY_BYTES:
        return key
    try:
        text = key if isinstance(key, str) else key.decode("ascii")
        raw = base64.b64decode(
            text.strip().replace("-", "+").replace("_", "/") + "===", validate=False
        )
    except binascii.Error, ValueError:
        raw = b""
    if len(raw) != _KEY_BYTES:
        raise InvalidConfig(
            "An encryption key must be 32 bytes or their base64 text. Generate one with `openssl "
            "rand -base64 32`."
        )
    return raw


def _import_aesgcm() -> Callable[[bytes], AESGCM]:
    with importing_extra("Encryption", "encryption"):
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM  # noqa: PLC0415
    return AESGCM


def _corruption_error(run_id: str, index: int | None, subject: str) -> LogCorrupted:
    location = "a blob" if index is None else f"record {index}"
    return LogCorrupted(f"{location} of run {run_id!r} {subject}", run_id=run_id, index=index)
