"""Models in an object store, their copies on a machine, and the saving of a model."""

import contextlib
import fcntl
import hashlib
import os
import shutil
from pathlib import Path

import msgspec

from agentraft_ray._files.locations import Location, open_location
from agentraft_ray._files.object_stores import ObjectPrefix, remote_url
from agentraft_ray._files.private_files import private_folder
from agentraft_ray._serving.addresses.folders import build_manifest, cache_home
from agentraft_ray._serving.addresses.version import (
    MANIFEST,
    Manifest,
    ModelVersion,
    accessing,
    is_model_file,
)
from agentraft_ray.errors import InvalidConfig

UNFINISHED = msgspec.json.encode(Manifest())


def open_store(address: str | os.PathLike[str]) -> Location | ObjectPrefix:
    """Return the files at a path or at the URL of an object store."""
    url = remote_url(os.fspath(address))
    return ObjectPrefix(url) if url and not url.startswith("s3://") else open_location(address)


class StoredVersion(ModelVersion):
    """A model in an object store. Without a manifest, the store's tags identify its files."""

    def __init__(self, url: str) -> None:
        self._store = open_store(url)
        with accessing(url):
            files = self._store.files()
        if not files:
            raise InvalidConfig(f"{url} must contain a model, got no files. Check the address.")
        super().__init__(url, {file.name: file.size for file in files})
        self._tags = {file.name: file.tag for file in files}
        self._saved: dict[str, tuple[int, str]] = {}  # The manifest itself is checked by its tag.
        self._saved = self._manifest().files

    def directory(self) -> Path:
        """Return the model's folder in this machine's cache, after downloading it if necessary."""
        target = _cache() / self.digest
        with (
            accessing(self.address, "downloaded"),
            (private_folder(_cache()) / f"{self.digest}.lock").open("w") as lock,
        ):
            fcntl.flock(lock, fcntl.LOCK_EX)  # The store's timeouts bound the holder's download.
            if cached_directory(self.digest) is None:
                partial = target.with_suffix(".partial")
                for leftover in (target, partial):
                    shutil.rmtree(leftover, ignore_errors=True)
                try:
                    self._download(partial)
                    partial.rename(target)
                finally:
                    shutil.rmtree(partial, ignore_errors=True)
        return target

    def _download(self, folder: Path) -> None:
        copy = open_location(folder)
        copy.write(MANIFEST, UNFINISHED)
        for name in self.model_files:
            (folder / name).parent.mkdir(exist_ok=True)
            self._store.download(name, folder / name)
        manifest = build_manifest(folder, self.model_files)
        self._check(manifest)
        copy.write(MANIFEST, msgspec.json.encode(manifest))

    def _check(self, received: Manifest) -> None:
        """Raise `InvalidConfig` unless files that were just read belong to this version."""
        needs_tags = not received.files.keys() <= self._saved.keys()
        tags = {file.name: file.tag for file in self._store.files()} if needs_tags else {}
        for name, (size, checksum) in received.files.items():
            found = checksum if name in self._saved else tags.get(name)
            if (size, found) != (self.sizes[name], self._checksum(name)):
                raise self._changed_file_error(name)

    def _checksum(self, name: str) -> str:
        return self._saved[name][1] if name in self._saved else self._tags[name]

    def _read(self, name: str) -> bytes:
        data = self._store.read(name)
        self._check(Manifest({name: (len(data), hashlib.sha256(data).hexdigest())}))
        return data

    def _read_start(self, name: str, length: int) -> bytes:
        return self._store.read(name, 0, length)


def _cache() -> Path:
    return cache_home() / "agentraft" / "models"


def cached_directory(digest: str) -> Path | None:
    """Return this machine's copy of a version, or None if there is no intact copy."""
    folder = _cache() / digest
    with contextlib.suppress(OSError, msgspec.DecodeError):
        saved = msgspec.json.decode((folder / MANIFEST).read_bytes(), type=Manifest)
        if saved == build_manifest(folder, list(saved.files)):
            return folder
    return None


def check_unused(address: str | os.PathLike[str]) -> None:
    """Raise `InvalidConfig` if `publish` would overwrite a model at this address."""
    store = open_store(address)
    with accessing(store.url):
        names = [file.name for file in store.files()]
        is_unfinished = MANIFEST in names and store.read(MANIFEST) == UNFINISHED
    if any(map(is_model_file, names)) and not is_unfinished:
        raise InvalidConfig(
            f"{store.url} already contains a model, which runs may be using. Choose a new address."
        )


def publish(folder: Path, address: str | os.PathLike[str]) -> None:
    """Copy a folder's files to an address, where they cannot be loaded before all have arrived.

    An interrupted call can be repeated. Other files at the address, such as checkpoints in a
    subfolder, are kept.

    Args:
        folder: A local folder with a model.
        address: Another folder, or the URL of an object store.

    Raises:
        InvalidConfig: The address cannot be written, or already has a model.
    """
    check_unused(address)
    store = open_store(address)
    with accessing(store.url, "written"):
        names = [file.name for file in open_location(folder).files() if file.name != MANIFEST]
        manifest = build_manifest(folder, names)
        store.write(MANIFEST, UNFINISHED)
        for file in store.files():
            if is_model_file(file.name):  # An interrupted call has left it.
                store.delete(file.name)
        for name in names:
            store.upload(name, folder / name)
        store.write(MANIFEST, msgspec.json.encode(manifest))
