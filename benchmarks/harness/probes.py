"""Interleaved measurements of several systems or versions, each in a probe process of its own.

A probe always runs the benchmark code of this checkout; only the library differs.
"""

import asyncio
import multiprocessing
import os
import subprocess
import sys
import tempfile
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

import msgspec

from benchmarks.harness.rounds import in_rounds

_ROOT = Path(__file__).resolve().parents[2]
_PACKAGE = "agentraft_ray"
_REPLY = "reply: "  # libraries print to standard output too
_STOP_TIMEOUT_S = 60.0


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
        if (root / _PACKAGE / "__init__.py").is_file():
            commit = _git(root, "describe", "--always", "--dirty").decode().strip()
            yield cls(root, f"{root} ({commit or 'no commit'})")
            return
        archive = _git(_ROOT, "archive", "--end-of-options", str(version))
        if not archive:
            raise FileNotFoundError(
                "--against must be the root of a checkout or a commit of this repository, got "
                f"{str(version)!r}."
            )
        with tempfile.TemporaryDirectory(prefix="checkout-") as directory:
            subprocess.run(  # noqa: S603
                ["/usr/bin/env", "tar", "-x", "-C", directory], input=archive, check=True
            )
            yield cls(Path(directory), f"commit {version}")


def _git(root: Path, *arguments: str) -> bytes:
    """Return the output of a git command, or b"" if it fails."""
    done = subprocess.run(  # noqa: S603
        ["/usr/bin/env", "git", "-C", str(root), *arguments], capture_output=True, check=False
    )
    return b"" if done.returncode else done.stdout


class Probe:
    """A subprocess that takes measurements on request by calling `serve_measurements`.

    Attributes:
        description: The text that the process reported when it was ready.
    """

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process
        self.description = self._reply(str)

    @classmethod
    @contextmanager
    def started(cls, command: Sequence[str], checkout: Checkout) -> Iterator[Probe]:
        """Run `command` with the library of `checkout`, and wait until it is ready."""
        with tempfile.TemporaryDirectory(prefix="probe-") as directory:
            Path(directory, _PACKAGE).symlink_to(checkout.path / _PACKAGE)
            Path(directory, "benchmarks").symlink_to(_ROOT / "benchmarks")
            environment = {**os.environ, "PYTHONPATH": directory}
            with subprocess.Popen(  # noqa: S603 - our own arguments, no shell
                command,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
                env=environment,
                cwd=directory,
            ) as process:
                try:
                    yield cls(process)
                finally:
                    try:
                        # The probe exits when its input ends.
                        process.communicate(timeout=_STOP_TIMEOUT_S)
                    except subprocess.TimeoutExpired:
                        process.kill()

    def measure[T](self, request: msgspec.Struct, result: type[T]) -> T:
        """Request one measurement.

        Raises:
            RuntimeError: The process has exited.
        """
        print(msgspec.json.encode(request).decode(), file=self._process.stdin, flush=True)
        return self._reply(result)

    def _reply[T](self, result: type[T]) -> T:
        for line in self._process.stdout or ():
            if line.startswith(_REPLY):
                return msgspec.json.decode(line.removeprefix(_REPLY), type=result)
        raise RuntimeError(
            f"A probe exited with status {self._process.wait()}. See its output above."
        )


class ProbeProgram(NamedTuple):
    """A module that calls `serve_measurements`.

    Attributes:
        version: The checkout or commit whose library the module imports, or None for this checkout.
    """

    module: str
    arguments: Sequence[str] = ()
    version: str | None = None
    python: str = sys.executable


@contextmanager
def started_probes(programs: Mapping[str, ProbeProgram]) -> Iterator[dict[str, Probe]]:
    """Start the programs one after another, and yield their probes by name."""
    with ExitStack() as stack:
        checkouts = {
            version: stack.enter_context(Checkout.opened(version or _ROOT))
            for version in {program.version for program in programs.values()}
        }
        probes = {}
        for name, program in programs.items():
            checkout = checkouts[program.version]
            if len(checkouts) > 1:
                print(f"{name} = {checkout.name}", flush=True)
            command = [program.python, "-m", program.module, *program.arguments]
            probes[name] = stack.enter_context(Probe.started(command, checkout))
        yield probes


def in_new_process[T](measure: Callable[..., T], *arguments: object) -> T:
    """Take a single measurement in a new interpreter."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        return pool.submit(measure, *arguments).result()


def interleaved[T](
    probes: Mapping[str, Probe], request: msgspec.Struct, result: type[T], repetitions: int
) -> dict[str, list[T]]:
    """Let the probes measure one after another, and return the samples of each probe."""
    samples: dict[str, list[T]] = {name: [] for name in probes}
    for name in in_rounds(probes, repetitions):
        samples[name].append(probes[name].measure(request, result))
    return samples


async def serve_measurements[T](
    request: type[T], measure: Callable[[T], Awaitable[msgspec.Struct]], description: str = ""
) -> None:
    """Report that this process is ready, then answer each request on standard input."""
    print(_REPLY + msgspec.json.encode(description).decode(), flush=True)
    while line := await asyncio.to_thread(sys.stdin.readline):
        sample = await measure(msgspec.json.decode(line, type=request))
        print(_REPLY + msgspec.json.encode(sample).decode(), flush=True)
