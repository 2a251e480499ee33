"""The entry point: the commands, their order, and how errors of AgentRaft end a command. Imports
nothing heavy.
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
    """A command: where it is, and what it does in a line."""

    module: str
    attribute: str
    help: str


_COMMANDS: dict[str, dict[str, _Command]] = {
    "Run": {
        "init": _Command("config", "init", "Make a project that runs."),
        "run": _Command("run", "run", "Run a pipeline on a task."),
        "batch": _Command(
            "batch", "batch", "Run a pipeline on each row of a table, and export the results."
        ),
        "resume": _Command("run", "resume", "Resume a run from its log."),
        "retry": _Command("run", "retry", "Try a run again that has failed."),
        "eval": _Command(
            "eval", "eval_command", "Inject faults into a pipeline, and measure what gets through."
        ),
    },
    "Look": {
        "ls": _Command("show", "ls", "List runs, newest first."),
        "show": _Command("show", "show", "Show one run: its steps, verdicts and log."),
        "tail": _Command("show", "tail", "Follow the events of a run."),
        "monitor": _Command("serve", "monitor", "Show runs in a browser."),
    },
    "Decide": {
        "approve": _Command("approve", "approve", "Approve what a run waits for."),
        "deny": _Command("approve", "deny", "Refuse what a run waits for."),
        "answer": _Command("approve", "answer", "Answer a question that a step of a run asks."),
        "cancel": _Command("approve", "cancel", "End a run."),
        "fork": _Command(
            "approve", "fork", "Begin a new run that shares the first steps of another."
        ),
    },
    "Care": {
        "audit": _Command("audit", "audit", "Check logs: hash chain, certificates, outputs."),
        "archive": _Command("audit", "archive", "Move finished runs to the archive."),
        "prune": _Command("audit", "prune", "Remove the logs of finished runs."),
        "doctor": _Command("doctor", "doctor", "Say what is missing here, and how to fix it."),
        "bench": _Command("doctor", "bench", "Measure the store and the runtime here."),
        "config": _Command("config", "config", "Show the settings and where they come from."),
    },
    "Train": {
        "verifier": _Command(
            "verifier", "verifier", "Make a small verifier of your own, and measure it."
        ),
    },
    "Serve": {
        "serve": _Command("serve", "serve", "Serve the HTTP API and the monitor."),
        "cluster": _Command("cluster", "cluster", "Start, inspect and stop a cluster on Ray."),
        "kubernetes": _Command("kubernetes", "kubernetes", "Deploy on Kubernetes."),
        "completion": _Command("config", "completion", "Print the completion script of a shell."),
    },
}


class _Group(click.Group):
    """Loads a command when it is called; the overview needs none of them."""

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
            # The reader of `agentraft tail` has closed the pipe; click would call that a failure.
            nowhere = os.open(os.devnull, os.O_WRONLY)
            # For what they still hold when the process ends.
            for stream in (sys.stdout, sys.stderr):
                os.dup2(nowhere, stream.fileno())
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
    """Run agent pipelines whose every step is verified, fenced and durable before it counts.

    \b
    A first run:
      agentraft init demo && cd demo
      agentraft run memo --goal "rollbacks"
      agentraft ls
      agentraft monitor

    Runs live in a store: a server of our own in .agentraft, or the one that --store,
    AGENTRAFT_STORE, agentraft.toml or REDIS_URL names. All commands but `verifier`, `kubernetes`
    and `completion` take --json.
    """


def main(arguments: Sequence[str] | None = None) -> Any:
    """The console script. Ends the process with one of the documented exit codes."""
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
