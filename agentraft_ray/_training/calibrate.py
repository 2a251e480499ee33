"""``agentraft verifier calibrate``: measures a verifier, and sets a threshold per step."""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
from pathlib import Path

from agentraft_ray._training.cases import logged_cases
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.verifier.calibration import (
    CalibratedVerifier,
    Calibration,
    LabelledCase,
    read_cases,
)
from agentraft_ray.verifier.calibration._measurement import verifier_at

__all__ = ["add_arguments"]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments to a parser that already has the store's options."""
    add = parser.add_argument
    add(
        "cases",
        type=Path,
        nargs="*",
        help="files of labelled cases (default: the approved and denied outputs in the store)",
    )
    add(
        "--verifier",
        required=True,
        metavar="MODULE:NAME",
        help="the verifier, or a function that returns it",
    )
    add(
        "--max-false-alarm-rate",
        type=float,
        metavar="RATE",
        help="the fraction of correct outputs that may be stopped (default: only measure)",
    )
    add("--out", type=Path, metavar="FILE", help="write the calibration to this file")
    add("--pipeline", metavar="NAME", help="use only the cases of this pipeline")
    add(
        "--trust-verifiers",
        action="store_true",
        help="also use outputs that no human has labelled; this voids the guarantee",
    )
    add("--concurrency", type=int, default=8, help="number of concurrent verdicts (default 8)")
    add(
        "--deadline-s",
        type=float,
        default=120.0,
        help="timeout of one verdict, in seconds (default 120)",
    )
    parser.set_defaults(run_command=_calibrate)


def _calibrate(options: argparse.Namespace) -> None:
    # Check the path before paying for any verdict.
    if options.out and (options.out.is_dir() or not os.access(options.out.parent, os.W_OK)):
        raise InvalidConfig(f"--out must be a file in a writable directory, got {options.out}.")
    # Console scripts do not have the working directory on sys.path.
    sys.path.insert(0, str(Path.cwd()))
    verifier = verifier_at(options.verifier)
    if isinstance(verifier, CalibratedVerifier) and options.max_false_alarm_rate is not None:
        verifier = verifier.verifier
    measuring = Calibration.measure(
        verifier,
        _cases(options),
        max_false_alarm_rate=options.max_false_alarm_rate,
        max_concurrency=options.concurrency,
        deadline_s=options.deadline_s,
        progress=_show_progress if sys.stderr.isatty() else None,
    )
    calibration = asyncio.run(measuring)
    print(calibration.report())
    if options.out:
        calibration.save(options.out)
        print(f"Use it with CalibratedVerifier(verifier, {str(options.out)!r}).")


def _cases(options: argparse.Namespace) -> list[LabelledCase]:
    if options.cases and (options.runs or options.store or options.directory):
        raise InvalidConfig(
            "calibrate reads either files of cases or a store, got both. Remove --runs, --store "
            "and --directory."
        )
    cases = (
        [case for file in options.cases for case in read_cases(file)]
        if options.cases
        else asyncio.run(logged_cases(options))
    )
    cases = [case for case in cases if options.pipeline in (None, case.pipeline)]
    trusted = [case for case in cases if options.trust_verifiers or case.is_reviewed]
    if len(trusted) < len(cases):
        print(
            f"Left out {len(cases) - len(trusted)} outputs that no human has labelled. "
            "--trust-verifiers includes them."
        )
    return trusted


def _show_progress(finished: int, total: int) -> None:
    print(f"\r{finished}/{total}", end="\n" * (finished == total), file=sys.stderr, flush=True)
