"""`python -m benchmarks verifiers`: how well are outputs judged, and how fast?"""

from __future__ import annotations

import argparse
import asyncio
import importlib.util
import subprocess
import sys
from collections.abc import Iterable, Iterator, Sequence

from agentraft_ray import RulesVerifier, Verifier
from agentraft_ray.errors import AgentRaftError
from agentraft_ray.verifier import EntailmentVerifier, GroundingVerifier
from agentraft_ray.verifier.calibration._measurement import verifier_at
from agentraft_ray.verifier.entailment import missing_packages
from benchmarks.environments import ROOT, VLLM, python_of
from benchmarks.figures_file import write_figures
from benchmarks.terminal import heading, table
from benchmarks.verifiers.hosted import model_server, package_alone, verifier_of
from benchmarks.verifiers.load import Load, load_of
from benchmarks.verifiers.quality import Judged, judged, table_of, table_of_twins, values, words

__all__ = ["main", "text_of"]

_PROVIDERS = ("openai", "anthropic", "bedrock", "gemini")
_IN_FLIGHT = (1, 16, 256)
_PAIRS, _QUICK_PAIRS = (40, 120), (4, 4)  # with a wrong value; with a wrong statement: those that no judge was made with
_FLOOR = "openai's package alone"


def main(arguments: Sequence[str] | None = None) -> int:
    """The program; 0 when it could measure, 1 when something failed, 2 when vLLM is not there."""
    said = list(sys.argv[2:] if arguments is None else arguments)
    options = _parser().parse_args(said)
    seconds = 0.5 if options.quick else options.seconds
    figures: Sequence[object]
    try:
        if options.served:
            if importlib.util.find_spec("vllm") is None:
                return _in_its_environment(said)
            from benchmarks.verifiers.served import served_loads  # noqa: PLC0415 - needs vLLM

            figures = loads = list(_told(served_loads(options.model, options.in_flight, seconds)))
            print(text_of("A model of your own, served by vLLM", "The bare engine gets all texts at once.", loads))
        elif options.hosted:
            figures = loads = asyncio.run(_hosted(options.providers, options.in_flight, seconds))
            what = "The model answers at once: all of this is the provider's package, and what the verifier adds to it."
            print(text_of("Models behind a provider's API", what, loads))
        else:
            figures = _judges([verifier_at(path) for path in options.verifier], *(_QUICK_PAIRS if options.quick else _PAIRS))
    except (AgentRaftError, RuntimeError) as error:
        print(f"benchmarks: {error}", file=sys.stderr)
        return 1
    write_figures(figures, options.json)
    return 0


def _judges(others: Sequence[Verifier], values_max: int, words_max: int) -> list[Judged]:
    """The judges that need no account, and those that were named, all on the same outputs."""
    of_values, of_words = values(values_max), words(words_max)
    judges = [RulesVerifier(), GroundingVerifier(), *([] if missing_packages() else [EntailmentVerifier()]), *others]
    found = []
    for judge in judges:
        print(f"{judge.name} ...", file=sys.stderr, flush=True)
        found.append(judged(judge, of_values, of_words))
    what = (
        "So many outputs are not passed: with a wrong value, with right values and a wrong statement (words), and right ones (alarms). "
        "AUROC of both kinds, ms of a verdict. Last: runs of ten steps that ship an error, where a tenth of all outputs is wrong, "
        "half of them in either way, and what is caught is made anew."
    )
    print(heading("What judges catch", what))
    print(table_of(found))
    print(heading("Wrong statements alone", "No judge was made with these documents. In brackets: 95% intervals."))
    print(table_of_twins(found))
    return found


async def _hosted(providers: Sequence[str], in_flight: Sequence[int], seconds: float) -> list[Load]:
    loads = []
    with model_server() as address:
        async with package_alone(address) as verdict:
            loads += [await load_of(_FLOOR, verdict, count, seconds) for count in in_flight]
        for provider in providers:
            verdict = verifier_of(provider, address)
            loads += [await load_of(f"{provider}, verified", verdict, count, seconds) for count in in_flight]
    return loads


def _told(loads: Iterable[Load]) -> Iterator[Load]:
    for load in loads:
        print(f"{load.way}, {load.in_flight} in flight: {load.per_s:,.1f} verdicts/s", file=sys.stderr, flush=True)
        yield load


def text_of(title: str, what: str, loads: Sequence[Load]) -> str:
    """The table for people."""
    rows = []
    for load in loads:
        times = [f"{ms:,.{int(ms < 100)}f} ms" if ms else "-" for ms in (load.p50_ms, load.p99_ms)]
        rows.append((load.way, f"{load.in_flight:,}", f"{load.per_s:,.1f}", *times, f"{load.cpu_us:,.0f} us" if load.cpu_us else "-"))
    return f"{heading(title, what)}\n{table(('', 'in flight', 'verdicts/s', 'p50', 'p99', 'CPU'), rows)}"


def _in_its_environment(words: Sequence[str]) -> int:
    """Run again where vLLM is."""
    python = python_of(VLLM.place)
    if not python.exists():
        print("vLLM is not installed here: `make vllm-env` makes an environment, in which this then runs", file=sys.stderr)
        return 2
    return subprocess.run([str(python), "-m", "benchmarks", "verifiers", *words], cwd=ROOT, check=False).returncode  # noqa: S603


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks verifiers",
        description="How well and how fast are outputs judged? By default: what each judge catches and costs, all on the same documents.",
    )
    parser.add_argument("--quick", action="store_true", help="a few documents, one split, half a second of each load")
    parser.add_argument("--in-flight", nargs="+", type=int, default=_IN_FLIGHT, metavar="N", help="verdicts at a time (default 1 16 256)")
    parser.add_argument("--seconds", type=float, default=3.0, help="of each load (default 3)")
    parser.add_argument(
        "--providers", nargs="+", choices=_PROVIDERS, default=_PROVIDERS, metavar="NAME", help=f"some of: {', '.join(_PROVIDERS)}"
    )
    parser.add_argument("--verifier", action="append", default=[], metavar="MODULE:NAME", help="another judge for the table")
    parser.add_argument("--hosted", action="store_true", help="what `LLMVerifier` adds to a provider's package, against a local server")
    parser.add_argument("--served", action="store_true", help="the speed of a model of your own; needs vLLM")
    parser.add_argument("--model", help="its directory (default: what AGENTRAFT_VERIFIER_MODEL names)")
    parser.add_argument("--json", metavar="FILE", help="write the figures there instead of printing them on the last line")
    return parser
