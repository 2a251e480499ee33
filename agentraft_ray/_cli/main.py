"""The CLI entry point: the list of commands, and the mapping of errors to exit codes.

This module avoids slow imports, so that `--help` starts quickly.
"""

from __future__ import annotations

import importlib
import os
import sys
from collections.abc import Sequence
from typing import Any, NamedTuple

import click

from agentraft_ray import __version__
from agentraft_ray._cli.output import EXIT_CODES, FAILED, OK, USAGE
from agentraft_ray.errors import AgentRaftError, InvalidConfig, InvalidPipeline, VerifierUnavailable

__all__ = ["main"]


class _Command(NamedTuple):
    """The location of a command's implementation, and its one-line description."""

    module: str
    attribute: str
    help: str


_COMMANDS: dict[str, dict[str, _Command]] = {
    "Run": {
        "init": _Command("config", "init", "Create an example project."),
        "run": _Command("run", "run", "Run a pipeline on a task."),
        "batch": _Command(
            "batch", "batch", "Run a pipeline on each row of a table, and export the results."
        ),
        "resume": _Command("run", "resume", "Resume a run from its log."),
        "retry": _Command("run", "retry", "Retry a failed or cancelled run."),
        "eval": _Command(
            "eval",
            "eval_command",
            "Inject faults into a pipeline, and measure how many are caught.",
        ),
    },
    "Inspect": {
        "ls": _Command("show", "ls", "List runs, newest first."),
        "show": _Command("show", "show", "Show a run's steps, verdicts and log."),
        "tail": _Command("show", "tail", "Follow the events of a run."),
        "monitor": _Command("serve", "monitor", "Show runs in a browser."),
    },
    "Review": {
        "review": _Command("review", "review", "Review the waiting items of all runs and batches."),
        "approve": _Command(
            "approve", "approve", "Approve an output or step that is waiting for review."
        ),
        "deny": _Command("approve", "deny", "Deny an output or step that is waiting for review."),
        "answer": _Command("approve", "answer", "Answer a question from a run."),
        "pick": _Command("approve", "pick", "List the candidates of a vote, or pick one."),
        "release": _Command(
            "approve", "release", "Release an entity that an unknown effect holds."
        ),
        "cancel": _Command("approve", "cancel", "Cancel a run."),
        "fork": _Command(
            "approve", "fork", "Create a copy of a run that restarts at a given step."
        ),
    },
    "Maintenance": {
        "audit": _Command("audit", "audit", "Check the hash chain, verdicts and outputs of logs."),
        "archive": _Command("audit", "archive", "Move finished runs to the archive."),
        "prune": _Command("audit", "prune", "Remove the logs of finished runs."),
        "erase": _Command("erase", "erase", "Erase a run, row, batch or evaluation permanently."),
        "doctor": _Command("doctor", "doctor", "Check the environment and suggest fixes."),
        "bench": _Command("doctor", "bench", "Measure the speed of the store and the runtime."),
        "config": _Command("config", "config", "Show the settings and where they come from."),
    },
    "Train": {
        "verifier": _Command(
            "verifier", "verifier_group", "Train and evaluate your own small verifier."
        ),
    },
    "Serve": {
        "serve": _Command("serve", "serve", "Serve the HTTP API and the monitor."),
        "cluster": _Command("cluster", "cluster", "Start, inspect and stop a cluster on Ray."),
        "kubernetes": _Command("kubernetes", "kubernetes", "Deploy on Kubernetes."),
        "completion": _Command("config", "completion", "Print the completion script for a shell."),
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
            # The reader of `agentraft tail` has closed the pipe, which click would report as a
            # failure.
            null_fd = os.open(os.devnull, os.O_WRONLY)
            # Discard any output that is still buffered when the process exits.
            for stream in (sys.stdout, sys.stderr):
                os.dup2(null_fd, stream.fileno())
            return OK

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        for title, family in _COMMANDS.items():
            with formatter.section(title):
                formatter.write_dl([(name, known.help) for name, known in family.items()])


@click.group(
    cls=_Group,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 110},
    epilog=EXIT_CODES,
)
@click.version_option(__version__, prog_name="agentraft")
def cli() -> None:
    """Run agent pipelines in which every step is verified before it is committed.

    \b
    Getting started:
      agentraft init demo && cd demo
      agentraft run memo --goal "rollbacks"
      agentraft ls
      agentraft monitor

    Runs are kept in a store. By default this is an embedded server with its data in .agentraft.
    Select another with --store, AGENTRAFT_STORE, agentraft.toml or REDIS_URL. All commands except
    `verifier`, `kubernetes` and `completion` accept --json.
    """  # noqa: D301


def main(arguments: Sequence[str] | None = None) -> Any:
    """Run the command line, and exit with one of the documented exit codes."""
    try:
        sys.exit(
            cli.main(
                args=None if arguments is None else list(arguments),
                prog_name="agentraft",
                standalone_mode=False,
            )
            or 0
        )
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
    except (KeyboardInterrupt, click.Abort):
        click.echo("agentraft: interrupted", err=True)
        sys.exit(130)
