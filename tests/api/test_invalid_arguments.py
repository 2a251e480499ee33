"""What is given to `wrap` and `run` by mistake is refused with words that say what to write
instead.
"""

from __future__ import annotations

from typing import Any

import pytest

from agentraft_ray import Pipeline, RulesVerifier, Step, wrap
from agentraft_ray.errors import InvalidConfig, InvalidPipeline

PIPELINE = Pipeline([lambda ctx: "done"])


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"verifier": RulesVerifier}, r"write RulesVerifier\(\)"),
        ({"verifier": lambda request: True}, "CallableVerifier makes one of a function"),
        ({"budget": 20}, "budget must be a Budget, not 20"),
        ({"max_retries": "3"}, "numbers from 0 up, not .*'3'"),
    ],
    ids=["class", "function", "budget", "retries"],
)
def test_a_setting_of_the_wrong_kind(settings: dict[str, Any], words: str) -> None:
    with pytest.raises(InvalidConfig, match=words):
        wrap(PIPELINE, store="memory", **settings)


@pytest.mark.parametrize(
    ("task", "words"),
    [
        ("Sell it", r"write Task\('Sell it'\)"),
        ({"goal": "Sell it"}, "not dict"),
        (None, "not NoneType"),
    ],
)
async def test_a_run_of_something_that_is_no_task(task: Any, words: str) -> None:
    async with wrap(PIPELINE, store="memory") as coordinator:
        with pytest.raises(InvalidConfig, match=words):
            await coordinator.run(task)
        with pytest.raises(InvalidConfig, match=words):
            await coordinator.submit(task)
        with pytest.raises(InvalidConfig, match=words):
            [event async for event in coordinator.stream(task)]


@pytest.mark.parametrize(
    "fn", [lambda: 1, lambda ctx, other: 1, lambda ctx, *, key: 1], ids=["none", "two", "keyword"]
)
def test_a_step_whose_function_does_not_take_the_context_alone(fn: Any) -> None:
    with pytest.raises(
        InvalidPipeline,
        match="step 'count': its function is called with one argument, the step context",
    ):
        Step("count", fn)


def test_a_step_takes_whatever_can_be_called_with_the_context() -> None:
    for fn in (lambda ctx, other=1: 1, lambda *every: 1, str, dict.fromkeys, print):
        assert Step("count", fn).fn is fn


def test_a_step_with_name_and_function_the_wrong_way_round() -> None:
    def count(ctx: Any) -> int:
        return 1

    with pytest.raises(InvalidPipeline, match=r"write Step\('count', count\)"):
        Step(count, "count")  # type: ignore[arg-type]
