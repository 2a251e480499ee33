"""Text that describes a batch, for terminals and notebooks."""

from __future__ import annotations

from agentraft_ray.batch._results import BatchStatus
from agentraft_ray.taxonomy import Cost

__all__ = ["cost_text", "progress_text"]

_BAR_CHARS = 12


def cost_text(cost: Cost) -> str:
    """Return the tokens and dollars of a cost.

    >>> [cost_text(cost) for cost in (Cost.of(1200, 0.0031), Cost.of(5, None), Cost.of(0, 12.5))]
    ['$0.0031, 1,200 tokens', '5 tokens, price unknown', '$12.50']
    """
    usd = f"${cost.usd_at_least:,.{2 if cost.usd_at_least >= 1 or not cost.usd_at_least else 4}f}"
    tokens = f"{cost.tokens:,} tokens"
    if cost.usd is None:
        return f"at least {usd}, {tokens}" if cost.usd_at_least else f"{tokens}, price unknown"
    return f"{usd}, {tokens}" if cost.tokens else usd


def progress_text(status: BatchStatus) -> str:
    """Return one line with a progress bar, the estimated time left and the cost, the most important first."""
    if status.total is None:
        parts = [f"{status.done:,} rows"]
    else:
        filled = _BAR_CHARS * status.done // status.total if status.total else _BAR_CHARS
        parts = [f"[{'#' * filled:-<{_BAR_CHARS}}] {status.done:,}/{status.total:,} rows"]
    if status.eta_s is not None:
        parts.append(f"ETA {_duration_text(status.eta_s)}")
    parts += [f"{number:,} {name}" for name in ("failed", "waiting") if (number := getattr(status, name))]
    parts.append(cost_text(status.cost))
    if status.state == "running":
        parts += [f"{status.running:,} running", f"{status.rows_per_s:,.1f} rows/s"]
    return ", ".join(parts)


def _duration_text(seconds: float) -> str:
    minutes, rest = divmod(round(seconds), 60)
    return f"{minutes // 60}h{minutes % 60:02}m" if minutes >= 60 else f"{minutes}m{rest:02}s" if minutes else f"{rest}s"
