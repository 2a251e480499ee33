"""Checks that the commands and options in messages, pages and deployment files exist."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from agentraft_ray._cli.main import cli
from agentraft_ray._cli.review import review
from tests.project.docs.pages import PAGES, ROOT, blocks_of, page_id

# A command starts a line, a code span or a clause, and ends before a pipe, a comment or a quote.
_COMMAND = re.compile(r"(?:^ *|`|[:;] )agentraft +([a-z][^`;|#\n(]*)", re.MULTILINE)
_THREAD_NAME = re.compile(
    r"^agentraft (asks|group commit|rate limiter|run_sync|session|step watchdog|watch|work)$",
    re.MULTILINE,
)
_SOURCES = ("agentraft_ray", "actors", "cluster", "examples", "benchmarks")
_SUFFIXES = {".py", ".js", ".html", ".yaml", ".toml"}


def text_of(file: Path) -> str:
    """Return a file's text, or for a module its strings, with continued lines joined."""
    text = file.read_text()
    if file.suffix == ".py" and "agentraft " in text:
        strings = [node for node in ast.walk(ast.parse(text)) if isinstance(node, ast.Constant)]
        text = "\n".join(node.value for node in strings if isinstance(node.value, str))
        text = _THREAD_NAME.sub("", text)
    return re.sub(r"\\\n|(?<=`agentraft)\n", " ", text)


def commands_of(page: Path) -> Iterator[str]:
    """Yield the arguments of each `agentraft` command in shell blocks and inline code."""
    for block in blocks_of(page):
        if block.language in ("bash", "sh", "console"):
            script = block.code.replace("\\\n", " ")
            yield from re.findall(r"^[ $]*agentraft ([^#|&;\n]+)", script, re.MULTILINE)
    yield from re.findall(r"`agentraft\s([^`#|&;]+)`", page.read_text())


def unknown_words(arguments: str) -> list[str]:
    """Return the subcommands and options in `arguments` that the command line does not have."""
    words = re.sub(r"\"[^\"]*\"|'[^']*'", "TEXT", arguments).split()
    context = click.Context(cli)
    command: click.Command = cli
    while isinstance(command, click.Group) and words and words[0][0].isalpha():
        if (subcommand := command.get_command(context, words[0])) is None:
            return words[:1]
        command, words = subcommand, words[1:]
        if command is review:
            words = review.long_form(context, words)
    options = {name for param in command.params for name in (*param.opts, *param.secondary_opts)}
    used = [word.partition("=")[0] for word in words if re.match(r"--?[a-z]", word)]
    return [option for option in used if option not in {*options, "--help"}]


def test_documented_commands_exist() -> None:
    errors = [
        (page_id(page), arguments, unknown)
        for page in [*PAGES, ROOT / "cluster/deploy/README.md"]
        for arguments in commands_of(page)
        if (unknown := unknown_words(arguments))
    ]
    assert errors == []


@pytest.mark.parametrize(
    "arguments",
    ["nope", "batch nope", "batch run --nope", "verifier nope", "verifier train --nope"],
)
def test_command_check_detects_errors(arguments: str) -> None:
    assert unknown_words(arguments) == [arguments.rsplit(maxsplit=1)[-1]]


def test_commands_in_messages_exist() -> None:
    named = [
        (str(file.relative_to(ROOT)), arguments)
        for name in _SOURCES
        for file in sorted((ROOT / name).rglob("*"))
        if file.suffix in _SUFFIXES
        for arguments in _COMMAND.findall(text_of(file))
    ]
    assert named
    assert [(file, arguments) for file, arguments in named if unknown_words(arguments)] == []
