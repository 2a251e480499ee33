"""The LangGraph adapter, with the real OpenAI client against a local server."""

import asyncio
import contextlib
import itertools
import json
import logging
import operator
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Annotated, Any, TypedDict

import httpx2
import numpy as np
import pytest
from langchain.agents import AgentState, create_agent
from langchain.agents.middleware import (
    HumanInTheLoopMiddleware,
    ModelCallLimitMiddleware,
    ModelFallbackMiddleware,
    ModelRetryMiddleware,
    PIIMiddleware,
    wrap_tool_call,
)
from langchain.agents.structured_output import ProviderStrategy, ToolStrategy
from langchain.tools import ToolRuntime
from langchain_core.language_models.fake_chat_models import GenericFakeChatModel
from langchain_core.messages import AIMessage, HumanMessage, RemoveMessage, ToolMessage
from langchain_core.runnables import RunnableConfig
from langchain_core.tools import ToolException, tool
from langchain_openai import ChatOpenAI
from langgraph.cache.memory import InMemoryCache
from langgraph.checkpoint.base import BaseCheckpointSaver
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.errors import GraphInterrupt, NodeError
from langgraph.func import entrypoint
from langgraph.graph import END, START, MessagesState, StateGraph
from langgraph.prebuilt import InjectedState, ToolNode, tools_condition
from langgraph.runtime import Runtime
from langgraph.store.memory import InMemoryStore
from langgraph.types import CachePolicy, Command, Interrupt, RetryPolicy, Send, interrupt
from openai import AsyncOpenAI, OpenAI
from pydantic import BaseModel, field_validator

from agentraft_ray import (
    ErrorType,
    Guard,
    Pipeline,
    Price,
    RunResult,
    Step,
    StepContext,
    Task,
    VerificationResult,
    wrap,
)
from agentraft_ray.agents import current_step, langgraph
from agentraft_ray.checkpoint import InMemoryCheckpointStore
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.testing._crashes import CrashingHost
from agentraft_ray.testing._wire_formats import parse_request
from agentraft_ray.testing.model_server import ModelServer, ProviderRequest, Reply
from agentraft_ray.testing.replay import SideEffects, check_replay
from agentraft_ray.verifier import CallableVerifier
from tests.support.certificates import one_authority  # noqa: F401 - a fixture
from tests.support.documents import form

DONE = Reply(text="Done.")
BUSY = Reply(status=429, message="Rate limit reached.")
TOKENS = 150  # The tokens of each reply.
CARD = "4111 1111 1111 1111"

actions = SideEffects()


def calls(name: str, *arguments: dict[str, Any]) -> Reply:
    return Reply(tools=tuple((name, item) for item in arguments))


class Provider:
    """A fake provider that selects a script by model name and a response by turn number.

    `faults` replaces the nth reply.
    """

    def __init__(self) -> None:
        self.server = ModelServer(self._reply)
        self.scripts: dict[str, list[Reply]] = {}
        self.faults: dict[int, Reply] = {}
        self.clients: list[Any] = []

    def model(self, name: str, *script: Reply, **options: Any) -> ChatOpenAI:
        self.scripts[name] = list(script or [DONE])
        url = self.server.base_url("openai")
        self.clients = self.clients or [
            kind(base_url=url, api_key="key", max_retries=0) for kind in (OpenAI, AsyncOpenAI)
        ]
        sync, other = self.clients
        clients = {
            "root_client": sync,
            "client": sync.chat.completions,
            "root_async_client": other,
            "async_client": other.chat.completions,
        }
        return ChatOpenAI(model=name, api_key="key", **clients, **options)

    @property
    def requests(self) -> list[list[Any]]:
        return [
            [message["content"] for message in asked.body["messages"]]
            for asked in self.server.requests
        ]

    def _reply(self, asked: ProviderRequest) -> Reply:
        script, turn = (
            self.scripts[asked.body["model"]],
            sum(message["role"] == "assistant" for message in asked.body["messages"]),
        )
        reply = (
            self.faults.pop(len(self.server.requests), None) or script[min(turn, len(script) - 1)]
        )
        return (
            Reply(text="Better.") if reply is DONE and "was rejected" in str(asked.body) else reply
        )


@pytest.fixture
async def provider() -> AsyncIterator[Provider]:
    provider = Provider()
    async with provider.server:
        yield provider
        if provider.clients:
            provider.clients[0].close()
            await provider.clients[1].close()


@pytest.fixture(autouse=True)
def _exact(caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    actions.clear()
    yield
    warnings = [
        record.getMessage()
        for record in caplog.get_records("call")
        if record.levelno >= logging.WARNING
    ]
    assert not [text for text in warnings if "not exact" in text or "receive plain data" in text]


@tool
async def look_up(key: str) -> str:
    """Look up a key."""
    actions.append(key)
    return key.upper()


@tool
def refund(amount: int) -> str:
    """Refund an amount."""
    actions.append(amount)
    return f"receipt {amount}"


def reviewed(**options: Any) -> HumanInTheLoopMiddleware[Any, Any, Any]:
    return HumanInTheLoopMiddleware(interrupt_on={"refund": True}, **options)


class State(TypedDict, total=False):
    value: Any
    log: Annotated[list[Any], operator.add]


def chain(*nodes: Any, state: Any = State, context: Any = None, **options: Any) -> Any:
    named = [(f"node{index}", node) for index, node in enumerate(nodes)]
    return (
        StateGraph(state, context).add_sequence(named).add_edge(START, "node0").compile(**options)
    )


def step_of(graph: Any, **options: Any) -> Any:
    return langgraph(graph, "", lambda ctx: {"log": []}, **options)


def coordinator_of(step: Any, check: Callable[[Any], VerificationResult] | None = None) -> Any:
    verifier = CallableVerifier(check or (lambda _: VerificationResult.ok()))
    options = {"prices": {"main": Price(input=1, output=2)}}
    return lambda store: wrap(
        Pipeline([Step("agent", step)]), verifier=verifier, store=store, **options
    )


async def run(
    step: Any,
    *answers: str,
    check: Any = None,
    task: Task | None = None,
    asked: list[str] | None = None,
) -> RunResult:
    remaining = list(answers)

    def answer(question: str) -> str:
        (asked if asked is not None else []).append(question)
        return remaining.pop(0)

    result = await asyncio.wait_for(
        CrashingHost(coordinator_of(step, check)).run(task or Task("Work."), answer), 120
    )
    assert not remaining, result.error
    return result


async def check_exact(step: Any, answer: str = "yes") -> RunResult:
    """Check that a crash after any call changes neither the output nor the actions."""
    return (
        await check_replay(
            coordinator_of(step), Task("Work."), answer=lambda _: answer, side_effects=actions
        )
    ).result


def rejecting(times: int) -> Callable[[Any], VerificationResult]:
    count = itertools.count(1)
    return lambda _: (
        VerificationResult.ok()
        if (n := next(count)) > times
        else VerificationResult.fail(ErrorType.GOAL_DRIFT, hint=f"hint {n}")
    )


def assert_final(result: RunResult, text: str) -> None:
    assert text in str(result.error)
    assert result.failed_step is not None
    assert result.failed_step.attempts == 1


# --- agents ---


async def test_wrapped_agent_sends_same_requests_as_unwrapped_agent(provider: Provider) -> None:
    script = calls("look_up", {"key": "a"}, {"key": "b"}), calls("refund", {"amount": 5}), DONE
    agent = create_agent(provider.model("main", *script), [look_up, refund], system_prompt="Help.")
    await agent.ainvoke({"messages": [("user", "Work.")]})
    bare = provider.requests
    result = await check_exact(langgraph(agent, effects=["refund"]))
    assert provider.requests[3:6] == bare
    assert (result.output, result.cost.tokens) == ("Done.", 3 * TOKENS)
    assert result.cost.usd == pytest.approx(3 * 180e-6)


@pytest.mark.parametrize("mode", ["batched", "per_call"])
async def test_approvals_cover_one_call_each(provider: Provider, mode: str) -> None:
    model = provider.model("main", calls("refund", {"amount": 1}, {"amount": 2}), DONE)
    step = langgraph(
        create_agent(
            model,
            [refund],
            middleware=[reviewed(interrupt_mode=mode)],
            checkpointer=InMemorySaver(),
        )
    )
    result = await CrashingHost(coordinator_of(step)).run(
        Task("Work."), lambda text: "yes" if '"amount": 2' in text else "no"
    )
    assert (result.output, actions, len(provider.requests)) == ("Done.", [2], 2)
    assert sorted(text[:9] for text in provider.requests[1][2:]) == ["User reje", "receipt 2"]


async def test_retry_after_rejection_does_not_repeat_approved_call(provider: Provider) -> None:
    model = provider.model(
        "main", calls("refund", {"amount": 1}), calls("look_up", {"key": "a"}), DONE
    )
    result = await run(
        langgraph(create_agent(model, [refund, look_up], middleware=[reviewed()])),
        "yes",
        check=rejecting(1),
    )
    assert (result.output, actions) == ("Better.", [1, "a"])
    hint = provider.requests[3][-1]
    assert "hint 1" in hint
    assert provider.requests[3:] == [
        ["Work.", None, "receipt 1", hint],
        ["Work.", None, "receipt 1", hint, None, "A"],
    ]


@pytest.mark.parametrize(("repeatable", "expected"), [((), [1]), (["refund"], [1, 1])])
async def test_repeated_effect_runs_again_only_if_repeatable(
    provider: Provider, repeatable: Any, expected: list[int]
) -> None:
    model = provider.model(
        "main", calls("refund", {"amount": 1}), calls("refund", {"amount": 1}), DONE
    )
    assert (
        await run(
            langgraph(create_agent(model, [refund]), effects=["refund"], repeatable=repeatable)
        )
    ).success
    *_, call, receipt = provider.server.requests[-1].body["messages"]
    assert (actions, receipt["tool_call_id"]) == (expected, call["tool_calls"][0]["id"])
    assert ("receipt 1" if repeatable else "did not run") in receipt["content"]


async def test_effect_that_reports_error_runs_again_after_an_answer(provider: Provider) -> None:
    @tool
    async def pay() -> str:
        """Pay."""
        actions.append("pay")
        if len(actions) == 1:
            raise ToolException("declined") from TimeoutError()
        return "paid"

    pay.handle_tool_error = True
    await run(
        langgraph(
            create_agent(provider.model("main", calls("pay", {}), DONE), [pay]),
            effects=["pay"],
        ),
        "no",
    )
    assert provider.requests[-1] == ["Work.", None, "paid"]


async def test_reviewer_response_replaces_the_tool_call(provider: Provider) -> None:
    human = HumanInTheLoopMiddleware(interrupt_on={"look_up": {"allowed_decisions": ["respond"]}})
    await run(
        langgraph(
            create_agent(
                provider.model("main", calls("look_up", {"key": "a"}), DONE),
                [look_up],
                middleware=[human],
            )
        ),
        "Lyon",
    )
    assert (provider.requests[-1][-1], actions) == ("Lyon", [])


async def test_agent_is_told_about_effects_after_fresh_retry(provider: Provider) -> None:
    provider.faults[2] = Reply(status=400, code="context_length_exceeded", message="Too long.")
    agent = create_agent(provider.model("main", calls("refund", {"amount": 1}), DONE), [refund])
    async with coordinator_of(langgraph(agent, effects=["refund"]))("memory") as coordinator:
        await coordinator.run(Task("Work.", id="r"))
        await coordinator.retry("r", fresh=True)
        assert ((await coordinator.resume("r")).output, actions) == ("Done.", [1])
    assert '- refund {"amount": 1}: "receipt 1"' in provider.requests[2][0]
    assert provider.requests[3] == [*provider.requests[2], None, "receipt 1"]


async def test_concurrent_runs_share_nothing(provider: Provider) -> None:
    step = langgraph(
        create_agent(provider.model("main", calls("refund", {"amount": 1}), DONE), [refund]),
        effects=["refund"],
    )
    async with coordinator_of(step)("memory") as coordinator:
        results = await asyncio.gather(*(coordinator.run(Task(goal)) for goal in "abc"))
    assert ([(result.output, result.cost.tokens) for result in results], actions) == (
        [("Done.", 2 * TOKENS)] * 3,
        [1] * 3,
    )


async def test_masked_card_number_never_reaches_the_model(provider: Provider) -> None:
    middleware = [PIIMiddleware("credit_card"), reviewed()]
    agent = create_agent(
        provider.model("main", calls("refund", {"amount": 1}), DONE),
        [refund],
        middleware=middleware,
    )

    async def delegate(state: MessagesState) -> Any:
        return await agent.ainvoke({"messages": [HumanMessage(CARD)]})

    assert (await run(langgraph(agent), "yes", task=Task(CARD), check=rejecting(1))).success
    assert (await run(langgraph(chain(delegate, state=MessagesState)), "yes")).success
    assert len(provider.requests) == 5
    assert CARD not in str(provider.requests)


@pytest.mark.parametrize("is_sync", [False, True])
async def test_sub_agent_can_run_inside_a_tool(provider: Provider, is_sync: bool) -> None:
    helper = create_agent(
        provider.model("helper", calls("refund", {"amount": 3}), Reply(text="Paid.")),
        [refund],
        middleware=[reviewed()],
    )

    def blocking(request: str) -> str:
        """Delegate."""
        return str(helper.invoke({"messages": [("user", request)]})["messages"][-1].text)

    async def awaiting(request: str) -> str:
        """Delegate."""
        return str((await helper.ainvoke({"messages": [("user", request)]}))["messages"][-1].text)

    model = provider.model("main", calls("delegate", {"request": "Refund."}), DONE)
    provider.faults[3] = BUSY
    result = await run(
        langgraph(create_agent(model, [tool("delegate")(blocking if is_sync else awaiting)])), "yes"
    )
    assert (actions, result.cost.tokens, len(provider.requests), provider.requests[-1][-1]) == (
        [3],
        4 * TOKENS,
        5,
        "Paid.",
    )


async def test_outage_is_hidden_from_middleware(provider: Provider) -> None:
    provider.faults[1] = BUSY
    result = await run(
        langgraph(
            create_agent(provider.model("main"), middleware=[ModelRetryMiddleware(max_retries=0)])
        )
    )
    assert (result.output, result.steps[0].attempts) == ("Done.", 1)


async def test_on_outage_raise_lets_fallback_model_respond(provider: Provider) -> None:
    fallback = ModelFallbackMiddleware(provider.model("other", Reply(text="Fallback.")))
    assert (
        await run(
            langgraph(
                create_agent(provider.model("main", BUSY), middleware=[fallback]), on_outage="raise"
            )
        )
    ).output == "Fallback."


async def test_invalid_key_makes_run_wait(provider: Provider) -> None:
    step = langgraph(
        create_agent(
            provider.model("main", Reply(status=401, message="Incorrect API key provided."))
        )
    )
    async with wrap(Pipeline([Step("agent", step)]), store="memory") as coordinator:
        assert (await coordinator.run(Task("Work."))).is_parked


@pytest.mark.parametrize("stop", ["length", "content_filter"])
async def test_cut_off_response_is_charged_and_repeated(provider: Provider, stop: str) -> None:
    provider.faults[2] = Reply(text="Do", stop=stop)
    result = await run(
        langgraph(
            create_agent(provider.model("main", calls("look_up", {"key": "a"}), DONE), [look_up])
        )
    )
    assert (result.output, actions, result.cost.tokens) == ("Better.", ["a"], 3 * TOKENS)
    assert "your reply" in str(provider.requests[2]).lower()


def events(*texts: str, stop: str | None) -> Reply:
    chunks = [
        {"choices": [{"index": 0, "delta": {"role": "assistant", "content": text}}]}
        for text in texts
    ]
    usage = {"prompt_tokens": 120, "completion_tokens": 30, "total_tokens": TOKENS}
    chunks += [{"choices": [{"index": 0, "delta": {}, "finish_reason": stop}], "usage": usage}]
    body = "".join(
        f"data: {json.dumps({'id': 'c', 'model': 'main', **chunk})}\n\n" for chunk in chunks
    )
    return Reply(body=body.encode(), headers={"content-type": "text/event-stream"})


@pytest.mark.parametrize("is_sync", [False, True])
async def test_stream_that_ends_early_is_repeated(provider: Provider, is_sync: bool) -> None:
    model, provider.faults[1] = (
        provider.model("main", events("Do", "ne.", stop="stop")),
        events("Do", stop=None),
    )

    def blocking(state: State) -> State:
        return {"value": "".join(chunk.text for chunk in model.stream("Work."))}

    async def awaiting(state: State) -> State:
        return {"value": "".join([chunk.text async for chunk in model.astream("Work.")])}

    result = await run(step_of(chain(blocking if is_sync else awaiting), output="value"))
    assert (result.output, result.cost.tokens) == ("Done.", 2 * TOKENS)


async def test_cache_tokens_are_priced(provider: Provider) -> None:
    step = langgraph(
        create_agent(
            provider.model("main", Reply(text="Done.", tokens_cached=100, tokens_cache_write=10))
        )
    )
    price = Price(input=1, output=2, cached_input=0.1, cache_write=3)
    async with wrap(
        Pipeline([Step("agent", step)]), store="memory", prices={"main": price}
    ) as coordinator:
        assert (await coordinator.run(Task("Work."))).cost.usd == pytest.approx(
            (10 + 10 + 30 + 60) * 1e-6
        )


async def test_limit_and_guardrail_errors_are_not_retried(provider: Provider) -> None:
    model = provider.model("main", calls("look_up", {"key": "a"}))
    limit = ModelCallLimitMiddleware(run_limit=1, exit_behavior="error")
    assert_final(
        await run(langgraph(create_agent(model, [look_up], middleware=[limit]))),
        "ModelCallLimitExceededError",
    )
    assert_final(
        await run(langgraph(create_agent(model, [look_up]).with_config(recursion_limit=3))),
        "Recursion limit of 3",
    )
    blocking = create_agent(model, middleware=[PIIMiddleware("credit_card", strategy="block")])
    assert_final(await run(langgraph(blocking), task=Task(CARD)), "PIIDetectionError")
    too_long = provider.model(
        "other", Reply(status=400, code="context_length_exceeded", message="Too long.")
    )
    assert_final(await run(langgraph(create_agent(too_long))), "Too long.")


class River(BaseModel):
    name: str


class Lake(BaseModel):
    depth: int


async def test_structured_response_keeps_its_class(provider: Provider) -> None:
    agent = create_agent(
        provider.model("main", calls("Lake", {"depth": 3})),
        response_format=ToolStrategy(River | Lake),
    )
    assert (await check_exact(langgraph(agent))).output == Lake(depth=3)


async def test_cut_off_structured_response_is_charged(provider: Provider) -> None:
    provider.faults[1] = Reply(text='{"na', stop="length")
    agent = create_agent(
        provider.model("main", Reply(text='{"name": "Saône"}')),
        response_format=ProviderStrategy(River),
    )
    result = await run(langgraph(agent))
    assert (result.output, result.cost.tokens) == (River(name="Saône"), 2 * TOKENS)


async def test_handoff_to_another_agent_runs_once(provider: Provider) -> None:
    @tool
    def transfer(runtime: ToolRuntime) -> Command[Any]:
        """Transfer to billing."""
        actions.append("transfer")
        messages = [
            *runtime.state["messages"],
            ToolMessage("ok", tool_call_id=runtime.tool_call_id),
        ]
        return Command(goto="billing", graph=Command.PARENT, update={"messages": messages})

    desk = create_agent(provider.model("main", calls("transfer", {})), [transfer])
    billing = create_agent(
        provider.model("billing", DONE, calls("refund", {"amount": 1}), DONE),
        [refund],
        middleware=[reviewed()],
    )
    graph = (
        StateGraph(MessagesState)
        .add_node("desk", desk)
        .add_node("billing", billing)
        .add_edge(START, "desk")
        .compile()
    )
    assert ((await run(langgraph(graph), "yes")).output, actions) == ("Done.", ["transfer", 1])
    assert provider.requests[2:] == [["Work.", None, "ok", None, "receipt 1"]]


async def test_pdf_is_sent_as_page_images(provider: Provider) -> None:
    await run(
        langgraph(create_agent(provider.model("main"))),
        task=Task("Read.", {"invoice": form("1")}),
    )
    assert provider.requests[0][0][-1]["image_url"]["url"].startswith("data:image/jpeg")


async def test_tool_middleware_runs_once(provider: Provider) -> None:
    @wrap_tool_call
    async def audit(request: Any, handler: Any) -> Any:
        actions.append("audit")
        return await handler(request)

    model = provider.model(
        "main", calls("look_up", {"key": "a"}), calls("refund", {"amount": 1}), DONE
    )
    await run(
        langgraph(create_agent(model, [look_up, refund], middleware=[audit, reviewed()])), "yes"
    )
    assert actions == ["audit", "a", "audit", 1]


@dataclass
class Cart:
    items: list[str] = field(default_factory=list)


async def test_stateful_tools_run_again(provider: Provider) -> None:
    @tool
    def add(item: str, runtime: ToolRuntime[Cart]) -> str:
        """Add an item."""
        runtime.context.items.append(item)
        return str(runtime.context.items)

    model = provider.model(
        "main",
        calls("add", {"item": "a"}, {"item": "b"}),
        calls("refund", {"amount": 1}),
        calls("add", {"item": "c"}),
        DONE,
    )
    agent = create_agent(model, [add, refund], middleware=[reviewed()], context_schema=Cart)
    await run(langgraph(agent, context=Cart, stateful=["add"]), "yes")
    assert provider.requests[-1][-1] in ("['a', 'b', 'c']", "['b', 'a', 'c']")


async def test_stateful_nodes_run_again() -> None:
    def fill(state: State, runtime: Runtime[Cart]) -> None:
        runtime.context.items.append("a")

    def read(state: State, runtime: Runtime[Cart]) -> State:
        return {"value": runtime.context.items}

    assert (
        await check_exact(
            step_of(
                chain(fill, read, context=Cart), context=Cart, stateful=["node0"], output="value"
            )
        )
    ).output == ["a"]


@pytest.mark.parametrize("is_array", [True, False])
async def test_tool_artifacts_are_replayed(provider: Provider, is_array: bool) -> None:
    class Table:
        def sum(self) -> int:
            return 3

    @tool(response_format="content_and_artifact")
    def measure() -> tuple[str, Any]:
        """Measure."""
        actions.append("measure")
        return "measured", np.arange(3) if is_array else Table()

    model = provider.model("main", calls("measure", {}), calls("refund", {"amount": 1}), DONE)

    def total(state: Any) -> int:
        return int(state["messages"][2].artifact.sum())

    assert (await run(langgraph(create_agent(model, [measure, refund]), output=total))).output == 3
    waits = create_agent(model, [measure, refund], middleware=[reviewed()])
    assert (await run(langgraph(waits), "yes")).output == "Done."
    result = await run(langgraph(waits, output=total), "yes")
    assert (result.output, actions.count(1)) == (3, 3)
    # A tool whose artifact cannot be stored runs again after each approval.
    assert actions.count("measure") == (3 if is_array else 5)


# --- custom graphs ---


@pytest.mark.parametrize("as_subgraph", [False, True])
async def test_rejected_custom_graph_gets_hint_without_repeating_effect(
    provider: Provider, as_subgraph: bool
) -> None:
    model = provider.model("main", calls("refund", {"amount": 1}), DONE).bind_tools([refund])
    builder = StateGraph(MessagesState).add_node(
        "model", lambda state: {"messages": model.invoke(state["messages"])}
    )
    builder.add_node("tools", ToolNode([refund])).add_edge(START, "model").add_edge(
        "tools", "model"
    )
    graph = builder.add_conditional_edges("model", tools_condition).compile()
    result = await run(
        langgraph(chain(graph, state=MessagesState) if as_subgraph else graph, effects=["refund"]),
        check=rejecting(1),
    )
    assert (result.output, actions, len(provider.requests)) == ("Better.", [1], 3)
    assert provider.requests[2][:3] == ["Work.", None, "receipt 1"]
    assert "hint 1" in provider.requests[2][3]


async def test_effect_called_by_hand_runs_once() -> None:
    def pay(state: State) -> State:
        return {"value": (refund.invoke({"amount": 1}), current_step(sync=True).attempt)}

    graph = chain(pay, lambda state: {"log": [current_step().hint]})
    result = await run(step_of(graph, effects=["refund"]), check=rejecting(1))
    assert (actions, result.output["value"][0]) == ([1], "receipt 1")
    assert "hint 1" in result.output["log"][0]


async def test_retry_after_rejection_replays_superstep_that_has_an_effect() -> None:
    paid = asyncio.Event()

    async def pay(state: State) -> None:
        await refund.ainvoke({"amount": 1})
        paid.set()

    async def slow(state: State) -> None:
        await paid.wait()
        actions.append("slow")

    def reply(state: State) -> State:
        actions.append("reply")
        return {"value": current_step().hint}

    builder = StateGraph(State).add_node(pay).add_node(slow).add_node(reply)
    graph = (
        builder.add_edge(START, "pay")
        .add_edge(START, "slow")
        .add_edge(["pay", "slow"], "reply")
        .compile()
    )
    assert (await run(step_of(graph, effects=["refund"]), check=rejecting(1))).success
    assert actions == [1, "slow", "reply", "reply"]


async def test_router_runs_again_and_its_model_call_is_replayed(provider: Provider) -> None:
    model = provider.model("main")

    def route(state: State) -> list[Send]:
        reply = model.invoke("Route.").text
        actions.append("route")
        return [Send("work", {"value": (reply, index)}) for index in range(2)]

    builder = (
        StateGraph(State)
        .add_node("work", lambda state: {"log": [state["value"]]})
        .add_conditional_edges(START, route)
    )
    builder.add_node("review", lambda state: {"value": interrupt("Fine?")}).add_edge(
        "work", "review"
    )
    result = await run(step_of(builder.compile()), "fine")
    assert (result.output, actions, len(provider.requests)) == (
        {"log": [("Done.", 0), ("Done.", 1)], "value": "fine"},
        ["route"] * 2,
        1,
    )


async def test_concurrent_calls_in_node_keep_their_results(provider: Provider) -> None:
    model = GenericFakeChatModel(messages=iter("12"))
    inner = chain(lambda state: {"value": (state["value"], model.invoke(state["value"]).text)})
    order = ["a", "b"]

    async def fan_out(state: State) -> State:
        results = {key: (await inner.ainvoke({"value": key}))["value"] for key in order}
        order.reverse()
        return {"value": results, "log": [interrupt("Fine?")]}

    assert (await run(step_of(chain(fan_out), output="value"), "fine")).output == {
        "a": ("a", "1"),
        "b": ("b", "2"),
    }


async def test_blocking_model_call_in_async_node_is_charged() -> None:
    def respond(sent: httpx2.Request) -> httpx2.Response:
        wire, request = parse_request(sent.url.path, {}, sent.content)
        status, headers, data = wire.respond(DONE, request)
        return httpx2.Response(status, headers=headers, content=data)

    http = httpx2.Client(transport=httpx2.MockTransport(respond))
    model = ChatOpenAI(model="main", api_key="key", http_client=http)

    async def ask_model(state: State) -> State:
        return {"value": model.invoke("Work.").text}

    result = await run(
        step_of(chain(ask_model, lambda state: {"log": [interrupt("Fine?")]}), output="value"),
        "fine",
    )
    assert (result.output, result.cost.tokens) == ("Done.", TOKENS)


class Survey(BaseModel):
    rivers: dict[int, River] = {}
    week: tuple[int, int] | None = None


async def test_typed_state_values_match_unwrapped_graph() -> None:
    graph = chain(
        lambda state: {"rivers": {7: River(name="Saône")}},
        lambda state: Survey(rivers=state.rivers, week=(1, 2)),
        state=Survey,
    )
    result = await check_exact(langgraph(graph, "", lambda ctx: Survey()))
    assert (
        result.output
        == await graph.ainvoke(Survey())
        == {"rivers": {7: River(name="Saône")}, "week": (1, 2)}
    )


@pytest.mark.parametrize(
    "draft",
    [("ai", "Draft."), {"role": "assistant", "content": "Draft."}, AIMessage("Draft.", id=None)],
)
async def test_message_ids_are_stable(draft: Any) -> None:
    def replace_all(state: MessagesState) -> Any:
        return {
            "messages": [
                *(RemoveMessage(id=message.id) for message in state["messages"]),
                AIMessage("Final."),
            ]
        }

    graph = chain(
        lambda state: {"messages": [draft]}, replace_all, lambda state: None, state=MessagesState
    )
    assert (
        await check_exact(
            langgraph(graph, output=lambda state: [item.content for item in state["messages"]])
        )
    ).output == ["Final."]


class Chat(TypedDict, total=False):
    messages: Annotated[list[Any], operator.add]
    summary: str


async def test_default_output_is_last_message_or_state() -> None:
    assert (
        await run(langgraph(chain(lambda state: {"summary": "Short."}, state=Chat)))
    ).output == {"summary": "Short."}
    assert (
        await run(
            langgraph(
                chain(
                    lambda state: {"messages": [{"role": "assistant", "content": "Hi."}]},
                    state=Chat,
                )
            )
        )
    ).output == "Hi."
    assert_final(await run(langgraph(chain(lambda state: None, state=Chat))), "added none")


async def test_node_is_retried_by_its_policy_before_error_handler_runs() -> None:
    def flaky(state: State) -> State:
        actions.append("try")
        raise KeyError("missing")

    def handle(state: State, error: NodeError) -> State:
        return {"value": repr(error.error)}

    policy = RetryPolicy(initial_interval=0, jitter=False, retry_on=KeyError)
    graph = (
        StateGraph(State)
        .add_node(flaky, retry_policy=policy, error_handler=handle)
        .add_edge(START, "flaky")
        .compile()
    )
    assert (await check_exact(step_of(graph, output="value"))).output == "KeyError('missing')"
    assert actions == ["try"] * 3


@pytest.mark.parametrize("as_node", [True, False])
async def test_command_to_parent_graph_is_supported(as_node: bool) -> None:
    inner = chain(lambda state: Command(graph=Command.PARENT, goto="finish", update={"value": 1}))
    builder = (
        StateGraph(State)
        .add_node("inner", inner if as_node else lambda state: inner.invoke({**state}))
        .add_edge(START, "inner")
    )
    builder.add_node("finish", lambda state: {"log": [state["value"]]}).add_edge("finish", END)
    assert (await check_exact(step_of(builder.compile()))).output == {"value": 1, "log": [1]}


async def test_finished_node_does_not_write_to_store_again() -> None:
    def remember(state: State, runtime: Runtime[None]) -> None:
        runtime.store.put(("notes",), str(len(runtime.store.search(("notes",)))), {})

    store = InMemoryStore()
    await run(
        step_of(chain(remember, lambda state: {"value": interrupt("Fine?")}, store=store)), "fine"
    )
    assert len(store.search(("notes",))) == 1


async def test_change_in_place_is_replayed() -> None:
    def append_and_return(state: MessagesState) -> MessagesState:
        state["messages"].append(AIMessage("Done."))
        return state

    step = langgraph(
        chain(append_and_return, state=MessagesState),
        output=lambda state: [message.content for message in state["messages"]],
    )
    assert (await check_exact(step)).output == ["Work.", "Done."]
    graph = chain(lambda state: state["log"].append(1), lambda state: {"value": len(state["log"])})
    assert (await check_exact(step_of(graph))).output["log"] == [1]


# --- interrupts ---


@pytest.mark.parametrize(
    ("schema", "answer", "expected"),
    [
        (None, "False", "False False"),
        (None, "true", "True True"),
        (None, "no", "'no' False"),
        (None, "No, keep them", "'No, keep them' False"),
        (None, "noodles", "'noodles' True"),
        (None, "007", "'007' True"),
        (None, '{"a": 1}', "{'a': 1} True"),
        (bool, "no", "False False"),
        (int, "3", "3 True"),
        (str, "3", "'3' True"),
        (River, '{"name": "Saône"}', "River(name='Saône') True"),
        ({"type": "boolean"}, "yes", "True True"),
    ],
)
async def test_interrupt_answers_are_converted_to_types(
    schema: Any, answer: str, expected: str
) -> None:
    def ask(state: State) -> State:
        return {"value": interrupt("Delete?", response_schema=schema)}

    graph = chain(ask, lambda state: {"value": f"{state['value']!r} {bool(state['value'])}"})
    answers = [answer, "yes"] if answer in ("noodles", "007") else [answer]
    assert (await run(step_of(graph, output="value"), *answers)).output == expected


async def test_refusal_survives_in_messages_and_output() -> None:
    graph = chain(lambda state: {"messages": [AIMessage(interrupt("Send?"))]}, state=MessagesState)
    assert (await run(langgraph(graph), "no")).output == "no"
    assert (await run(step_of(chain(lambda state: {"value": interrupt("Send?")})), "no")).output[
        "value"
    ] == "no"


class Even(BaseModel):
    number: int

    @field_validator("number")
    @classmethod
    def check(cls, number: int) -> int:
        assert number % 2 == 0, "must be even"
        return number


async def test_invalid_answer_is_asked_again() -> None:
    @tool
    def pick() -> int:
        """Pick a number."""
        return interrupt("Number?", response_schema=Even).number

    asked: list[str] = []
    step = step_of(chain(lambda state: {"value": pick.invoke({})}), output="value")
    assert (await run(step, "many", '{"number": 1}', '{"number": 2}', asked=asked)).output == 2
    assert "must be even" in asked[2]


async def test_node_restarts_once_per_interrupt(provider: Provider) -> None:
    model, asked = provider.model("main"), list[str]()

    async def review(state: State) -> State:
        actions.append("start")
        draft = (await model.ainvoke("Write.")).text
        return {
            "value": [
                interrupt({"draft": draft * 1_000, "run": len(actions)}),
                interrupt("Second?"),
            ]
        }

    result = await run(step_of(chain(review), output="value"), "one", "two", asked=asked)
    assert (result.output, actions, len(provider.requests)) == (["one", "two"], ["start"] * 3, 1)
    assert "Done." * 1_000 in asked[0]


async def test_each_effect_in_a_node_gets_its_own_interrupt_answer() -> None:
    @tool
    async def send(to: str) -> str:
        """Send."""
        actions.extend([to] if interrupt(f"Send to {to}?") else [])
        return to

    async def notify(state: State) -> State:
        return {
            "value": [await send.ainvoke({"to": to}) for to in "abc"],
            "log": [interrupt("Fine?")],
        }

    result = await run(step_of(chain(notify), effects=["send"]), "yes", "no", "yes", "fine")
    assert (result.output, actions) == ({"value": ["a", "b", "c"], "log": ["fine"]}, ["a", "c"])


async def test_parallel_tools_get_their_own_answers() -> None:
    @tool
    async def confirm(name: str) -> str:
        """Confirm."""
        return f"{name}: {interrupt(name)}"

    request = AIMessage(
        "", tool_calls=[{"name": "confirm", "args": {"name": name}, "id": "same"} for name in "ab"]
    )
    graph = chain(lambda state: {"messages": request}, ToolNode([confirm]), state=MessagesState)
    step = langgraph(
        graph, output=lambda state: [message.content for message in state["messages"][2:]]
    )
    assert (await CrashingHost(coordinator_of(step)).run(Task("Work."), str.upper)).output == [
        "a: A",
        "b: B",
    ]


async def test_blocked_threads_do_not_prevent_suspension() -> None:
    def confirm(state: State) -> State:
        return {"log": [current_step(sync=True).ask(state["value"])]}

    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(2))
    builder = (
        StateGraph(State)
        .add_node(confirm)
        .add_conditional_edges(
            START, lambda state: [Send("confirm", {"value": key}) for key in "abc"]
        )
    )
    result = await asyncio.wait_for(
        CrashingHost(coordinator_of(step_of(builder.compile()))).run(Task("Work."), str.upper), 60
    )
    assert result.output == {"log": ["A", "B", "C"]}


async def test_breakpoint_before_tools_asks_a_human(provider: Provider) -> None:
    step = langgraph(
        create_agent(
            provider.model("main", calls("refund", {"amount": 1}), DONE),
            [refund],
            interrupt_before=["tools"],
        )
    )
    asked: list[str] = []
    assert_final(await run(step, "no", asked=asked), "chose not to continue")
    assert ('refund with {"amount": 1}' in asked[0], actions) == (True, [])
    assert ((await run(step, "yes", check=rejecting(1))).output, actions) == ("Better.", [1])


async def test_inner_graph_resumes_after_breakpoint_without_repeating_node() -> None:
    inner = chain(
        lambda state: actions.append(1), lambda state: {"value": 2}, interrupt_after=["node0"]
    )
    assert (
        (
            await run(step_of(chain(lambda state: inner.invoke({**state})), output="value"), "yes")
        ).output,
        actions,
    ) == (2, [1])


# --- unsupported features ---


def test_invalid_configuration_is_rejected() -> None:
    agent = create_agent(GenericFakeChatModel(messages=iter([])), [refund])
    cached = (
        StateGraph(MessagesState)
        .add_node("node", print, cache_policy=CachePolicy())
        .add_edge(START, "node")
    )
    for graph, options, text in [
        (cached, {}, "compile"),
        (entrypoint()(lambda value: value), {}, "functional API"),
        (cached.compile(cache=InMemoryCache()), {}, "node cache"),
        (cached.compile(checkpointer=BaseCheckpointSaver()), {}, "must not keep state"),
        (
            cached.compile(checkpointer=InMemorySaver()).with_config(
                configurable={"thread_id": "1"}
            ),
            {},
            "must not keep state",
        ),
        (chain(cached.compile(checkpointer=True), state=MessagesState), {}, "checkpointer=True"),
        (chain(lambda state: None), {}, "messages must be"),
        (agent, {"output": "report"}, "output must be"),
        (agent, {"effects": ["refnud"]}, "must name tools"),
        (agent, {"effects": "refund"}, "collection of tool names"),
    ]:
        with pytest.raises(InvalidConfig, match=text):
            langgraph(graph, **options)


async def test_unsupported_feature_fails_step_even_if_node_catches_error() -> None:
    inner, remembering = (
        chain(lambda state: None),
        chain(lambda state: None, checkpointer=InMemorySaver()),
    )

    def swallowing(code: Callable[[], Any]) -> Any:
        def node(state: State) -> None:
            with contextlib.suppress(Exception):
                code()

        return node

    def remote(state: State) -> None:
        raise GraphInterrupt([Interrupt("Fine?")])

    async def blocking(state: State) -> None:
        inner.invoke({})

    for node, text in [
        (swallowing(lambda: list(inner.stream({}, stream_mode="messages"))), "stream_mode"),
        (
            swallowing(lambda: remembering.invoke({}, {"configurable": {"thread_id": "1"}})),
            "must not keep state",
        ),
        (remote, "RemoteGraph"),
        (blocking, "must be awaited"),
        (lambda state: {"value": object()}, "cannot be recorded"),
    ]:
        assert_final(await run(step_of(chain(node))), text)


async def test_prompt_function_may_be_async(provider: Provider) -> None:
    async def prompt(ctx: StepContext) -> str:
        return await ctx.call(str.upper, "hello", name="load")

    await run(langgraph(create_agent(provider.model("main", DONE)), prompt=prompt))
    assert provider.requests[0][-1] == "HELLO"


# --- effects that read and update the state ---


class Trip(AgentState[Any]):
    user: str
    booking: str


def booking_step(provider: Provider, *, is_declared: bool) -> Any:
    async def book(hotel: str, runtime: ToolRuntime) -> Command[Any]:
        """Book a hotel."""
        actions.append(hotel)
        message = ToolMessage("booked", tool_call_id=runtime.tool_call_id)
        return Command(update={"booking": "B-1", "messages": [message]})

    model = provider.model("main", calls("book", {"hotel": "Ritz"}), DONE)
    agent = create_agent(model, [Guard().effect(book) if is_declared else book], state_schema=Trip)
    return langgraph(agent, output="booking", effects=[] if is_declared else ["book"])


async def test_update_of_a_named_effect_survives_a_crash(provider: Provider) -> None:
    result = await check_exact(booking_step(provider, is_declared=False))
    assert (result.output, result.effects[0].result) == ("B-1", "booked")


@pytest.mark.parametrize("is_declared", [False, True])
async def test_receipt_updates_the_state_of_a_fork(provider: Provider, is_declared: bool) -> None:
    provider.faults[3] = Reply(tools=(("book", {"hotel": "Ritz"}),), call_ids=("another",))
    async with coordinator_of(booking_step(provider, is_declared=is_declared))("memory") as runs:
        await runs.run(Task("Work.", id="trip"))
        result = await runs.resume(await runs.fork("trip", "agent"))
    assert (result.output, actions) == ("B-1", ["Ritz"]), result.error
    assert is_declared or provider.requests[2][0].endswith(': "booked"')


async def test_rule_about_an_injected_argument_fails_the_step(provider: Provider) -> None:
    guard = Guard()

    @guard.effect
    def book(hotel: str, user: Annotated[str, InjectedState("user")] = "") -> None:
        """Book a hotel."""
        actions.append(user)

    @guard.before(book)
    def is_welcome(user: str) -> bool:
        return user != "banned"

    model = provider.model("main", calls("book", {"hotel": "Ritz"}), DONE)
    agent = create_agent(model, [book], state_schema=Trip)
    result = await run(langgraph(agent, prompt=lambda _: {"messages": ["Go"], "user": "banned"}))
    assert actions == []
    assert_final(result, "parameters of 'book' (hotel), got ['user']")


async def test_config_is_not_recorded_as_an_argument(provider: Provider) -> None:
    @Guard().effect
    def close_ticket(config: RunnableConfig) -> str:
        """Close the ticket."""
        return "closed"

    model = provider.model("main", calls("close_ticket", {}), DONE)
    result = await run(langgraph(create_agent(model, [close_ticket])))
    assert [effect.arguments for effect in result.effects] == [{}]


async def test_nodes_after_a_renamed_node_run_again(caplog: pytest.LogCaptureFixture) -> None:
    plans, store = itertools.count(1), InMemoryCheckpointStore()

    def coordinator(first: str) -> Any:
        nodes = [
            (first, lambda _: {"value": next(plans)}),
            ("draft", lambda state: {"log": [state["value"]]}),
            ("review", lambda state: {"log": [str(interrupt("Send it?"))]}),
        ]
        graph = StateGraph(State).add_sequence(nodes).add_edge(START, first).compile()
        return coordinator_of(step_of(graph))(store)

    async with coordinator("plan") as runs:
        await runs.run(Task("Work.", id="r"))
        await runs.answer("r", "first answer")
    async with coordinator("make_plan") as runs:
        assert (await runs.resume("r")).status == "waiting"
        await runs.answer("r", "second answer")
        assert (await runs.resume("r")).output == {"value": 2, "log": [2, "second answer"]}
    caplog.clear()  # This replay is not exact.


@pytest.mark.parametrize("is_function", [False, True])
async def test_configurable_values_reach_the_nodes(is_function: bool) -> None:
    def node(state: State, config: RunnableConfig) -> State:
        return {"value": config["configurable"]["depth"]}

    values = {"depth": 3, "api_key": "QZX7h2Lm"}
    step = step_of(
        chain(node), output="value", configurable=(lambda ctx: values) if is_function else values
    )
    store = InMemoryCheckpointStore()
    async with coordinator_of(step)(store) as coordinator:
        assert (await coordinator.run(Task("Work.", id="run"))).output == 3
        assert "QZX7h2Lm" not in repr(await store.read("run"))


def test_configurable_values_are_in_the_version_but_keys_are_not() -> None:
    def describe(**values: Any) -> Any:
        return step_of(chain(lambda _: {}), configurable=values).declared_settings()["configurable"]

    assert describe(max_tokens=9, api_key="old") == describe(max_tokens=9, api_key="new")
    assert describe(max_tokens=9) != describe(max_tokens=10)


async def test_configurable_cannot_select_a_thread() -> None:
    with pytest.raises(InvalidConfig, match="thread_id"):
        step_of(chain(lambda _: {}), configurable={"thread_id": "7"})
    step = step_of(chain(lambda _: {}), configurable=lambda ctx: {"thread_id": "7"})
    assert_final(await run(step), "thread_id")
