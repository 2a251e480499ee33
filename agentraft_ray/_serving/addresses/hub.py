"""Models on the Hugging Face Hub, which `huggingface_hub` downloads into its own cache.

Without access to Hugging Face, a model that `hf download` has fetched still works.
"""

import contextlib
import importlib
import os
import re
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType

from agentraft_ray._serving.addresses.folders import FolderVersion, cache_home, hash_file
from agentraft_ray._serving.addresses.version import ModelVersion
from agentraft_ray._util.extras import importing_extra
from agentraft_ray._util.script_location import script_directory
from agentraft_ray._util.settings_files import project_directory
from agentraft_ray._util.tracebacks import brief
from agentraft_ray.errors import InvalidConfig, MissingExtra

_TIMEOUT_S = 30.0
_CONFIGS = ("config.json", "adapter_config.json")
_HUB_ID = re.compile(r"\w[\w.-]*/[\w.-]+")
# Usual names of folders, which mean a folder even on a machine that lacks it.
_FOLDER_NAME = re.compile(
    r"(?:adapter|artifact|checkpoint|judge|lora|model|output|result|run|verifier|weight)s?"
    r"|build|data|dist|out|tmp|trained"
)


def is_hub_id(address: str | os.PathLike[str], revision: str = "") -> bool:
    """Return whether an address is a text of the form owner/name that means no folder.

    Anyone can publish under the name of a missing folder. A path object therefore always means a
    folder. So does a text without a revision, if its first part is a usual name of a folder, or is
    a folder in the working directory, in the project or beside the script.
    """
    if not isinstance(address, str) or not _HUB_ID.fullmatch(address):
        return False
    if revision:
        return not Path(address).is_dir()
    owner = address.partition("/")[0]
    places = filter(None, [Path(), project_directory(), script_directory()])
    return not _FOLDER_NAME.fullmatch(owner) and not any((it / owner).is_dir() for it in places)


def folder_address(folder: str | os.PathLike[str]) -> str:
    """Return a path as a string, prefixed with "./" if it looks like a Hugging Face id.

    >>> folder_address("models/teams"), folder_address("s3://models/teams")
    ('./models/teams', 's3://models/teams')
    """
    text = os.fspath(folder)
    return f"./{text}" if _HUB_ID.fullmatch(text) else text


def resolve_on_hub(repository: str, revision: str) -> ModelVersion:
    """Return the hub's version of a model or, without access to the hub, a downloaded version."""
    try:
        return _HubVersion(repository, revision)
    except InvalidConfig, MissingExtra:
        reference = _folder(repository) / "refs" / (revision or "main")
        commit = reference.read_text().strip() if reference.is_file() else revision
        snapshot = _folder(repository) / "snapshots" / commit
        # After a partial download, the hub's error tells the caller whether waiting can help.
        with contextlib.suppress(InvalidConfig):
            if commit and (downloaded := FolderVersion(snapshot, repository, commit)).weights:
                return downloaded
        raise


class _HubVersion(ModelVersion):
    def __init__(self, repository: str, revision: str) -> None:
        with _calling_hub(repository) as hub:
            commit = hub.model_info(repository, revision=revision or None, timeout=_TIMEOUT_S).sha
            entries = hub.list_repo_tree(repository, revision=commit, recursive=True)
            files = [entry for entry in entries if isinstance(entry, hub.RepoFile)]
        super().__init__(repository, {file.path: file.size for file in files}, commit)
        self._large: dict[str, str] = {file.path: file.lfs.sha256 for file in files if file.lfs}
        if revision != commit and (configs := self.sizes.keys() & _CONFIGS):
            # Only a download by branch records the branch's commit, for use without the hub.
            self._download(min(configs), revision or "main")

    @property
    def _snapshot(self) -> Path:
        return _folder(self.address) / "snapshots" / self.revision

    def directory(self) -> Path:
        # The weights come last, because they mark a download as complete.
        for name in sorted(self.model_files, key=lambda name: name in self.weights):
            if hash_file(file := self._download(name)) != self._checksum(name):
                raise InvalidConfig(
                    f"{file} differs from the file on the Hugging Face Hub. Delete "
                    f"{_folder(self.address)} to download the model again."
                )
        return self._snapshot

    def _checksum(self, name: str) -> str:
        return self._large.get(name) or hash_file(self._download(name))

    def _read(self, name: str) -> bytes:
        return self._download(name).read_bytes()

    def _read_start(self, name: str, length: int) -> bytes:
        with contextlib.suppress(FileNotFoundError), (self._snapshot / name).open("rb") as file:
            return file.read(length)
        with _calling_hub(self.address) as hub:
            response = hub.get_session().get(
                hub.hf_hub_url(self.address, name, revision=self.revision),
                headers={**hub.utils.build_hf_headers(), "Range": f"bytes=0-{length - 1}"},
                timeout=_TIMEOUT_S,
            )
            hub.utils.hf_raise_for_status(response)
        return bytes(response.content[:length])

    def _download(self, name: str, revision: str = "") -> Path:
        with _calling_hub(self.address) as hub:
            return Path(
                hub.hf_hub_download(
                    self.address, name, revision=revision or self.revision, cache_dir=_cache()
                )
            )


@contextlib.contextmanager
def _calling_hub(repository: str) -> Iterator[ModuleType]:
    """Yield `huggingface_hub`, and convert its errors to `InvalidConfig`."""
    with importing_extra(f"The model {repository}", "vllm-client"):
        hub = importlib.import_module("huggingface_hub")
    try:
        yield hub
    except Exception as error:  # The errors of its HTTP and Xet clients share no base class.
        raise InvalidConfig(
            f"{repository} is not a folder, and cannot be read from the Hugging Face Hub. Check "
            "the id and revision. For a private or gated model, set HF_TOKEN on every node. "
            f"({brief(error)})"
        ) from error


def _cache() -> Path:
    home = Path(os.environ.get("HF_HOME") or cache_home() / "huggingface")
    return Path(os.environ.get("HF_HUB_CACHE") or home / "hub").expanduser()


def _folder(repository: str) -> Path:
    return _cache() / f"models--{repository.replace('/', '--')}"
