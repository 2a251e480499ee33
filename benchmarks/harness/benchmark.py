"""The decorator that turns a measuring function into a command."""

import functools
import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path

import click

from benchmarks.harness.machine import describe_machine
from benchmarks.harness.results import Results, check_writable, write_results
from benchmarks.harness.terminal import paragraph

_QUICK = "benchmarks.quick"


def benchmark(
    *, quick: Mapping[str, object], is_timed: bool = True
) -> Callable[[Callable[..., Results]], click.Command]:
    """Return a decorator that creates a command with the options `--quick` and `--json`.

    The command describes the machine, calls the function, prints its shortfalls and writes the
    results file. It returns the exit code, which is 1 if there is a shortfall.

    Args:
        quick: The defaults that `--quick` selects, by parameter name.
        is_timed: Whether the results depend on the machine. If not, the machine is not described,
            so that equal results give equal files.
    """

    def use_quick_defaults(context: click.Context, _: click.Parameter, is_set: bool) -> None:
        context.meta[_QUICK] = is_set
        if is_set:
            context.default_map = dict(quick)

    def decorate(measure: Callable[..., Results]) -> click.Command:
        sizes = ", ".join(f"{name.replace('_', '-')} {value}" for name, value in quick.items())

        @click.command()
        @click.option(
            "--quick",
            is_flag=True,
            is_eager=True,
            expose_value=False,
            callback=use_quick_defaults,
            help=f"Use small defaults: {sizes}." if sizes else "Use small defaults.",
        )
        @click.option("--json", "file", type=Path, help="Write the results to this file.")
        @functools.wraps(measure)
        def command(file: Path | None, **settings: object) -> int:
            if file:
                check_writable(file)
            header = {}
            if is_timed:
                directory = Path(str(settings.get("directory", tempfile.gettempdir())))
                header["machine"] = machine = describe_machine(directory)
                print(paragraph(str(machine)), flush=True)
            data, shortfalls = measure(**settings)
            for text in shortfalls:
                print(paragraph(f"NOT MET: {text}", "  "))
            if file:
                write_results({**header, **data, "shortfalls": shortfalls}, file)
            return 1 if shortfalls else 0

        return command

    return decorate


def is_quick() -> bool:
    """Return whether the running benchmark was started with `--quick`."""
    return bool(click.get_current_context().meta[_QUICK])
