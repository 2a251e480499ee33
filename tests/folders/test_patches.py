"""A patch applies completely, or Git rejects it with the cause."""

import asyncio
import subprocess
from pathlib import Path

import pytest

from agentraft_ray import Folder, Step, edits, wrap
from tests.folders.test_capture import committed
from tests.folders.trees import edited, git, needs_git, tree_of, write

pytestmark = needs_git


def rejection(root: Path, patch: str) -> str:
    before = tree_of(root)
    ended = subprocess.run(
        ["git", "apply"], cwd=root, input=patch, text=True, capture_output=True, check=False
    )
    assert ended.returncode != 0
    assert tree_of(root) == before
    return ended.stderr


@pytest.mark.parametrize(
    ("attribute", "further", "cause"),
    [
        ("filter=upper", {}, "only Git can run its filter, 'upper'"),
        ("filter=lfs eol=crlf", {}, "Git would convert its LFS content"),
        ("filter=lfs ident", {"b.txt": "new\n$Id$"}, "Git would convert its LFS content"),
        ("working-tree-encoding=SHIFT-JIS", {}, "only Git can convert its working-tree-encoding"),
        ("working-tree-encoding=UTF-16", {}, "its content is invalid"),
        ("working-tree-encoding=CP1252", {".gitattributes": ""}, "the same patch changes its"),
    ],
)
async def test_git_prints_why_a_file_has_no_patch(
    tmp_path: Path, attribute: str, further: dict[str, str], cause: str
) -> None:
    root = committed(tmp_path / "repo", {"a.py": "1\n", "b.txt": "old\n"})
    git(
        write(root, {".gitattributes": f"b.txt {attribute}"}), "config", "filter.upper.clean", "cat"
    )
    git(root, "config", "filter.lfs.clean", "cat")
    files = {"a.py": "2\n", "b.txt": "new\n", "c.py": "3\n", **further}
    folder = await edited(root, lambda copy: write(copy, files))
    assert f"b.txt has no patch, because {cause}" in rejection(root, folder.diff())
    assert "+new" in folder.diff()
    assert folder.apply_to(root) == sorted(files)


async def test_patch_of_a_directory_that_its_repository_ignores(tmp_path: Path) -> None:
    root = write(committed(tmp_path / "repo", {".gitignore": "work"}), {"work/a.py": "1\n"})
    folder = await edited(root / "work", lambda copy: write(copy, {"a.py": "2\n"}))
    git(root / "work", "apply", stdin=folder.diff().encode())
    assert (root / "work/a.py").read_text() == "2\n"


@pytest.mark.parametrize("name", ["a.py", "logo.png"])
async def test_patch_without_the_captured_files(tmp_path: Path, name: str) -> None:
    root = committed(tmp_path / "repo", {"app/a.py": "1\n", "app/logo.png": "\0"}) / "app"
    step = Step("edit", edits(lambda ctx: write(ctx.workdir, {name: "2\n", "new.bin": b"\0"})))
    async with wrap(step, store="memory") as coordinator:
        batch = coordinator.batch([{"repo": Folder(root)}], name="edits", goal="Edit")
        await asyncio.to_thread(batch.run)
        [row] = await asyncio.to_thread(lambda: list(batch.rows()))
        await coordinator.connection.call(coordinator.client.erase(row.run_id))
        patch = row.output.diff()
    if name == "logo.png":
        assert "the captured files are unavailable" in rejection(root, patch)
    else:
        git(root, "apply", stdin=patch.encode())
        assert [(root / it).read_bytes() for it in (name, "new.bin")] == [b"2\n", b"\0"]


async def test_change_that_git_does_not_see_leaves_the_patch_valid(tmp_path: Path) -> None:
    root = committed(tmp_path / "repo", {".gitattributes": "run ident", "run": "$Id$\n"})
    (root / "run").chmod(0o755)
    folder = await edited(root, lambda copy: write(copy, {"run": "$Id: 1 $\n", "z.py": "1\n"}))
    git(root, "apply", stdin=folder.diff().encode())
    assert (root / "z.py").read_text() == "1\n"
