"""An MCP tool behaves like a Python tool that makes the same request, in every adapter."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest
from mcp import Client, MCPError, StdioServerParameters
from mcp.server.mcpserver.exceptions import ToolError

from agentraft_ray import (
    Coordinator,
    Guard,
    InMemoryCheckpointStore,
    RunResult,
    Step,
    Task,
    Vote,
    agents,
    recorded,
)
from agentraft_ray.errors import InvalidConfig
from tests.agents.drivers import FRAMEWORKS
from tests.agents.mcp_agents import connected, openai_server, stdio_server
from tests.agents.mcp_bank import BALANCE, PAY, Bank, open_bank
from tests.mcp_service import short_outage_pauses
from tests.worker.helpers import TASK, coordinator_for, run_with_answers

each_adapter = pytest.mark.parametrize("framework", FRAMEWORKS)
each_framework = pytest.mark.parametrize("framework", [*FRAMEWORKS, "recorded"])


async def run(step: Any, *answers: str, max_errors: int = 0) -> RunResult:
    coordinator = coordinator_for(Step("agent", step, max_errors=max_errors))
    return await run_with_answers(coordinator, *answers)


@pytest.fixture(autouse=True)
def short_pauses() -> Iterator[None]:
    with short_outage_pauses():
        yield


@pytest.fixture
async def bank() -> AsyncIterator[Bank]:
    async with open_bank() as bank:
        yield bank


@each_framework
async def test_refused_requests_wait_without_a_retry(bank: Bank, framework: str) -> None:
    step = await bank.step(framework, [BALANCE], [PAY])
    bank.faults = {"balance": [503, 429], "pay": [429]}
    if framework != "langgraph":  # Its tools are listed before the run.
        bank.faults["tools/list"] = [503]
    result = await run(step)
    assert (result.output, bank.payments) == ("100 euros, paid", [5])
    assert not any(bank.faults.values())
    assert len(bank.model.requests) == 3


@each_framework
async def test_model_never_sees_the_lost_reply_of_a_read(bank: Bank, framework: str) -> None:
    step = await bank.step(framework, [BALANCE])
    bank.faults = {"balance": ["timeout", "restart", 502]}
    result = await run(step, max_errors=3)
    assert (result.output, len(bank.told)) == ("100 euros", 1)


@each_framework
@pytest.mark.parametrize(("fault", "answer"), [("timeout", "yes"), ("restart", "yes"), (503, "no")])
async def test_lost_reply_of_an_effect_asks_a_human(
    bank: Bank, framework: str, fault: Any, answer: str
) -> None:
    step = await bank.step(framework, [PAY], [BALANCE])
    bank.faults = {"pay": [fault]}
    # A network error cancels the code around a plain client, which costs a retry.
    result = await run(step, answer, max_errors=int(framework == "recorded"))
    assert (result.output, bank.payments) == ("paid, 100 euros", [5])


@each_adapter
async def test_misspelled_effect_does_not_run_as_a_read(bank: Bank, framework: str) -> None:
    try:
        problem = (await run(await bank.step(framework, [PAY], effects=["paay"]))).error
    except InvalidConfig as error:  # The adapter knows all tools in advance.
        problem = str(error)
    assert "'paay'" in problem
    assert bank.payments == []


@each_adapter
async def test_reworded_call_after_a_timeout_asks_a_human(bank: Bank, framework: str) -> None:
    step = await bank.step(framework, [PAY], [("pay", {"amount": 6})])
    bank.faults = {"pay": ["timeout"]}
    result = await run(step, "yes", "same")
    assert (result.output, bank.payments) == ("error, paid", [5])


@each_framework
@pytest.mark.parametrize("call", [BALANCE, PAY], ids=["read", "effect"])
async def test_call_waits_for_a_stopped_server(bank: Bank, framework: str, call: Any) -> None:
    step = await bank.step(framework, [call])
    loop, waiting = asyncio.get_running_loop(), asyncio.Event()

    def stop_once() -> None:
        bank.before_reply = lambda: None
        bank.service.stop()

    def note(event: Any) -> None:
        if event.type == "step_waiting":
            loop.call_soon_threadsafe(waiting.set)

    async def start_later() -> None:
        await waiting.wait()
        await bank.service.start()

    bank.before_reply = stop_once
    starting = asyncio.create_task(start_later())
    coordinator = coordinator_for(Step("agent", step, max_errors=0), on_event=note)
    result = await run_with_answers(coordinator)
    starting.cancel()
    assert result.output == ("paid" if call is PAY else "100 euros"), result.error
    assert (bank.payments, len(bank.told)) == ([5] * (call is PAY), 1)


@pytest.mark.parametrize("framework", ["openai_agents", "pydantic_ai"])
@pytest.mark.parametrize("has_sessions", [False, True])
async def test_connection_of_the_user_is_replaced_once_it_has_ended(
    framework: str, has_sessions: bool
) -> None:
    async with (
        open_bank(has_sessions=has_sessions) as bank,
        connected(framework, bank.service.url) as client,
    ):
        step = await bank.step(framework, [BALANCE], [PAY], server=client)
        bank.faults = {"initialize": [400], "server/discover": [400]}
        assert (await run(step)).output == "100 euros, paid"  # It has not connected again.
        bank.faults = {} if has_sessions else {"balance": ["restart"]}
        await bank.service.restart()
        assert (await run(step, max_errors=int(not has_sessions))).output == "100 euros, paid"
        assert bank.payments == [5, 5]


@each_adapter
async def test_effect_in_flight_outlives_its_attempt(bank: Bank, framework: str) -> None:
    step = await bank.step(framework, [PAY])
    contexts = []

    async def agent(ctx: Any) -> Any:
        contexts.append(ctx)
        return await step(ctx)

    async def time_out() -> None:
        execution = contexts[0].host.journal.execution
        contexts[0].host.expire()
        while not execution.is_closed:
            await asyncio.sleep(0.01)
        await asyncio.sleep(0.1)  # The framework has time to close its connection.

    bank.faults = {"pay": [time_out]}
    result = await run(agent, max_errors=1)
    assert (result.output, bank.payments) == ("paid", [5])


@each_framework
@pytest.mark.parametrize(
    "error", [ToolError("closed"), MCPError(-32000, "closed")], ids=["result", "protocol"]
)
async def test_error_of_the_tool_goes_to_the_model(
    bank: Bank, framework: str, error: Exception
) -> None:
    step = await bank.step(framework, [BALANCE])
    bank.faults = {"balance": [error]}
    assert (await run(step)).output == "error"
    if isinstance(error, ToolError):  # Some frameworks hide the text of a protocol error.
        assert "closed" in bank.told[0]


@each_adapter
async def test_error_of_an_effect_is_unknown_and_asks_nobody(bank: Bank, framework: str) -> None:
    step = await bank.step(framework, [PAY])
    bank.faults = {"pay": [ToolError("closed")]}
    result = await run(step)
    assert (result.output, result.effects[0].status) == ("error", "unknown")


@each_adapter
async def test_rule_checks_the_call(bank: Bank, framework: str) -> None:
    guard = Guard(effects=["pay"])

    @guard.before("pay")
    def small(amount: int) -> bool:
        """Pay at most 10."""
        return amount <= 10

    step = await bank.step(framework, [("pay", {"amount": 50})], [PAY], guard=guard)
    assert ((await run(step)).output, bank.payments) == ("error, paid", [5])
    assert "Pay at most 10" in bank.told[0]


async def test_refused_handshake_of_an_effect_asks_nobody(bank: Bank) -> None:
    step = await bank.step("langgraph", [PAY])  # Each call has its own connection.
    bank.faults = {"server/discover": [503], "initialize": [503]}
    assert ((await run(step)).output, bank.payments) == ("paid", [5])
    assert not any(bank.faults.values())


async def test_agent_inside_a_recorded_call_never_sees_an_outage(bank: Bank) -> None:
    inner = await bank.step("recorded", [BALANCE])
    bank.faults = {"balance": [503]}

    async def outer(ctx: Any) -> Any:
        return await ctx.call(lambda: inner(ctx), name="research")

    assert ((await run(recorded(outer))).output, len(bank.told)) == ("100 euros", 1)


@pytest.mark.parametrize(("fault", "keyed"), [(429, False), ("restart", True)])
async def test_plain_step_follows_the_same_rules(bank: Bank, fault: Any, keyed: bool) -> None:
    keys = []

    async def pay(idempotency_key: str = "") -> None:
        keys.append(idempotency_key)
        async with Client(bank.service.url) as client:
            await client.call_tool(*PAY)

    async def step(ctx: Any) -> str:
        await ctx.once("pay", pay, keyed=keyed)
        return "paid"

    bank.faults = {"pay": [fault]}
    assert (await run(step)).output == "paid"
    assert (len(bank.payments), keys) == (1 + keyed, [keys[0]] * 2)


async def test_retries_of_the_framework_do_not_repeat_an_effect(bank: Bank) -> None:
    server = openai_server(bank.service.url, max_retry_attempts=2, retry_backoff_seconds_base=0.0)
    step = await bank.step("openai_agents", [PAY], server=server)
    bank.faults = {"pay": ["timeout"]}
    assert ((await run(step, "yes")).output, bank.payments) == ("paid", [5])


@each_adapter
async def test_concurrent_runs_survive_a_restart(bank: Bank, framework: str) -> None:
    step = await bank.step(framework, [BALANCE, BALANCE], [BALANCE])
    bank.faults = {"balance": [None, "restart"]}
    async with coordinator_for(Step("agent", step)) as coordinator:
        results = await asyncio.gather(*(coordinator.run(Task("Look")) for _ in range(3)))
    assert [it.output for it in results] == ["100 euros, 100 euros, 100 euros"] * 3, bank.told


@each_framework
async def test_exit_of_a_stdio_server(bank: Bank, framework: str, tmp_path: Path) -> None:
    step = await bank.step(framework, [PAY], [BALANCE], server=stdio_server(tmp_path))
    result = await run(step, "yes", max_errors=1)
    assert result.output == "paid, 100 euros"
    assert (tmp_path / "pay").read_text().split() == ["call"]


@pytest.mark.parametrize("framework", ["openai_agents", "pydantic_ai"])
async def test_effect_that_matches_no_tool_warns(
    bank: Bank, framework: str, caplog: pytest.LogCaptureFixture
) -> None:
    assert (await run(await bank.step(framework, [BALANCE], [PAY]))).success
    quiet = Guard(unguarded=["balance"])
    step = await bank.step(framework, [BALANCE], effects=["appears_later"], guard=quiet)
    assert (await run(step)).success
    assert "known tools" not in caplog.text
    name = f"transfer_{framework}"  # A process logs each warning once.
    assert (await run(await bank.step(framework, [PAY], effects=[name]))).success
    assert f"the tool 'pay' runs as a read, but the effects ['{name}']" in caplog.text


async def test_effect_of_a_sub_agent_does_not_warn(caplog: pytest.LogCaptureFixture) -> None:
    from pydantic_ai import Agent
    from pydantic_ai.models.test import TestModel

    def refund() -> str:
        return "refunded"

    async def delegate() -> str:
        return (await clerk.run("Refund")).output

    clerk = Agent(TestModel(), tools=[refund])
    lead = Agent(TestModel(), tools=[delegate])
    assert (await run(agents.pydantic_ai(lead, sub_agents=[clerk], effects=["refund"]))).success
    assert "known tools" not in caplog.text


@pytest.mark.parametrize("framework", ["langgraph", "strands"])
async def test_effect_that_matches_no_tool_is_rejected(bank: Bank, framework: str) -> None:
    try:
        problem = (await run(await bank.step(framework, [PAY], effects=["transfer"]))).error
    except InvalidConfig as error:
        problem = str(error)
    assert "'transfer'" in problem
    assert bank.payments == []


@pytest.mark.parametrize("fresh", [False, True])
async def test_agent_that_fails_after_a_lost_reply_pays_once(bank: Bank, fresh: bool) -> None:
    store = InMemoryCheckpointStore()

    async def release(max_turns: int) -> Coordinator:
        options = {"effects": ["pay"], "max_turns": max_turns}
        step = await bank.step("openai_agents", [PAY], [BALANCE], **options)
        return coordinator_for(Step("agent", step), store=store)

    bank.faults = {"pay": ["timeout"]}
    async with await release(2) as coordinator:
        for failed in (await coordinator.run(TASK), await coordinator.retry(TASK.id)):
            assert (failed.status, failed.effects[0].status) == ("failed", "unknown")
            assert "may have happened and are not undone: 'pay'" in failed.error
    async with await release(3) as coordinator:
        [wait] = (await coordinator.retry(TASK.id, fresh=fresh)).waits
    assert wait.message.endswith("Has it happened?")
    assert bank.payments == [5]


@each_framework
@pytest.mark.parametrize(
    ("request_name", "status"), [("balance", 401), ("pay", 403), ("handshake", 401)]
)
async def test_rejected_credentials_wait_for_resume(
    bank: Bank, framework: str, request_name: str, status: int
) -> None:
    step = await bank.step(framework, [BALANCE], [PAY])
    names = ["server/discover", "initialize"] if request_name == "handshake" else [request_name]
    bank.faults = {name: [status] * 10 for name in names}
    async with coordinator_for(Step("agent", step, max_errors=0)) as coordinator:
        result = await coordinator.run(TASK)
        assert [wait.kind for wait in result.waits] == ["outage"], result.error or result.output
        assert f"HTTP {status}" in result.error
        bank.faults = {}
        assert (await coordinator.run(Task("Look"))).success  # Other runs may have other tokens.
        assert (await coordinator.resume(TASK.id)).output == "100 euros, paid"
    assert bank.payments == [5, 5]


@pytest.mark.parametrize("place", ["child", "vote"])
async def test_rejected_credentials_are_no_failure_of_a_child_or_voter(
    bank: Bank, place: str
) -> None:
    agent = await bank.step("pydantic_ai", [BALANCE])

    async def parent(ctx: Any) -> Any:
        return await ctx.run(Step("child", agent, max_errors=0))

    step = Step("agent", agent, vote=Vote(margin=2, max_samples=2)) if place == "vote" else parent
    bank.faults = {"balance": [401] * 10}
    async with coordinator_for(step) as coordinator:
        assert [wait.kind for wait in (await coordinator.run(TASK)).waits] == ["outage"]
        bank.faults = {}
        assert (await coordinator.resume(TASK.id)).output == "100 euros"


@pytest.mark.parametrize("framework", ["openai_agents", "pydantic_ai", "strands", "recorded"])
async def test_missing_command_fails_the_step(bank: Bank, framework: str) -> None:
    server = StdioServerParameters(command="no-such-server")
    result = await run(await bank.step(framework, [BALANCE], server=server))
    assert result.status == "failed"
    assert "no-such-server" in result.error
