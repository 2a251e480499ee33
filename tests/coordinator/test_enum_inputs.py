"""A step receives only the value of an enum, so code that expects the member must not run."""

from dataclasses import dataclass
from enum import Enum, StrEnum

import pytest
from pydantic import BaseModel

from agentraft_ray import Pipeline, Step, Task, wrap
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.evaluation import evaluate


class Priority(Enum):
    HIGH = "high"
    LOW = "low"


class Channel(StrEnum):
    MAIL = "mail"


class Ticket(BaseModel):
    priority: Priority


@dataclass
class Order:
    priority: Priority


HOURS = {Priority.HIGH: 1}
INPUTS = {"priority": Priority.HIGH, "channel": Channel.MAIL}


def compares(ctx):
    return ctx.task.inputs["priority"] == Priority.HIGH


def matches(ctx):
    match ctx.task.inputs["priority"]:
        case Priority.HIGH:
            return True
    return False


def looks_up(ctx):
    return HOURS.get(ctx.task.inputs["priority"], 72)


def calls_helper(ctx):
    return compares(ctx)


def compares_identity(ctx):
    return ctx.task.inputs["channel"] is Channel.MAIL


def converts(ctx):
    return Priority(ctx.task.inputs["priority"]) is Priority.HIGH


def validates(ctx):
    return Ticket(priority=ctx.task.inputs["priority"]).priority is Priority.HIGH


def compares_values(ctx):
    return ctx.task.inputs["priority"] == Priority.HIGH.value


def compares_text(ctx):
    return ctx.task.inputs["channel"] == Channel.MAIL and ctx.task.inputs["priority"] == "high"


@pytest.mark.parametrize("function", [compares, matches, looks_up, calls_helper, compares_identity])
async def test_task_is_rejected_if_a_step_expects_a_member(function):
    async with wrap(Step("route", function), store="memory") as coordinator:
        with pytest.raises(InvalidConfig, match=r"Pass (Priority.HIGH|Channel.MAIL)\.value"):
            await coordinator.run(Task("Route it", INPUTS))


@pytest.mark.parametrize("function", [converts, validates, compares_values, compares_text])
async def test_step_that_expects_the_value_runs(function):
    async with wrap(Step("route", function), store="memory") as coordinator:
        assert (await coordinator.run(Task("Route it", INPUTS))).output is True


@pytest.mark.parametrize(
    "value",
    [[Priority.LOW], {Priority.LOW: 1}, Order(Priority.LOW), Ticket(priority=Priority.LOW)],
    ids=["list", "key", "dataclass", "model"],
)
async def test_member_is_found_inside_an_input(value):
    async with wrap(Step("route", compares), store="memory") as coordinator:
        with pytest.raises(InvalidConfig, match=r"Priority\.LOW"):
            await coordinator.submit(Task("Route it", {"priority": value}))


async def test_task_is_rejected_if_a_check_expects_a_member():
    def is_allowed(output: str, priority: Priority) -> bool:
        return priority != Priority.HIGH or "today" in output

    step = Step("reply", lambda _: "Next week.", verifier=is_allowed)
    async with wrap(step, store="memory") as coordinator:
        with pytest.raises(InvalidConfig, match=r"Priority\.HIGH"):
            await coordinator.run(Task("Reply", INPUTS))


async def test_task_is_rejected_if_an_output_has_its_enum():
    def classify(_) -> Priority:
        return "high"

    def has_changed(ctx):
        return ctx.outputs["classify"] != ctx.task.inputs["priority"]

    steps = Pipeline([Step("classify", classify), Step("compare", has_changed)])
    async with wrap(steps, store="memory") as coordinator:
        with pytest.raises(InvalidConfig, match=r"Priority\.HIGH"):
            await coordinator.run(Task("Classify", INPUTS))


async def test_child_that_expects_a_member_does_not_start():
    async def parent(ctx):
        return await ctx.run(Step("route", compares), INPUTS)

    async with wrap(Step("parent", parent), store="memory") as coordinator:
        result = await coordinator.run(Task("Route it"))
    assert (result.status, result.steps[0].attempts) == ("failed", 1)
    assert "Pass Priority.HIGH.value" in result.error


async def test_batch_and_evaluation_stop_before_the_first_row():
    step = Step("route", compares)
    async with wrap(step, store="memory") as coordinator:
        with pytest.raises(InvalidConfig, match=r"Priority\.HIGH"):
            await coordinator.batch([INPUTS], name="tickets", goal="Route it").aio.run()
    with pytest.raises(InvalidConfig, match=r"Priority\.HIGH"):
        await evaluate(step, [Task("Route it", INPUTS)])


def compares_under_another_name(ctx):
    from tests.coordinator.test_enum_inputs import Priority as Level

    return ctx.task.inputs["priority"] == Level.HIGH


def asks_for_the_class(ctx):
    return isinstance(ctx.task.inputs["channel"], Channel)


def passes_on(ctx):
    return ctx.task.inputs["priority"]


def compares_the_output(ctx):
    return ctx.outputs["first"] == Priority.HIGH and bool(ctx.task.inputs["channel"])


def returns_the_member(ctx):
    return Priority(ctx.task.inputs["priority"])


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (converts, compares),
        (converts, compares_under_another_name),
        (converts, asks_for_the_class),
        (passes_on, compares_the_output),
    ],
)
async def test_another_step_does_not_hide_the_comparison(first, second):
    steps = Pipeline([Step("first", first), Step("second", second)])
    async with wrap(steps, store="memory") as coordinator:
        with pytest.raises(InvalidConfig, match="must be plain data"):
            await coordinator.run(Task("Route it", INPUTS))


@pytest.mark.parametrize("first", [returns_the_member, lambda _: Priority.HIGH])
async def test_code_that_does_not_read_the_input_may_use_members(first):
    steps = Pipeline([Step("first", first), Step("second", compares_the_output)])
    async with wrap(steps, store="memory") as coordinator:
        assert (await coordinator.run(Task("Route it", INPUTS))).output is True


def converts_another_value(ctx):
    return Priority("low") is Priority.LOW and ctx.task.inputs["priority"] == Priority.HIGH


def validates_another_value(ctx):
    priority = ctx.task.inputs.get("priority")
    return priority in (Priority.HIGH, Ticket(priority="low").priority)


def converts_only_for_the_name(ctx):
    priority: Priority = ctx.task.inputs["priority"]
    match priority:
        case Priority.HIGH | Priority.LOW:
            return Priority(priority).name
    return "unknown"


@pytest.mark.parametrize(
    "function", [converts_another_value, validates_another_value, converts_only_for_the_name]
)
async def test_conversion_does_not_hide_a_comparison_in_the_same_step(function):
    async with wrap(Step("route", function), store="memory") as coordinator:
        with pytest.raises(InvalidConfig, match="must be plain data"):
            await coordinator.run(Task("Route it", INPUTS))


def converts_in_place(ctx):
    priority = ctx.task.inputs["priority"]
    priority = Priority(priority)
    return priority == Priority.HIGH


def converts_with_map(ctx):
    return Priority.HIGH in map(Priority, [ctx.task.inputs["priority"]])


@pytest.mark.parametrize("function", [converts_in_place, converts_with_map])
async def test_other_forms_of_the_conversion_run(function):
    async with wrap(Step("route", function), store="memory") as coordinator:
        assert (await coordinator.run(Task("Route it", INPUTS))).output is True
