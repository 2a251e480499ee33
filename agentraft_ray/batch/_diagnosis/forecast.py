"""The forecast of a diagnosis's cost, from the tokens of the stored rows."""

from collections.abc import Sequence

from agentraft_ray._util.display import format_count, price_text
from agentraft_ray.batch._diagnosis.findings import FIRST_SPOT_CHECKS, QUIET_ROWS
from agentraft_ray.batch._diagnosis.stored_rows import RowSample
from agentraft_ray.batch._diagnosis.subjects import Subject
from agentraft_ray.taxonomy import CostView


def describe_forecast(
    subjects: Sequence[Subject], drawn: RowSample, *, judged: int, sample: int, has_target: bool
) -> str:
    """Return the forecast as sentences. `judged` is the number of steps that a judge reads."""
    least = most = added = 0.0
    for subject in subjects:
        _, second, strong = subject.prices
        rows = len(subject.rows)
        least += min(rows, QUIET_ROWS) * second + FIRST_SPOT_CHECKS * strong
        most += rows * (second + strong)
        added += subject.visits * (second + strong)
    text = (
        f"Forecast: probing {format_count(len(subjects), 'step')} on up to {len(drawn.rows)} rows "
        f"costs about {_usd_text(least)} if no step errs, and {_usd_text(most)} if all do."
    )
    if rows := min(sample, drawn.others):
        highest = rows * (drawn.usd + added) * (2 if has_target else 1)  # Reviews need another run.
        text += (
            f" Confirming a plan on {rows:,} other rows adds {_usd_text(rows * drawn.usd)} to "
            f"{_usd_text(highest)}."
        )
    if judged:
        verdicts = judged * min(len(drawn.rows), QUIET_ROWS)
        text += f" This omits the judge, which first gives {verdicts:,} verdicts."
    return text


def _usd_text(usd: float) -> str:
    return price_text(CostView(usd=usd))
