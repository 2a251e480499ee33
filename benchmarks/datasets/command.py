"""The `data` command, and the folders in which benchmarks find its results."""

import gzip
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import click
import msgspec

from benchmarks.datasets import airline, banking, documents, statements
from benchmarks.datasets.sources import Files, Row, Source, read
from benchmarks.harness import options

_ROOT = Path("build/data")
_LICENCES = "LICENSES.txt"


@dataclass(frozen=True)
class DataSet:
    """A public data set and its converter.

    Attributes:
        sources: The files that the converter needs.
        convert: Returns the rows of each output file, by file name.
        is_development: Returns whether a row was available while the checks were developed.
            None means that the whole set was.
    """

    sources: Sequence[Source]
    convert: Callable[[Mapping[Source, Files]], dict[str, list[Row]]]
    is_development: Callable[[Row], bool] | None = None


DATA_SETS = {
    "documents": DataSet([documents.SOURCE], documents.convert, documents.is_development),
    "airline": DataSet(airline.SOURCES, airline.convert, airline.is_development),
    "statements": DataSet([statements.SOURCE], statements.convert),
    "banking": DataSet([banking.MESSAGES, banking.REPLIES], banking.convert),
}


@click.command()
@click.argument("name", type=click.Choice(list(DATA_SETS)), metavar="NAME")
@click.option("--clones", type=options.FOLDER, help="Read the Git clones in this folder instead.")
@click.option(
    "--part",
    type=click.Choice(["all", "development", "unseen"]),
    default="all",
    help="Write only the rows that the checks were developed on, or only the other rows, to "
    "build/data/NAME-PART.",
)
def main(name: str, clones: Path | None, part: str) -> None:
    """Download a public data set with Git, and convert it to build/data/NAME.

    NAME is documents, airline, statements or banking. Commits are pinned, digests are checked, and
    no code of the sources runs.
    """
    if part != "all" and DATA_SETS[name].is_development is None:
        raise click.UsageError(
            f"--part must be all for {name}, got {part}. The whole set was used for development."
        )
    _prepare(name, part, clones)


def default_folder(name: str) -> Path:
    """Return the folder of a whole data set, and download the set if it is missing."""
    if not (_ROOT / name / _LICENCES).exists():
        _prepare(name, "all", None)
    return _ROOT / name


def _prepare(name: str, part: str, clones: Path | None) -> None:
    data_set = DATA_SETS[name]
    files, notices = {}, []
    for source in data_set.sources:
        notice = f"{source.url}/tree/{source.commit}\n  licence: {source.licence}"
        if notice not in notices:
            click.echo(notice, err=True)
            notices.append(notice)
        files[source] = read(source, clones)
    converted = data_set.convert(files)

    folder = _ROOT / (name if part == "all" else f"{name}-{part}")
    folder.mkdir(parents=True, exist_ok=True)
    # The licences are written last, so that an interrupted conversion is never measured.
    (folder / _LICENCES).unlink(missing_ok=True)
    for file_name, rows in converted.items():
        _write(folder / file_name, _select(data_set, rows, part))
    (folder / _LICENCES).write_text("\n".join(notices) + "\n")


def _select(data_set: DataSet, rows: list[Row], part: str) -> list[Row]:
    if part == "all" or data_set.is_development is None:
        return rows
    wants_development = part == "development"
    return [row for row in rows if data_set.is_development(row) == wants_development]


def _write(path: Path, rows: list[Row]) -> None:
    lines = msgspec.json.Encoder().encode_lines(rows)
    path.write_bytes(gzip.compress(lines, mtime=0) if path.suffix == ".gz" else lines)
    click.echo(f"{path}: {len(rows):,} rows", err=True)
