"""The files of a folder that a command names as its script or as its settings."""

import json
import os
import re
import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import pairwise

# These programs run the program or the script that one of their arguments names.
_LAUNCHER = re.compile(
    r"(python|pypy|node|bun|deno|tsx|ruby|perl|php|(ba|da|z)?sh)[\d.]*"
    r"|env|exec|nice|time|timeout|xvfb-run|source|\.|uv|poetry|pdm|pipenv|hatch|npx|bundle|coverage"
)
_LAUNCHER_ARGUMENT = re.compile(r"-.*|run|\w+=.*|[\d.]+[smh]?")
_OPTIONS_WITH_VALUE = "-W -X -o -eo -euo -r --require --import --with --group --extra".split()
_SYNTAX_CHECKS = ("--check", "-n")  # The script that follows is the subject of the check.
_SHELL_SEPARATOR = re.compile(r"[;&|(){}]+|do|then|else|if")
_SHELL_SCRIPT = re.compile(r"#!.*\b(ba|da|z)?sh\b")
_SETTINGS_OPTION = re.compile(r"--[\w-]*(conf|rc|settings|setup|require|project)[\w-]*")
_SETTINGS_NAME = re.compile(r".*(conf.*|rc|\.(ini|cfg|toml|json|ya?ml))")


def find_named_files(command: Sequence[str], find_file: Callable[[str], str | None]) -> set[str]:
    """Return a command's scripts, tests and settings, but not the files that it only examines.

    Args:
        command: The program and its arguments.
        find_file: Returns the folder's path for a word, or None if the word is not a file.
    """
    words = list(_split_words(command))
    directories = ["", *(word for previous, word in pairwise(words) if previous == "cd")]

    def find(word: str) -> set[str]:
        paths = (find_file(os.path.join(directory, word)) for directory in directories)
        return set(filter(None, paths))

    named = [*_list_scripts(words, find), *_list_settings(words), *_list_tests(words)]
    named += _list_unittest_modules(words)
    return set[str]().union(*map(find, named))


def find_settings(command: Sequence[str], find_file: Callable[[str], str | None]) -> set[str]:
    """Return only the settings that a command names. See `find_named_files` for the arguments."""
    return set(filter(None, map(find_file, _list_settings(list(_split_words(command))))))


def list_inner_commands(command: Sequence[str], texts: Mapping[str, str]) -> list[list[str]]:
    """Return the commands in a command's shell scripts, and in the scripts that it gives to npm.

    Args:
        command: The program and its arguments.
        texts: The content of the command's named files and of package.json, by path.
    """
    lines = [it for path, it in texts.items() if path.endswith(".sh") or _SHELL_SCRIPT.match(it)]
    words = {*_split_words(command), *_split_words(["sh", "-c", "\n".join(lines)])}
    if not words.isdisjoint(("npm", "pnpm", "yarn")):
        with suppress(ValueError, KeyError, TypeError, AttributeError):  # The file is invalid.
            scripts = json.loads(texts["package.json"])["scripts"]
            lines += [str(line) for name, line in scripts.items() if name in words]
    return [["sh", "-c", line] for line in lines]


def unittest_patterns(command: Sequence[str]) -> list[str]:
    """Return the patterns of the files in which unittest looks for tests."""
    patterns = ["test*.py"]  # A script or a Makefile may start it too.
    for previous, word in pairwise(_unittest_arguments(list(_split_words(command)))):
        if previous in ("-p", "--pattern") or word.startswith("--pattern="):
            patterns.append(word.removeprefix("--pattern="))
    return patterns


def uses_make(command: Sequence[str]) -> bool:
    """Return True if a command runs `make`, directly or in a shell."""
    return "make" in map(os.path.basename, _split_words(command))


def _split_words(command: Sequence[str]) -> Iterator[str]:
    """Yield the words of a command, with those of the text that it passes to a shell."""
    has_shell = False
    for option, word in pairwise(["", *command]):
        has_shell |= os.path.basename(word) in ("sh", "bash", "dash", "zsh")
        if not (has_shell and re.fullmatch(r"-[a-z]*c", option)):
            yield word
            continue
        lexer = shlex.shlex(word.replace("\n", "\n;"), posix=True, punctuation_chars=True)
        lexer.whitespace_split = True
        try:
            yield from [";", *lexer]
        except ValueError:  # A here-document may have an unpaired quote.
            yield from word.split()


def _list_scripts(words: Sequence[str], find: Callable[[str], set[str]]) -> Iterator[str]:
    expects_script = True
    for previous, word in pairwise(["", *words]):
        if _SHELL_SEPARATOR.fullmatch(word):
            expects_script = True
        elif not expects_script:
            continue
        elif previous == "-m":
            module = word.replace(".", "/")
            yield from (f"{module}.py", f"{module}/__main__.py")
            expects_script = word == "coverage"
        elif word in _SYNTAX_CHECKS:
            expects_script = False
        elif find(word):
            yield word
            expects_script = previous in _OPTIONS_WITH_VALUE
        else:
            expects_script = bool(
                previous in _OPTIONS_WITH_VALUE
                or _LAUNCHER.fullmatch(os.path.basename(word))
                or _LAUNCHER_ARGUMENT.fullmatch(word)
            )


def _list_tests(words: Sequence[str]) -> Iterator[str]:
    """Yield the arguments of pytest, unless they may be source files with doctests."""
    is_pytest = False
    for word in () if "--doctest-modules" in words else words:
        if is_pytest and not _SHELL_SEPARATOR.fullmatch(word):
            yield from re.findall(r"^(.*\.py)(?:::|$)", word)
        else:
            is_pytest = os.path.basename(word) == "pytest"


def _unittest_arguments(words: Sequence[str]) -> Iterator[str]:
    """Yield the word "unittest" and its arguments."""
    is_unittest = False
    for word in words:
        is_unittest = word == "unittest" or (is_unittest and not _SHELL_SEPARATOR.fullmatch(word))
        if is_unittest:
            yield word


def _list_unittest_modules(words: Sequence[str]) -> Iterator[str]:
    """Yield the files that an argument such as `checks.calc.Add.test_add` may name."""
    for previous, word in pairwise(_unittest_arguments(words)):
        if previous != "-k":
            names = word.removesuffix(".py").split(".")
            yield from (f"{'/'.join(names[: end + 1])}.py" for end in range(len(names)))


def _list_settings(words: Sequence[str]) -> Iterator[str]:
    for previous, word in pairwise(["", *words]):
        option, value = word.split("=", 1) if re.match("-.*=", word) else (previous, word)
        is_makefile = option in ("-f", "--file", "--makefile") and "make" in words
        is_short = option in ("-c", "-p") and _SETTINGS_NAME.fullmatch(value)
        if is_makefile or is_short or _SETTINGS_OPTION.fullmatch(option):
            yield value
        elif word.startswith("@"):  # This file has further arguments.
            yield word[1:]
