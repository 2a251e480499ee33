"""The settings of a batch, and their validation."""

import math
from collections.abc import Callable, Collection
from typing import Any

import msgspec

from agentraft_ray._batch_table.counters import NOTHING, Amount
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.limits import Budget


class BatchSettings(msgspec.Struct, frozen=True):
    """The stored arguments of `Coordinator.batch`.

    Attributes:
        tidies_files: Whether spaces and escapes are removed from the cells of files. A batch that
            has stored its rows with them keeps them, because its rows would otherwise change.
    """

    id_column: str | None = None
    goal: str | None = None
    budget_tokens: int | None = None
    budget_usd: float | None = None
    reserve: Amount = NOTHING
    max_concurrency: int | None = None
    max_failure_rate: float | None = None
    canary: int = 0
    answer_column: str | None = None
    columns: tuple[str, ...] | None = None
    provider_jobs: bool = False
    tidies_files: bool = False

    def reads(self, column: str) -> bool:
        """Return True if a column is selected, or holds the id, the known answer or the goal."""
        if self.columns is None or column in self.columns:
            return True
        is_goal = column == "goal" and self.goal is None
        return is_goal or column in (self.id_column, self.answer_column)


def _are_names(value: object) -> bool:
    if isinstance(value, str) or not isinstance(value, Collection):
        return False
    return len(value) > 0 and all(isinstance(name, str) for name in value)


def validate_settings(*, budget: Budget | None, **given: object) -> dict[str, Any]:
    """Validate batch settings, and return those that are not None as `BatchSettings` fields.

    Raises InvalidConfig if a setting is invalid.
    """
    rules: dict[str, tuple[str, Callable[[Any], bool]]] = {
        "id_column": ("a column name", lambda value: isinstance(value, str) and value != ""),
        "answer_column": ("a column name", lambda value: isinstance(value, str) and value != ""),
        "columns": ("a non-empty list of column names", _are_names),
        "goal": ("a string", lambda value: isinstance(value, str)),
        "max_concurrency": ("a positive integer", lambda value: type(value) is int and value > 0),
        "max_failure_rate": (
            "a number from 0 to 1",
            lambda value: isinstance(value, (int, float)) and 0 <= value <= 1,
        ),
        "canary": ("a non-negative integer", lambda value: type(value) is int and value >= 0),
        "provider_jobs": ("True or False", lambda value: type(value) is bool),
    }
    settings: dict[str, Any] = {name: value for name, value in given.items() if value is not None}
    for name, value in settings.items():
        requirement, is_valid = rules[name]
        if not is_valid(value):
            raise InvalidConfig(f"{name} must be {requirement}, got {value!r:.100}.")
    if "columns" in settings:
        settings["columns"] = tuple(sorted({*map(str, settings["columns"])}))
    if budget is None:
        return settings
    if not isinstance(budget, Budget) or budget.attempts is not None or budget.seconds is not None:
        raise InvalidConfig(
            f"The budget of a batch must be a Budget in tokens or usd, got {budget!r}. Limit each "
            "row with wrap(budget=)."
        )
    if not all(math.isfinite(limit or 0) for limit in (budget.tokens, budget.usd)):
        raise InvalidConfig(
            f"The budget of a batch must be finite, got {budget!r}. Use Budget() for no limit."
        )
    if budget.tokens is None and budget.usd is None and Amount.of(budget.reserve) != NOTHING:
        raise InvalidConfig(
            "A batch budget that sets reserve= must also set a limit in tokens or usd. Otherwise "
            "it would remove the batch's stored limit."
        )
    tokens = None if budget.tokens is None else int(budget.tokens)
    return settings | {
        "budget_tokens": tokens,
        "budget_usd": budget.usd,
        "reserve": Amount.of(budget.reserve),
    }
