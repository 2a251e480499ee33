"""Directories as inputs of a run, and the diff of its `Folder`.

`--apply` exits with 1 if a folder's changes conflict with the directory. Only the patch of
`show RUN --diff` is written to a pipe without escapes, so that `git apply` accepts it.
"""

import os
import shlex
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import click

from agentraft_ray._cli.basics import FAILED, OK
from agentraft_ray._cli.options import pair
from agentraft_ray._cli.output import Printer, echo
from agentraft_ray._folders.diff import rejecting_hunk
from agentraft_ray._folders.value import Folder, show_changes
from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray._util.display import format_count
from agentraft_ray._util.terminal import print_highlighted
from agentraft_ray._util.untrusted_text import format_code_point, replace_hidden
from agentraft_ray.errors import FolderConflict, InvalidFile

if TYPE_CHECKING:
    from agentraft_ray._result import RunResult
    from agentraft_ray.client import Client

folder_option = click.option(
    "--folder",
    "folders",
    multiple=True,
    metavar="NAME=DIRECTORY",
    help="An input that is a snapshot of a directory, which stays unchanged. May be repeated.",
)
apply_option = click.option(
    "--apply",
    "apply_to",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="If the run succeeds with a Folder, write its changes to this directory.",
)


def capture_folders(options: Sequence[str], taken: Sequence[str]) -> dict[str, Folder]:
    """Return the inputs of `--folder`. `taken` has the names of the other inputs."""
    folders: dict[str, Folder] = {}
    for name, path in map(pair, options):
        if name in taken or name in folders:
            raise click.UsageError(f"Each input must have its own name, got {name!r} twice.")
        try:
            folders[name] = Folder(path)
        except InvalidFile as error:
            raise click.BadParameter(str(error), param_hint="--folder") from None
    return folders


def suggest_folders(printer: Printer, inputs: Mapping[str, object]) -> None:
    """Point to `--folder` after a failed run, if an input was only the name of a directory."""
    for name, value in inputs.items():
        if isinstance(value, str) and os.path.isdir(value):  # noqa: PTH112 - any text is valid here
            option = shlex.quote(f"{name}={value}")
            printer.note(f"The input {name} is text. To pass a Folder, use --folder {option}")


def apply_result(printer: Printer, result: RunResult, directory: Path) -> int:
    """Write the changes of a successful run to a directory, and return the exit code."""
    if not result.success:
        printer.note(f"Nothing was written to {directory}, because the run has not succeeded.")
        return OK  # The run's own exit code applies.
    if not isinstance(result.output, Folder):
        kind = type(result.output).__name__
        raise click.UsageError(f"--apply needs a run whose last step returns a Folder, got {kind}.")
    try:
        written = result.output.apply_to(directory)
    except (FolderConflict, OSError) as error:
        printer.note(f"{error}\nTo see the changes: agentraft show {result.run_id} --diff")
        return FAILED
    printer.note(f"{format_count(len(written), 'file')} changed in {directory}")
    return OK


async def read_diff(client: Client, run_id: str, step: str | None) -> str:
    """Return the diff of a step's folder, or by default that of the run's latest folder."""
    from agentraft_ray.client._outputs import latest_folder  # noqa: PLC0415 - slow import

    nodes = [it for it in await client.waits(run_id) if it.node and step in (None, it.node)]
    folder = await latest_folder(client.logs, nodes[0].run_id) if nodes else None
    folder = folder or await latest_folder(client.logs, run_id, step)
    if folder is None:
        owner = f"run {run_id}" if step is None else f"step {step!r}"
        raise click.UsageError(f"--diff needs a Folder, but {owner} has not returned one.")
    return await runtime_threads.run(folder.diff)


def print_changes(folder: Folder, run_id: str) -> None:
    """Print a run's changes. A pipe gets a patch that Git applies exactly, or rejects."""
    if sys.stdout.isatty():
        diff = show_changes(folder)
    elif _escape(patch := folder.diff()) == patch:
        diff = patch
    else:
        advice = f"For a patch, use: agentraft show {run_id} --diff"
        diff = rejecting_hunk(advice) + show_changes(folder)
    print_diff(diff, is_exact=False)


def _escape(diff: str) -> str:
    return "\n".join(
        replace_hidden(line, format_code_point).replace("\n", "") for line in diff.split("\n")
    )


def print_diff(diff: str, *, is_exact: bool) -> None:
    """Print a diff. A terminal gets colours, and `is_exact` gives a pipe the unescaped patch."""
    if is_exact and not sys.stdout.isatty():
        with suppress(BrokenPipeError):
            click.echo(diff.encode(errors="surrogateescape"), nl=False)
        return
    text = _escape(diff)
    if sys.stdout.isatty():
        print_highlighted(text, "diff")
    else:
        echo(text.removesuffix("\n"))
