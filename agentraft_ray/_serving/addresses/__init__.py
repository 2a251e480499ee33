"""Models by address: a folder, a Hugging Face id, or the URL of an object store.

A client resolves an address and reads small files. Only the process that runs the model needs the
weights::

    publish(folder, "s3://models/intents-2")

    version = resolve("s3://models/intents-2")
    record = version.json("training.json")

    path = local_directory(version.address, version.revision, version.digest)

Everything here blocks, and raises `InvalidConfig` if a model is missing, private, partial or
changed.

vLLM's own downloads could not be checked against the version that a certificate names. A save
writes an empty manifest first and the complete one last, because object stores cannot rename a
folder.
"""

import os
from pathlib import Path

from agentraft_ray._files.object_stores import remote_url
from agentraft_ray._serving.addresses.folders import FolderVersion
from agentraft_ray._serving.addresses.hub import folder_address, is_hub_id, resolve_on_hub
from agentraft_ray._serving.addresses.stores import (
    StoredVersion,
    cached_directory,
    check_unused,
    publish,
)
from agentraft_ray._serving.addresses.version import ModelVersion
from agentraft_ray.errors import InvalidConfig

__all__ = [
    "ModelVersion",
    "check_unused",
    "folder_address",
    "is_hub_id",
    "local_directory",
    "publish",
    "resolve",
]


def resolve(address: str | os.PathLike[str], revision: str = "") -> ModelVersion:
    """Return the version of the model that is now at an address.

    Args:
        address: A folder, a Hugging Face id, or the URL of an object store. See `is_hub_id`.
        revision: For a Hugging Face id, a branch, tag or commit.
    """
    text = os.fspath(address)
    if text.startswith(("hf://", "https://huggingface.co/")):
        raise InvalidConfig(
            "A Hugging Face model must be named by its id, got a URL. Write owner/name."
        )
    if url := remote_url(text):
        return StoredVersion(url)
    if is_hub_id(address, revision):
        return resolve_on_hub(text, revision)
    path = Path(text.removeprefix("file://")).expanduser()
    if not path.is_dir() and folder_address(text) != text:
        raise InvalidConfig(
            f"model must be an existing folder, got {path.absolute()}. To use the Hugging Face "
            f"model {text} instead, name it as text, with a revision such as 'main'."
        )
    if not path.is_dir():
        raise InvalidConfig(
            "model must be a folder on this machine, a Hugging Face id (owner/name) or the URL of "
            f"an object store, got {text}. The directory {path.absolute()} does not exist. If the "
            "nodes of a cluster share no disk, copy the folder to an address such as "
            "s3://BUCKET/PREFIX."
        )
    return FolderVersion(path.resolve())


def local_directory(address: str, revision: str, digest: str) -> Path:
    """Return a checked folder with the `model_files` of a version, downloaded once per machine.

    Args:
        address: The version's address.
        revision: The version's revision.
        digest: The version's digest, or "" for any version.
    """
    if digest and remote_url(address) and (cached := cached_directory(digest)):
        return cached
    version = resolve(address, revision)
    if digest not in ("", version.digest):
        raise InvalidConfig(
            f"{address} must have the same files as when the program opened it, got digest "
            f"{version.digest[:12]} instead of {digest[:12]}. Restore the files, or restart the "
            "program to use the changed model."
        )
    return version.directory()
