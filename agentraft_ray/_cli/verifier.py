"""The `verifier` command, which forwards its arguments to `agentraft_ray._training`."""

from __future__ import annotations

import importlib

import click

__all__ = ["verifier"]


@click.command(
    add_help_option=False,
    context_settings={"ignore_unknown_options": True, "allow_interspersed_args": False},
)
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
@click.pass_context
def verifier(ctx: click.Context, arguments: tuple[str, ...]) -> None:
    """Find and label incorrect verdicts, and train a verifier on the labels."""
    # Imported by name, because the library does not depend on the training package.
    program = importlib.import_module("agentraft_ray._training.__main__")
    ctx.exit(program.main(list(arguments) or ["--help"]))
