"""Tests of what a `Folder` contains, compared with Git."""

from __future__ import annotations

import os
import pickle
import random
import socket
import subprocess
from pathlib import Path

import pytest

from agentraft_ray import Folder
from agentraft_ray.errors import InvalidConfig, InvalidFile
from tests.folders.trees import git, needs_git, tree_of, write

PATTERNS = (
    "a a/ /a *.log !*.log !a/ !b build/ build/* !build/a **/b a/** !a/**/y.py * !*/ !*.py a/b /* "
    "b/*.py [xy].* [ #y.py"
).split()
ODD_NAMES = ["é ü.txt", "new\nline", 'quo"te', "back\\slash", "-dash", os.fsdecode(b"caf\xe9")]


def listed_by_git(root: Path) -> list[str]:
    return git(root, "ls-files", "-z", "--cached", "--others", "--exclude-standard")


def committed(root: Path, files: dict[str, str]) -> Path:
    git(write(root, files), "init", "-q")
    git(root, "add", "-f", ".")
    git(root, "commit", "-qm", "Start")
    return root


@needs_git
@pytest.mark.parametrize("seed", range(25))
def test_random_rules_agree_with_git(tmp_path: Path, seed: int) -> None:
    draw = random.Random(seed)
    names = {
        "/".join([*draw.choices(["a", "b", "build"], k=draw.randint(0, 3)), name])
        for name in draw.choices(["x.log", "y.py"], k=14)
    }
    root = write(tmp_path / "repo", dict.fromkeys(names, ""))
    git(root, "init", "-q")
    git(root, "add", *draw.sample(sorted(names), 2))
    for name in (".gitignore", "a/.gitignore", ".git/info/exclude", "../config/git/ignore"):
        write(root, {name: "\r\n".join(draw.sample(PATTERNS, 2))})
    assert Folder(root).paths() == listed_by_git(root)
    if subprocess.run(
        ["git", "check-ignore", "-q", "--no-index", "a"], cwd=root, check=False
    ).returncode:
        assert Folder(root / "a").paths() == listed_by_git(root / "a")


@needs_git
@pytest.mark.parametrize(
    "change",
    [
        ("update-index", "--index-version", "4"),
        ("update-index", "--split-index"),
        ("update-index", "--untracked-cache"),
    ],
)
def test_tracked_but_ignored_file_is_kept(tmp_path: Path, change: tuple[str, ...]) -> None:
    root = committed(tmp_path / "repo", {".gitignore": "dist/", "dist/app.js": "", "dist/b.js": ""})
    git(write(root, {"dist/other.js": ""}), *change)
    assert Folder(root).paths() == [".gitignore", "dist/app.js", "dist/b.js"]


@needs_git
def test_sha256_repository(tmp_path: Path) -> None:
    root = write(tmp_path / "repo", {".gitignore": "*.js", "a.js": "", "b.js": ""})
    git(root, "init", "-q", "--object-format=sha256")
    git(root, "add", "-f", ".gitignore", "a.js")
    assert Folder(root).paths() == [".gitignore", "a.js"]


@needs_git
def test_worktree_and_submodule(tmp_path: Path) -> None:
    library = committed(tmp_path / "library", {".gitignore": "*.o", "kept.o": "", "notes.md": ""})
    root = committed(tmp_path / "repo", {".gitignore": "*.md\nvendor/", "forced.md": ""})
    git(root, "submodule", "add", "-f", str(library), "vendor/library")
    git(root, "commit", "-qm", "Add the library")
    write(root, {"vendor/library/built.o": "", ".git/info/exclude": "mine"})
    assert Folder(root).paths() == git(root, "ls-files", "-z", "--recurse-submodules")
    git(root, "worktree", "add", "-q", str(other := tmp_path / "other"))
    write(other, {"mine": ""})
    assert Folder(other).paths() == [".gitignore", ".gitmodules", "forced.md"]


@needs_git
def test_directory_that_the_outer_repository_ignores(tmp_path: Path) -> None:
    root = committed(tmp_path / "home", {".gitignore": "*"})
    write(root, {"project/app.py": "", "project/.gitignore": "*.log", "project/a.log": ""})
    assert Folder(root / "project").paths() == [".gitignore", "app.py"]


@needs_git
def test_capture_starts_no_program(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pointer = "version https://git-lfs.github.com/spec/v1\noid sha256:00\nsize 9\n"
    root = committed(tmp_path / "repo", {".gitattributes": "*.bin filter=lfs", "a.bin": pointer})
    git(root, "config", "core.fsmonitor", f"touch {tmp_path}/ran")
    git(root, "config", "filter.lfs.smudge", f"touch {tmp_path}/ran")
    monkeypatch.delattr(subprocess, "Popen")
    assert Folder(root).read("a.bin").decode() == pointer
    assert not (tmp_path / "ran").exists()


def test_secrets_stores_and_environments_stay_out(shop: Path) -> None:
    write(shop, {".gitignore": "!*\n", ".env.example": ""})
    before = Folder(shop)
    names = ".env .env.local .agentraft/store/log .venv/lib/a.py env/pyvenv.cfg node_modules/a/b.js"
    write(shop, {**dict.fromkeys(names.split(), "x"), "runs/.gitignore": "*", "runs/log": ""})
    with socket.socket(socket.AF_UNIX) as server, pytest.MonkeyPatch.context() as patch:
        patch.chdir(shop)
        server.bind("app.sock")
        assert Folder(shop) == before
    assert ".env" in Folder(shop, ignore=["!.env"]).paths()


def test_keep_in_inside_the_directory_is_not_captured(shop: Path) -> None:
    assert Folder(shop, keep_in=shop / "bases") == Folder(shop, keep_in=shop / "bases")
    assert len(list((shop / "bases").iterdir())) == 1


def test_copy_has_everything(shop: Path, tmp_path: Path) -> None:
    write(shop, {**dict.fromkeys(ODD_NAMES, "x"), "crlf": "a\r\nb", "data": bytes(range(256))})
    (shop / "empty/inner").mkdir(parents=True)
    (shop / "alias").symlink_to("empty/../price.txt")
    (shop / "dangling").symlink_to("nothing")
    (shop / "log.txt").chmod(0o755)
    pickle.loads(pickle.dumps(Folder(shop))).write_to(tmp_path / "copy")
    assert tree_of(tmp_path / "copy") == tree_of(shop)
    assert Folder(tmp_path / "copy") == Folder(shop)


@pytest.mark.parametrize("target", ["../elsewhere", "/etc", "here/../x", "../shop/price.txt"])
def test_link_that_leaves_is_refused_with_the_line_to_paste(shop: Path, target: str) -> None:
    (shop / "here").symlink_to(".")
    (shop / "out[1]").symlink_to(target)
    with pytest.raises(InvalidFile, match=r"'out\[1\]' must be relative") as raised:
        Folder(shop)
    assert r"ignore=['/out\\[1]']" in str(raised.value)
    assert "out[1]" not in Folder(shop, ignore=["/out\\[1]"]).paths()


def test_limits_apply_before_any_file_is_read(shop: Path) -> None:
    with pytest.raises(InvalidFile, match=r"at most 1 entries.*raise max_files"):
        Folder(shop, max_files=1)
    with (shop / "dump.bin").open("wb") as file:
        file.truncate(20 * 1024**3)
    with pytest.raises(InvalidFile, match=r"'dump.bin' exceeds.*raise max_bytes"):
        Folder(shop)


@pytest.mark.parametrize(
    "options", [{"path": "missing"}, {"path": ""}, {"ignore": "*.log"}, {"max_files": 0}]
)
def test_invalid_arguments(shop: Path, options: dict[str, object]) -> None:
    with pytest.raises(InvalidConfig, match=f"{next(iter(options))} must be"):
        Folder(**{"path": shop, **options})
