"""The outcomes of statement chains, and their plot by length."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Literal, NamedTuple

from benchmarks.chains.statements import Statement, read_by_rule

Kind = Literal["right", "wrong", "stopped"]

_PLOTTED_LENGTHS = (range(4, 6), range(6, 8), range(8, 10), range(10, 13), range(13, 21))
# The unverified and the verified policy of each reader.
_READERS = {
    "base model": ("unverified", "specific hint"),
    "fine-tuned model": ("tuned, unverified", "tuned, specific hint"),
    "rule": ("rule, unverified", "rule, checks only"),
}


class Outcome(NamedTuple):
    """The result of one chain, with its number of lines and of rightly read lines."""

    kind: Kind
    lines: int
    right_lines: int


def grade(statement: Statement, values: Sequence[float | None], *, has_shipped: bool) -> Outcome:
    """Compare the values that a chain has read with the known answer."""
    lines = len(statement.lines)
    right_lines = sum(a == b for a, b in zip(values, statement.answer, strict=True))
    if not has_shipped:
        return Outcome("stopped", lines, right_lines)
    return Outcome("right" if right_lines == lines else "wrong", lines, right_lines)


def apply_rule(statement: Statement, *, is_verified: bool) -> Outcome:
    """Read a statement without a model. Like a chain, stop if a line gives no number."""
    values = [read_by_rule(line) for line in statement.lines]
    numbers = [value for value in values if value is not None]
    has_shipped = len(numbers) == len(values) and (not is_verified or statement.adds_up(numbers))
    return grade(statement, values, has_shipped=has_shipped)


def count_kinds(outcomes: Iterable[Outcome]) -> dict[Kind, int]:
    """Return the numbers of right, silently wrong and stopped chains."""
    counts = Counter(outcome.kind for outcome in outcomes)
    return {"right": counts["right"], "wrong": counts["wrong"], "stopped": counts["stopped"]}


def plot_outcomes(outcomes: Mapping[str, Sequence[Outcome]], file: Path) -> None:
    """Plot the shares of right and of silently wrong chains by length, for outcomes by policy."""
    from matplotlib.figure import Figure  # noqa: PLC0415 - optional

    figure = Figure(figsize=(9, 4), layout="constrained")
    left, right = figure.subplots(1, 2, sharey=True)
    panels: tuple[Kind, Kind] = ("right", "wrong")
    for axes, kind in zip((left, right), panels, strict=True):
        for color, (reader, policies) in enumerate(_READERS.items()):
            for policy, mode, style in zip(
                policies, ("unverified", "verified"), ("x--", "o-"), strict=True
            ):
                if shares := _compute_shares(outcomes.get(policy, ()), kind):
                    label = f"{reader}, {mode}" if kind == "right" else None
                    axes.plot([*shares], [*shares.values()], f"C{color}{style}", label=label)
        labels = [f"{lengths[0]} to {lengths[-1]}" for lengths in _PLOTTED_LENGTHS]
        axes.set_xticks(range(len(labels)), labels)
        axes.set(xlabel="lines in the statement", ylim=(-3, 103))
    left.set(title="Right", ylabel="share of the statements (%)")
    right.set(title="Silently wrong")
    figure.legend(loc="outside lower center", ncols=len(_READERS), frameon=False)
    figure.savefig(file, metadata={"Date": None} if file.suffix == ".svg" else None)


def _compute_shares(outcomes: Sequence[Outcome], kind: Kind) -> dict[int, float]:
    """Return the percentage of one kind of outcome, by the index of each range that has chains."""
    shares = {}
    for index, lengths in enumerate(_PLOTTED_LENGTHS):
        kinds = [outcome.kind for outcome in outcomes if outcome.lines in lengths]
        if kinds:
            shares[index] = 100 * kinds.count(kind) / len(kinds)
    return shares
