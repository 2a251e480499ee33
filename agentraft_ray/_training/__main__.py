"""``agentraft verifier``: find outputs that were judged wrongly, label them, and train a judge on
the labels.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable
from pathlib import Path

from agentraft_ray._training import calibrate, train
from agentraft_ray._training.cases import label_case, replay, review, show_cases, write_logged_cases
from agentraft_ray._training.guard_replay import replay_chats
from agentraft_ray.errors import AgentRaftError, InvalidConfig
from agentraft_ray.verifier._prompt import LABELS

__all__ = ["main"]

_ABOUT = """\
Find outputs that were judged wrongly, label them, and make a judge of the labels.

Examples:
  agentraft verifier logs --out cases.jsonl
  agentraft verifier label cases.jsonl invoice-5 letter HALLUCINATION
  agentraft verifier calibrate cases.jsonl --verifier app:verifier --max-false-alarm-rate 0.1 --out calibration.json
  agentraft verifier train cases.jsonl --out models/verifier
  agentraft verifier replay --chats chats.jsonl --guard app:guard
"""
_SETTINGS = (
    "Encrypted logs are read with the key of the settings (AGENTRAFT_ENCRYPTION_KEY); `agentraft "
    "config` shows them."
)


def main(words: list[str] | None = None) -> int:
    """Run one command; the exit status."""
    asked = _parser().parse_args(words)
    run: Callable[[argparse.Namespace], int | None] = asked.run_command
    try:
        return run(asked) or 0
    except (AgentRaftError, OSError) as problem:
        print(f"error: {problem}", file=sys.stderr)
        return 2 if isinstance(problem, InvalidConfig) else 1
    except KeyboardInterrupt:
        print("\nstopped", file=sys.stderr)
        return 130


def _parser() -> argparse.ArgumentParser:
    top = argparse.ArgumentParser(
        "agentraft verifier",
        description=_ABOUT,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    verbs = top.add_subparsers(dest="command", required=True, metavar="COMMAND")

    stored = argparse.ArgumentParser(add_help=False)
    stored.add_argument(
        "--store",
        help=(
            "the URL of the Redis or Valkey that holds the logs, or embedded (default: that of "
            "the settings)"
        ),
    )
    stored.add_argument(
        "--directory", type=Path, help="data directory of the embedded store (default .agentraft)"
    )
    stored.add_argument("--prefix", help="how the store's keys begin (default agentraft)")
    stored.add_argument(
        "--durability",
        help="what the store must promise: fsync, replicated(n), memory or trust-server",
    )
    stored.add_argument(
        "--runs", default="", help="ids of runs with commas (default: all finished ones)"
    )

    verb = verbs.add_parser(
        "logs",
        help="make labelled cases of what the logs of your runs know",
        parents=[stored],
        epilog=_SETTINGS,
    )
    verb.add_argument("--out", type=Path, required=True, help="the file of cases (JSONL) to write")
    verb.set_defaults(run_command=write_logged_cases)

    verb = verbs.add_parser(
        "replay",
        help="try another verifier on old runs, or a guard on chat logs",
        parents=[stored],
        epilog=_SETTINGS,
    )
    verb.add_argument(
        "--verifier", metavar="MODULE:NAME", help="the verifier, or a function that returns it"
    )
    verb.add_argument(
        "--guard",
        metavar="MODULE:NAME",
        help="the guard, or a function that returns it; requires --chats",
    )
    verb.add_argument(
        "--chats",
        type=Path,
        metavar="FILE",
        help="conversations in OpenAI's format, one per line (JSONL, or .gz)",
    )
    verb.add_argument("--json", action="store_true", help="print the result for --guard as JSON")
    verb.set_defaults(run_command=_replay)

    verb = verbs.add_parser("review", help="review outputs with doubtful verdicts, and label them")
    verb.add_argument("cases", type=Path, help="a file of cases (JSONL), as `logs` writes it")
    verb.add_argument(
        "--all", action="store_true", help="show all that no person has labelled, in doubt or not"
    )
    verb.set_defaults(run_command=review)

    verb = verbs.add_parser(
        "cases", help="list labelled cases, or those that a verifier sees otherwise"
    )
    verb.add_argument("cases", type=Path, help="a file of cases (JSONL), as `logs` writes it")
    verb.add_argument(
        "--verifier",
        metavar="MODULE:NAME",
        help="show only the cases about which it says something else than their label",
    )
    verb.set_defaults(run_command=show_cases)

    verb = verbs.add_parser(
        "label", help="label an output as right or wrong, whatever its log says"
    )
    verb.add_argument("cases", type=Path, help="the file of cases (JSONL) to change")
    verb.add_argument("run", help="the id of the run")
    verb.add_argument("step", help="the step that made the output")
    verb.add_argument(
        "label", help=f"NONE where the output is right, else what is wrong: {', '.join(LABELS[1:])}"
    )
    verb.add_argument(
        "--attempt", type=int, help="the attempt that made it (default: the last one)"
    )
    verb.set_defaults(run_command=label_case)

    verb = verbs.add_parser(
        "calibrate",
        help="measure a verifier, and set a threshold for each step",
        parents=[stored],
        epilog=_SETTINGS,
    )
    calibrate.add_arguments(verb)

    train.add_arguments(
        verbs.add_parser(
            "train", help="fine-tune a model for FaithfulnessVerifier on labelled outputs"
        )
    )
    return top


def _replay(options: argparse.Namespace) -> int:
    if options.guard and options.chats and not options.verifier:
        return replay_chats(options)
    if options.verifier and not (options.guard or options.chats or options.json):
        replay(options)
        return 0
    raise InvalidConfig(
        "replay requires either --verifier MODULE:NAME, or both --chats FILE and --guard "
        "MODULE:NAME."
    )


if __name__ == "__main__":
    sys.exit(main())
