"""Generated repositories and edits, with Git as the judge.

`REPOSITORY_SEEDS=0:1000` runs more seeds. With `git-lfs` on the PATH, they also use Git LFS.
"""

import os
import random
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from agentraft_ray import Folder, Step, edits
from agentraft_ray.errors import FolderConflict
from tests.folders.test_capture import ODD_NAMES, PATTERNS, listed_by_git
from tests.folders.test_random_edits import clear, files_in
from tests.folders.trees import git, job, needs_git, output_of, tree_of, write

SEEDS = range(*map(int, os.environ.get("REPOSITORY_SEEDS", "0:30").split(":")))
DIRECTORIES = ["a", "b", "build", "c d"]
NAMES = ["x.log", "y.py", "z.LOG", "W.Py", "n.txt", "M.TXT", "s p.txt", "p.bin", "t.u16", "l.l1"]
ATTRIBUTE_PATTERNS = ["*", "*", "*.txt", "*.py", "/*.txt", "a/**", "**/b/*", "a", '"s p.*"', "!*"]
ATTRIBUTES = (
    "text;-text;!text;text=auto;text=auto eol=crlf;text eol=lf;eol=crlf;binary;binary text;crlf;"
    "-crlf;crlf=input;ident;windows;-windows;-diff;filter=absent"
).split(";")
ENCODINGS = {
    "UTF-16": ("\ufeff", "utf-16-le"),
    "UTF-16LE-BOM": ("\ufeff", "utf-16-le"),
    "UTF-16BE": ("", "utf-16-be"),
    "UTF-32": ("\ufeff", "utf-32-le"),
}
SETTINGS = {
    "core.autocrlf": ["false", "false", "true", "input", "yes"],
    "core.eol": ["native", "lf", "crlf"],
    "core.ignoreCase": ["false", "true"],
    "core.fileMode": ["true", "true", "false"],
    "core.splitIndex": ["false", "true"],
    "index.version": ["2", "4"],
}
LINES = ["one", "two ", "", "\tcafé", "$Id$", "$Id: 12ab $", "-- a", "@@", "\\", "a\fb", "a\rb"]


class Generator:
    """A random repository, and random edits of one of its directories."""

    def __init__(self, seed: int, scratch: Path) -> None:
        self.draw = random.Random(seed)
        self.scratch = scratch
        self.top = scratch / "repo"
        self.root = self.top / self.draw.choice(["", "", "a", "b/c d"])
        self.encoding = self.draw.choice(list(ENCODINGS))
        self.has_lfs = self.draw.random() < 0.3 and shutil.which("git-lfs") is not None

    def content(self, name: str, old: bytes = b"") -> bytes:
        """Return new content, or for most old files a small edit of them."""
        draw = self.draw
        end = draw.choice(["\n", "\r\n"])
        lines = draw.choices(LINES[: draw.choice([3, 6, 11])], k=draw.choice([0, 1, 4, 20]))
        ends = [end] * len(lines)
        if lines and draw.random() < 0.4:
            ends[draw.choice([0, -1])] = draw.choice(["\n", "\r\n", ""])
        text = "".join(line + end for line, end in zip(lines, ends, strict=True))
        if name.endswith(".u16"):
            mark, codec = ENCODINGS[self.encoding]
            return (mark + text).encode(codec)
        if old and draw.random() < 0.6:
            parts = old.splitlines(keepends=True)
            parts[draw.randrange(len(parts))] = f"edited{end}".encode()
            return b"".join(parts)
        if draw.random() < (0.7 if name.endswith(".bin") else 0.1):
            return draw.choice([b"\0", b"\x01\xff", draw.randbytes(300)]) + text.encode()
        return text.encode(draw.choice(["utf-8", "utf-8", "utf-8-sig", "latin-1"]))

    def attributes(self) -> str:
        lines = [
            f"{self.draw.choice(ATTRIBUTE_PATTERNS)} {self.draw.choice(ATTRIBUTES)}\n"
            for _ in range(self.draw.randint(0, 3))
        ]
        return "".join(lines)

    def edit(self, root: Path, *, is_new: bool) -> None:
        """Change, add or remove one path."""
        draw = self.draw
        files = sorted(path for path in files_in(tree_of(root)) if ".git" not in path)
        if is_new or not files:
            names = ODD_NAMES + DIRECTORIES if draw.random() < 0.15 else NAMES
            path = root
            for directory in draw.choices(DIRECTORIES, k=draw.randint(0, 2)):
                path /= directory
                if path.is_symlink() or not path.is_dir():
                    clear(path)
                    path.mkdir()
            path /= draw.choice(names)
            if path.is_dir():
                return
        else:
            path = root / draw.choice(files)
        is_file = path.is_file() and not path.is_symlink()
        action = draw.choice(["write"] * 7 + ["mode", "mode", "link", "delete"])
        if not is_file or action in ("link", "delete"):
            clear(path)
        if action == "link":
            path.symlink_to(draw.choice(["y.py", "missing", "."]) + "/x" * (path.name == "y.py"))
        elif action == "write" or (action == "mode" and not is_file):
            path.write_bytes(self.content(path.name, path.read_bytes() if is_file else b""))
        if action == "mode":
            path.chmod(path.stat().st_mode ^ 0o111)

    def create(self) -> None:
        draw, top = self.draw, self.top
        self.root.mkdir(parents=True)
        git(top, "init", "--template=", f"--object-format={draw.choice(['sha1', 'sha256'])}")
        places = [top / ".git/config", self.scratch / "gitconfig", self.scratch / "work.conf"]
        settings = dict.fromkeys(places, "")
        for name, values in SETTINGS.items():
            place = places[0] if name == "core.fileMode" else draw.choice(places)
            settings[place] += "[{}]\n{} = {}\n".format(*name.split("."), draw.choice(values))
        settings[places[1]] += f'[includeIf "gitdir:{draw.choice(["repo", "other"])}/"]\n'
        settings[places[1]] += "path = work.conf\n"
        if self.has_lfs:
            settings[places[0]] += '[filter "lfs"]\nprocess = git-lfs filter-process\n'
        for place, text in settings.items():
            with place.open("a") as file:
                file.write(text)
        for _ in range(14):
            self.edit(self.root, is_new=True)
        inner = [Path(parent) for parent, _, _ in os.walk(self.root) if ".git" not in parent]
        directories = [top, self.root, draw.choice(sorted(inner))]
        files = [directory / ".gitattributes" for directory in directories]
        for file in [*files, top / ".git/info/attributes", self.scratch / "config/git/attributes"]:
            write(top, {str(file): self.attributes()})
        with (top / ".gitattributes").open("a") as file:
            file.write(
                "[attr]windows text eol=crlf\n"
                f"*.u16 working-tree-encoding={self.encoding}\n"
                "*.l1 working-tree-encoding=ISO-8859-1\n"
            )
        with (top / ".git/info/attributes").open("a") as file:
            file.write("*.bin filter=lfs -text -ident\n")
        tracked = draw.sample(listed_by_git(top), 3)
        git(top, "--literal-pathspecs", "add", "--", *tracked)
        git(top, "--literal-pathspecs", "rm", "--cached", "-f", "--", tracked[0])
        files = [directory / ".gitignore" for directory in directories]
        for file in [*files, top / ".git/info/exclude", self.scratch / "config/git/ignore"]:
            if draw.random() < 0.4:
                write(top, {str(file): "\r\n".join(draw.sample(PATTERNS, 2))})

    def edit_copy(self, copy: Path) -> None:
        for _ in range(self.draw.randint(3, 10)):
            self.edit(copy, is_new=self.draw.random() < 0.3)
        if self.draw.random() < 0.1 and (copy / ".gitattributes").exists():
            with (copy / ".gitattributes").open("a") as file:
                file.write(self.attributes())


def files_of(top: Path) -> dict[str, tuple[str, bytes]]:
    return {path: it for path, it in files_in(tree_of(top)).items() if not path.startswith(".git/")}


def applied(top: Path, patch: bytes, *options: str, place: Path | None = None) -> dict | str:
    """Return the files after `git apply`, or its error. The repository is restored afterwards."""
    before = files_of(top)
    command = ["git", "apply", "--allow-empty", *options]
    ended = subprocess.run(command, cwd=place or top, input=patch, capture_output=True, check=False)
    after = files_of(top)
    restore(top, before)
    return os.fsdecode(ended.stderr) if ended.returncode else after


def restore(top: Path, files: dict[str, tuple[str, bytes]]) -> None:
    for name in set(os.listdir(top)) - {".git"}:
        clear(top / name)
    for name, (kind, data) in files.items():
        (top / name).parent.mkdir(parents=True, exist_ok=True)
        if kind == "link":
            os.symlink(data, top / name)
        else:
            (top / name).write_bytes(data)
            (top / name).chmod(0o755 if kind == "program" else 0o644)


def stored_tree(top: Path) -> str:
    """Return the id of the tree that Git makes of all files."""
    (top / ".git/index").unlink(missing_ok=True)
    git(top, "-c", "core.fileMode=true", "add", "--force", ".")
    return git(top, "write-tree")[0].strip()


def is_ignored(top: Path, path: Path) -> bool:
    command = ["git", "check-ignore", "-q", "--no-index", path]
    return path != top and subprocess.run(command, cwd=top, check=False).returncode == 0


@needs_git
@pytest.mark.parametrize("seed", SEEDS)
async def test_folder_agrees_with_git(tmp_path: Path, seed: int) -> None:
    generator = Generator(seed, tmp_path)
    generator.create()
    top, root = generator.top, generator.root
    if not is_ignored(top, root):  # A folder has the files of such a directory, unlike Git.
        assert Folder(root).paths() == listed_by_git(root)

    # An attempt is rejected if it happens to move a file to an ignored path.
    edit = edits(lambda ctx: generator.edit_copy(ctx.workdir))
    step = Step("edit", edit, max_retries=9, may_be_empty=True)
    folder = await output_of([step], job(root))
    old_files, old_tree = files_of(top), stored_tree(top)
    for path in folder.changed:  # The step has not seen the ignored files that are in its way.
        inside = {f"{path}/{name}" for name in files_in(tree_of(root / path))}
        if path in folder.paths() and not (root / path).is_symlink() and inside - {*folder.changed}:
            with pytest.raises(FolderConflict):
                folder.apply_to(root)
            return
    folder.apply_to(root)
    new_files, new_tree = files_of(top), stored_tree(top)
    command = ["git", "diff", "--binary", "--no-renames", old_tree, new_tree]
    own_patch = subprocess.run(command, cwd=top, capture_output=True, check=True).stdout
    (top / ".git/index").unlink(missing_ok=True)
    patch = folder.diff().encode()

    def try_both(start: dict, *options: str) -> list[dict | str]:
        restore(top, start)
        root.mkdir(parents=True, exist_ok=True)
        found = applied(top, patch, *options, place=generator.draw.choice([top, root]))
        return [found, applied(top, own_patch, *options)]

    found, by_git = try_both(old_files)
    assert_equivalent(found, old_files, new_files, by_git)
    # LFS objects exist only in Git's own store, so only its own patch can refer to them.
    is_lfs = generator.has_lfs and any(path.endswith(".bin") for path in folder.changed)
    if by_git == new_files and not is_lfs:
        found, by_git = try_both(new_files, "--reverse")
        if by_git == old_files:
            assert_equivalent(found, new_files, old_files, by_git)


def assert_equivalent(found: dict | str, start: dict, wanted: dict, by_git: dict | str) -> None:
    """Assert equal files, except where Git's own patch has the same difference.

    Git converts what it writes, so that no patch can give a file LF where `eol=crlf` applies.
    """
    if found == wanted:
        return
    assert isinstance(found, dict), found
    assert isinstance(by_git, dict), by_git
    assert found.keys() == wanted.keys()
    for path, (kind, data) in found.items():
        if by_git[path] == start.get(path) != wanted[path]:
            # Git sees no change, and would convert the file's line ends and ids in any patch.
            plain = [without_ids(it).replace(b"\r\n", b"\n") for it in (data, wanted[path][1])]
            assert plain[0] == plain[1], path
            continue
        assert kind in (wanted[path][0], by_git[path][0]), path
        allowed = [wanted[path][1], by_git[path][1]]
        if re.search(rb"\$Id: \w{40}", by_git[path][1].replace(b"\0", b"")):
            assert without_ids(data) in map(without_ids, allowed), path
        else:
            assert data in allowed, path


def without_ids(data: bytes) -> bytes:
    """Return content without the ids of the attribute `ident`, in any encoding."""
    return re.sub(rb"\$Id:[^$\n]*\$", b"$Id$", data.replace(b"\0", b""))
