"""The CLI entry point: the list of commands, and the mapping of errors to exit codes.

This module avoids slow imports, so that `--help` starts quickly.
"""

import importlib
import os
import sys
from collections.abc import Sequence
from typing import Any, NamedTuple

import click

from agentraft_ray import __version__
from agentraft_ray._cli.basics import EXIT_CODES, FAILED, OK, USAGE, store_parameters
from agentraft_ray._patches.garbage import collecting_rarely
from agentraft_ray.errors import AgentRaftError, InvalidConfig, InvalidPipeline, VerifierUnavailable


class _Command(NamedTuple):
    """The location of a command's implementation, and its one-line description."""

    module: str
    attribute: str
    help: str


_COMMANDS: dict[str, dict[str, _Command]] = {
    "Process a table": {
        "batch": _Command(
            "batch", "batch", "Run a pipeline on each row; show, export and audit the results."
        ),
        "review": _Command(
            "review", "review", "Decide what waits for a human, in the terminal or a browser."
        ),
    },
    "Work with single runs": {
        "init": _Command("init", "init", "Create an example project."),
        "run": _Command("run", "run", "Run a pipeline on a task."),
        "show": _Command("show", "show", "List runs, or show or follow one run."),
        "resume": _Command("run", "resume", "Resume a run from its log."),
        "retry": _Command("run", "retry", "Retry a failed run, or repeat a run from a step."),
        "cancel": _Command("cancel", "cancel", "Cancel a run."),
    },
    "Measure the checks": {
        "eval": _Command(
            "eval",
            "eval_command",
            "Inject faults into a pipeline, and measure how many are caught.",
        ),
        "verifier": _Command(
            "verifier", "verifier_group", "Certify an error bound, or train a verifier."
        ),
    },
    "Deploy": {
        "serve": _Command("serve", "serve", "Serve the HTTP API and the monitor."),
        "cluster": _Command("cluster", "cluster", "Start, inspect and stop a cluster on Ray."),
        "kubernetes": _Command("kubernetes", "kubernetes", "Deploy on Kubernetes."),
    },
    "Maintain": {
        "doctor": _Command(
            "doctor", "doctor", "Check the settings, the store or the logs of runs."
        ),
        "prune": _Command("prune", "prune", "Remove finished runs, or move them to the archive."),
        "erase": _Command("erase", "erase", "Erase a run, row, batch or evaluation permanently."),
    },
}


class _Group(click.Group):
    """A command group that imports each command only when it is invoked."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return [name for family in _COMMANDS.values() for name in family]

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        for family in _COMMANDS.values():
            if cmd_name in family:
                known = family[cmd_name]
                module = importlib.import_module(f"agentraft_ray._cli.{known.module}")
                found: click.Command = getattr(module, known.attribute)
                return found
        return None

    def invoke(self, ctx: click.Context) -> Any:
        try:
            return super().invoke(ctx)
        except BrokenPipeError:
            # The reader has closed the pipe, which click would report as a failure.
            null_fd = os.open(os.devnull, os.O_WRONLY)
            # Discard any output that is still buffered when the process exits.
            for stream in (sys.stdout, sys.stderr):
                os.dup2(null_fd, stream.fileno())
            return OK

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        self.format_commands(ctx, formatter)  # The commands matter more than the options.
        click.Command.format_options(self, ctx, formatter)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        for title, family in _COMMANDS.items():
            with formatter.section(title):
                formatter.write_dl([(name, known.help) for name, known in family.items()])


@click.group(
    cls=_Group,
    params=store_parameters(hidden=False),
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 110},
    epilog=EXIT_CODES,
)
@click.version_option(__version__, prog_name="agentraft")
def cli() -> None:
    """Run agent pipelines in which every step is verified before it is committed.

    \b
    A single run:
      agentraft run app:pipeline --goal "Refund order A-17" --id ticket-7
      agentraft show ticket-7
      agentraft review
      agentraft resume ticket-7

    \b
    A batch over a table:
      agentraft batch run app:pipeline tickets.csv --name november --goal Answer
      agentraft batch status november
      agentraft review --batch november
      agentraft batch export november results.csv
      agentraft batch audit november

    For an example project, run `agentraft init demo`. The options below may stand before or after a
    command, and override AGENTRAFT_STORE, agentraft.toml and REDIS_URL.
    """  # noqa: D301


def main(arguments: Sequence[str] | None = None, command: click.Command = cli) -> Any:
    """Run the command line, and exit with one of the documented exit codes."""
    try:
        with collecting_rarely():  # Imports create many objects, and hardly any garbage.
            code = command.main(
                args=None if arguments is None else list(arguments),
                prog_name="agentraft",
                standalone_mode=False,
            )
        sys.exit(code or 0)
    except click.exceptions.Exit as ended:
        sys.exit(ended.exit_code)
    except click.ClickException as error:
        error.show()
        sys.exit(USAGE if isinstance(error, click.UsageError) else error.exit_code)
    except (InvalidConfig, InvalidPipeline, VerifierUnavailable) as error:
        click.echo(f"agentraft: {error}", err=True)
        sys.exit(USAGE)
    except AgentRaftError as error:
        kind = "" if type(error) is AgentRaftError else f"{type(error).__name__}: "
        click.echo(f"agentraft: {kind}{error}", err=True)
        sys.exit(FAILED)
    except KeyboardInterrupt, click.Abort:
        click.echo("agentraft: interrupted", err=True)
        sys.exit(130)
