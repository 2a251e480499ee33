"""Tests of `apply_to`, `write_to` and `diff`."""

import errno
import itertools
import os
import shutil
from pathlib import Path
from typing import Any

import pytest

from agentraft_ray import Folder
from agentraft_ray._folders import applying
from agentraft_ray._folders.value import show_changes
from agentraft_ray.errors import FolderConflict, InvalidConfig
from tests.folders.test_capture import ODD_NAMES
from tests.folders.trees import append, edited, git, needs_git, tree_of, write


@pytest.fixture
def mixed(shop: Path) -> Path:
    (shop / "alias").symlink_to("price.txt")
    return write(shop, {"tree/inner/a": "x", "leaf": "x", "gone/a": "x", "crlf": "a\r\nb\r\nc"})


def change_everything(root: Path) -> None:
    shutil.rmtree(root / "tree")
    shutil.rmtree(root / "gone")
    for name in ("leaf", "alias"):
        (root / name).unlink()
    write(root, {"tree": "file", "leaf/deep/a": "x", "alias": "x\n", "crlf": "a\r\nB\r\nc"})
    write(root, {"price.txt": "110", "blank": "", **dict.fromkeys(ODD_NAMES, "odd\f\n")})
    (root / "log.txt").chmod(0o755)
    (root / "link").symlink_to("tree")


async def test_apply_equals_the_edits_and_is_safe_to_repeat(mixed: Path, tmp_path: Path) -> None:
    folder = await edited(mixed, change_everything)
    change_everything(expected := shutil.copytree(mixed, tmp_path / "expected", symlinks=True))
    (mixed / "price.txt").chmod(0o640)
    assert folder.apply_to(mixed) == folder.changed
    assert tree_of(mixed) == tree_of(expected)
    assert (mixed / "price.txt").stat().st_mode & 0o777 == 0o640
    assert folder.apply_to(mixed) == []


@needs_git
async def test_git_applies_the_diff_with_its_binary_files(mixed: Path, tmp_path: Path) -> None:
    write(mixed, {"long": "".join(f"{it}\n" for it in range(30_000)), "old.bin": b"\0"})

    def change(root: Path) -> None:
        change_everything(root)
        write(root, {"long": f"first\n{(root / 'long').read_text()}last"})
        write(root, {"new.bin": b"\0\1", "old.bin": b"\0\2"})

    folder = await edited(mixed, change)
    change(expected := shutil.copytree(mixed, tmp_path / "expected", symlinks=True))
    git(mixed, "apply", stdin=folder.diff().encode())
    assert tree_of(mixed) == tree_of(expected)


async def test_deleting_large_files_stores_no_copy_of_them(shop: Path) -> None:
    write(shop, {"model.bin": os.urandom(9 * 1024**2), "words": "word\n" * 500_000})
    folder = await edited(
        shop, lambda root: [(root / it).unlink() for it in ("model.bin", "words")]
    )
    assert folder.diff().count("\n-word") == 500_000
    assert folder.apply_to(shop) == ["model.bin", "words"]


@pytest.mark.parametrize(
    "mine", ["price.txt", "blank", "gone/a", "tree/inner/mine", "tree/__pycache__/a.pyc"]
)
async def test_conflict_writes_nothing(mixed: Path, mine: str) -> None:
    folder = await edited(mixed, change_everything)
    before = tree_of(write(mixed, {mine: "mine"}))
    with pytest.raises(FolderConflict, match="Nothing was written") as raised:
        folder.apply_to(mixed)
    assert raised.value.paths == [mine if mine[:4] != "tree" else "tree"]
    assert tree_of(mixed) == before


async def test_other_edits_and_ignored_files_survive(mixed: Path) -> None:
    folder = await edited(mixed, lambda root: shutil.rmtree(root / "gone"))
    write(mixed, {"price.txt": "mine", "gone/.env": "KEY=1"})
    assert folder.apply_to(mixed) == ["gone/a"]
    assert [(mixed / it).read_text() for it in ("price.txt", "gone/.env")] == ["mine", "KEY=1"]


async def test_directory_that_has_become_a_link_is_a_conflict(mixed: Path, tmp_path: Path) -> None:
    folder = await edited(mixed, lambda root: write(root, {"gone/new": "x"}))
    (mixed / "gone").rename(outside := tmp_path / "outside")
    (mixed / "gone").symlink_to(outside)
    with pytest.raises(FolderConflict):
        folder.apply_to(mixed)
    assert os.listdir(outside) == ["a"]


async def test_link_that_becomes_a_directory_is_not_followed(shop: Path) -> None:
    (shop / "loop").symlink_to("loop")
    folder = await edited(
        shop, lambda root: (root / "loop").unlink() or write(root, {"loop/a": ""})
    )
    assert folder.apply_to(shop) == ["loop", "loop/a"]


def fill_disk_at(patch: pytest.MonkeyPatch, number: int) -> None:
    """Make one of the operations that need space fail."""
    counter = itertools.count()

    def failing(function: Any) -> Any:
        def call(*arguments: Any, **options: Any) -> Any:
            if next(counter) == number:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            return function(*arguments, **options)

        return call

    for name in ("write", "fsync", "mkdir", "symlink", "link", "replace"):
        patch.setattr(os, name, failing(getattr(os, name)))


async def test_full_disk_at_any_point_changes_nothing(mixed: Path) -> None:
    folder = await edited(mixed, change_everything)
    before = tree_of(mixed)
    errors = []
    for number in itertools.count():
        with pytest.MonkeyPatch.context() as patch:
            fill_disk_at(patch, number)
            try:
                folder.apply_to(mixed)
                break
            except OSError as error:
                errors.append(error)
        assert tree_of(mixed) == before
    assert len(errors) > 30
    assert all(it.errno == errno.ENOSPC and "Nothing was changed" in str(it) for it in errors)
    assert (mixed / "price.txt").read_text() == "110"


def test_write_to_needs_an_empty_directory_and_leaves_it_so(mixed: Path, tmp_path: Path) -> None:
    folder = Folder(mixed)
    with pytest.raises(InvalidConfig, match="must be empty"):
        folder.write_to(mixed)
    with pytest.MonkeyPatch.context() as patch:
        fill_disk_at(patch, 5)
        with pytest.raises(OSError, match="No space"):
            folder.write_to(tmp_path / "new")
    assert os.listdir(tmp_path / "new") == []


async def test_write_to_keeps_private_paths_private(tmp_path: Path) -> None:
    modes = {"key": 0o600, "run": 0o700, "team": 0o640, "secrets": 0o700, "readme": 0o644}
    root = write(
        tmp_path / "repo", dict.fromkeys(["key", "run", "team", "secrets/a", "readme"], "x")
    )
    (root / "run").chmod(0o755)
    public = Folder(root)
    for name, mode in modes.items():
        (root / name).chmod(mode)
    assert Folder(root).digest == public.digest
    folder = await edited(root, lambda copy: append(copy / "key", "new"))
    umask = os.umask(0o022)
    try:
        folder.write_to(tmp_path / "new")
    finally:
        os.umask(umask)
    assert {name: (tmp_path / "new" / name).stat().st_mode & 0o777 for name in modes} == modes


async def test_diff_has_three_lines_of_context(shop: Path) -> None:
    write(shop, {"log.txt": "1\n2\n3\n4\n5\n"})
    folder = await edited(shop, lambda root: append(root / "log.txt", "6"))
    assert folder.diff() == (
        "diff --git a/log.txt b/log.txt\n--- a/log.txt\n+++ b/log.txt\n@@ -3,3 +3,4 @@\n"
        " 3\n 4\n 5\n+6\n\\ No newline at end of file\n"
    )


async def test_repeated_call_removes_the_staging_of_a_killed_one(shop: Path) -> None:
    folder = await edited(shop, lambda root: append(root / "price.txt", "0"))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(applying, "remove_tree", lambda _: None)
        folder.apply_to(shop)
    assert list(shop.glob(".agentraft-apply-*"))
    assert folder.apply_to(shop) == []
    assert not list(shop.glob(".agentraft-apply-*"))


@pytest.mark.parametrize(
    ("captured", "edit", "applied"),
    [(0o640, 0o755, 0o750), (0o750, 0o644, 0o640), (0o744, 0o755, 0o744)],
)
async def test_replaced_file_keeps_its_permissions(
    shop: Path, captured: int, edit: int, applied: int
) -> None:
    (file := shop / "price.txt").chmod(captured)
    if os.geteuid() == 0:
        os.chown(file, 1234, 1234)
    before = file.stat()
    folder = await edited(shop, lambda it: (write(it, {file.name: "110"}) / file.name).chmod(edit))
    folder.apply_to(shop)
    after = file.stat()
    assert after.st_mode & 0o777 == applied
    assert (after.st_uid, after.st_gid) == (before.st_uid, before.st_gid)


async def test_conflict_lists_every_path_even_of_binary_files(shop: Path) -> None:
    names = [f"{number:02}.bin" for number in range(22)]
    write(shop, dict.fromkeys(names, b"\0old"))
    folder = await edited(shop, lambda root: write(root, dict.fromkeys(names, b"\0new")))
    (write(shop, dict.fromkeys(names, b"\0mine")) / names[0]).unlink()
    with pytest.raises(FolderConflict, match=r"'19.bin'\] and 2 more") as raised:
        folder.apply_to(shop)
    assert raised.value.paths == names


async def test_repeated_call_finishes_a_change_of_type(mixed: Path, tmp_path: Path) -> None:
    folder = await edited(mixed, change_everything)
    change_everything(expected := shutil.copytree(mixed, tmp_path / "expected", symlinks=True))
    # A killed call has removed the old entries, but not yet placed the new ones.
    shutil.rmtree(mixed / "tree")
    (mixed / "leaf").unlink()
    assert "tree/inner/a" not in folder.apply_to(mixed)
    assert tree_of(mixed) == tree_of(expected)


async def test_new_file_restores_its_deleted_directory(mixed: Path) -> None:
    folder = await edited(mixed, lambda root: write(root, {"tree/inner/b": "x"}))
    shutil.rmtree(mixed / "tree")
    assert folder.apply_to(mixed) == ["tree/inner/b"]
    assert os.listdir(mixed / "tree/inner") == ["b"]


async def test_disk_without_hard_links(shop: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def link(*arguments: Any, **options: Any) -> None:
        raise OSError(errno.EPERM, os.strerror(errno.EPERM))

    folder = await edited(shop, lambda root: append(root / "price.txt", "0"))
    monkeypatch.setattr(os, "link", link)
    folder.apply_to(shop)
    assert tree_of(shop) == {"log.txt": ("file", b""), "price.txt": ("file", b"1000")}


async def test_failed_undo_keeps_the_old_files_and_can_be_finished(shop: Path) -> None:
    def replace(source: str, target: str) -> None:
        if (shop / "log.txt").read_text():
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        os.rename(source, target)

    folder = await edited(shop, lambda root: write(root, {"log.txt": "x", "price.txt": "110"}))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "replace", replace)
        with pytest.raises(FolderConflict, match="is partly changed"):
            folder.apply_to(shop)
    assert sorted(it.read_text() for it in shop.glob(".agentraft-apply-*/old-*")) == ["", "100"]
    assert folder.apply_to(shop) == ["price.txt"]


async def test_diff_omits_the_equal_lines_between_changes(shop: Path) -> None:
    middle = "".join(f"{number}\n" for number in range(20))
    write(shop, {"log.txt": f"a\n{middle}a\n"})
    folder = await edited(shop, lambda root: write(root, {"log.txt": f"b\n{middle}b\n"}))
    assert folder.diff().endswith(
        "@@ -1,4 +1,4 @@\n-a\n+b\n 0\n 1\n 2\n@@ -19,4 +19,4 @@\n 17\n 18\n 19\n-a\n+b\n"
    )


async def test_shown_diff_names_files_as_git_does_and_omits_former_binary_ones(shop: Path) -> None:
    new = {"a b": "x\n", 'c"': "", "d\\": "", "data": "text\n"}
    folder = await edited(write(shop, {"data": b"\0"}), lambda root: write(root, new))
    *lines, note = show_changes(folder).splitlines()[:11]
    assert lines == [
        *("diff --git a/a b b/a b", "new file mode 100644", "--- /dev/null", "+++ b/a b\t"),
        *("@@ -0,0 +1 @@", "+x", r'diff --git "a/c\"" "b/c\""', "new file mode 100644"),
        *(r'diff --git "a/d\\" "b/d\\"', "new file mode 100644"),
    ]
    assert note.startswith("# b/data: was binary, and is now 5 bytes")
