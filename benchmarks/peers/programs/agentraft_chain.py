"""AgentRaft: a chain of trivial async steps on a local cluster with one coordinator, two workers and an fsynced log."""

from __future__ import annotations

import tempfile
from pathlib import Path

from benchmarks.peers.programs.closed_loop import Asked, answer, asked_on_the_command_line
from benchmarks.throughput.load import our_load


def _main(asked: Asked) -> None:
    with tempfile.TemporaryDirectory(prefix="ours-") as work, our_load(Path(work)) as load:
        samples = [load.repetition(asked.runs_at_a_time, asked.steps, seconds=asked.seconds) for _ in range(asked.repetitions)]
        answer([sample.steps_per_s for sample in samples], {name: str(value) for name, value in load.settings.items()})


if __name__ == "__main__":
    _main(asked_on_the_command_line())
