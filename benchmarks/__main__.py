"""The command line of the benchmarks. Only the selected benchmark is imported."""

from __future__ import annotations

import importlib
import os
import sys
from collections.abc import Sequence

from agentraft_ray._util.extras import require_extra
from agentraft_ray.errors import MissingExtra

PROGRAMS = {
    "faults": "How much does AgentRaft help if models err? (default)",
    "detection": "What does it cost to test a fault in a recorded run?",
    "concurrency": "How many steps can be in progress at the same time?",
    "commands": "How soon does an approval or a cancellation take effect?",
    "million": "Does a run of a million dependent steps end without an error?",
    "chaos": "Do the guarantees hold while processes are killed?",
    "performance": "What does a step cost in AgentRaft and in other systems?",
    "long-agent": "Does the cost of a turn stay constant as an agent runs longer?",
    "history": "What do finished runs cost, and does the archive keep them?",
    "idle": "How much CPU does an idle cluster use?",
    "batch": "Does a batch run in constant memory, and as fast as Ray Data?",
    "rate-limits": "Does a rate limit hold across workers, and is it used in full?",
    "soak": "Does any process keep growing under a steady load?",
    "verifiers": "How accurate and how fast are the verifiers?",
    "actions": "Which failed runs and wrong writes of real agents are caught?",
}

_EXTRAS = {
    "faults": ("bench",),
    "detection": ("cluster", "grounding"),
    "chaos": ("cluster",),
    "history": ("archive",),
    "idle": ("bench", "cluster"),
    "batch": ("cluster",),
    "rate-limits": ("cluster", "openai"),
    "soak": ("bench", "cluster"),
    "verifiers": ("bench", "grounding"),
    "actions": ("grounding",),
}

DEFAULT = "faults"
USAGE_ERROR = 2
INTERRUPTED = 130
_USAGE = """\
usage: python -m benchmarks [PROGRAM] [options]

programs (each has --help, and --quick for a first look):
{programs}

examples:
  python -m benchmarks --quick
  python -m benchmarks --live --provider openai --model NAME
  python -m benchmarks performance --against ../before
  python -m benchmarks chaos --plan kill9"""


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmark named by the first argument, and return its exit code.

    If the first argument is an option, run the `DEFAULT` benchmark.
    """
    args = list(sys.argv[1:] if arguments is None else arguments)
    if args and args[0] in {"-h", "--help"}:
        print(_usage())
        return 0
    name, *rest = args if args and not args[0].startswith("-") else [DEFAULT, *args]
    if name not in PROGRAMS:
        print(f"benchmarks: unknown program {name!r}\n\n{_usage()}", file=sys.stderr)
        return USAGE_ERROR
    try:
        require_extra(f"python -m benchmarks {name}", *_EXTRAS.get(name, ()))
        return int(
            importlib.import_module(f"benchmarks.{name.replace('-', '_')}.command").main(rest)
        )
    except MissingExtra as error:
        print(f"benchmarks: {error}", file=sys.stderr)
        return USAGE_ERROR
    except KeyboardInterrupt:
        print("\nbenchmarks: stopped", file=sys.stderr)
        return INTERRUPTED
    except BrokenPipeError:  # The reader closed the pipe, as `head` does.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 1


def _usage() -> str:
    return _USAGE.format(
        programs="\n".join(f"  {name:<13}{question}" for name, question in PROGRAMS.items())
    )


if __name__ == "__main__":
    sys.exit(main())
