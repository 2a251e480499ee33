"""`python -m benchmarks faults agents`: a small real agent under increasingly strict checks.

An exact oracle decides whether each final output is correct.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec

from agentraft_ray.errors import AgentRaftError, InvalidConfig
from benchmarks.agents.answers import Served
from benchmarks.agents.scenarios import SCENARIOS
from benchmarks.agents.trials import (
    LAYERS,
    Layer,
    Stage,
    TrialOutcome,
    close_agent,
    launched,
    play,
    refused_in,
    runner,
)
from benchmarks.faults.scenario import Outcome, check_count
from benchmarks.terminal import heading, progress_on, share, table, wilson

__all__ = ["main"]

_TRIALS, _QUICK_TRIALS = 96, 12
_RETRIES, _MAX_RETRIES = 2, 7  # Each request has eight recorded answers.
_DIFFERS, _NOT_MEASURED, _STOPPED = 1, 2, 130
_WORKERS = 2
_ABOUT = (
    "Run three scenarios with a real agent instead of a simulated one. Real verifiers\ncheck each "
    "answer, rejected steps are retried, and an exact oracle scores the final\noutput. Every "
    "verification layer gets the same cases and first answers.\n\nBy default, 2,400 recorded "
    "answers of a 135M-parameter model are replayed. With --url,\nany model on an "
    "OpenAI-compatible server answers new requests. Its answers are cached\nin the --bank file, "
    "so an interrupted benchmark can resume.\n"
)
_EXAMPLES = """\
examples:
  python -m benchmarks faults agents                    recorded answers, seconds
  python -m benchmarks faults agents --cluster          also through a live cluster
  python -m benchmarks faults agents --url http://127.0.0.1:8000/v1 --model NAME \\
      --bank mine.jsonl
"""


def main(arguments: Sequence[str]) -> int:
    """Run the benchmark and return its exit code.

    The code is 1 if the cluster's results differ from the in-process results, and 2 if a
    requirement is missing.
    """
    options = _parser().parse_args(arguments)
    try:
        _check(options)
        return _run(options)
    except (AgentRaftError, OSError) as problem:
        print(f"benchmarks: {problem}", file=sys.stderr)
        return _NOT_MEASURED
    except KeyboardInterrupt:
        print("\nbenchmarks: stopped", file=sys.stderr)
        return _STOPPED


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        "python -m benchmarks faults agents",
        description=_ABOUT,
        epilog=_EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "--scenario",
        action="append",
        choices=SCENARIOS,
        help="run only this scenario (repeatable)",
    )
    parser.add_argument(
        "--layer",
        action="append",
        choices=LAYERS,
        help="run only this verification layer (repeatable)",
    )
    parser.add_argument(
        "--trials",
        type=int,
        default=_TRIALS,
        help=f"trials per scenario and layer (default {_TRIALS})",
    )
    parser.add_argument("--quick", action="store_true", help=f"run only {_QUICK_TRIALS} trials")
    parser.add_argument(
        "--retries", type=int, default=_RETRIES, help=f"retries per step (default {_RETRIES})"
    )
    parser.add_argument("--seed", type=int, default=0, help="random seed for the cases (default 0)")
    parser.add_argument(
        "--cluster",
        action="store_true",
        help="also run all trials on a cluster, and check that the results match",
    )
    parser.add_argument(
        "--url",
        help="URL of an OpenAI-compatible server; the key is read from OPENAI_API_KEY",
    )
    parser.add_argument(
        "--model", default="smollm2-135m", help="name of the model at --url (default smollm2-135m)"
    )
    parser.add_argument(
        "--api",
        choices=("completions", "chat"),
        default="completions",
        help="API to call (default completions)",
    )
    parser.add_argument(
        "--temperature", type=float, default=0.7, help="sampling temperature (default 0.7)"
    )
    parser.add_argument("--bank", type=Path, help="JSONL file that caches the agent's answers")
    parser.add_argument("--json", type=Path, help="write the results to this file")
    return parser


def _check(options: argparse.Namespace) -> None:
    check_count("--trials", options.trials, 1, 1_000_000)
    check_count("--retries", options.retries, 0, _MAX_RETRIES)
    if options.url and (options.bank is None or options.bank.suffix == ".gz"):
        raise InvalidConfig(
            "--url requires an uncompressed file to cache the agent's answers. Pass --bank "
            "FILE.jsonl."
        )


def _run(options: argparse.Namespace) -> int:
    trials = _QUICK_TRIALS if options.quick else options.trials
    served = (
        Served(options.url, options.model, options.api, options.temperature, options.bank.resolve())
        if options.url
        else None
    )
    stages = [Stage(name, options.seed, served) for name in options.scenario or SCENARIOS]
    names = [name for name in LAYERS if name in (options.layer or LAYERS)]
    in_process, layers = asyncio.run(_in_process(stages, names, trials, options))
    live: dict[tuple[str, str], list[TrialOutcome]] = {}
    if options.cluster:
        with tempfile.TemporaryDirectory(prefix="agents-", ignore_cleanup_errors=True) as directory:
            live = _on_cluster(directory, layers, trials, options.retries)
    differing = {
        key: sum(trial != other for trial, other in zip(ended, in_process[key], strict=True))
        for key, ended in live.items()
    }
    _print(stages, in_process, layers, trials, differing)
    if options.json:
        options.json.write_bytes(_json(stages, in_process, differing, options))
        print(f"results: {options.json}")
    return _DIFFERS if any(differing.values()) else 0


def _on_cluster(
    directory: str, layers: Sequence[tuple[Stage, Layer]], trials: int, retries: int
) -> dict[tuple[str, str], list[TrialOutcome]]:
    found: dict[tuple[str, str], list[TrialOutcome]] = {}
    # Only one process may write to the answer cache.
    workers = 1 if any(stage.served for stage, _ in layers) else _WORKERS
    with launched(directory, workers=workers) as cluster:
        for stage, layer in layers:
            with progress_on(f"{stage.name}, {layer.name}, on the cluster") as progress:
                run = runner(stage, layer, retries, cluster)
                found[stage.name, layer.name] = asyncio.run(
                    play(run, stage, layer.name, trials, progress)
                )
    return found


async def _in_process(
    stages: Sequence[Stage], names: Sequence[str], trials: int, options: argparse.Namespace
) -> tuple[dict[tuple[str, str], list[TrialOutcome]], list[tuple[Stage, Layer]]]:
    """Run every scenario under every layer in this process. Return the results and the layers."""
    found: dict[tuple[str, str], list[TrialOutcome]] = {}
    layers: list[tuple[Stage, Layer]] = []
    for stage in stages:
        for name in names:
            layer = Layer(name, await refused_in(stage) if name == "gate" else ())
            layers += [] if name == "none" else [(stage, layer)]
            with progress_on(f"{stage.name}, {name}") as progress:
                found[stage.name, name] = await play(
                    runner(stage, layer, options.retries), stage, name, trials, progress
                )
    await close_agent(stages[0].served)
    return found, layers


def _shares(trials: Sequence[TrialOutcome]) -> dict[str, Any]:
    return {
        outcome.value: wilson(sum(trial.outcome is outcome for trial in trials), len(trials))
        for outcome in Outcome
    }


def _print(
    stages: Sequence[Stage],
    in_process: dict[tuple[str, str], list[TrialOutcome]],
    layers: Sequence[tuple[Stage, Layer]],
    trials: int,
    differing: dict[tuple[str, str], int],
) -> None:
    print(f"agent: {stages[0].generator}\n{trials:,} trials of each scenario under each layer")
    print(
        "right = the correct output was delivered; wrong = another output was delivered;\nstopped "
        "= nothing was delivered"
    )
    for stage in stages:
        rows = [
            (LAYERS[name], *(share(value) for value in _shares(ended).values()))
            for (where, name), ended in in_process.items()
            if where == stage.name
        ]
        print(
            f"{heading(stage.scenario.title)}\n"
            f"{table(('', 'right', 'wrong', 'stopped'), rows, (15, 18, 18, 18))}"
        )
        refused = [layer.refused for where, layer in layers if where is stage and layer.refused]
        if refused:
            print(f"the gate sends to human review: {', '.join(refused[0])}")
    for (where, name), count in differing.items():
        how = f"{count} TRIALS ENDED DIFFERENTLY" if count else "every trial ended the same"
        print(f"on the cluster, {where}, {LAYERS[name]}: {how}")


def _json(
    stages: Sequence[Stage],
    in_process: dict[tuple[str, str], list[TrialOutcome]],
    differing: dict[tuple[str, str], int],
    options: argparse.Namespace,
) -> bytes:
    def metrics(key: tuple[str, str], trials: Sequence[TrialOutcome]) -> dict[str, Any]:
        sums = {
            "parked": sum(trial.is_parked for trial in trials),
            "steps": sum(trial.steps for trial in trials),
        }
        return {
            **_shares(trials),
            **sums,
            "attempts": sum(trial.attempts for trial in trials),
            "differing": differing.get(key),
        }

    document = {
        "program": "python -m benchmarks faults agents",
        "version": 1,
        "agent": stages[0].generator,
        "settings": {"retries": options.retries, "seed": options.seed},
        "scenarios": {
            stage.name: {
                name: metrics((where, name), ended)
                for (where, name), ended in in_process.items()
                if where == stage.name
            }
            for stage in stages
        },
    }
    return msgspec.json.format(msgspec.json.encode(document), indent=2) + b"\n"
