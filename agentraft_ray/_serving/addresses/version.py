"""The files that make up a model, and their digest.

A trained model lists its checksums in `agentraft-manifest.json`. Without that file, each machine
reads the weights in a folder once, and uploading a model to a bucket again may change its version.
"""

import contextlib
import fnmatch
import hashlib
import json
from abc import ABC, abstractmethod
from collections.abc import Iterator
from functools import cached_property
from pathlib import Path
from typing import Any

import msgspec

from agentraft_ray.errors import InvalidConfig

MANIFEST = "agentraft-manifest.json"

_INDEX = "model.safetensors.index.json"
# The files that can change a model's output. Code and pickled weights are deliberately absent.
_MODEL_FILES = (
    "*.safetensors",
    _INDEX,
    "*config.json",
    "*.model",
    "*.tiktoken",
    "added_tokens.json",
    "bpe.codes",
    "chat_template.jinja",
    "chat_template.json",
    "merges.txt",
    "special_tokens_map.json",
    "tokenizer.json",
    "vocab.json",
    "vocab.txt",
    # The layers of sentence-transformers
    "modules.json",
    "[0-9]_*/config.json",
    "[0-9]_*/*.safetensors",
    # The layers of a trained classifier
    "classifier/config.json",
    "classifier/layers.safetensors",
)


class Manifest(msgspec.Struct, frozen=True):
    """The size and SHA-256 of each file of a model. It is empty while the model is being saved."""

    files: dict[str, tuple[int, str]] = {}


def is_model_file(name: str) -> bool:
    """Return whether a file can change a model's output.

    >>> is_model_file("config.json"), is_model_file("checkpoints/config.json")
    (True, False)
    """
    return not name.rpartition("/")[2].startswith(".") and any(
        name.count("/") == pattern.count("/") and fnmatch.fnmatchcase(name, pattern)
        for pattern in _MODEL_FILES
    )


@contextlib.contextmanager
def accessing(address: str, action: str = "read") -> Iterator[None]:
    """Convert an `OSError` to `InvalidConfig`."""
    try:
        yield
    except OSError as error:
        raise InvalidConfig(
            f"{address} cannot be {action}: {error}. Check the address, and this machine's "
            "credentials and free disk space."
        ) from error


class ModelVersion(ABC):
    """The files that an address had when it was resolved. It can be pickled.

    Attributes:
        address: An absolute path, a Hugging Face id or a URL.
        revision: The commit of a model from the hub, or "".
        sizes: The size of each file in bytes, by its name relative to the address.
    """

    def __init__(self, address: str, sizes: dict[str, int], revision: str = "") -> None:
        self.address = address
        self.revision = revision
        self.sizes = sizes

    def __str__(self) -> str:
        return self.address

    def __contains__(self, name: str) -> bool:
        return name in self.sizes

    @property
    def name(self) -> str:
        """The Hugging Face id, or the last part of any other address."""
        return self.address if self.revision else self.address.rpartition("/")[2]

    @cached_property
    def weights(self) -> list[str]:
        """The names of the weight files that an engine loads."""
        if _INDEX in self:
            names = set(map(str, (self.json(_INDEX).get("weight_map") or {}).values()))
        else:
            names = set(filter(_is_weight_file, self.sizes))
        missing = sorted(name for name in names if name not in self or not _is_weight_file(name))
        if missing or not names:
            raise InvalidConfig(
                f"{self} is missing weight files: {', '.join(missing) or '*.safetensors'}. Copy or "
                "export the model again. Pickled weights are never loaded."
            )
        return sorted(names)

    @property
    def model_files(self) -> list[str]:
        """The names of the configuration, tokenizer and weight files."""
        others = [name for name in self.sizes if is_model_file(name) and not _is_weight_file(name)]
        return sorted(others + self.weights)

    @cached_property
    def digest(self) -> str:
        """A digest of `model_files`."""
        with accessing(self.address):
            checksums = [(name, self._checksum(name)) for name in self.model_files]
        return hashlib.sha256(json.dumps(checksums).encode()).hexdigest()[:16]

    def read(self, name: str) -> bytes:
        """Return a small file, or raise `InvalidConfig` if it is missing or has changed."""
        if name not in self:
            raise self._missing(name)
        with accessing(f"{self}/{name}"):
            return self._read(name)

    def json(self, name: str) -> dict[str, Any]:
        """Like `read`, for a file that contains a JSON object."""
        data = self.read(name)
        try:
            found = json.loads(data)
        except ValueError as problem:
            raise InvalidConfig(
                f"{self}/{name} cannot be read: {problem}. Copy the model again."
            ) from None
        if not isinstance(found, dict):
            raise InvalidConfig(f"{self}/{name} must contain a JSON object. Copy the model again.")
        return found

    def read_start(self, name: str, length: int) -> bytes:
        """Return up to `length` bytes from the start of a file of any size."""
        with accessing(f"{self}/{name}"):
            return self._read_start(name, min(length, self.sizes[name]))

    @abstractmethod
    def directory(self) -> Path:
        """Return a checked local folder with `model_files`, and download them if necessary."""

    @abstractmethod
    def _checksum(self, name: str) -> str: ...

    @abstractmethod
    def _read(self, name: str) -> bytes: ...

    @abstractmethod
    def _read_start(self, name: str, length: int) -> bytes: ...

    def _manifest(self) -> Manifest:
        """Return the manifest or an empty one, and reject a model that is incomplete."""
        if MANIFEST not in self:
            return Manifest()
        try:
            manifest = msgspec.convert(self.json(MANIFEST), Manifest)
        except msgspec.ValidationError as problem:
            raise InvalidConfig(f"{self}/{MANIFEST} is invalid: {problem}.") from None
        if not manifest.files:
            raise InvalidConfig(
                f"{self} has not been saved completely. Wait for the command that saves it, or "
                "repeat that command. If its gate has rejected the model, --force saves it."
            )
        for name in filter(is_model_file, manifest.files):
            if name not in self:
                raise self._missing(name)
        # Reading any other lost file must fail, instead of suggesting that the model has none.
        self.sizes = {name: size for name, (size, _) in manifest.files.items()} | self.sizes
        return manifest

    def _missing(self, name: str) -> InvalidConfig:
        return InvalidConfig(
            f"{self}/{name} is missing. Check that the address contains a complete model."
        )

    def _changed_file_error(self, name: str) -> InvalidConfig:
        advice = f" To accept an edit, delete {MANIFEST}." if MANIFEST in self else ""
        return InvalidConfig(
            f"{self}/{name} has changed since the model was saved or opened. Copy the model "
            f"again, and save each version at an address of its own.{advice}"
        )


def _is_weight_file(name: str) -> bool:
    return name.endswith(".safetensors") and "/" not in name and not name.startswith(".")
