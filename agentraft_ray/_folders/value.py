"""`Folder`, an immutable tree of files: a base, which a run stores once, and the changes to it."""

import contextlib
import copy
import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Self, final

import msgspec

from agentraft_ray._folders.applying import apply_changes
from agentraft_ray._folders.archive import Archive
from agentraft_ray._folders.bases import Base, restored_base
from agentraft_ray._folders.capture import capture, exact_pattern
from agentraft_ray._folders.changes import (
    PathChange,
    compare,
    is_binary,
    pack_changes,
    unpack_changes,
)
from agentraft_ray._folders.conversion import Conversion
from agentraft_ray._folders.diff import (
    PatchTarget,
    describe_entry,
    diff_lines,
    note_line,
    rejecting_lines,
)
from agentraft_ray._folders.entries import (
    DIRECTORY,
    Changes,
    TreeEntry,
    fill_directory,
    is_file,
    plain_digest,
    printable,
    remove_tree,
)
from agentraft_ray._folders.git_settings import PatchFormat
from agentraft_ray._folders.rules import Rules, as_relative_patterns
from agentraft_ray.errors import FileUnavailable, InvalidConfig

_MAX_NAMED_PATHS = 100


@final
class Folder:
    """An immutable snapshot of a directory. Steps change it with `edits`.

    It has the files that Git tracks or would add. It leaves out `.git`, and untracked `.env` files,
    stores, Python environments, `node_modules` and caches. Folders are equal if they were captured
    with equal files and have equal changes.

    A submodule or an inner repository contributes its files, by its own rules. A file of Git LFS is
    captured as it is checked out, as a pointer or as content. Of the permissions, only the owner's
    right to execute a file counts in `digest`. An empty directory is kept, but a directory with
    only ignored files is left out, as are sockets, pipes and devices. A link must be relative and
    stay inside the folder. A name that is not UTF-8 appears as `os.fsdecode` returns it.

    The digest covers only the files. A task or a row is therefore the same after its directory has
    moved, and differs once a file has changed. A row's `output` reads captured files from the store
    when you ask for them.

    Args:
        path: The directory, which is read now. Only `apply_to` writes to it.
        ignore: Patterns like those of .gitignore, which prevail over all other rules. For example,
            "!dist/" keeps `dist`.
        keep_in: A directory or a URL of object storage that all nodes can read. The captured files
            are stored there once, instead of in each run.
        max_files: The limit on files, links and directories, which also applies to each step.
        max_bytes: The limit on their total size.

    Raises:
        InvalidConfig: `path` is not a directory, or an option is invalid.
        InvalidFile: The directory exceeds a limit, cannot be read, or has a link that leaves it.
        FileUnavailable: `keep_in` cannot be written.

    Notes:
        An HTTP request cannot contain a `Folder`. To serve such a pipeline, let its first step
        return the `Folder` of a directory that your code chooses.
    """

    _base: Base
    _base_digest: bytes
    _digest: bytes
    _original: str
    _packed = b""
    _unpacked: dict[str, PathChange] | None = None
    _touched: tuple[str, ...] = ()  # The paths that the latest step has changed.
    _steps: tuple[str, ...] = ()  # The steps that have edited it, in order.
    _format = b""  # The encoded `PatchFormat` of the changes, if a step has made any.
    _description = ""

    def __init__(
        self,
        path: str | os.PathLike[str],
        *,
        ignore: Sequence[str] = (),
        keep_in: str | os.PathLike[str] | None = None,
        max_files: int = 50_000,
        max_bytes: int = 256 * 1024**2,
    ) -> None:
        root = _existing_directory(path)
        patterns = list(ignore)
        if isinstance(ignore, str) or not all(isinstance(it, str) for it in patterns):
            raise InvalidConfig(f"ignore must be a list such as ['*.log'], got {ignore!r}.")
        for name, limit in (("max_files", max_files), ("max_bytes", max_bytes)):
            if type(limit) is not int or limit < 1:
                raise InvalidConfig(f"{name} must be a positive integer, got {limit!r}.")
        if keep_in is not None and "://" not in os.fspath(keep_in):
            # Otherwise each capture would contain the earlier ones.
            with contextlib.suppress(ValueError):
                inner = Path(keep_in).expanduser().resolve().relative_to(root)
                patterns.append(exact_pattern(str(inner)) if inner.parts else "/*.folder")
        archive = capture(root, as_relative_patterns(patterns, root), max_files, max_bytes)
        self._base = Base.create(archive, keep_in)
        self._digest = self._base_digest = plain_digest(archive.digest)
        self._original = str(root)

    @property
    def digest(self) -> str:
        """The digest of the captured files and the changes. It is the same on every machine."""
        return self._digest.hex()

    @property
    def changed(self) -> list[str]:
        """The sorted paths of the files and links that differ from the captured directory."""
        return [path for path, it in self._changes.items() if is_file(it.old) or is_file(it.new)]

    @property
    def description(self) -> str:
        """The answers of the steps that have changed it, in order, for a commit or a pull request.

        No check reads this text, and it does not count in `digest`.
        """
        return self._description

    def paths(self) -> list[str]:
        """Return the sorted paths of all files and links.

        Raises:
            FileUnavailable: The captured files cannot be read from the store or from `keep_in`.
        """
        entries = entries_of(self)
        return [path for path in entries if entries.mode(path) != DIRECTORY]

    def read(self, path: str | os.PathLike[str]) -> bytes:
        """Return the content of a file, or the target of a link.

        Args:
            path: The path, relative to the folder.

        Raises:
            FileNotFoundError: The folder has no such file.
            FileUnavailable: The captured files cannot be read from the store or from `keep_in`.
        """
        name = os.path.normpath(path)
        change = self._changes.get(name)
        entry = self._base.open().get(name) if change is None else change.new
        if entry is None or entry.mode == DIRECTORY:
            raise FileNotFoundError(f"The folder has no file {name!r}.")
        return entry.data

    def diff(self) -> str:
        """Return all changes since the capture, in the format of `git diff --binary`.

        As in Git, the paths start at the top of the repository. A new or deleted directory has one
        line that starts with "#", which `git apply` skips. If a file can have no patch, for
        example because of a filter, `git apply` prints the cause and changes nothing.

        The patch follows the repository's attributes and settings at the capture. `git apply` then
        gives the same files as `apply_to`, except for what Git converts in any patch, such as line
        ends under `eol=crlf`. The patch has the content of an LFS file instead of its pointer, so
        it needs no LFS server, but `git apply --reverse` rejects it.

        A file has no patch in these cases, so use `apply_to` instead:

        - Another filter applies, such as git-crypt.
        - Git would convert the content of an LFS file, for example because it lacks `-text`.
        - The `working-tree-encoding` is not UTF-16, UTF-32, ISO 8859, KOI8 or CP1250 to CP1257
          except CP1255, or the content is invalid in it.
        - The same patch changes the file's filter or encoding.
        - The old file is binary or large, and its run has been deleted.
        """
        return "".join(_patch(self))

    def write_to(self, path: str | os.PathLike[str]) -> None:
        """Write all files to a directory. After an error, the directory is left empty.

        A file or directory that was private at the capture stays private.

        Args:
            path: A directory that is new or empty.

        Raises:
            InvalidConfig: The directory is not empty.
            FileUnavailable: The captured files cannot be read from the store or from `keep_in`.
        """
        entries = entries_of(self)
        root = Path(path).expanduser()
        root.mkdir(parents=True, exist_ok=True)
        if any(root.iterdir()):
            raise InvalidConfig(f"{root} must be empty. To update it, use apply_to().")
        try:
            fill_directory(str(root), entries.items(), entries.base.umasks)
        except BaseException:
            for written in (root / it for it in os.listdir(root) if it in entries):
                if written.is_symlink() or written.is_file():
                    written.unlink()
                else:
                    remove_tree(str(written))
            raise

    def apply_to(self, path: str | os.PathLike[str]) -> list[str]:
        """Write only the changes to a directory, either all or none. This is safe to repeat.

        A changed path is a conflict if it has neither its old nor its new content. Other files may
        differ freely. All new files are written to the directory's disk before any is replaced, and
        an error undoes the work. If the process is killed, call this method again. A replaced file
        keeps its permissions.

        Args:
            path: The captured directory, or another checkout of the same files.

        Returns:
            The paths of the files and links that this call has written or deleted.

        Raises:
            FolderConflict: A changed path was also edited in the directory.
            InvalidConfig: `path` is not a directory, or contains the captured directory.
            OSError: The disk is full or cannot be written.
        """
        directory = _existing_directory(path)
        original = original_path(self)
        # A worktree may lie inside another checkout of its repository.
        if directory in original.parents and not (original / ".git").exists():
            raise InvalidConfig(
                f"The directory for the changes must be {original} or a copy of it, "
                f"got its parent {directory}."
            )
        written = apply_changes(str(directory), self._changes)
        return [name for name in self.changed if name in written]

    @property
    def _changes(self) -> dict[str, PathChange]:
        if self._unpacked is None:
            self._unpacked = unpack_changes(self._packed)
        return self._unpacked

    @property
    def _base_id(self) -> bytes:
        return self._base.id

    def __deepcopy__(self, memo: object) -> Self:
        return self

    def __copy__(self) -> Self:
        duplicate = object.__new__(type(self))
        vars(duplicate).update(vars(self))
        return duplicate

    def __reduce__(self) -> tuple[Any, ...]:
        """Include the base, because the other process may have no access to the run."""
        return restored_folder, (_stored_form(self, self._base.standalone_reference()),)

    def __eq__(self, other: object) -> bool:
        return self._digest == other._digest if isinstance(other, Folder) else NotImplemented

    def __hash__(self) -> int:
        return hash(self._digest)

    def __repr__(self) -> str:
        return f"Folder({self._original!r}, {len(self.changed)} changed)"


class FolderEntries(Mapping[str, TreeEntry]):
    """The entries of a folder by path, in sorted order. A file is expanded when it is looked up.

    Attributes:
        base: The entries at the capture.
    """

    def __init__(self, base: Archive, changes: Mapping[str, PathChange]) -> None:
        self.base = base
        self._changed = {path: it.new for path, it in changes.items()}

    @property
    def changed(self) -> Iterable[str]:
        """The paths that differ from the base."""
        return self._changed.keys()

    def mode(self, path: str) -> str:
        """Return the mode of an entry without expanding it."""
        return self[path].mode if path in self._changed else self.base.places[path].mode

    def __getitem__(self, path: str) -> TreeEntry:
        entry = self._changed[path] if path in self._changed else self.base[path]
        if entry is None:
            raise KeyError(path)
        return entry

    def __contains__(self, path: object) -> bool:
        if isinstance(path, str) and path in self._changed:
            return self._changed[path] is not None
        return path in self.base

    def __iter__(self) -> Iterator[str]:
        if not self._changed:
            return iter(self.base)
        kept = [path for path in self.base if path not in self._changed]
        return iter(sorted(kept + [path for path, it in self._changed.items() if it is not None]))

    def __len__(self) -> int:
        return sum(1 for _ in self)


def _existing_directory(path: str | os.PathLike[str]) -> Path:
    if isinstance(path, str | os.PathLike) and os.fspath(path):
        root = Path(path).expanduser().resolve()
        if root.is_dir():
            return root
    raise InvalidConfig(f"path must be an existing directory, got {path!r:.300}.")


def original_path(folder: Folder) -> Path:
    """Return the absolute path at which a folder was captured. It may not exist on this node."""
    return Path(folder._original)


def touched_paths(folder: Folder) -> list[str]:
    """Return the paths that the latest step has changed."""
    return list(folder._touched)


def is_unchanged(folder: Folder) -> bool:
    """Return True for the output of a step that has edited nothing."""
    return bool(folder._steps) and not folder._touched


def contains_edits(folder: Folder, other: Folder) -> bool:
    """Return True if a folder equals `other`, or later steps have made it from `other`."""
    if folder._base_digest != other._base_digest:
        return False
    if len(folder._steps) == len(other._steps):
        return folder == other
    return folder._steps[: len(other._steps)] == other._steps


def base_of(folder: Folder) -> Base:
    """Return the captured files of a folder, without reading them."""
    return folder._base


def rules_of(folder: Folder) -> Rules:
    """Return the ignore rules and limits of a folder. This may block."""
    return folder._base.open().rules


def entries_of(folder: Folder) -> FolderEntries:
    """Return all entries of a folder. This may block."""
    return FolderEntries(folder._base.open(), folder._changes)


def with_changes(folder: Folder, changes: Changes, step: str, answer: str = "") -> Folder:
    """Return the folder that a step has made from another. This may block."""
    latest = {path: change.new for path, change in folder._changes.items()} | changes
    result = with_path_changes(folder, compare(folder._base.open(), latest))
    result._touched = tuple(sorted(changes))
    result._steps = (*folder._steps, step)
    if changes:
        result._format = msgspec.msgpack.encode(_find_format(result))
        result._description = f"{folder._description}\n\n{answer}".strip()
    return result


def path_changes(folder: Folder) -> Mapping[str, PathChange]:
    """Return the change of each path since the capture."""
    return folder._changes


def with_path_changes(folder: Folder, changes: dict[str, PathChange]) -> Folder:
    """Return a folder that has other `path_changes`."""
    result = copy.copy(folder)
    result._unpacked = changes
    result._packed = pack_changes(changes)
    new = [(os.fsencode(path), change.new) for path, change in changes.items()]
    result._digest = plain_digest([folder._base_digest, new]) if new else folder._base_digest
    return result


def as_captured(folder: Folder) -> Folder:
    """Return a folder without the changes of any step."""
    result = with_path_changes(folder, {})
    result._touched = result._steps = ()
    result._format, result._description = b"", ""
    return result


def latest_changes(folder: Folder, base: Mapping[str, TreeEntry]) -> Changes:
    """Return the changes of the latest step. `base` has the folder's captured entries."""
    changes = folder._changes
    return {
        path: changes[path].new if path in changes else base.get(path) for path in folder._touched
    }


def changes_size(folder: Folder) -> int:
    """Return the bytes that the changes of a folder take in a log."""
    return len(folder._packed)


def stored_folder(folder: Folder) -> list[Any]:
    """Return the data that a log stores for a folder. See `current_keeper` for its base.

    The data has the folder's digests, a reference to the captured files, the old and new content of
    each changed path, the paths of the latest step, the names of its steps, and the path of the
    capture. After a change, it also has the format of the patch and the description.
    """
    return _stored_form(folder, folder._base.stored_reference())


def _stored_form(folder: Folder, reference: list[Any]) -> list[Any]:
    return [
        folder._digest,
        folder._base_digest,
        folder._base.id,
        reference,
        folder._packed,
        [os.fsencode(path) for path in folder._touched],
        list(folder._steps),
        os.fsencode(folder._original),
        *((folder._format, folder._description) if folder._format else ()),
    ]


def restored_folder(stored: list[Any]) -> Folder:
    """Return the folder for a result of `stored_folder`, without unpacking it."""
    digest, base_digest, base_id, reference, packed, touched, steps, original, *more = stored
    folder = object.__new__(Folder)
    folder._digest = digest
    folder._base_digest = base_digest
    folder._base = restored_base(base_id, reference)
    folder._packed = packed
    folder._touched = tuple(map(os.fsdecode, touched))
    folder._steps = tuple(steps)
    folder._original = os.fsdecode(original)
    if more:
        folder._format, folder._description, *_ = more
    return folder


def describe(folder: Folder) -> str:
    """Return the text that judges and reviewers receive. This never reads the base."""
    if not folder._steps:
        return f"A folder without changes ({folder.digest[:12]})."
    touched = [printable(path) for path in folder._touched[:_MAX_NAMED_PATHS]]
    if (more := len(folder._touched) - len(touched)) > 0:
        touched.append(f"and {more:,} more")
    return (
        f"A folder ({folder.digest[:12]}). The step {folder._steps[-1]!r} has changed {touched}. "
        f"All changes since its capture:\n{show_changes(folder)}"
    )


def show_changes(folder: Folder) -> str:
    """Return the diff for a reader, with one line for each binary file. This reads no base."""
    return "".join(line for path in folder._changes for line in diff_path(folder, path))


def _find_format(folder: Folder) -> PatchFormat:
    changes = {path: change.new for path, change in folder._changes.items()}
    return folder._base.open().git.patch_format(changes)


def _patch(folder: Folder) -> Iterator[str]:
    """Yield the lines of a patch. Only the old content of a large or binary file needs the base."""
    form = PatchFormat()
    if folder._format:
        form = msgspec.msgpack.decode(folder._format, type=PatchFormat)
    elif folder._changes:
        with contextlib.suppress(FileUnavailable):
            form = _find_format(folder)
    for path, change in folder._changes.items():
        name = os.fsdecode(form.prefix) + path
        try:
            old = folder._base.open()[path] if change.old_digest else change.old
        except FileUnavailable:
            yield rejecting_lines(name, "the captured files are unavailable")
            yield from diff_path(folder, path)
        else:
            conversion = form.conversions.get(os.fsencode(path), Conversion())
            yield from diff_lines(name, old, change.new, PatchTarget(form.hash_name, conversion))


def diff_path(folder: Folder, path: str) -> Iterator[str]:
    """Yield the diff of one changed path for a reader. It need not be a valid patch."""
    old, new, old_digest, was_binary = folder._changes[path]
    if not old_digest:
        yield from diff_lines(path, old, new)
    else:
        before = "binary" if was_binary else "too large to show"
        yield note_line(path, f"was {before}, and is now {describe_entry(new)}")
        # A check must see every text that a step has written.
        if new is not None and new.data and not is_binary(new.data):
            yield from diff_lines(path, TreeEntry(new.mode), new)
