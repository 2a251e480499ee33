"""What a step calls through its context is judged and recorded once; an effect happens once,
whatever becomes of its step.
"""

from __future__ import annotations

import asyncio
import copy
import datetime as dt
import pickle
import threading
import time
from dataclasses import dataclass
from functools import partial
from typing import Any

import pytest

from agentraft_ray import (
    AgentRaftError,
    Budget,
    Coordinator,
    Cost,
    ErrorType,
    InMemoryCheckpointStore,
    Limits,
    Pipeline,
    RulesVerifier,
    RunResult,
    Step,
    StepContext,
    Task,
    VerificationResult,
    VerifyInput,
    Vote,
    wrap,
)
from agentraft_ray.checkpoint.base import Answer, AppendEntry
from agentraft_ray.checkpoint.encryption import EncryptingCipher
from agentraft_ray.client import Client
from agentraft_ray.errors import CallFailed, CallRejected
from agentraft_ray.verifier import CallableVerifier

pytestmark = pytest.mark.usefixtures("fast_polling", "short_drain")


@pytest.fixture(autouse=True)
def small_records(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agentraft_ray._runtime.compiled_pipeline._MAX_INLINE_BYTES", 100)


@dataclass
class Facts:
    """What a call returns in the type that it declares."""

    total: int
    sources: tuple[str, ...]


class Desk:
    """Tools that count how often they were really used."""

    def __init__(self) -> None:
        self.used: list[Any] = []
        self.store = InMemoryCheckpointStore()

    async def fetch(self, url: str) -> str:
        await asyncio.sleep(0)
        self.used.append(url)
        return f"the page {url}" * 20

    def extract(self, page: str) -> Facts:
        self.used.append("extract")
        return Facts(len(page), ("a", "b"))

    def pay(self, amount: int) -> str:
        self.used.append(amount)
        return f"paid {amount}"

    def coordinator(self, *steps: Step, **options: Any) -> Coordinator:
        return wrap(
            Pipeline(list(steps), "desk"),
            **{"store": self.store, "verifier": RulesVerifier()} | options,
        )

    async def run(self, *steps: Step, **options: Any) -> RunResult:
        return await self.coordinator(*steps, **options).run(Task("t", id="r"))


async def test_a_run_that_another_process_continues_makes_no_recorded_call_again() -> None:
    desk = Desk()
    reached = asyncio.Event()

    async def agent(ctx: StepContext) -> int:
        total = 0
        for number in range(5):
            total += len(await ctx.call(desk.fetch, str(number), name="fetch"))
        if not reached.is_set():
            reached.set()
            await asyncio.Event().wait()  # its process ends here
        return total

    first = desk.coordinator(Step("agent", agent))
    run = asyncio.create_task(first.run(Task("t", id="r")))
    await reached.wait()
    run.cancel()
    await asyncio.gather(run, return_exceptions=True)
    result = await desk.coordinator(Step("agent", agent)).resume("r")
    assert result.output == 5 * 200
    assert desk.used == ["0", "1", "2", "3", "4"]


async def test_a_fork_does_not_repeat_an_effect_unless_it_has_new_keys() -> None:
    desk = Desk()

    async def agent(ctx: StepContext) -> str:
        return str(await ctx.once("pay", desk.pay, 120))

    coordinator = desk.coordinator(Step("first", lambda _: "one"), Step("agent", agent))
    assert (await coordinator.run(Task("t", id="r"))).output == "paid 120"
    fork = await coordinator.fork("r", "agent")
    assert (await coordinator.resume(fork)).output == "paid 120"
    assert desk.used == [120]
    other = await coordinator.fork("r", "agent", new_keys=True)
    assert (await coordinator.resume(other)).output == "paid 120"
    assert desk.used == [120, 120]


async def test_a_fork_knows_the_end_of_an_effect_that_another_branch_was_at_when_its_step_began() -> (
    None
):
    desk, is_paying, has_begun, has_paid = Desk(), asyncio.Event(), asyncio.Event(), asyncio.Event()

    async def pay() -> str:
        is_paying.set()
        await has_begun.wait()
        return desk.pay(7)

    async def first(ctx: StepContext) -> str:
        await is_paying.wait()
        return "first"

    async def second(ctx: StepContext) -> str:
        has_begun.set()
        found = str(await ctx.once("pay too", desk.pay, 8))
        has_paid.set()
        return found

    async def payer(ctx: StepContext) -> str:
        found = str(await ctx.once("pay", pay))
        if ctx.run_id == "r":
            await has_paid.wait()
            raise ValueError("after the payment")
        return found

    steps = [
        Step("payer", payer, after=(), max_errors=0),
        Step("first", first, after=()),
        Step("second", second, after=("first",)),
    ]
    coordinator = desk.coordinator(*steps)
    assert (await coordinator.run(Task("t", id="r"))).status == "failed"
    fork = await coordinator.resume(await coordinator.fork("r", "second", new_id="f"))
    assert fork.success, fork.error
    assert sorted(desk.used) == [7, 8]


async def test_time_and_chance_are_the_same_when_a_step_begins_again(
    caplog: pytest.LogCaptureFixture,
) -> None:
    seen: list[tuple[float, float, float]] = []

    async def agent(ctx: StepContext) -> str:
        seen.append((await ctx.now(), await ctx.random(), await ctx.random()))
        return str(await ctx.ask("Go on?"))

    coordinator = Desk().coordinator(Step("agent", agent))
    began = time.time()
    await coordinator.run(Task("t", id="r"))
    await coordinator.answer("r", "yes")
    assert (await coordinator.resume("r")).success
    (now, one, other), again = seen
    assert again == (now, one, other)
    assert began <= now <= time.time()
    assert one != other
    assert "not exact" not in caplog.text


async def test_a_call_of_a_plain_step_blocks_and_returns_the_value() -> None:
    desk = Desk()

    def agent(ctx: StepContext) -> list[Any]:
        me = threading.current_thread()
        here = ctx.call(lambda: threading.current_thread() is me, name="where")
        return [
            ctx.call(desk.fetch, "x", name="fetch")[:10],
            ctx.call(desk.pay, 3, name="pay", timeout_s=5.0),
            here,
        ]

    assert (await desk.run(Step("agent", agent))).output == ["the page x", "paid 3", True]


async def test_a_step_with_an_event_loop_of_its_own_can_call() -> None:
    desk = Desk()

    def agent(ctx: StepContext) -> list[Any]:
        async def main() -> list[Any]:
            return await asyncio.gather(
                ctx.call(desk.fetch, "x", name="fetch"),
                ctx.call(desk.pay, 3, name="pay"),
                ctx.once("b", desk.pay, 4),
            )

        return asyncio.run(main())

    output = (await desk.run(Step("agent", agent))).output
    assert [str(one)[:10] for one in output] == ["the page x", "paid 3", "paid 4"]


async def test_equal_calls_in_parallel_are_each_made_and_recorded() -> None:
    desk = Desk()

    async def agent(ctx: StepContext) -> int:
        found = await asyncio.gather(*(ctx.call(desk.fetch, "x", name="fetch") for _ in range(3)))
        if ctx.attempt == 0:
            await ctx.call(desk.pay, 1, name="last")
            raise ValueError("again")
        return len(found)

    assert (await desk.run(Step("agent", agent))).output == 3
    assert desk.used == ["x", "x", "x", 1]


async def test_equal_effects_in_parallel_happen_once() -> None:
    desk = Desk()

    async def agent(ctx: StepContext) -> list[str]:
        return list(await asyncio.gather(*(ctx.once("pay", desk.pay, 5) for _ in range(3))))

    assert (await desk.run(Step("agent", agent))).output == ["paid 5"] * 3
    assert desk.used == [5]


async def test_a_rejected_result_reaches_the_step_with_its_hint_and_is_not_recorded() -> None:
    desk = Desk()
    told: list[Any] = []

    async def agent(ctx: StepContext) -> str:
        for url in ("a", "b"):
            try:
                return str(await ctx.call(desk.fetch, url, name="fetch", verify=only_b))
            except CallRejected as error:
                told.append((error.error_type, error.hint))
        raise AssertionError

    only_b = CallableVerifier(
        lambda request: (
            VerificationResult.ok()
            if "b" in request.output
            else VerificationResult.fail(ErrorType.INCOMPLETE, hint="Take b.")
        )
    )
    result = await desk.run(Step("agent", agent))
    assert result.success
    assert told == [("INCOMPLETE", "Take b.")]
    entries = (await Client(desk.store).timeline("r")).entries
    assert [entry.detail.split(" in ")[0] for entry in entries if entry.kind == "called"] == [
        "fetch",
        "fetch",
    ]  # what it continued after, too


async def test_an_error_that_the_step_continues_after_is_recorded_and_another_one_is_not() -> None:
    tried: list[str] = []

    def broken(name: str) -> str:
        tried.append(name)
        raise KeyError(name)

    async def agent(ctx: StepContext) -> str:
        with pytest.raises(CallFailed, match="KeyError"):
            await ctx.call(broken, "a", name="broken")
        await ctx.call(tried.append, "between", name="note")
        if ctx.attempt == 0:
            await ctx.call(broken, "b", name="broken")
        return "done"

    assert (await Desk().run(Step("agent", agent))).output == "done"
    assert tried == ["a", "between", "b"]


async def test_what_a_call_has_cost_is_booked_once_over_a_crash() -> None:
    desk = Desk()
    reached = asyncio.Event()

    async def ask(ctx: StepContext, question: str) -> str:
        ctx.spend(tokens=10, usd=0.5)
        return question

    async def agent(ctx: StepContext) -> str:
        for number in range(3):
            await ctx.call(partial(ask, ctx), str(number), name="ask")
        if not reached.is_set():
            reached.set()
            await asyncio.Event().wait()
        ctx.spend(tokens=1)
        return "done"

    budget = Budget(tokens=90, reserve=Cost(tokens=40))
    run = asyncio.create_task(desk.run(Step("agent", agent), budget=budget))
    await reached.wait()
    run.cancel()
    await asyncio.gather(run, return_exceptions=True)
    result = await desk.coordinator(Step("agent", agent), budget=budget).resume("r")
    assert (result.output, result.cost.tokens, result.cost.usd) == ("done", 31, 1.5)
    assert result.steps[0].cost.tokens == 31


async def test_what_a_step_has_used_before_an_effect_that_has_happened_counts() -> None:
    desk = Desk()

    async def agent(ctx: StepContext) -> str:
        ctx.spend(tokens=10)
        return str(await ctx.once("pay", desk.pay, 5)) + ("" if ctx.hint else "?")

    def judged(request: VerifyInput) -> VerificationResult:
        is_good = not str(request.output).endswith("?")
        return (
            VerificationResult.ok()
            if is_good
            else VerificationResult.fail(ErrorType.FORMAT, hint="No question marks.")
        )

    result = await desk.run(Step("agent", agent), verifier=CallableVerifier(judged))
    assert (result.output, result.cost.tokens, desk.used) == ("paid 5", 20, [5])


async def test_an_effect_whose_end_is_missing_is_repeated_with_its_key_and_else_people_are_asked() -> (
    None
):
    keys: list[str] = []
    reached = asyncio.Event()

    async def pay(amount: int, idempotency_key: str = "none") -> str:
        keys.append(idempotency_key)
        if not reached.is_set():
            reached.set()
            await asyncio.Event().wait()
        return f"paid {amount}"

    async def agent(ctx: StepContext) -> str:
        return f"result: {await ctx.once('pay', pay, 5, keyed=ctx.task.inputs['keyed'])}"

    paid, unknown = "result: paid 5", "result: None"
    for keyed, answer, output, calls in (
        (True, "", paid, 2),
        (False, "yes", unknown, 1),
        (False, "no", paid, 2),
    ):
        keys.clear()
        reached.clear()
        desk = Desk()
        run = asyncio.create_task(
            desk.coordinator(Step("agent", agent)).run(Task("t", {"keyed": keyed}, id="r"))
        )
        await reached.wait()
        run.cancel()
        await asyncio.gather(run, return_exceptions=True)
        coordinator = desk.coordinator(Step("agent", agent))
        result = await coordinator.resume("r")
        if answer:
            assert "Has it happened?" in result.waiting_for[0]
            await coordinator.answer("r", answer)
            result = await coordinator.resume("r")
        assert (result.output, len(keys), len(set(keys))) == (output, calls, 1)
        assert ("none" in keys) is not keyed


async def test_a_question_parks_the_run_and_its_answer_lets_the_step_continue_without_repeating_anything() -> (
    None
):
    desk = Desk()

    async def agent(ctx: StepContext) -> str:
        await ctx.call(desk.fetch, "x", name="fetch")
        answer = await ctx.ask("Pay 12,000?", options=("pay", "refuse"))
        return str(await ctx.once("pay", desk.pay, 12_000)) if answer == "pay" else "refused"

    coordinator = desk.coordinator(Step("agent", agent, max_errors=0), budget=Budget(attempts=1))
    result = await coordinator.run(Task("t", id="r"))
    assert (result.status, result.waiting_for) == ("waiting", ("answer:agent: Pay 12,000?",))
    [wait] = (await Client(desk.store).view("r")).waits
    assert (wait.about, wait.step, wait.question, wait.options) == (
        "question",
        "agent",
        "Pay 12,000?",
        ("pay", "refuse"),
    )
    with pytest.raises(AgentRaftError, match="'pay', 'refuse'"):
        await coordinator.answer("r", "perhaps")
    await coordinator.answer("r", "pay", by="ann")
    await Client(desk.store).answer("r", "refuse", by="bob")  # too late
    result = await coordinator.resume("r")
    assert (result.output, result.steps[0].attempts) == ("paid 12000", 1)
    assert desk.used == ["x", 12_000]


async def test_all_questions_of_a_step_are_shown_together_when_its_other_calls_have_ended() -> None:
    desk = Desk()

    def plain(ctx: StepContext) -> str:
        try:
            return str(ctx.ask("Who?")) + str(ctx.ask("And then?"))
        except Exception:  # as frameworks do
            return "swallowed"

    async def agent(ctx: StepContext) -> str:
        async def slowly(url: str) -> str:
            await asyncio.sleep(0.05)
            return await desk.fetch(url)

        answers = await asyncio.gather(
            ctx.ask("Where?"), ctx.call(slowly, "x", name="slowly"), ctx.ask("When?")
        )
        return f"{answers[0]} {answers[2]}"

    coordinator = desk.coordinator(Step("agent", agent), Step("plain", plain))
    run = await coordinator.submit(Task("t", id="r"))
    client = Client(desk.store)
    for answers in ({"Where?": "here", "When?": "now"}, {"Who?": "I"}, {"And then?": " rest"}):
        async with asyncio.timeout(10.0):
            while {wait.question for wait in (await client.view("r")).waits} != answers.keys():
                await asyncio.sleep(0.01)
        for question, answer in answers.items():
            await run.answer(answer, question=question)
    result = await run.result()
    assert [step.output for step in result.steps] == ["here now", "I rest"]
    assert desk.used == ["x"]
    await coordinator.close()


async def test_people_can_be_asked_inside_of_a_call_as_tools_of_agents_do() -> None:
    desk = Desk()

    async def agent(ctx: StepContext) -> list[str]:
        async def tool(name: str) -> str:
            return f"{name}: {await ctx.ask(name)}"

        def plain_tool(name: str) -> str:
            return f"{name}: {ctx.ask(name)}"

        calls = (
            ctx.call(tool, "Who?", name="tool"),
            ctx.call(plain_tool, "When?", name="plain"),
            ctx.call(desk.fetch, "x", name="fetch"),
        )
        return list(await asyncio.gather(*calls))[:2]

    coordinator = desk.coordinator(Step("agent", agent))
    async with asyncio.timeout(10.0):
        result = await coordinator.run(Task("t", id="r"))
    assert result.waiting_for == ("answer:agent: Who?; When?",)
    await coordinator.answer("r", "I", question="Who?")
    await coordinator.answer("r", "now", question="When?")
    assert (await coordinator.resume("r")).output == ["Who?: I", "When?: now"]
    assert desk.used == ["x"]


@dataclass
class Address:
    street: str
    zip: int
    since: dt.date | None = None


async def test_an_answer_has_the_type_that_the_step_asks_for() -> None:
    desk = Desk()

    async def deliver(ctx: StepContext) -> str:
        address = await ctx.ask("Where to?", schema=Address)
        copies = await ctx.ask("How many copies?", schema=int, default="1", timeout_s=0.01)
        return f"{copies + 1} to {address!r}"

    coordinator = desk.coordinator(Step("deliver", deliver))
    asked = await coordinator.run(Task("t", id="r"))
    assert asked.status == "waiting"
    [wait] = (await Client(desk.store).view("r")).waits
    assert wait.form is not None
    assert list(wait.form["properties"]) == ["street", "zip", "since"]
    await coordinator.answer("r", '{"street": "Main street", "zip": "many"}')
    asked = await coordinator.resume("r")
    assert asked.waiting_for[0].startswith("answer:deliver: Where to? (")
    assert "zip: Input should be a valid integer" in asked.waiting_for[0]
    await coordinator.answer("r", '{"street": "Main street", "zip": 10115, "since": "2026-05-01"}')
    run = await coordinator.submit(Task("t", id="r"))
    result = await run.result()
    assert (
        result.output
        == "2 to Address(street='Main street', zip=10115, since=datetime.date(2026, 5, 1))"
    ), result.error
    await coordinator.close()


@pytest.mark.parametrize(
    ("words", "why"),
    [
        ({"schema": int, "options": ("1",)}, "not both"),
        ({"schema": int, "default": "x", "timeout_s": 1}, "must be valid for schema"),
    ],
)
async def test_questions_that_cannot_be_answered_are_refused(
    words: dict[str, Any], why: str
) -> None:
    result = await Desk().run(Step("ask", lambda ctx: ctx.ask("How many?", **words), max_retries=0))
    assert why in (result.error or "")


async def test_a_question_that_nobody_answers_in_time_has_its_default() -> None:
    async def agent(ctx: StepContext) -> str:
        return str(await ctx.ask("Pay?", ("pay", "refuse"), default="refuse", timeout_s=0.2))

    coordinator = Desk().coordinator(Step("agent", agent))
    run = await coordinator.submit(Task("t", id="r"))
    assert (await run.result()).output == "refuse"
    await coordinator.close()


async def test_a_pipeline_without_people_fails_at_its_first_question() -> None:
    async def agent(ctx: StepContext) -> str:
        return str(await ctx.ask("Pay?"))

    pipeline = Pipeline([Step("agent", agent)], on_undecided="fail")
    result = await wrap(pipeline, store="memory").run(Task("t"))
    assert (result.status, result.error_kind) == ("failed", "OutputUndecided")
    assert "Pay?" in (result.error or "")


async def test_the_name_of_an_effect_with_other_arguments_does_nothing() -> None:
    desk = Desk()

    async def agent(ctx: StepContext) -> str:
        await ctx.once("pay", desk.pay, 5)
        with pytest.raises(CallFailed, match="other arguments"):
            await ctx.once("pay", desk.pay, 6)
        return "done"

    assert (await desk.run(Step("agent", agent))).output == "done"
    assert desk.used == [5]


async def test_an_effect_that_failed_is_not_repeated_and_one_whose_service_was_away_is() -> None:
    tried: list[str] = []

    def pay(name: str) -> str:
        tried.append(name)
        if len(tried) == 1 and name == "away":
            raise ConnectionRefusedError(111, "Connection refused")
        if name == "broken":
            raise RuntimeError("who knows")
        return "paid"

    async def agent(ctx: StepContext) -> str:
        try:
            return str(await ctx.once("pay", pay, ctx.task.inputs["name"]))
        except CallFailed:
            if ctx.task.inputs["name"] == "away":
                return str(await ctx.once("pay", pay, "away"))
            raise

    assert (
        await Desk().coordinator(Step("agent", agent)).run(Task("t", {"name": "away"}))
    ).output == "paid"
    tried.clear()
    result = await Desk().coordinator(Step("agent", agent)).run(Task("t", {"name": "broken"}))
    assert result.status == "failed"
    assert tried == ["broken"]


async def test_voting_step_can_call_but_has_no_effects() -> None:
    desk = Desk()

    async def agent(ctx: StepContext) -> str:
        await ctx.call(desk.fetch, "x", name="fetch")
        return str(await ctx.once("pay", desk.pay, 5))

    result = await Desk().run(Step("agent", agent, vote=Vote(margin=1)), max_retries=0)
    assert "so it cannot perform the effect 'pay'" in (result.error or ""), result
    assert 5 not in desk.used


async def test_a_thread_that_was_given_up_does_nothing_more() -> None:
    desk = Desk()
    given_up, went_on = threading.Event(), threading.Event()

    def agent(ctx: StepContext) -> str:
        if ctx.attempt == 0:
            given_up.wait(5.0)
            try:
                ctx.once("pay", desk.pay, 5)
            except Exception:  # as frameworks do
                went_on.set()
        return "done"

    result = await desk.run(Step("agent", agent, timeout_s=0.05))
    given_up.set()
    assert result.output == "done"
    await asyncio.sleep(0.05)
    assert desk.used == []
    assert not went_on.is_set()


async def test_calls_of_encrypted_runs_can_be_read_by_nobody_without_the_key() -> None:
    desk = Desk()
    store = desk.store
    store.own_cipher = EncryptingCipher(bytes(32))

    async def agent(ctx: StepContext) -> str:
        await ctx.call(desk.fetch, "x", name="fetch")  # long enough for a blob
        await ctx.call(desk.pay, 3, name="short")
        return "done"

    assert (await desk.run(Step("agent", agent), encryption_key=bytes(32))).output == "done"
    row = store.table.runs["r"]
    assert not any(
        b"the page" in data or b"paid" in data for data in (*row.records, *row.blobs.values())
    )


async def test_calls_that_cannot_be_known_again_are_refused() -> None:
    desk = Desk()

    async def agent(ctx: StepContext) -> str:
        for fn, args in ((desk.fetch, ("x",)), (lambda: 1, ()), (partial(len, "x"), ())):
            with pytest.raises(TypeError, match="name="):
                ctx.call(fn, *args)
        with pytest.raises(TypeError, match="generator"):
            ctx.call(len, (one for one in "abc"))
        with pytest.raises(CallFailed, match="OutputNotEncodable"):
            await ctx.call(iter, [1])
        return "done"

    assert (await desk.run(Step("agent", agent))).output == "done"


async def test_a_call_has_a_time_of_its_own() -> None:
    async def hang() -> None:
        await asyncio.Event().wait()

    async def agent(ctx: StepContext) -> str:
        for fn in (hang, lambda: time.sleep(0.3)):
            with pytest.raises(CallFailed) as caught:
                await ctx.call(fn, name="hang", timeout_s=0.02)
            assert caught.value.kind == "TimeoutError"
        return "done"

    def plain(ctx: StepContext) -> str:
        for fn in (hang, lambda: time.sleep(0.3)):
            with pytest.raises(CallFailed):
                ctx.call(fn, name="hang", timeout_s=0.02)
        return "done"

    assert (await Desk().run(Step("agent", agent), Step("plain", plain))).verified_count == 2


async def test_a_step_that_is_called_by_hand_simply_calls() -> None:
    desk = Desk()

    async def agent(ctx: StepContext) -> str:
        return str(await ctx.call(desk.fetch, "x", name="fetch"))[:10] + str(
            await ctx.once("pay", desk.pay, 5)
        )

    assert await Step("agent", agent).execute(StepContext(Task("t"))) == "the page xpaid 5"


def test_a_plain_step_that_is_called_by_hand_simply_calls() -> None:
    desk = Desk()
    assert (
        Step("agent", lambda ctx: ctx.call(desk.fetch, "x", name="fetch"))(StepContext(Task("t")))[
            :10
        ]
        == "the page x"
    )


async def test_a_context_that_was_sent_to_another_process_records_nothing_there() -> None:
    desk = Desk()

    def agent(ctx: StepContext) -> str:
        there = pickle.loads(pickle.dumps(ctx))
        with pytest.raises(AgentRaftError, match="another process"):
            there.call(len, "x")
        return str(copy.copy(ctx).once("pay", desk.pay, 5))

    assert (await desk.run(Step("agent", agent))).output == "paid 5"


async def test_a_step_runs_other_pipelines_each_once_whatever_becomes_of_its_own_output() -> None:
    desk = Desk()

    async def double(ctx: StepContext) -> int:
        desk.used.append(ctx.task.inputs["n"])
        ctx.spend(tokens=10)
        return int(ctx.task.inputs["n"]) * 2

    doubling = Pipeline([Step("double", double)], "doubling")

    async def agent(ctx: StepContext) -> str:
        found = await asyncio.gather(
            *(ctx.run(doubling, Task("Double it", {"n": n})) for n in (1, 2, 3))
        )
        return f"{sum(found)}" + ("" if ctx.hint else "?")

    def judged(request: VerifyInput) -> VerificationResult:
        is_good = not str(request.output).endswith("?")
        return (
            VerificationResult.ok()
            if is_good
            else VerificationResult.fail(ErrorType.FORMAT, hint="No question marks.")
        )

    coordinator = desk.coordinator(Step("agent", agent), verifier=CallableVerifier(judged))
    result = await coordinator.run(Task("t", id="r"))
    assert (result.output, result.cost.tokens) == ("12", 30)
    assert sorted(desk.used) == [1, 2, 3]
    assert len([run_id for run_id in desk.store.table.runs if run_id.startswith("r.1.")]) == 3
    await coordinator.close()


async def test_children_that_failed_are_tried_again_and_those_of_plain_steps_need_no_thread_of_theirs() -> (
    None
):
    desk = Desk()

    def leaf(ctx: StepContext) -> str:
        desk.used.append("leaf")
        if len(desk.used) == 1:
            raise ValueError("not yet")
        return "done"

    inner = Pipeline([Step("leaf", leaf, max_retries=0)], "inner")
    outer = Pipeline([Step("outer", lambda ctx: ctx.run(inner, Task("inner")))], "outer")

    def root(ctx: StepContext) -> str:
        return str(ctx.run(outer, Task("outer")))

    limits = Limits(max_step_threads=1)
    coordinator = desk.coordinator(Step("root", root), limits=limits)
    result = await coordinator.run(Task("t", id="r"))
    assert result.output == "done", result.error
    assert desk.used == ["leaf", "leaf"]
    await coordinator.close()


async def test_a_pipeline_that_runs_itself_comes_to_an_end() -> None:
    async def again(ctx: StepContext) -> str:
        return str(await ctx.run(endless, Task("deeper")))

    desk = Desk()
    endless = Pipeline([Step("again", again, max_retries=0)], "endless")
    coordinator = wrap(endless, store=desk.store)
    assert (await coordinator.run(Task("t"))).status == "failed"
    assert len(desk.store.table.runs) == 6
    await coordinator.close()


async def test_calls_within_calls_of_a_plain_step_need_no_room_of_their_own() -> None:
    desk = Desk()

    def agent(ctx: StepContext) -> str:
        async def framework() -> str:  # runs on the event loop of the host
            return str(await ctx.call(desk.pay, 5, name="pay"))

        return str(ctx.call(framework, name="framework"))

    async with asyncio.timeout(10.0):
        result = await desk.run(Step("agent", agent), limits=Limits(max_step_threads=1))
    assert result.output == "paid 5"


async def test_a_step_that_calls_without_end_fails() -> None:
    desk = Desk()

    async def agent(ctx: StepContext) -> str:
        while True:
            await ctx.call(desk.pay, 5, name="pay")

    result = await desk.run(Step("agent", agent), limits=Limits(max_step_calls=20))
    assert "more than 20 calls" in (result.error or "")
    assert len(desk.used) == 20


async def test_what_a_call_returned_can_be_looked_at() -> None:
    desk = Desk()

    async def agent(ctx: StepContext) -> str:
        return str(await ctx.call(desk.fetch, "x", name="fetch"))[:10]

    await desk.run(Step("agent", agent))
    client = Client(desk.store)
    [entry] = [one for one in (await client.timeline("r")).entries if one.kind == "called"]
    found = await client.output("r", position=entry.position)
    assert (found.step, found.state, found.value) == ("agent", "called", "the page x" * 20)


async def test_a_cancelled_run_takes_its_children_along() -> None:
    desk, begun = Desk(), asyncio.Event()

    async def hang(ctx: StepContext) -> str:
        begun.set()
        await asyncio.Event().wait()
        return "never"

    inner = Pipeline([Step("hang", hang)], "inner")
    coordinator = desk.coordinator(Step("agent", lambda ctx: ctx.run(inner, Task("inner"))))
    run = await coordinator.submit(Task("t", id="r"))
    await begun.wait()
    await run.cancel(by="ann")
    assert (await run.result()).status == "cancelled"
    async with asyncio.timeout(10.0):
        while {row.outcome for row in desk.store.table.runs.values()} != {"cancelled"}:
            await asyncio.sleep(0.01)
    assert len(desk.store.table.runs) == 2
    await coordinator.close()


def _spends(tokens: int, *names: str) -> Pipeline:
    async def leaf(ctx: StepContext) -> str:
        ctx.spend(tokens=tokens)
        return ctx.task.goal

    return Pipeline([Step(name, leaf) for name in names], "inner")


async def test_children_share_the_budget_of_their_parent() -> None:
    desk = Desk()

    async def agent(ctx: StepContext) -> str:
        for n in range(10):
            desk.used.append(await ctx.run(_spends(30, "leaf"), Task(f"{n}")))
        return "done"

    coordinator = desk.coordinator(Step("agent", agent), budget=Budget(tokens=100))
    result = await coordinator.run(Task("t", id="r"))
    assert (result.error_kind, result.cost.tokens) == ("BudgetExhausted", 120), result.error
    assert len(desk.used) == 4
    await coordinator.close()


async def test_a_child_may_use_what_its_parent_has_left_and_no_more_when_it_is_tried_again() -> (
    None
):
    desk = Desk()

    async def agent(ctx: StepContext) -> str:
        ctx.spend(tokens=40)
        try:
            return str(await ctx.run(_spends(25, *"abcdef"), Task("inner")))
        except CallFailed as failed:
            desk.used.append(str(failed))
            raise

    coordinator = desk.coordinator(Step("agent", agent, max_retries=3), budget=Budget(tokens=100))
    result = await coordinator.run(Task("t", id="r"))
    assert result.error_kind == "BudgetExhausted", result.error
    assert "budget of 60 tokens" in desk.used[0]
    assert result.cost.tokens == 40 + 75, (
        "three steps of the child, the last of which was under way when the rest was used up"
    )
    await coordinator.close()


async def test_what_a_child_has_cost_counts_once_also_where_nobody_heard_how_it_ended() -> None:
    desk = Desk()
    has_begun, may_fail, has_failed = asyncio.Event(), asyncio.Event(), asyncio.Event()

    async def leaf(ctx: StepContext) -> str:
        ctx.spend(tokens=10)
        desk.used.append("leaf")
        if len(desk.used) > 1:
            return "done"
        has_begun.set()
        await may_fail.wait()
        raise ValueError("not yet")

    inner = Pipeline([Step("leaf", leaf, max_retries=0)], "inner")

    async def agent(ctx: StepContext) -> str:
        if not ctx.attempt:
            waiting = asyncio.ensure_future(ctx.run(inner, Task("inner")))
            await has_begun.wait()
            waiting.cancel()
            raise RuntimeError("this takes too long")
        may_fail.set()
        await has_failed.wait()
        return str(await ctx.run(inner, Task("inner")))

    coordinator = desk.coordinator(Step("agent", agent))
    run = await coordinator.submit(Task("t", id="r"))
    async with asyncio.timeout(10.0):
        while "failed" not in {row.outcome for row in desk.store.table.runs.values()}:
            await asyncio.sleep(0.01)
    has_failed.set()
    result = await run.result()
    assert (result.output, result.cost.tokens) == ("done", 20), result.error
    await coordinator.close()


class _Witness(InMemoryCheckpointStore):
    """Notes which children had been asked to end when the end of a run came to stand in its log."""

    def __init__(self) -> None:
        super().__init__()
        self.told: list[int] = []

    async def append(self, entry: AppendEntry) -> Answer:
        if entry.status == "finished" and "." not in entry.run_id:
            children = {
                run_id: row
                for run_id, row in self.table.runs.items()
                if run_id.startswith(f"{entry.run_id}.")
            }
            self.told.append(
                sum(
                    [
                        row.outcome == "cancelled" or bool(await self.inbox(run_id))
                        for run_id, row in children.items()
                    ]
                )
            )
        return await super().append(entry)


@pytest.mark.parametrize("end", ["succeeded", "failed", "cancelled"])
async def test_a_run_ends_after_its_children_were_asked_to(end: str) -> None:
    """So a process that dies at that moment leaves none behind: the next owner tells them again."""
    desk, begun = Desk(), asyncio.Event()
    desk.store = _Witness()

    async def hang(ctx: StepContext) -> str:
        begun.set()
        await asyncio.Event().wait()
        return "never"

    async def agent(ctx: StepContext) -> str:
        waiting = asyncio.ensure_future(
            ctx.run(Pipeline([Step("hang", hang)], "inner"), Task("inner"))
        )
        await begun.wait()
        if end == "cancelled":
            await waiting
        if end == "failed":
            raise ValueError("no")
        return "done"

    coordinator = desk.coordinator(Step("agent", agent, max_retries=0))
    run = await coordinator.submit(Task("t", id="r"))
    await begun.wait()
    if end == "cancelled":
        await run.cancel(by="ann")
    assert (await run.result()).status == end
    assert desk.store.told == [1]
    async with asyncio.timeout(10.0):
        while {row.outcome for run_id, row in desk.store.table.runs.items() if run_id != "r"} != {
            "cancelled"
        }:
            await asyncio.sleep(0.01)
    await coordinator.close()


async def test_a_child_that_comes_to_exist_while_its_parent_ends_ends_too() -> None:
    desk, asked, admits = Desk(), asyncio.Event(), asyncio.Event()

    class Slow(InMemoryCheckpointStore):
        async def admit_many(self, admissions: Any) -> Any:
            if "." in admissions[0].run_id:
                asked.set()
                await asyncio.shield(admits.wait())
            return await super().admit_many(admissions)

    desk.store = Slow()

    async def hang(_: StepContext) -> str:
        await asyncio.Event().wait()
        return "never"

    coordinator = desk.coordinator(
        Step("agent", lambda ctx: ctx.run(Pipeline([Step("hang", hang)], "inner"), Task("inner")))
    )
    run = await coordinator.submit(Task("t", id="r"))
    await asyncio.wait_for(asked.wait(), 10.0)
    await run.cancel(by="ann")
    admits.set()
    assert (await run.result()).status == "cancelled"
    async with asyncio.timeout(10.0):
        while {row.outcome for row in desk.store.table.runs.values()} != {"cancelled"}:
            await asyncio.sleep(0.01)
    await coordinator.close()


async def test_cancelling_a_run_that_nobody_drives_ends_its_children() -> None:
    desk, begun = Desk(), asyncio.Event()

    async def hang(ctx: StepContext) -> str:
        begun.set()
        await asyncio.Event().wait()
        return "never"

    inner = Pipeline([Step("hang", hang)], "inner")
    coordinator = desk.coordinator(Step("agent", lambda ctx: ctx.run(inner, Task("inner"))))
    await coordinator.submit(Task("t", id="r"))
    await begun.wait()
    await coordinator.close()
    assert await Client(desk.store).cancel("r")
    assert [row.outcome for row in desk.store.table.runs.values()] == ["cancelled", "cancelled"]


def test_a_call_that_returns_after_its_event_loop_has_ended_finds_its_attempt_over() -> None:
    returns, has_ended, raised = threading.Event(), threading.Event(), list[str]()

    def agent(ctx: StepContext) -> None:
        try:
            ctx.call(returns.wait, name="slow")
        except BaseException as error:
            raised.append(type(error).__name__)
        has_ended.set()

    assert not asyncio.run(
        Desk().coordinator(Step("agent", agent, timeout_s=0.2, max_errors=0)).run(Task("t"))
    ).success
    returns.set()
    assert has_ended.wait(10.0)
    assert raised == ["AttemptOver"]
