"""Reads pinned files from Git repositories. Nothing is checked out, imported or run."""

import hashlib
import io
import os
import subprocess
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from agentraft_ray.errors import InvalidConfig

Files = Mapping[str, bytes]
"""The contents of a source's files, by path."""

Row = dict[str, Any]

_TIMEOUT_S = 900


@dataclass(frozen=True)
class Source:
    """Files of one commit on GitHub.

    Attributes:
        repository: The name on GitHub, as `owner/name`.
        commit: The full hash of the commit.
        paths: The files and folders to read.
        licence: The licence that the repository states for these files.
        sha256: The expected result of `digest` for these files.
    """

    repository: str
    commit: str
    paths: tuple[str, ...]
    licence: str
    sha256: str

    @property
    def url(self) -> str:
        return f"https://github.com/{self.repository}"


def digest(files: Files) -> str:
    """Return the SHA-256 of the lines that `sha256sum` prints for the files, ordered by path."""
    lines = (f"{hashlib.sha256(files[path]).hexdigest()}  {path}\n" for path in sorted(files))
    return hashlib.sha256("".join(lines).encode()).hexdigest()


def read(source: Source, clones: Path | None) -> Files:
    """Return a source's files from its clone in the folder `clones`, or else download them.

    Raises:
        InvalidConfig: The clone is missing, or lacks the commit.
        RuntimeError: Git failed, or the files do not have the expected digest.
    """
    files = _download(source) if clones is None else _read_clone(source, clones)
    if (found := digest(files)) != source.sha256:
        raise RuntimeError(
            f"The files of {source.repository} at {source.commit} must have the digest "
            f"{source.sha256}, got {found}."
        )
    return files


def _download(source: Source) -> Files:
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        git_dir = Path(folder)
        _git(git_dir, "init", "--bare", "--object-format=sha1")
        _git(git_dir, "remote", "add", "origin", source.url)
        # Some repositories are large, so the first request fetches only the names of the files.
        fetch = ("fetch", "--no-tags", "--no-auto-gc", "--filter=blob:none", "origin")
        _git(git_dir, *fetch, "--depth=1", source.commit)
        blobs = _list_blobs(git_dir, source)
        _git(git_dir, "-c", "fetch.negotiationAlgorithm=noop", *fetch, *blobs.values())
        return _read_blobs(git_dir, blobs)


def _read_clone(source: Source, clones: Path) -> Files:
    clone = clones / source.repository.partition("/")[2]
    if not clone.is_dir():
        raise InvalidConfig(
            f"--clones must contain {clone.name}, got {clones}. "
            f"Run `git clone {source.url} {clone}`."
        )
    git_dir = clone / ".git" if (clone / ".git").exists() else clone
    try:
        blobs = _list_blobs(git_dir, source)
    except RuntimeError as error:
        raise InvalidConfig(
            f"{clone} must contain the commit {source.commit} ({error}). "
            f"Run `git -C {clone} fetch origin {source.commit}`."
        ) from None
    return _read_blobs(git_dir, blobs)


def _list_blobs(git_dir: Path, source: Source) -> dict[str, str]:
    """Return the object id of each file, by path."""
    listing = _git(git_dir, "ls-tree", "-r", "-z", "--full-tree", source.commit, *source.paths)
    blobs = {}
    for entry in listing.decode().split("\0")[:-1]:
        description, _, path = entry.partition("\t")
        blobs[path] = description.split()[-1]
    return blobs


def _read_blobs(git_dir: Path, blobs: Mapping[str, str]) -> Files:
    ids = "".join(f"{blob}\n" for blob in blobs.values())
    stream = io.BytesIO(_git(git_dir, "cat-file", "--batch=%(objectsize)", stdin=ids))
    files = {}
    for path in blobs:
        size = stream.readline().strip()
        if not size.isdigit():
            raise RuntimeError(f"{git_dir} must contain the contents of {path}.")
        files[path] = stream.read(int(size))
        stream.readline()
    return files


def _git(git_dir: Path, *arguments: str, stdin: str = "") -> bytes:
    try:
        return subprocess.run(  # noqa: S603
            ["git", f"--git-dir={git_dir}", *arguments],  # noqa: S607
            input=stdin.encode(),
            capture_output=True,
            check=True,
            timeout=_TIMEOUT_S,
            # For a repository that no longer exists, Git would prompt for a password.
            env={**os.environ, "GIT_TERMINAL_PROMPT": "0"},
        ).stdout
    except subprocess.CalledProcessError as error:
        raise RuntimeError(f"git: {error.stderr.decode(errors='replace').strip()}") from None
    except subprocess.TimeoutExpired:
        raise RuntimeError(f"git did not finish within {_TIMEOUT_S} s.") from None
