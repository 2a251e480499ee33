"""`Folder`, an immutable tree of files: a base, which a run stores once, and the changes to it."""

from __future__ import annotations

import contextlib
import difflib
import hashlib
import os
import re
import subprocess
import uuid
import weakref
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from pathlib import Path, PurePosixPath
from typing import Any, Self, final

from agentraft_ray._util.private_files import open_private, private_folder
from agentraft_ray._values.file import File, restored_file, stored_form
from agentraft_ray._values.folders import tree
from agentraft_ray._values.folders.rules import Rules, matching_paths
from agentraft_ray._values.folders.tree import DIRECTORY, Entry
from agentraft_ray.errors import FileUnavailable, FolderConflict, InvalidConfig

_Pairs = dict[str, tuple[Entry | None, Entry | None]]
_MAX_COMPARED_LINES = 20_000  # difflib is quadratic.


class Base:
    """The files of a folder at its capture."""

    def __init__(self, file: File) -> None:
        self.file = file

    @cached_property
    def content(self) -> tuple[dict[str, Entry], Rules]:
        """The entries and the rules."""
        return tree.unpack(self.file.read(), tuple[dict[str, Entry], Rules])


# An output omits the base that its task has. Decoding the task puts the base here.
_bases = weakref.WeakValueDictionary[str, Base]()


@final
class Folder:
    """An immutable snapshot of a directory. Steps change it with `edits`.

    Args:
        path: The directory, which is read now and never written.
        ignore: Patterns like those of .gitignore, over which they prevail. "!dist/" keeps `dist`.
        keep_in: A directory that all nodes share. The files are stored there instead of in the log.
        max_files: The limit on files, links and directories, also after each step.
        max_bytes: The limit on their total size.

    Raises:
        InvalidFile: The directory exceeds a limit, or has a link that leaves it.
    """

    _packed = b""  # The old and the new entry of each changed path.
    _touched: tuple[str, ...] | None = None  # The paths that the latest step has changed.
    _steps: tuple[str, ...] = ()
    _omits_base = False
    _base: Base | None

    def __init__(
        self,
        path: str | os.PathLike[str],
        *,
        ignore: Sequence[str] = (),
        keep_in: str | os.PathLike[str] | None = None,
        max_files: int = 50_000,
        max_bytes: int = 256 * 1024**2,
    ) -> None:
        root = Path(path).expanduser().resolve()
        if not root.is_dir() or isinstance(ignore, str):
            raise InvalidConfig(f"Folder needs a directory and a list of patterns, got {path!r}.")
        self._original = str(root)
        rules = Rules(list(ignore), max_files, max_bytes)
        names = tree.walk(root, rules, _added_by_force(root, ignore), reads_rules=True)
        entries = {name: it for name in names if (it := tree.read_entry(f"{root}/{name}"))}
        tree.check_portable(root, entries)
        self._base_id = self._digest = tree.digest_of([entries, rules])
        data = tree.pack([entries, rules])
        self._base = _bases[self._base_id] = Base(
            File(data if keep_in is None else _keep(data, keep_in))
        )

    @property
    def digest(self) -> str:
        """The digest of the base and the changes. It is the same on every machine."""
        return self._digest

    @property
    def changed(self) -> list[str]:
        """The files and links that differ from the captured directory."""
        return [path for path, pair in self._pairs.items() if any(map(_is_file, pair))]

    def paths(self) -> list[str]:
        """Return the paths of all files and links."""
        return sorted(path for path, entry in entries_of(self).items() if _is_file(entry))

    def read(self, path: str) -> bytes:
        """Return the content of a file, or the target of a link."""
        entry = self._pairs[path][1] if path in self._pairs else _content(self)[0].get(path)
        if entry is None or entry.mode == DIRECTORY:
            raise FileNotFoundError(f"The folder has no file {path!r}.")
        return entry.data

    def diff(self) -> str:
        """Return all changes since the capture. `git apply` accepts the changes of text files."""
        return "".join(line for path, pair in self._pairs.items() for line in _diff(path, *pair))

    def write_to(self, path: str | os.PathLike[str]) -> None:
        """Write all files to a directory that is new or empty."""
        entries = entries_of(self)
        Path(path).mkdir(parents=True, exist_ok=True)
        if any(Path(path).iterdir()):
            raise InvalidConfig(f"{path} must be empty. To update it, use apply_to().")
        tree.write_new(Path(path), entries)

    def apply_to(self, path: str | os.PathLike[str]) -> list[str]:
        """Write only the changes to a directory, and return their paths. It is safe to repeat.

        Raises:
            FolderConflict: A changed path was edited there too. Nothing has been written.
        """
        root = Path(path).resolve(strict=True)
        due: tree.Changes = {}
        conflicts = []
        for name, (old, new) in self._pairs.items():
            parents = [str(it) for it in PurePosixPath(name).parents[:-1]]
            blocked = [it for it in parents if _is_file(tree.read_entry(f"{root}/{it}"))]
            now = None if blocked else tree.read_entry(f"{root}/{name}")
            is_buried = (now == Entry(DIRECTORY) and _is_file(new)) and any(
                str(it.relative_to(root)) not in self._pairs for it in (root / name).rglob("*")
            )
            if now not in (old, new) or is_buried or not self._pairs.keys() >= set(blocked):
                conflicts.append(name)
            elif now != new:
                due[name] = new
        if conflicts:
            raise FolderConflict(
                f"Nothing was written, because {conflicts} have changed in {root} since the "
                "capture. Use write_to() with a new directory, and merge them.",
            )
        tree.write_changes(root, due)
        return [name for name in self.changed if name in due]

    @cached_property
    def _pairs(self) -> _Pairs:
        return tree.unpack(self._packed, _Pairs) if self._packed else {}

    def __deepcopy__(self, memo: object) -> Self:
        return self

    def __eq__(self, other: object) -> bool:
        return self.digest == other.digest if isinstance(other, Folder) else NotImplemented

    def __hash__(self) -> int:
        return hash(self.digest)

    def __repr__(self) -> str:
        return f"Folder({self.digest[:12]}, {len(self.changed)} changed)"


def _base_of(folder: Folder) -> Base:
    folder._base = folder._base or _bases.get(folder._base_id)
    if folder._base is None:
        raise FileUnavailable(
            f"{folder!r} holds only its changes here. Use apply_to() or diff(), or read it from "
            "the result of its run."
        )
    return folder._base


def _content(folder: Folder) -> tuple[dict[str, Entry], Rules]:
    return _base_of(folder).content


def original_path(folder: Folder) -> Path:
    """Return the absolute path at which a folder was captured. It may not exist on this node."""
    return Path(folder._original)


def touched_paths(folder: Folder) -> list[str]:
    """Return the paths that the latest step has changed."""
    return list(folder._touched or ())


def rules_of(folder: Folder) -> Rules:
    """Return what a folder ignores, and its limits."""
    return _content(folder)[1]


def entries_of(folder: Folder) -> dict[str, Entry]:
    """Return all entries of a folder."""
    merged = {**_content(folder)[0], **{path: new for path, (_, new) in folder._pairs.items()}}
    return {path: entry for path, entry in merged.items() if entry is not None}


def with_changes(folder: Folder, changes: tree.Changes, step: str, *, omits_base: bool) -> Folder:
    """Return the folder that a step has made of another."""
    base = _content(folder)[0]
    latest = {path: new for path, (_, new) in folder._pairs.items()} | changes
    pairs = {path: (base.get(path), new) for path, new in latest.items() if base.get(path) != new}
    result = object.__new__(Folder)
    result._base_id, result._base, result._omits_base = folder._base_id, folder._base, omits_base
    result._original = folder._original
    result._digest = tree.digest_of([folder._base_id, pairs]) if pairs else folder._base_id
    result._packed = tree.pack(pairs) if pairs else b""
    result._touched = tuple(sorted(changes))
    result._steps = (*folder._steps, step)
    return result


def as_captured(folder: Folder) -> Folder:
    """Return a folder without the changes of any step."""
    undoing = {path: old for path, (old, _) in folder._pairs.items()}
    return with_changes(folder, undoing, "", omits_base=False)


def stored_folder(folder: Folder, *, needs_base: bool) -> list[Any]:
    """Return the data that a log stores for a folder."""
    base = stored_form(_base_of(folder).file) if needs_base or not folder._omits_base else None
    return [
        folder.digest,
        folder._base_id,
        base,
        folder._packed,
        folder._touched,
        folder._steps,
        folder._original,
    ]


def restored_folder(stored: list[Any]) -> Folder:
    """Return the folder for a result of `stored_folder`, without unpacking it."""
    folder = object.__new__(Folder)
    folder._digest, folder._base_id, base, folder._packed, touched, steps, original = stored
    folder._original = original
    folder._touched, folder._steps = None if touched is None else tuple(touched), tuple(steps)
    folder._omits_base = base is None
    known = _bases.get(folder._base_id)
    if base is not None and (known is None or stored_form(known.file) != base):
        known = _bases[folder._base_id] = Base(restored_file(base))
    folder._base = known
    return folder


def with_base(output: Any, read_inputs: Callable[[], Any]) -> Any:
    """Give a decoded output its base, if it is a folder and no task in this process has that."""
    if type(output) is Folder and output._base is None:
        _inputs = read_inputs()  # They keep the base in `_bases`.
        output._base = _bases.get(output._base_id)
    return output


def describe(folder: Folder) -> str:
    """Return the text that judges, reviewers and exports receive. It needs no base."""
    if folder._touched is None:
        return f"A folder without changes ({folder.digest[:12]})."
    return (
        f"A folder ({folder.digest[:12]}). The step {folder._steps[-1]!r} has changed "
        f"{list(folder._touched)}. All changes since its capture:\n{folder.diff()}"
    )


def _is_file(entry: Entry | None) -> bool:
    return entry is not None and entry.mode != DIRECTORY


def _diff(path: str, old: Entry | None, new: Entry | None) -> Iterator[str]:
    a, b = (it if path.isprintable() else repr(it) for it in (f"a/{path}", f"b/{path}"))
    if Entry(DIRECTORY) in (old, new):
        yield f"# {'new' if new == Entry(DIRECTORY) else 'deleted'} directory {b}\n"
    old, new = (it if _is_file(it) else None for it in (old, new))
    if old is None and new is None:
        return
    yield f"diff --git {a} {b}\n"
    if old is None or new is None:
        yield f"{'deleted' if old else 'new'} file mode {(old or new).mode}\n"
    elif old.mode != new.mode:
        yield f"old mode {old.mode}\nnew mode {new.mode}\n"
    data = [it.data if it else b"" for it in (old, new)]
    before, after = map(_lines, data)
    if before is None or after is None:
        sizes = (f"{len(it):,} bytes, sha256 {hashlib.sha256(it).hexdigest()[:16]}" for it in data)
        yield "Not shown, because it is binary or too long: {} -> {}\n".format(*sizes)
        return
    for line in difflib.unified_diff(
        before, after, a if old else "/dev/null", b if new else "/dev/null"
    ):
        yield line if line.endswith("\n") else f"{line}\n\\ No newline at end of file\n"


def _lines(data: bytes) -> list[str] | None:
    with contextlib.suppress(UnicodeDecodeError):
        if b"\0" not in data and data.count(b"\n") <= _MAX_COMPARED_LINES:
            return re.findall(r"[^\n]*\n|[^\n]+", data.decode())
    return None


def _added_by_force(root: Path, ignore: Sequence[str]) -> set[str]:
    """Return the files that git tracks although a .gitignore matches them, and their parents."""
    command = ["git", "ls-files", "-z", "--cached", "--ignored", "--exclude-standard"]
    try:
        listed = subprocess.run(command, cwd=root, capture_output=True, check=False).stdout  # noqa: S603
    except FileNotFoundError:
        return set()
    names = set(filter(None, os.fsdecode(listed).split("\0")))
    files = map(PurePosixPath, names.difference(matching_paths(ignore, names)))
    return {str(it) for file in files for it in (file, *file.parents[:-1])}


def _keep(data: bytes, directory: str | os.PathLike[str]) -> Path:
    target = private_folder(Path(directory)) / f"{hashlib.sha256(data).hexdigest()}.folder"
    with open_private(new := target.with_suffix(f".{uuid.uuid4().hex}"), "wb") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())
    return new.replace(target)
