"""The `chains` command."""

import asyncio
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path

import click

from agentraft_ray import wrap
from agentraft_ray.testing.model_server import ModelServer
from benchmarks.chains.outcomes import Kind, Outcome, apply_rule, count_kinds, grade, plot_outcomes
from benchmarks.chains.replies import Replies, cached_replies
from benchmarks.chains.statements import (
    LENGTHS,
    TRAINING_LENGTH,
    Figure,
    Statement,
    amount,
    load,
    pipeline,
)
from benchmarks.datasets.command import default_folder
from benchmarks.harness import options
from benchmarks.harness.benchmark import benchmark
from benchmarks.harness.results import Results, check_writable
from benchmarks.harness.terminal import table
from examples.local_model import LARGE, SMALL

_MAX_RUNS = 32  # The runs share their event loop with the proxy, whose requests can time out.
_CANDIDATES = 8
_USUAL_POLICIES = ("unverified", "checks only", "resampling", "specific hint")
# The model of each attempt at a line.
_POLICIES = {
    "unverified": ["small"],
    "checks only": ["small"],
    "resampling": ["small", "resampled"],
    "specific hint": ["small", "small"],
    "escalation": ["small", "large"],
    "candidates": ["small"],
    "tuned, unverified": ["tuned"],
    "tuned, specific hint": ["tuned", "tuned"],
}


@benchmark(quick={"statements": 1}, is_timed=False)
@click.option(
    "--data", type=options.FOLDER, help="The folder of statements.jsonl (default: download it)."
)
@click.option(
    "--statements", type=options.COUNT, help="Use only this many statements of each length."
)
@click.option("--model", default=SMALL, help="A local model, provider:name or openai:name@URL.")
@click.option("--larger-model", help=f"Also measure escalation to this model, such as {LARGE}.")
@click.option("--tuned-model", help="Also measure vllm:FOLDER, the result of `chains fine-tune`.")
@click.option("--plot", type=Path, help="Plot the outcomes by length to this file.")
@click.option("--cache", type=Path, default="build/chains.jsonl", help="The file of past replies.")
@click.option(
    "--policy",
    "chosen",
    type=click.Choice([*_USUAL_POLICIES, "candidates"]),
    multiple=True,
    default=_USUAL_POLICIES,
    help="A policy to measure. Repeat it for several.",
)
@click.option("--lines", type=click.Choice([*LENGTHS]), help="Use only statements of this length.")
def main(
    *,
    data: Path | None,
    statements: int | None,
    model: str,
    larger_model: str | None,
    tuned_model: str | None,
    plot: Path | None,
    cache: Path,
    chosen: tuple[str, ...],
    lines: str | None,
) -> Results:
    """Count the right, silently wrong and stopped runs of a real model, by length of the chain.

    To measure your own tables, pass --data. A line of its statements.jsonl has the printed `lines`,
    the first figure of each as `answer`, and their printed `total`.
    """
    groups = load(data or default_folder("statements"), statements)
    groups = {lines: groups[lines]} if lines else groups
    if plot:
        check_writable(plot)
    policies = [*chosen, "escalation"] if larger_model else [*chosen]
    if tuned_model:
        policies += ["tuned, unverified", "tuned, specific hint"]
    everything = [statement for group in groups.values() for statement in group]
    unseen = [one for one in everything if len(one.lines) not in LENGTHS[TRAINING_LENGTH]]
    outcomes, calls = {}, {}
    with (
        cached_replies(model, larger_model or model, [Figure], cache, tuned_model) as replies,
        asyncio.Runner() as runner,
    ):
        for policy in policies:
            click.echo(f"measuring: {policy}", err=True)
            tested = unseen if "tuned" in _POLICIES[policy] else everything
            outcomes[policy], calls[policy] = runner.run(_measure(policy, tested, replies))
    outcomes["rule, unverified"] = [apply_rule(one, is_verified=False) for one in everything]
    outcomes["rule, checks only"] = [apply_rule(one, is_verified=True) for one in everything]
    runs = _report(outcomes)
    print(table(("policy", "calls"), [(name, str(calls[name].total())) for name in policies]))
    if plot:
        plot_outcomes(outcomes, plot)
    return Results({"models": [model, larger_model, tuned_model], "runs": runs, "calls": calls})


def _report(outcomes: Mapping[str, Sequence[Outcome]]) -> dict[str, dict[str, dict[Kind, int]]]:
    """Print the outcomes, and return their counts by policy and length."""
    runs: dict[str, dict[str, dict[Kind, int]]] = {policy: {} for policy in outcomes}
    rows = []
    for name, lengths in LENGTHS.items():
        for policy, found in outcomes.items():
            group = [outcome for outcome in found if outcome.lines in lengths]
            if not group:
                continue
            counts = runs[policy][name] = count_kinds(group)
            share = sum(one.right_lines for one in group) / sum(one.lines for one in group)
            # Only an unverified chain keeps its first reply to every line.
            at_first = f"{share:.1%}" if policy.endswith("unverified") else ""
            rows.append((policy, name, *map(str, counts.values()), at_first))
    header = ("policy", "lines", "right", "silently wrong", "stopped", "lines right at first")
    print(table(header, rows), end="\n\n")
    return runs


async def _measure(
    policy: str, statements: Sequence[Statement], replies: Replies
) -> tuple[list[Outcome], Counter[str]]:
    """Return a policy's outcomes, and its calls by model."""
    slots = asyncio.Semaphore(_MAX_RUNS)

    async def run(statement: Statement) -> Outcome:
        chain = pipeline(
            len(statement.lines),
            _POLICIES[policy],
            server.base_url("openai"),
            is_verified=not policy.endswith("unverified"),
            candidates=_CANDIDATES if policy == "candidates" else None,
        )
        async with slots, wrap(chain, store="memory", on_undecided="fail") as coordinator:
            result = await coordinator.run(statement.task())
        values = [
            amount(step.output.first_number) if step.status == "committed" else None
            for step in result.steps[: len(statement.lines)]
        ]
        return grade(statement, values, has_shipped=result.success)

    async with ModelServer(replies) as server:
        outcomes = await asyncio.gather(*map(run, statements))
    return outcomes, Counter(request.body["model"] for request in server.requests)
