"""Models in a folder of this machine."""

import contextlib
import hashlib
import os
from pathlib import Path

from agentraft_ray._files.locations import open_location
from agentraft_ray._serving.addresses.version import Manifest, ModelVersion, accessing

_LARGE_BYTES = 32 * 1024**2


class FolderVersion(ModelVersion):
    """A model in a local folder, which may be a copy of `address` at `revision`."""

    def __init__(self, path: Path, address: str = "", revision: str = "") -> None:
        with accessing(str(path)):
            files = open_location(path).files()
        super().__init__(address or str(path), {file.name: file.size for file in files}, revision)
        self._path = path
        self._checksums: dict[str, str] = {}
        # With a manifest, only the process that runs the model reads the weights.
        for name, (size, checksum) in self._manifest().files.items():
            if name.endswith(".safetensors") and size == self.sizes[name]:
                self._checksums[name] = checksum

    def directory(self) -> Path:
        """Return the folder, after checking its files."""
        with accessing(self.address):
            for name in self.model_files:
                if hash_file(self._path / name) != self._checksum(name):
                    raise self._changed_file_error(name)
        return self._path

    def _checksum(self, name: str) -> str:
        if name not in self._checksums:
            self._checksums[name] = hash_file(self._path / name)
        return self._checksums[name]

    def _read(self, name: str) -> bytes:
        data = (self._path / name).read_bytes()
        checksum = hashlib.sha256(data).hexdigest()
        if len(data) != self.sizes[name] or self._checksums.setdefault(name, checksum) != checksum:
            raise self._changed_file_error(name)
        return data

    def _read_start(self, name: str, length: int) -> bytes:
        return open_location(self._path).read(name, 0, length)


def cache_home() -> Path:
    """Return the user's folder for caches."""
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")


def build_manifest(folder: Path, names: list[str]) -> Manifest:
    """Return the manifest of some files in a folder."""
    return Manifest(
        {name: ((folder / name).stat().st_size, hash_file(folder / name)) for name in names}
    )


def hash_file(file: Path) -> str:
    """Return a file's SHA-256. A machine reads a large file only once, until the file changes."""
    status = file.stat()
    if status.st_size < _LARGE_BYTES:
        return hashlib.sha256(file.read_bytes()).hexdigest()
    known = open_location(cache_home() / "agentraft" / "checksums")
    stamp = f"{status.st_dev}-{status.st_ino}-{status.st_size}-{status.st_ctime_ns}"
    with contextlib.suppress(OSError):
        return known.read(stamp).decode()
    with file.open("rb") as data:
        checksum = hashlib.file_digest(data, "sha256").hexdigest()
    with contextlib.suppress(OSError):  # The cache may be read-only.
        known.write(stamp, checksum.encode())
    return checksum
