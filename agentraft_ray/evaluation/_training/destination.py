"""The address that a training run writes to: first its checkpoints, and then the model.

The model cannot be loaded until it has been saved whole. The checkpoints are then deleted, and the
command rejects that address from then on.
"""

import hashlib
import re
import shutil
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

from agentraft_ray._files.locations import open_location
from agentraft_ray._files.object_stores import remote_url
from agentraft_ray._serving.addresses import publish
from agentraft_ray._serving.addresses.stores import UNFINISHED, open_store
from agentraft_ray._serving.addresses.version import MANIFEST, accessing
from agentraft_ray._util.ray_jobs import path_in_ray_cache
from agentraft_ray.errors import InvalidConfig

_CHECKPOINTS = "checkpoints"
_COMPLETE = "complete"  # An empty file, which is written last and deleted first.


class ModelDestination:
    """A folder or the URL of an object store. Its methods block, and raise InvalidConfig.

    One run at a time may use an address.
    """

    def __init__(self, address: str) -> None:
        self.is_remote = bool(remote_url(address))
        self.store = open_store(address)
        self.url = self.store.url
        if not self.is_remote and path_in_ray_cache(self.url) is not None:
            raise InvalidConfig(
                f"--out must be outside the job's working directory, which Ray deletes, got "
                f"{address}. Pass an address such as s3://BUCKET/PREFIX."
            )

    def names(self, folder: str = "") -> list[str]:
        """Return the names of the files that start with `folder`."""
        with accessing(self.url):
            return [file.name for file in self.store.files() if file.name.startswith(folder)]

    def check(self) -> None:
        """Reject an address that holds anything but an interrupted run."""
        names = self.names()
        if names and not self._is_unfinished(names):
            raise InvalidConfig(
                f"--out must be a new or empty folder, got {self.url}. Runs may be using a model "
                "there, so choose another address."
            )

    def _is_unfinished(self, names: list[str]) -> bool:
        with accessing(self.url):
            return MANIFEST in names and self.store.read(MANIFEST) == UNFINISHED

    def start(self) -> None:
        """Mark the model as unfinished, which also shows that the address can be written."""
        self.check()
        with accessing(self.url, "written"):
            self.store.write(MANIFEST, UNFINISHED)

    def checkpoints(self, *subject: object) -> Checkpoints:
        """Return the checkpoints for some data and settings, and delete all others."""
        key = hashlib.sha256(msgspec.msgpack.encode(subject)).hexdigest()[:16]
        folder = f"{_CHECKPOINTS}/{key}/"
        if others := [it for it in self.names(f"{_CHECKPOINTS}/") if not it.startswith(folder)]:
            print("The data or options differ from those of the checkpoints. Starting again.")
            self.delete(others)
        return Checkpoints(self, folder)

    def finish(self, model: Path) -> None:
        """Save the model in a local folder, and delete the checkpoints."""
        publish(model, self.url)
        self.delete_checkpoints()

    def delete_checkpoints(self) -> None:
        """Delete all checkpoints."""
        self.delete(self.names(f"{_CHECKPOINTS}/"))
        if not self.is_remote:
            shutil.rmtree(Path(self.url, _CHECKPOINTS), ignore_errors=True)

    def release(self) -> None:
        """Undo `start`, unless a model or a checkpoint has been saved since."""
        if (names := self.names()) == [MANIFEST] and self._is_unfinished(names):
            self.delete(names)
            if not self.is_remote:
                with suppress(OSError):  # The folder may be a mount point.
                    Path(self.url).rmdir()

    def delete(self, names: list[str]) -> None:
        """Delete files, without leaving a checkpoint that only looks complete."""
        with accessing(self.url, "written"):
            for name in sorted(names, key=lambda name: not name.endswith(f"/{_COMPLETE}")):
                self.store.delete(name)


@dataclass(frozen=True)
class Checkpoints:
    """The numbered checkpoints of one run. Each is a folder, and only the latest is kept."""

    destination: ModelDestination
    folder: str

    def save(self, number: int, source: Path) -> None:
        """Store the files of a local folder."""
        destination = self.destination
        prefix = f"{self.folder}{number:09}/"
        with accessing(destination.url, "written"):
            for file in open_location(source).files():
                destination.store.upload(prefix + file.name, source / file.name)
            destination.store.write(prefix + _COMPLETE, b"")
        names = destination.names(self.folder)
        destination.delete([name for name in names if not name.startswith(prefix)])

    def restore(self, target: Path) -> int:
        """Copy the latest complete checkpoint to a local folder, and return its number or 0."""
        names = self.destination.names(self.folder)
        mark = re.compile(rf"{self.folder}[0-9]{{9}}/{_COMPLETE}")
        complete = list(filter(mark.fullmatch, names))
        if not complete:
            return 0
        prefix = max(complete).removesuffix(_COMPLETE)
        with accessing(self.destination.url):
            for name in names:
                if name.startswith(prefix) and name not in complete:
                    file = target / name.removeprefix(prefix)
                    file.parent.mkdir(parents=True, exist_ok=True)
                    self.destination.store.download(name, file)
        number = int(Path(prefix).name)
        print(f"Resuming from checkpoint {number} in {self.destination.url}.", flush=True)
        return number
