"""Options that several benchmarks accept. Call each one like `click.option`, without a name."""

import tempfile
from functools import partial
from pathlib import Path

import click

COUNT = click.IntRange(min=1)
POSITIVE = click.FloatRange(min=0, min_open=True)
FOLDER = click.Path(exists=True, file_okay=False, resolve_path=True, path_type=Path)

against = partial(
    click.option,
    "--against",
    metavar="VERSION",
    help="Also measure the library of another checkout or commit.",
)
directory = partial(
    click.option,
    "--directory",
    type=FOLDER,
    default=tempfile.gettempdir,
    show_default="the temporary directory",
    help="Parent of the data directory.",
)
repetitions = partial(
    click.option, "--repetitions", type=COUNT, help="Measurements of each system."
)
seconds = partial(click.option, "--seconds", type=POSITIVE, help="Duration of each measurement.")
seed = partial(click.option, "--seed", type=int, help="Random seed.")
workers = partial(
    click.option, "--workers", type=click.IntRange(1, 1_024), help="Worker processes."
)
