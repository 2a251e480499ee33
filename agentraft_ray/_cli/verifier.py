"""The command that trains judges on labelled outputs; its arguments are defined by
`agentraft_ray._training`.
"""

from __future__ import annotations

import importlib

import click

__all__ = ["verifier"]


@click.command(
    add_help_option=False,
    context_settings={"ignore_unknown_options": True, "allow_interspersed_args": False},
)
@click.argument("words", nargs=-1, type=click.UNPROCESSED)
@click.pass_context
def verifier(ctx: click.Context, words: tuple[str, ...]) -> None:
    """Find outputs that were judged wrongly, label them, and make a judge of the labels."""
    # Beside the library: nothing of it is used here.
    program = importlib.import_module("agentraft_ray._training.__main__")
    ctx.exit(program.main(list(words) or ["--help"]))
