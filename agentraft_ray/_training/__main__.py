"""The entry point and argument parser of ``agentraft verifier``."""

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
Label step outputs, and use the labels to measure, calibrate or train a verifier.

Examples:
  agentraft verifier logs --out cases.jsonl
  agentraft verifier label cases.jsonl invoice-5 letter HALLUCINATION
  agentraft verifier calibrate cases.jsonl --verifier app:verifier \\
      --max-false-alarm-rate 0.1 --out calibration.json
  agentraft verifier train cases.jsonl --out models/verifier
  agentraft verifier replay --chats chats.jsonl --guard app:guard
"""
_SETTINGS = (
    "Encrypted logs are read with the configured key (AGENTRAFT_ENCRYPTION_KEY). Run `agentraft "
    "config` to see the settings."
)


def main(argv: list[str] | None = None) -> int:
    """Run one subcommand, and return the exit status."""
    arguments = _parser().parse_args(argv)
    run: Callable[[argparse.Namespace], int | None] = arguments.run_command
    try:
        return run(arguments) or 0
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
    commands = top.add_subparsers(dest="command", required=True, metavar="COMMAND")

    stored = argparse.ArgumentParser(add_help=False)
    stored.add_argument(
        "--store",
        help=(
            "URL of the Redis or Valkey server that holds the logs, or 'embedded' (default: from "
            "the settings)"
        ),
    )
    stored.add_argument(
        "--directory", type=Path, help="data directory of the embedded store (default .agentraft)"
    )
    stored.add_argument("--prefix", help="prefix of the store's keys (default agentraft)")
    stored.add_argument(
        "--durability",
        help="durability that the store must provide: fsync, replicated(n), memory or trust-server",
    )
    stored.add_argument(
        "--runs", default="", help="comma-separated run IDs (default: all finished runs)"
    )

    command = commands.add_parser(
        "logs",
        help="export the outputs in run logs as labelled cases",
        parents=[stored],
        epilog=_SETTINGS,
    )
    command.add_argument(
        "--out", type=Path, required=True, help="the file of cases (JSONL) to write"
    )
    command.set_defaults(run_command=write_logged_cases)

    command = commands.add_parser(
        "replay",
        help="try another verifier on old runs, or a guard on chat logs",
        parents=[stored],
        epilog=_SETTINGS,
    )
    command.add_argument(
        "--verifier", metavar="MODULE:NAME", help="the verifier, or a function that returns it"
    )
    command.add_argument(
        "--guard",
        metavar="MODULE:NAME",
        help="the guard, or a function that returns it; requires --chats",
    )
    command.add_argument(
        "--chats",
        type=Path,
        metavar="FILE",
        help="conversations in OpenAI's format, one per line (JSONL, or .gz)",
    )
    command.add_argument("--json", action="store_true", help="print the result for --guard as JSON")
    command.set_defaults(run_command=_replay)

    command = commands.add_parser(
        "review", help="interactively label the outputs whose verdicts are doubtful"
    )
    command.add_argument("cases", type=Path, help="a file of cases (JSONL) written by `logs`")
    command.add_argument(
        "--all",
        action="store_true",
        help="review every case without a human label, not only the doubtful ones",
    )
    command.set_defaults(run_command=review)

    command = commands.add_parser(
        "cases", help="list labelled cases, or the cases on which a verifier disagrees"
    )
    command.add_argument("cases", type=Path, help="a file of cases (JSONL) written by `logs`")
    command.add_argument(
        "--verifier",
        metavar="MODULE:NAME",
        help="show only the cases on which this verifier disagrees with the label",
    )
    command.set_defaults(run_command=show_cases)

    command = commands.add_parser(
        "label", help="label an output as correct or wrong, overriding the verdict in its log"
    )
    command.add_argument("cases", type=Path, help="the file of cases (JSONL) to change")
    command.add_argument("run", help="the run ID")
    command.add_argument("step", help="the step that produced the output")
    command.add_argument(
        "label", help=f"NONE for a correct output, or else the error type: {', '.join(LABELS[1:])}"
    )
    command.add_argument(
        "--attempt",
        type=int,
        help="the attempt that produced the output (default: the last attempt)",
    )
    command.set_defaults(run_command=label_case)

    command = commands.add_parser(
        "calibrate",
        help="measure a verifier, and set a threshold for each step",
        parents=[stored],
        epilog=_SETTINGS,
    )
    calibrate.add_arguments(command)

    train.add_arguments(
        commands.add_parser(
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
