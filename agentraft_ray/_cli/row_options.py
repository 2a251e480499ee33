"""The options that select the rows of a batch."""

import functools
from typing import Any

import click

from agentraft_ray._batch_table.statuses import ROW_STATUSES
from agentraft_ray._cli.options import Command
from agentraft_ray.batch import RowFilter
from agentraft_ray.batch._results import ROW_OUTCOMES, RowOutcome


def filter_options(command: Command) -> Command:
    """Add the options that select rows, and pass them to the command as `filters`."""

    @click.option(
        "--status",
        "statuses",
        multiple=True,
        type=click.Choice(ROW_STATUSES),
        help="Select rows by status. May be repeated.",
    )
    @click.option("--cause", help="Select the rows with this cause, as `batch status` lists it.")
    @click.option(
        "--id", "ids", multiple=True, help="Select the row with this id. May be repeated."
    )
    @click.option(
        "--outcome",
        type=click.Choice(ROW_OUTCOMES),
        metavar="OUTCOME",
        help="Select the rows with this outcome, such as failed_after_effect.",
    )
    @click.option("--blocked", is_flag=True, help="Select the rows with a blocked action.")
    @click.option("--changed", is_flag=True, help="Select the rows whose input has changed.")
    @click.option("--stale", is_flag=True, help="Select the rows of other pipeline versions.")
    @click.option(
        "--wrong", is_flag=True, help="Select the rows whose output is known to be wrong."
    )
    @functools.wraps(command)
    def with_filters(
        *args: Any,
        statuses: tuple[Any, ...],
        cause: str | None,
        ids: tuple[str, ...],
        outcome: RowOutcome | None,
        blocked: bool,
        changed: bool,
        stale: bool,
        wrong: bool,
        **kwargs: Any,
    ) -> Any:
        return command(
            *args,
            filters=RowFilter(
                status=statuses or None,
                cause=cause,
                ids=ids or None,
                outcome=outcome,
                blocked=blocked or None,
                changed=changed or None,
                stale=stale or None,
                wrong=wrong or None,
            ),
            **kwargs,
        )

    return with_filters
