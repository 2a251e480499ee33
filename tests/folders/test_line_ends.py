"""`git apply` accepts the patch of a file that is not UTF-8, however Git converts its line ends."""

from pathlib import Path

import pytest

from tests.folders.trees import edited, git, needs_git, write

CONTENTS = {
    "latin": b"caf\xe9\r\nb\r\n",
    "utf8": b"cafe\r\nb\r\n",
    "return": b"caf\xe9\rb\r\n",
    "null": b"\0\xe9\r\n",
    "control": b"\x01\xe9\r\n",
}


@needs_git
@pytest.mark.parametrize(
    ("settings", "autocrlf"),
    [
        ({}, "false"),
        ({}, "true"),
        ({".gitattributes": "*.txt eol=crlf"}, "false"),
        ({".gitattributes": "* text=auto eol=crlf"}, "false"),
        ({".gitattributes": "* text\n/app/l*.txt binary\napp -text"}, "false"),
        ({".gitattributes": "* text", "app/.gitattributes": "/l*.txt -text"}, "true"),
        ({"app/.gitattributes": "* -text", ".git/info/attributes": "l*.txt text"}, "false"),
        ({"../config/git/attributes": "*.txt text eol=crlf"}, "false"),
    ],
)
async def test_git_applies_the_patch(tmp_path: Path, settings: dict, autocrlf: str) -> None:
    top = write(tmp_path / "top", {f"app/{name}.txt": data for name, data in CONTENTS.items()})
    write(top, {"app/lost.txt": CONTENTS["latin"]})
    git(top, "init")
    git(top, "config", "core.autocrlf", autocrlf)
    git(write(top, settings), "add", ".")
    new = {f"{name}.txt": data + b"\xe8\r\n" for name, data in CONTENTS.items()}
    folder = await edited(top / "app", lambda copy: (write(copy, new) / "lost.txt").unlink())
    git(top, "apply", stdin=folder.diff().encode())
    assert {file.name: file.read_bytes() for file in top.glob("app/*.txt")} == new
