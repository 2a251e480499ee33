"""A row whose earlier step a reviewer has changed is compared at that step."""

from collections.abc import Container
from typing import Any

import pytest

from agentraft_ray import Coordinator, NonRetryableError, Pipeline, Step, StepContext, Task, wrap
from agentraft_ray.batch import AsyncBatch
from agentraft_ray.evaluation import ComparisonAudit
from tests.batch.versions import Desk, choose_teams, team

pytestmark = [pytest.mark.usefixtures("fast_polling"), pytest.mark.slow]


class Chain(Desk):
    """A step that needs an approval, and a step that passes its output on."""

    text = "{}"

    def right(self, number: Any) -> str:
        return self.text.format(team(number))

    def version(
        self,
        name: str,
        wrong: Container[int] = (),
        fails: Container[int] = (),
        *,
        misroutes: Container[int] = (),
        first: str = "sort",
        route_version: str = "",
    ) -> Coordinator:
        async def sort(ctx: StepContext) -> str:
            number = ctx.task.inputs["id"]
            return self.text.format(team(number, number in wrong and not ctx.hint))

        async def route(ctx: StepContext) -> str:
            if (number := ctx.task.inputs["id"]) in fails:
                raise NonRetryableError("Too hard.")
            return "nowhere" if number in misroutes else ctx.outputs[first]

        steps = [
            Step(first, sort, version=name, needs_approval=True),
            Step("route", route, version=route_version),
        ]
        return wrap(Pipeline(steps, "chain"), store=self.store)

    async def reviewed(
        self, name: str, wrong: Container[int], batch_name: str = "week"
    ) -> AsyncBatch:
        """Run a version, whose errors a reviewer repairs."""
        batch = await self.run(coordinator := self.version(name, wrong), batch_name)
        for row in await batch.rows():
            value = self.right(row.id) if int(row.id) in wrong else ...
            await coordinator.accept(row.run_id, "sort", value, by="ann")
        await batch.run()
        return batch


async def test_fewer_errors_are_better_and_equal_errors_tie() -> None:
    chain = Chain(20)
    await chain.reviewed("a", range(10))
    found = await chain.batch(new := chain.version("b", {0, 1})).experiment()
    assert (found.old.shipped, found.old.in_review, found.edited) == (20, 0, 10)
    assert (found.differing, found.verdict, found.fields) == (8, "undecided", {"step sort": 8})
    assert {(row["step"], row["change"]) for row in found.differences()} == {("sort", "repaired")}
    await (audit := ComparisonAudit(new, "week", found.new.name)).draw()
    assert await audit.unlabelled() == []
    found = await audit.comparison()
    assert (found.verdict, found.wrong_change.value) == ("better", pytest.approx(-0.4))


@pytest.mark.parametrize("is_swapped", [False, True])
async def test_error_that_has_moved_to_a_later_step_is_no_gain(is_swapped: bool) -> None:
    chain = Chain(20)
    await chain.reviewed("a", range(12))
    moved = await chain.run(new := chain.version("b", misroutes=range(12)), "moved")
    await moved.accept()
    await moved.run()
    names = ("moved", "week") if is_swapped else ("week", "moved")
    await (audit := ComparisonAudit(new, *names)).draw()
    items = await audit.unlabelled(None)
    assert [{*item.outputs} - {team(item.row_id)} for item in items] == [{"nowhere"}] * 12
    await label_truthfully(audit)
    found = await audit.comparison()
    assert (found.verdict, found.repaired, found.broken) == ("undecided", (), ())
    assert (found.old.shipped, found.new.shipped, found.wrong_change.value) == (20, 20, 0)


async def test_both_batches_may_have_edits() -> None:
    chain = Chain(6, has_answers=True)
    batch = await chain.reviewed("a", {0, 1, 2})
    found = await batch.compare(await chain.reviewed("b", {2, 3}, "other"))
    assert (found.basis, found.repaired, found.broken) == ("all", ("0", "1"), ("3",))


async def test_later_step_that_fails_or_is_known_to_be_wrong_repairs_nothing() -> None:
    chain = Chain(4, has_answers=True)
    await chain.reviewed("a", range(4))
    found = await chain.batch(chain.version("b", {3}, {0, 3}, misroutes={1})).experiment()
    grades = {row["id"]: row["new_grade"] for row in found.differences()}
    assert (grades, found.new.failed) == ({"0": "not shipped", "1": "wrong", "2": "right"}, 2)


@pytest.mark.parametrize("has_pipeline", [True, False])
async def test_free_text_needs_a_label_which_changes_no_result(has_pipeline: bool) -> None:
    chain = Chain(8)
    chain.text = "Please ask the {} team about this."
    batch = await chain.reviewed("a", range(8))
    results = [(row.output, row.cause, row.answer) for row in await batch.rows()]
    chain.text = "The {} team can help you with this."
    name = (await chain.batch(new := chain.version("b")).experiment()).new.name
    await (audit := ComparisonAudit(new if has_pipeline else new.client, "week", name)).draw()
    assert (await audit.comparison()).unlabelled == 8
    first, *others = await audit.unlabelled(None)
    assert (first.step, first.shipped) == ("sort", (True, True))
    await audit.label(first.row_id, value=chain.right(first.row_id))
    for item in others:
        await audit.label(item.row_id, "first" if item.outputs[0].startswith("The") else "second")
    assert [(row.output, row.cause, row.answer) for row in await batch.rows()] == results
    assert [item.step for item in await audit.unlabelled(None)] == [None] * 8
    await label_truthfully(audit)
    found = await audit.comparison()
    assert (found.verdict, found.labels, len(found.repaired)) == ("better", 8, 8)
    await batch.run()
    assert [(row.output, row.cause) for row in await batch.rows()] == [it[:2] for it in results]

    again = await chain.batch(chain.version("c")).experiment()
    await (audit := ComparisonAudit(new, "week", again.new.name)).draw()
    assert await audit.unlabelled() == []
    assert "earlier experiment" in (await audit.comparison()).optimism


@pytest.mark.parametrize("is_sent_back", [False, True])
async def test_rejected_output_is_compared_too(is_sent_back: bool) -> None:
    desk = Desk(3)

    def version(name: str, wrong: Container[int]) -> Coordinator:
        async def sort(ctx: StepContext) -> str:
            number = ctx.task.inputs["id"]
            return team(number, number in wrong and not ctx.hint)

        steps = [
            Step("sort", sort, version=name, needs_approval=not is_sent_back),
            Step("route", lambda ctx: ctx.outputs["sort"], needs_approval=is_sent_back),
        ]
        return wrap(Pipeline(steps, "chain"), store=desk.store)

    batch = await desk.run(old := version("a", {0, 1}))
    for row in await batch.rows(limit=2):
        if is_sent_back:
            await old.reject(row.run_id, "route", blame="sort", note="Read it again.")
        else:
            await old.reject(row.run_id, "sort", note="Read it again.")
    await batch.run()
    await batch.accept()
    assert (await batch.run()).succeeded == 3
    found = await desk.batch(version("b", {1})).experiment()
    assert (found.old.shipped, found.edited, found.differing) == (3, 2, 1)
    await (audit := ComparisonAudit(old, "week", found.new.name)).draw()
    await choose_teams(audit)
    assert (await audit.comparison()).repaired == ("0",)


async def test_edit_that_a_later_generation_has_kept() -> None:
    chain = Chain(3)
    await chain.reviewed("a", {0, 1})
    await chain.batch(chain.version("a", route_version="2")).retry(stale=True)
    found = await chain.batch(chain.version("b", {1})).experiment()
    assert (found.edited, found.unknown, found.repaired, found.differing) == (2, 0, ("0",), 1)


async def test_step_that_the_other_version_lacks_is_unknown() -> None:
    chain = Chain(3)
    await chain.reviewed("a", {0})
    found = await chain.batch(chain.version("b", first="classify")).experiment()
    assert (found.rows, found.unknown, found.old.in_review) == (2, 1, 0)


async def test_edit_in_a_child_run_is_unknown() -> None:
    desk = Desk(2)

    def version(name: str) -> Coordinator:
        child = Pipeline([Step("sort", lambda _: "cash", needs_approval=True)], "child")

        async def route(ctx: StepContext) -> str:
            return await ctx.run(child, Task("Sort", ctx.task.inputs))

        return wrap(Step("route", route, version=name), store=desk.store)

    batch = await desk.run(old := version("a"))
    for row in await batch.rows():
        [wait] = await old.client.waits(row.run_id)
        await old.accept(wait.run_id, "sort", "cards" if row.id == "0" else ...)
    assert (await batch.run()).succeeded == 2
    found = await desk.batch(version("b")).experiment()
    assert (found.rows, found.unknown, found.differing) == (1, 1, 0)


async def test_rows_that_nobody_has_approved_yet_are_unknown() -> None:
    chain = Chain(20, has_answers=True)
    batch = await chain.run(old := chain.version("a", range(8)))
    for row in await batch.rows(limit=8):  # The reviewer has started with the wrong rows.
        await old.accept(row.run_id, "sort", team(row.id))
    await batch.run()
    found = await chain.batch(chain.version("b", range(8, 20))).experiment()
    assert (found.rows, found.unknown, found.verdict) == (8, 12, "undecided")


async def test_failed_step_whose_output_a_reviewer_has_entered_has_not_shipped() -> None:
    desk = Desk(3)

    def version(name: str) -> Coordinator:
        def sort(ctx: StepContext) -> str:
            if (name, ctx.task.inputs["id"]) == ("a", 0):
                raise NonRetryableError("Too hard.")
            return "cards"

        steps = [Step("sort", sort, version=name), Step("route", lambda ctx: ctx.outputs["sort"])]
        return wrap(Pipeline(steps, "chain"), store=desk.store)

    batch = await desk.run(old := version("a"))
    await old.correct((await batch.rows())[0].run_id, "cards")
    assert (await batch.run()).succeeded == 3
    found = await desk.batch(version("b")).experiment()
    assert (found.rows, found.old.shipped, found.edited, found.rerun) == (3, 2, 0, 0)


@pytest.mark.parametrize("fault", ["fails", "misroutes"])
async def test_later_error_after_a_reworded_text_is_no_tie(fault: str) -> None:
    chain = Chain(8, has_answers=True)
    chain.text = "Please ask the {} team about this."
    chain.rows = [row | {"gold": chain.right(row["id"])} for row in chain.rows]
    batch = await chain.run(coordinator := chain.version("a"))
    for row in await batch.rows():
        value = f"{chain.right(row.id)} Regards, Ann" if int(row.id) < 4 else ...
        await coordinator.accept(row.run_id, "sort", value, by="ann")
    await batch.run()
    found = await chain.batch(new := chain.version("b", **{fault: range(3)})).experiment()
    assert (found.rows, found.differing, found.unknown) == (8, 4, 0)
    assert found.right_change.low < -3 / 8
    # The signed results are unlike the known answers, which does not make them wrong.
    await (audit := ComparisonAudit(new, "week", found.new.name)).draw()
    await label_truthfully(audit)
    found = await audit.comparison()
    assert (sorted(found.broken), found.repaired) == (["0", "1", "2"], ())


async def sign_drafts(chain: Chain, coordinator: Coordinator, name: str) -> AsyncBatch:
    batch = await chain.run(coordinator, name)
    for row in await batch.rows():
        await coordinator.accept(row.run_id, "sort", f"{chain.right(row.id)} Ann", by="ann")
    await batch.run()
    return batch


async def label_truthfully(audit: ComparisonAudit) -> None:
    choices = {(True, True): "both", (True, False): "first", (False, True): "second"}
    while items := await audit.unlabelled(None):
        assert not (await audit.comparison()).excludes_loss(100)
        for item in items:
            is_right = tuple(team(item.row_id) in (output or "") for output in item.outputs)
            await audit.label(item.row_id, choices.get(is_right, "neither"))


@pytest.mark.parametrize("new_side", ["reworded", "equal", "reviewed"])
@pytest.mark.parametrize(
    ("old_broken", "new_broken", "verdict"),
    [(0, 8, "worse"), (0, 0, "undecided"), (8, 0, "better"), (4, 4, "undecided")],
)
async def test_results_of_reviewed_rows_decide_once_they_have_labels(
    new_side: str, old_broken: int, new_broken: int, verdict: str
) -> None:
    chain = Chain(8)
    chain.text = "Please ask the {} team about this."
    await sign_drafts(chain, chain.version("a", misroutes=range(old_broken)), "week")
    if new_side != "equal":
        chain.text = "The {} team can help you with this."
    new = chain.version("b", misroutes=range(new_broken))
    if new_side == "reviewed":
        await sign_drafts(chain, new, name := "other")
    else:
        name = (await chain.batch(new).experiment()).new.name
    await (audit := ComparisonAudit(new, "week", name)).draw()
    await label_truthfully(audit)
    found = await audit.comparison()
    change = (old_broken - new_broken) / 8
    assert (found.verdict, found.right_change.value, found.unknown) == (verdict, change, 0)
    assert found.excludes_loss(60) == (verdict != "worse")


async def test_revised_label_applies_to_the_outputs_that_were_shown() -> None:
    chain = Chain(1)
    chain.text = "Please ask the {} team about this."
    await sign_drafts(chain, chain.version("a"), "week")
    name = (await chain.batch(new := chain.version("b", misroutes={0})).experiment()).new.name
    await (audit := ComparisonAudit(new, "week", name)).draw()
    for choice in ("both", "neither", "both"):
        await audit.label("0", choice)
    assert (await audit.item("0")).step == "sort"
    [item] = await audit.unlabelled(None)
    assert (item.step, "nowhere" in item.outputs) == (None, True)
    await audit.label("0", "first" if item.outputs[1] == "nowhere" else "second")
    assert (await audit.item("0")).outputs == item.outputs
    [row] = (await audit.comparison()).differences()
    assert (row["change"], row["new_output"]) == ("broken", "nowhere")


async def test_edited_results_keep_the_verdict_of_a_table() -> None:
    desk = Desk(20, has_answers=True)
    batch = await desk.run(coordinator := desk.version("a", range(10), needs_approval=True))
    for row in await batch.rows():
        await coordinator.accept(row.run_id, "sort", team(row.id), by="ann")
    await batch.run()
    found = await desk.batch(desk.version("b")).experiment()
    assert (found.basis, found.verdict) == ("all", "better")


@pytest.mark.parametrize("is_child", [False, True])
@pytest.mark.parametrize("options", [{}, {"default": "no", "timeout_s": 3600}])
async def test_rows_that_ask_a_question_are_unknown(
    options: dict[str, Any], is_child: bool
) -> None:
    def version(name: str) -> Coordinator:
        async def ask(ctx: StepContext) -> str:
            return await ctx.ask("Sort?", **options) if ctx.task.inputs["id"] < 3 else "yes"

        async def sort(ctx: StepContext) -> str:
            return await (ctx.run(Step("ask", ask), ctx.task.inputs) if is_child else ask(ctx))

        return wrap(Step("sort", sort, version=name), store=desk.store)

    desk = Desk(5)
    batch = await desk.run(coordinator := version("a"))
    for row in await batch.rows(status="waiting"):
        await coordinator.answer(row.run_id, "yes")
    assert (await batch.run()).succeeded == 5
    found = await desk.batch(version("b")).experiment()
    assert (found.rows, found.differing, found.unknown) == (2, 0, 3)


@pytest.mark.parametrize("is_child", [False, True])
@pytest.mark.parametrize("answers", [("yes", "paid"), ("no",), ()], ids=["yes", "no", "open"])
async def test_lost_reply_is_no_error_of_a_version(
    answers: tuple[str, ...], is_child: bool
) -> None:
    losses = {0, 1, 2}

    def transfer(number: int) -> str:
        if number in losses:
            losses.remove(number)
            raise TimeoutError
        return "paid"

    def version(name: str) -> Coordinator:
        async def pay(ctx: StepContext) -> str:
            return await ctx.once("pay", transfer, ctx.task.inputs["id"])

        async def sort(ctx: StepContext) -> str:
            return await (ctx.run(Step("pay", pay), ctx.task.inputs) if is_child else pay(ctx))

        return wrap(Step("sort", sort, version=name, needs_approval=True), store=desk.store)

    desk = Desk(5)
    batch = await desk.run(coordinator := version("a"))
    for answer in answers:
        for row in await batch.rows(ids=[0, 1, 2]):
            await coordinator.answer(row.run_id, answer)
        await batch.run()
    for row in await batch.rows(status="waiting"):
        if row.cause.startswith("approval"):
            await coordinator.accept(row.run_id, "sort")
    assert (await batch.run()).succeeded == (5 if answers else 2)
    found = await desk.batch(version("b")).experiment()
    assert (found.old.in_review, found.differing) == (0, 0)
    assert (found.rows, found.unknown) == ((5, 0) if answers else (2, 3))
