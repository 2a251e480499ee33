"""``agentraft verifier calibrate``: measures a verifier, and sets a threshold per step."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from agentraft_ray._util.import_paths import add_project_to_path
from agentraft_ray._util.terminal import ProgressLine
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.verifier.calibration import (
    CalibratedVerifier,
    Calibration,
    LabelledCase,
)
from agentraft_ray.verifier.calibration._measurement import verifier_at


def calibrate(
    cases: Sequence[LabelledCase],
    *,
    reference: str,
    max_false_alarm_rate: float | None,
    out: Path | None,
    pipeline: str | None,
    trust_verifiers: bool,
    concurrency: int,
    deadline_s: float,
) -> None:
    """Measure the verifier at the import path `reference`, and print and save its calibration."""
    # Check the path before paying for any verdict.
    check_writable("--out", out)
    add_project_to_path()
    verifier = verifier_at(reference)
    if isinstance(verifier, CalibratedVerifier) and max_false_alarm_rate is not None:
        verifier = verifier.verifier
    measuring = Calibration.measure(
        verifier,
        _selected(cases, pipeline, trust_verifiers),
        max_false_alarm_rate=max_false_alarm_rate,
        max_concurrency=concurrency,
        deadline_s=deadline_s,
        progress=partial(_show_progress, ProgressLine()) if sys.stderr.isatty() else None,
    )
    calibration = asyncio.run(measuring)
    print(calibration.report())
    if out:
        calibration.save(out)
        print(f"Use it with CalibratedVerifier(verifier, {str(out)!r}).")


def check_writable(option: str, path: Path | None) -> None:
    """Raise InvalidConfig if an option names a file that cannot be written."""
    if path and (path.is_dir() or not os.access(path.parent, os.W_OK)):
        raise InvalidConfig(f"{option} must be a file in a writable directory, got {path}.")


def _selected(
    cases: Sequence[LabelledCase], pipeline: str | None, trust_verifiers: bool
) -> list[LabelledCase]:
    cases = [case for case in cases if pipeline in (None, case.pipeline)]
    # Edited and picked outputs are no sample of the outputs that the step returns.
    cases = [case for case in cases if case.origin != "log:corrected"]
    trusted = [case for case in cases if trust_verifiers or case.is_reviewed]
    if len(trusted) < len(cases):
        print(
            f"Left out {len(cases) - len(trusted)} outputs that no human has labelled. "
            "--trust-verifiers includes them."
        )
    return trusted


def _show_progress(line: ProgressLine, finished: int, total: int) -> None:
    show = line.end if finished == total else line.update
    show(f"{finished:,}/{total:,} cases", finished, total)
