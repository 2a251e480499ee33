"""The results of a benchmark, and the files that it leaves."""

import shutil
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec

from agentraft_ray.errors import InvalidConfig


class Results(NamedTuple):
    """The return value of a benchmark.

    Attributes:
        data: The entries of the results file.
        shortfalls: A description of each requirement that was not met.
    """

    data: Mapping[str, object]
    shortfalls: Sequence[str] = ()


def check_writable(path: Path) -> None:
    """Raise InvalidConfig if the results file is not writable."""
    existed = path.exists()
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("ab"):
            pass
        if not existed:
            path.unlink()
    except OSError as error:
        raise InvalidConfig(f"cannot write results to {path}: {error}") from None


def write_results(data: Mapping[str, object], path: Path) -> None:
    """Write the results file as JSON."""
    path.write_bytes(msgspec.json.format(msgspec.json.encode(data), indent=2) + b"\n")
    print(f"results: {path}")


def keep_data_on_failure(run: Callable[[Path], Results], parent: Path) -> Results:
    """Call `run` with a new directory, and delete the directory if all requirements were met."""
    directory = Path(tempfile.mkdtemp(prefix="bench-", dir=parent))
    results = run(directory)
    if results.shortfalls:
        print(f"the data was kept for inspection in {directory}", file=sys.stderr)
    else:
        shutil.rmtree(directory)
    return results
