"""Checks that the commands and options in messages, pages and deployment files exist."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from agentraft_ray._cli.main import cli
from tests.docs.pages import PAGES, ROOT

# A command starts a line, a code span or a clause, and ends before a pipe, a comment or a quote.
_COMMAND = re.compile(r"(?:^ *|`|[:;] )agentraft +([a-z][^`;|#\n(]*)", re.MULTILINE)
_THREAD_NAME = re.compile(r"^agentraft( [a-z]+)+$", re.MULTILINE)
_SOURCES = ("agentraft_ray", "actors", "cluster", "examples", "benchmarks")
_SUFFIXES = {".py", ".md", ".js", ".html", ".yaml", ".toml"}


def text_of(file: Path) -> str:
    """Return a file's text, or for a module its strings, with continued lines joined."""
    text = file.read_text()
    if file.suffix == ".py" and "agentraft " in text:
        strings = [node for node in ast.walk(ast.parse(text)) if isinstance(node, ast.Constant)]
        text = "\n".join(node.value for node in strings if isinstance(node.value, str))
        text = _THREAD_NAME.sub("", text)
    return re.sub(r"\\\n|(?<=`agentraft)\n", " ", text)


def unknown_words(line: str) -> Iterator[str]:
    words: list[str] = line.split()
    command: click.Command = cli
    while isinstance(command, click.Group) and words and words[0].isalpha():
        found = command.get_command(click.Context(command), name := words.pop(0))
        if found is None:
            yield name
            return
        command = found
    known = {name for option in command.params for name in (*option.opts, *option.secondary_opts)}
    yield from set(re.findall(r"(?<= )--[a-z-]+", line)) - known - {"--help"}


@pytest.mark.slow
def test_named_commands_and_options_exist() -> None:
    files = {file for name in _SOURCES for file in (ROOT / name).rglob("*")} | set(PAGES)
    named = [
        (str(file.relative_to(ROOT)), line)
        for file in sorted(files)
        if file.suffix in _SUFFIXES and file.name != "CHANGELOG.md"
        for line in _COMMAND.findall(text_of(file))
    ]
    assert named
    assert [(*place, word) for place in named for word in unknown_words(place[1])] == []
