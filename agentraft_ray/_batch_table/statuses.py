"""The statuses that a batch stores for itself and for its rows."""

from typing import Literal, get_args

Bottleneck = Literal[
    "ramp_up",
    "overload",
    "latency",
    "max_concurrency",
    "effects",
    "input",
    "canary",
    "budget",
    "resources",
    "provider_jobs",
    "outage",
]
"""The reason why a batch does not run more rows at once. See `BatchStatus.bottleneck`."""

RowStatus = Literal["pending", "running", "waiting", "succeeded", "failed", "cancelled"]
PauseKind = Literal["budget", "failure_rate", "canary", "disputed_field", "blocked", "manual"]

RowOutcome = Literal[
    "passed_at_once",
    "agreed_by_vote",
    "passed_on_retry",
    "corrected",
    "accepted_by_human",
    "unmeasured",
    "waiting_for_review",
    "failed",
    "failed_after_effect",
    "cancelled",
    "cancelled_after_effect",
    "unfinished",
]
"""The result of verification for a row's latest run. See docs/reference/batch-rules.md."""

ROW_STATUSES: tuple[RowStatus, ...] = get_args(RowStatus)
ROW_OUTCOMES: tuple[RowOutcome, ...] = get_args(RowOutcome)
