"""Interleaved measurements of two versions of this repository.

Other load on the machine affects both versions alike, so the ratio within each pair of measurements is the reliable result. Each version
runs its own copy of the measuring module, so the library's API may differ between them. Only the JSON of requests and results must agree.
"""

from __future__ import annotations

import asyncio
import os
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple, TypeVar

import msgspec

__all__ = ["Checkout", "Comparison", "compared", "comparison_lines", "pairs_by_turns", "serve_turns"]

_ROOT = Path(__file__).resolve().parents[1]
_PACKAGE = "agentraft_ray"
_READY = "ready"
_END_S_MAX = 60.0

T = TypeVar("T")


class Checkout(NamedTuple):
    """A version of this repository: the directory that holds it, and its name in reports."""

    path: Path
    name: str

    @classmethod
    @contextmanager
    def opened(cls, version: str | Path = _ROOT) -> Iterator[Checkout]:
        """Open a checkout, or extract a commit of this repository into a temporary directory.

        Raises:
            FileNotFoundError: `version` is neither the root of a checkout nor a commit.
        """
        root = Path(version).resolve()
        if (root / _PACKAGE / "__init__.py").is_file() and (root / "benchmarks").is_dir():
            commit = _git(root, "describe", "--always", "--dirty").decode().strip()
            yield cls(root, f"{root} ({commit or 'no commit'})")
            return
        archive = _git(_ROOT, "archive", "--end-of-options", str(version))
        if not archive:
            raise FileNotFoundError(f"--against must be the root of a checkout or a commit of this repository, got {str(version)!r}.")
        with tempfile.TemporaryDirectory(prefix="checkout-") as directory:
            subprocess.run(["/usr/bin/env", "tar", "-x", "-C", directory], input=archive, check=True)  # noqa: S603 - no shell
            yield cls(Path(directory), f"commit {version}")


def _git(root: Path, *arguments: str) -> bytes:
    """Return the output of a git command, or b"" if it fails."""
    done = subprocess.run(["/usr/bin/env", "git", "-C", str(root), *arguments], capture_output=True, check=False)  # noqa: S603 - no shell
    return b"" if done.returncode else done.stdout


class Comparison(msgspec.Struct, frozen=True):
    """One figure of both: their medians, and the median, the lowest and the highest ratio of the pairs."""

    load: str
    figure: str
    here: float
    there: float
    ratio: float
    low: float
    high: float


def pairs_by_turns(
    checkouts: tuple[Checkout, Checkout], module: str | Path, request: msgspec.Struct, answer: type[T], repetitions: int
) -> list[tuple[T, T]]:
    """Start `module` once in each checkout, and let them measure alternately; which one begins changes from pair to pair.

    The module takes `request` as JSON in its only argument and answers as `serve_turns` does. Raises RuntimeError when one ends early.
    Pass the path of a file to run that same file against both versions, including one that does not contain it.
    """
    with ExitStack() as stack:
        sides = []
        for checkout in checkouts:  # two Ray sessions that start concurrently can time out on a small machine
            sides.append(stack.enter_context(_side(checkout, module, request)))
            _line(sides[-1])
        pairs = []
        for number in range(repetitions):
            found = {}
            for index in (0, 1) if number % 2 else (1, 0):
                found[index] = msgspec.json.decode(_asked(sides[index]), type=answer)
            pairs.append((found[0], found[1]))
        return pairs


async def serve_turns(measure: Callable[[], Awaitable[msgspec.Struct]]) -> None:
    """The measuring side, when it is warm: one measurement and one line of JSON for every line that comes in."""
    print(_READY, flush=True)
    while await asyncio.to_thread(sys.stdin.readline):
        print(msgspec.json.encode(await measure()).decode(), flush=True)


def compared(load: str, name: str, pairs: Sequence[tuple[T, T]], figure: Callable[[T], float]) -> Comparison:
    """One figure of all pairs."""
    found = [(figure(here), figure(there)) for here, there in pairs]
    ratios = [here / there for here, there in found]
    here, there = (statistics.median(side) for side in zip(*found, strict=True))
    return Comparison(load, name, here, there, statistics.median(ratios), min(ratios), max(ratios))


def comparison_lines(here: Checkout, there: Checkout, found: Sequence[Comparison]) -> Iterator[str]:
    """A table of 80 columns."""
    yield f"A = {here.name}"
    yield f"B = {there.name}"
    yield f"{'medians of the repetitions':<39} {'A':>9} {'B':>9} {'A / B':>6} {'of the pairs':>13}"
    for one in found:
        what = f"{one.load:<24} {one.figure}"
        yield f"{what:<39} {one.here:>9,.0f} {one.there:>9,.0f} {one.ratio:>6.2f} {f'{one.low:.2f} to {one.high:.2f}':>13}"


@contextmanager
def _side(checkout: Checkout, module: str | Path, request: msgspec.Struct) -> Iterator[subprocess.Popen[str]]:
    command = [sys.executable, *(["-m", module] if isinstance(module, str) else [str(module)]), msgspec.json.encode(request).decode()]
    environment = {**os.environ, "PYTHONPATH": str(checkout.path)}
    with subprocess.Popen(  # noqa: S603 - our own arguments, no shell
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment, cwd=checkout.path
    ) as process:
        try:
            yield process
        finally:
            assert process.stdin is not None
            process.stdin.close()  # it ends by itself when nothing more can come
            try:
                process.wait(_END_S_MAX)
            except subprocess.TimeoutExpired:
                process.kill()


def _asked(side: subprocess.Popen[str]) -> str:
    assert side.stdin is not None
    side.stdin.write("\n")
    side.stdin.flush()
    return _line(side)


def _line(side: subprocess.Popen[str]) -> str:
    assert side.stdout is not None
    line = side.stdout.readline()
    if not line:
        raise RuntimeError(f"a measuring process ended with status {side.wait()}; its own words are above")
    return line
