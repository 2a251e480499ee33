"""Tests of what a `Folder` contains, compared with Git."""

import os
import pickle
import random
import socket
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from agentraft_ray import Folder
from agentraft_ray.errors import FileUnavailable, InvalidConfig, InvalidFile
from tests.folders.trees import edited, git, needs_git, tree_of, write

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
@pytest.mark.parametrize("seed", range(50))
def test_random_rules_agree_with_git(tmp_path: Path, seed: int) -> None:
    draw = random.Random(seed)
    names = {
        "/".join([*draw.choices(["a", "b", "build"], k=draw.randint(0, 3)), name])
        for name in draw.choices(["x.log", "y.py", "z.LOG", "W.Py"], k=14)
    }
    root = write(tmp_path / "repo", dict.fromkeys(names, ""))
    git(root, "init", "-q")
    git(root, "config", "core.ignoreCase", draw.choice(["true", "false"]))
    directory = draw.choice(["repo", "other"])
    git(root, "config", f"includeIf.gitdir:{directory}/.path", str(tmp_path / "work.conf"))
    write(tmp_path, {"work.conf": f"[core]\nexcludesFile = {tmp_path}/work.ignore"})
    removed, *kept = draw.sample(sorted(names), 3)
    git(root, "add", removed, *kept)
    git(root, "update-index", draw.choice(["--split-index", "--no-split-index"]))
    git(root, "rm", "--cached", "-q", removed)
    global_rules = ("../config/git/ignore", "../work.ignore")
    for name in (".gitignore", "a/.gitignore", ".git/info/exclude", *global_rules):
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
    "options",
    [
        {"path": "missing"},
        {"path": ""},
        {"ignore": "*.log"},
        {"ignore": [1]},
        {"max_files": 0},
        {"max_bytes": 1e6},
    ],
)
def test_invalid_arguments(shop: Path, options: dict[str, object]) -> None:
    with pytest.raises(InvalidConfig, match=f"{next(iter(options))} must be"):
        Folder(**{"path": shop, **options})


@needs_git
@pytest.mark.parametrize("outer", ["*.md", "*.md\nvendor/"])
async def test_inner_repository_has_only_its_own_rules(tmp_path: Path, outer: str) -> None:
    root = committed(tmp_path / "repo", {".gitignore": outer})
    inner = committed(root / "vendor/inner", {"a.py": ""})
    git(root, "add", "-f", "vendor/inner")
    write(inner, {".git/info/exclude": "*.o", "notes.md": "", "docs/more.md": "", "a.o": ""})
    own = [f"vendor/inner/{path}" for path in listed_by_git(inner)]
    assert Folder(root).paths() == [".gitignore", *own]
    new = dict.fromkeys(["new.md", "vendor/inner/new.md", "vendor/inner/new.o"], "x")
    folder = await edited(root, lambda copy: write(copy, new))
    assert folder.changed == ["vendor/inner/new.md"]


@needs_git
def test_ignore_prevails_over_the_index_and_the_index_over_the_rest(tmp_path: Path) -> None:
    files = {".gitignore": "dist/", ".env": "", "node_modules/a/b.js": "", "data/big": ""}
    root = write(committed(tmp_path / "repo", files), {"node_modules/c.js": "", "dist/a.js": ""})
    assert Folder(root, ignore=["data/", "!dist/"]).paths() == [
        *(".env", ".gitignore", "dist/a.js", "node_modules/a/b.js")
    ]


@needs_git
async def test_subdirectory_keeps_the_rules_above_it(tmp_path: Path) -> None:
    files = {".gitignore": "/apps/shop/*.log", "apps/.gitignore": "*.o", "apps/shop/kept.o": ""}
    shop = write(committed(tmp_path / "repo", files) / "apps/shop", {"a.log": "", "a.o": ""})
    folder = await edited(shop, lambda copy: write(copy, {"b.log": "", "b.o": "", "b.py": ""}))
    assert folder.paths() == ["b.py", "kept.o"]


@needs_git
@pytest.mark.parametrize("scope", ["--local", "--global"])
def test_configured_ignore_file_applies(tmp_path: Path, scope: str) -> None:
    root = write(committed(tmp_path / "repo", {"a.py": ""}), {"a.log": "", "kept.log": ""})
    write(tmp_path, {"excludes": "*.log", "repo/.git/info/exclude": "!kept.log"})
    git(root, "config", scope, "core.excludesFile", str(tmp_path / "excludes"))
    assert Folder(root).paths() == listed_by_git(root) == ["a.py", "kept.log"]


@needs_git
def test_gitignore_may_have_a_byte_order_mark_but_not_be_a_link(tmp_path: Path) -> None:
    root = write(tmp_path / "repo", {".gitignore": "\ufeff*.o", "a.o": "", "b/rules": "*"})
    (root / "b/.gitignore").symlink_to("rules")
    git(root, "init", "-q")
    assert Folder(root).paths() == listed_by_git(root) == [".gitignore", "b/.gitignore", "b/rules"]


@needs_git
def test_damaged_index_is_reported(tmp_path: Path) -> None:
    root = write(committed(tmp_path / "repo", {"a.py": ""}), {".git/index": "damaged"})
    with pytest.raises(InvalidFile, match=r"Git index .* must be readable"):
        Folder(root)


def test_default_rules(tmp_path: Path) -> None:
    directories = ".tox .nox .hg .svn .jj __pycache__ .pytest_cache .mypy_cache .ruff_cache"
    directories += " .hypothesis conda/conda-meta agentraft-work-1"
    kept = [".env.example", ".env.sample", ".env.template", ".envrc"]
    write(tmp_path, dict.fromkeys([*kept, *(f"{it}/a" for it in directories.split())], ""))
    assert Folder(tmp_path).paths() == kept
    assert Folder(tmp_path, ignore=["!conda/"]).paths() == [*kept, "conda/conda-meta/a"]


def test_keep_in_may_be_the_directory_itself(shop: Path) -> None:
    assert Folder(shop) == Folder(shop, keep_in=shop) == Folder(shop, keep_in=shop)


def test_shared_file_is_private_and_written_only_if_damaged(shop: Path, tmp_path: Path) -> None:
    Folder(shop, keep_in=tmp_path / "bases")
    [file] = (tmp_path / "bases").iterdir()
    first = file.stat()
    Folder(shop, keep_in=tmp_path / "bases")
    assert (file.stat().st_ino, first.st_mode & 0o077) == (first.st_ino, 0)
    file.write_bytes(b"damaged")
    assert Folder(shop, keep_in=tmp_path / "bases").read("price.txt") == b"100"
    with pytest.raises(FileUnavailable, match="keep_in must be a directory"):
        Folder(shop, keep_in=file)


def test_paths_may_start_at_the_home_directory(shop: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(shop.parent))
    monkeypatch.chdir(shop.parent)
    Folder("~/shop", keep_in="~/shop/bases")
    Folder("~/shop", keep_in="~/shop/bases").write_to("~/new/copy")
    assert sorted(os.listdir(shop.parent / "new/copy")) == ["log.txt", "price.txt"]
    assert len(os.listdir(shop / "bases")) == 1


@pytest.mark.parametrize(
    ("change", "is_equal"),
    [
        (lambda file: file.write_text("101"), False),
        (lambda file: file.rename(file.with_name("prize.txt")), False),
        (lambda file: file.chmod(0o744), False),
        (lambda file: file.chmod(0o611), True),
    ],
    ids=["content", "name", "owner may execute", "others may execute"],
)
def test_digest(shop: Path, change: Callable[[Path], object], is_equal: bool) -> None:
    before = Folder(shop, ignore=["*.log"])
    change(shop / "price.txt")
    after = Folder(shop)
    assert (before.digest == after.digest, len({before, after}) == 1) == (is_equal, is_equal)


async def test_read(shop: Path) -> None:
    files = {f"data/{number}": os.urandom(200_000) for number in range(4)}
    folder = await edited(write(shop, files), lambda copy: (copy / "log.txt").unlink())
    assert {path: folder.read(f"./{path}") for path in reversed(files)} == files
    for path in ("data", "log.txt", "absent"):
        with pytest.raises(FileNotFoundError, match=path):
            folder.read(path)


def test_limits_are_exact_and_count_directories(shop: Path) -> None:
    write(shop, {"a/b/c": "12"})
    assert len(Folder(shop, max_files=5, max_bytes=5).paths()) == 3
    for option in ("max_files", "max_bytes"):
        with pytest.raises(InvalidFile, match=f"raise {option}"):
            Folder(shop, **{option: 4})


def test_absolute_link_is_refused_even_if_it_stays_inside(shop: Path) -> None:
    (shop / "alias").symlink_to(shop / "price.txt")
    with pytest.raises(InvalidFile, match="'alias' must be relative"):
        Folder(shop)


@needs_git
@pytest.mark.parametrize(
    "condition",
    [
        "gitdir:{}/",
        "gitdir:repo/",
        "gitdir:./repo/.git",
        "gitdir/i:REPO/",
        "gitdir:other/",
        "onbranch:work/",
        "onbranch:main",
        "hasconfig:remote.*.url:https://example.com/**",
    ],
)
def test_conditional_settings_agree_with_git(tmp_path: Path, condition: str) -> None:
    write(
        tmp_path,
        {
            "gitconfig": f'[includeIf "{condition.format(tmp_path)}"]\npath = work.conf',
            "work.conf": f"[core]\nexcludesFile = {tmp_path}/work.ignore",
            "work.ignore": "*.pem",
        },
    )
    root = write(tmp_path / "repo", {"deploy.pem": "key", "app.py": ""})
    git(root, "init", "-q", "-b", "work/june")
    git(root, "remote", "add", "origin", "https://example.com/shop/app")
    assert Folder(root).paths() == listed_by_git(root)


@needs_git
@pytest.mark.parametrize("ignores_case", ["true", "false"])
def test_letter_case_agrees_with_git(tmp_path: Path, ignores_case: str) -> None:
    names = ["a.PEM", "Keys/a", "b.PYC", "c.pyx", "Id_1", "app/KEEP.pem", "app/D.LOG"]
    patterns = {".gitignore": "*.pem\nkeys/\n*.py[a-c]\nid_[[:digit:]]\n!keep.*"}
    root = write(
        tmp_path / "repo", dict.fromkeys(names, "") | patterns | {"app/.gitignore": "*.log"}
    )
    git(root, "init", "-q")
    git(root, "config", "core.ignoreCase", ignores_case)
    assert Folder(root).paths() == listed_by_git(root)
    assert Folder(root / "app").paths() == listed_by_git(root / "app")


@needs_git
def test_file_that_has_left_a_split_index_is_ignored(tmp_path: Path) -> None:
    files = {f"{number}.pem": "key" for number in range(70)}
    root = committed(tmp_path / "repo", {".gitignore": "*.pem", **files})
    git(root, "update-index", "--split-index")
    git(write(root, {"2.pem": "new key", "new.pem": "key"}), "add", "-f", ".")
    git(root, "rm", "--cached", "-q", "0.pem", "9.pem")
    assert Folder(root).paths() == listed_by_git(root)


@needs_git
@pytest.mark.parametrize("place", [".", "billing"])
async def test_git_applies_the_whole_patch_of_a_package(tmp_path: Path, place: str) -> None:
    root = committed(tmp_path / "repo", {"billing/tax.py": "16\n", "other.py": ""})
    package = write(root / "billing", {"words.properties": b"Gr\xfc\xdf\n", "old.bin": b"\0"})
    files = {
        "tax.py": b"19\n",
        "words.properties": b"Tsch\xfcss\n",
        "logo.png": random.Random(0).randbytes(1_000),
    }
    folder = await edited(package, lambda copy: (write(copy, files) / "old.bin").unlink())
    git(root / place, "apply", stdin=folder.diff().encode())
    assert tree_of(package) == {name: ("file", data) for name, data in files.items()}


async def test_file_that_only_an_edited_rule_admits_is_named(tmp_path: Path) -> None:
    root = write(tmp_path / "repo", {".gitignore": "lib/\n*.log", "web/app.js": ""})
    rules = {".gitignore": "/lib/\n*.log", "lib/built.js": "", "web/lib/a.log": ""}
    assert (await edited(root, lambda copy: write(copy, rules))).changed == [".gitignore"]
    with pytest.raises(AssertionError, match=r"would lose 'web/lib/money\.js'"):
        await edited(root, lambda copy: write(copy, rules | {"web/lib/money.js": ""}))
