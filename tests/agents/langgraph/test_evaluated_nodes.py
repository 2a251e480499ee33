"""The results of an evaluation for each node of a graph, with and without `checks=`."""

import json
import operator
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Annotated, Any, TypedDict

import pytest
from langchain.agents import create_agent
from langchain_core.language_models import FakeListChatModel
from langchain_core.messages import AIMessage
from langchain_openai import ChatOpenAI
from langgraph.graph import END, START, MessagesState, StateGraph
from langgraph.types import Command, Send
from openai import AsyncOpenAI
from pydantic import BaseModel

from agentraft_ray import (
    Folder,
    Guard,
    OutputRejected,
    RulesVerifier,
    Step,
    StepContext,
    Task,
    edits,
)
from agentraft_ray.agents import Node, current_step, langgraph
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.evaluation import EvaluationReport, Fault, evaluate
from agentraft_ray.testing.model_server import ModelServer, ProviderRequest, Reply

TASKS = [Task("Refund 120 EUR", id="lamp")]


class State(TypedDict, total=False):
    text: str
    amount: str
    tag: str
    reply: str
    parts: Annotated[list[str], operator.add]


class Model:
    """A model that replies "120", unless the test has another script."""

    def __init__(self, server: ModelServer, client: AsyncOpenAI) -> None:
        self.server = server
        self.client = client

    def chat(self) -> ChatOpenAI:
        clients = {"root_async_client": self.client, "async_client": self.client.chat.completions}
        return ChatOpenAI(model="m", api_key="key", **clients)

    async def ask(self, prompt: str) -> str:
        return str((await self.chat().ainvoke(prompt)).content)

    def node(self, key: str) -> Callable[[Any], Any]:
        async def ask(state: State) -> Any:
            return {key: await self.ask(f"Find the {key}.")}

        return ask

    def chain(self) -> Any:
        """Return a graph in which only the reply of `read` reaches the output."""

        def reply(state: State) -> State:
            return {"reply": f"We owe you {state['amount']} EUR."}

        nodes = [("read", self.node("amount")), ("tag", self.node("tag")), ("reply", reply)]
        return StateGraph(State).add_sequence(nodes).add_edge(START, "read").compile()


@pytest.fixture
async def model() -> AsyncIterator[Model]:
    async with (
        ModelServer(lambda _: Reply(text="120")) as server,
        AsyncOpenAI(base_url=server.base_url("openai"), api_key="key") as client,
    ):
        yield Model(server, client)


def start(ctx: StepContext) -> Any:
    return {"text": ctx.task.goal, **ctx.task.inputs}


async def evaluate_step(function: Any, tasks: Any = TASKS, **options: Any) -> EvaluationReport:
    defaults = {"faults": ["changed_number"], "confirm": True, "verifier": RulesVerifier()}
    step = function if isinstance(function, Step) else Step("desk", function)
    report = await evaluate(step, tasks, **{**defaults, **options})
    assert [run.skipped for run in report.evaluation.clean_runs] == [""] * len(tasks)
    return report


def silent_faults(report: EvaluationReport) -> dict[str, str]:
    return {it.node: f"{it.silent} of {it.trials}" for it in report.summary.nodes}


def is_asked(output: State, state: State) -> bool:
    """Copy the amount."""
    return f" {output['amount']} " in state["text"]


async def test_report_names_the_node_that_needs_a_check(model: Model) -> None:
    before = await evaluate_step(langgraph(model.chain(), "", start, output="reply"))
    assert silent_faults(before) == {"read": "1 of 1", "tag": "0 of 1"}
    line = 'checks={"read": check_read}'
    assert f"\n  {line}\n" in str(before)
    assert line.replace('"', "&#34;") in before.to_html()
    assert json.loads(before.to_json())["summary"]["missing_checks"] == {"desk": line}
    assert "in node desk/read" in (before.violation(0.5) or "")

    checks = {"read": is_asked}
    after = await evaluate_step(langgraph(model.chain(), "", start, output="reply", checks=checks))
    assert [(it.node, it.has_check, it.caught_by) for it in after.summary.nodes] == [
        ("read", True, {"is_asked": 1}),
        ("tag", False, {}),
    ]
    trial = after.evaluation.trials[0]
    assert trial.unverified is not None
    assert (trial.verified.outcome, trial.unverified.outcome) == ("recovered", "silent")
    after.check(max_silent_rate=0)
    comparison = after.compare(before).comparison
    assert comparison is not None
    assert (comparison.pairs, comparison.fixed) == (2, 1)


@pytest.mark.parametrize("padding", [0, 20_000], ids=["small state", "large state"])
async def test_repair_through_a_blame_counts_as_caught(model: Model, padding: int) -> None:
    def states_amount(output: State) -> bool:
        if " 120 " not in output["reply"] and output["reply"].startswith("We owe"):
            raise OutputRejected("Read it again.", blame="read")
        return True

    checks = {"read": None, "reply": states_amount}
    step = langgraph(model.chain(), "", start, output="reply", checks=checks)
    tasks = [Task("Refund 120 EUR", {"parts": ["x" * padding]}, id="lamp")]
    report = await evaluate_step(step, tasks, steps=["desk/read"])
    [trial] = report.evaluation.trials
    assert trial.verified.caught is not None
    assert (trial.verified.outcome, trial.verified.caught.by) == ("recovered", "states_amount")
    assert (report.summary.blame, report.summary.missing_checks) == ({"right": 1}, {})


@pytest.mark.parametrize("goals", [["Hard"], ["Hard", "Easy"]])
async def test_node_that_every_clean_run_repeats_is_untested(
    model: Model, goals: list[str]
) -> None:
    def read(state: State) -> State:
        return {"amount": "120" if state["text"] == "Easy" or current_step().hint else "0"}

    def states_amount(output: State, state: State) -> bool:
        if state["amount"] != "120":
            raise OutputRejected("Read it again.", blame="read")
        return output["reply"] == "120"

    nodes = [("read", read), ("reply", model.node("reply")), ("tag", model.node("tag"))]
    graph = StateGraph(State).add_sequence(nodes).add_edge(START, "read").compile()
    checks = {"read": None, "reply": states_amount}
    step = langgraph(graph, "", start, output="reply", checks=checks)
    report = await evaluate_step(step, [Task(goal, id=goal) for goal in goals])
    is_untested = "No trial tested node desk/read" in (report.violation(1) or "")
    assert is_untested == ("Easy" not in goals)


async def test_dry_run_does_not_promise_that_an_unobserved_model_is_free() -> None:
    async def read(_: State) -> State:
        return {"reply": (await FakeListChatModel(responses=["120"]).ainvoke("Read it.")).content}

    graph = StateGraph(State).add_node(read).add_edge(START, "read").compile()
    report = await evaluate_step(langgraph(graph, "", start, output="reply"), dry_run=True)
    assert "an unknown number of model calls" in " ".join(str(report).split())


async def test_later_check_without_blame_is_reported(model: Model) -> None:
    def states_amount(output: State) -> bool:
        return " 120 " in output["reply"]

    step = langgraph(model.chain(), "", start, output="reply", checks={"reply": states_amount})
    report = await evaluate_step(step, steps=["desk/read"])
    [trial] = report.evaluation.trials
    assert (trial.verified.outcome, trial.verified.blame) == ("stopped", "none")


@pytest.mark.parametrize("is_listed", [False, True])
async def test_visits_are_grouped_by_node(model: Model, is_listed: bool) -> None:
    async def part(state: State) -> State:
        return {"parts": [await model.ask(f"{state['text']} is the subject.")]}

    def repeat(state: State) -> str:
        return END if len(state["parts"]) > 4 else "again"

    inner = StateGraph(State).add_node("grade", model.node("amount")).add_edge(START, "grade")
    graph = StateGraph(State).add_node("research", inner.compile())
    graph.add_node(part).add_node("again", part).add_edge(START, "research")
    graph.add_conditional_edges("research", lambda _: [Send("part", {"text": it}) for it in "abc"])
    graph.add_edge("part", "again").add_conditional_edges("again", repeat)
    checks = dict.fromkeys(["research/grade", "part", "again"]) if is_listed else None
    report = await evaluate_step(langgraph(graph.compile(), "", start, checks=checks))
    assert silent_faults(report) == {
        "part": "3 of 3",
        "again": "2 of 2",
        "research/grade": "1 of 1",
    }
    ids = [trial.id for trial in report.evaluation.trials if trial.node == "part"]
    assert ids == [f"lamp/desk/part[{index}]/m.1/changed_number/0" for index in range(3)]
    assert len([place for place in report.summary.places if place.node]) == 3
    assert '"research/grade": check_research_grade' in report.summary.missing_checks["desk"]


class Refund(BaseModel):
    amount: int


@pytest.mark.parametrize("method", ["function_calling", "json_schema"])
@pytest.mark.parametrize("is_listed", [False, True])
async def test_structured_output(model: Model, method: Any, is_listed: bool) -> None:
    async def read(state: State) -> State:
        refund: Any = await model.chat().with_structured_output(Refund, method=method).ainvoke("Go")
        return {"amount": str(refund.amount)}

    model.server.script = lambda request: (
        Reply(tools=(("Refund", {"amount": 120}),))
        if request.body.get("tools")
        else Reply(text='{"amount": 120}')
    )
    graph = StateGraph(State).add_node(read).add_edge(START, "read").compile()
    checks = {"read": is_asked} if is_listed else None
    report = await evaluate_step(langgraph(graph, "", start, checks=checks))
    assert silent_faults(report) == {"read": "0 of 1" if is_listed else "1 of 1"}


@pytest.mark.parametrize("is_listed", [False, True])
async def test_nodes_of_an_agent_with_tools(model: Model, is_listed: bool) -> None:
    async def look_up(order: int) -> str:
        """Return the total of an order."""
        return f"{order + 100} EUR"

    def script(request: ProviderRequest) -> Reply:
        results = [it["content"] for it in request.body["messages"] if it["role"] == "tool"]
        return (
            Reply(text=f"It is {results[0]}.")
            if results
            else Reply(tools=(("look_up", {"order": 20}),))
        )

    def has_total(output: Any) -> bool:
        if output["messages"][0].content != "120 EUR":
            raise OutputRejected("Look up order 20.", blame="model")
        return True

    model.server.script = script
    checks = {"model": None, "tools": has_total} if is_listed else None
    step = langgraph(create_agent(model.chat(), [look_up]), checks=checks)
    report = await evaluate_step(step, faults=["changed_number", "stale_result"])
    expected = ("1 of 2", "0 of 1") if is_listed else ("2 of 2", "1 of 1")
    assert silent_faults(report) == dict(zip(("model", "tools"), expected, strict=True))


async def test_line_for_a_node_that_acts(model: Model) -> None:
    @Guard().effect
    async def pay(amount: str) -> str:
        return "paid"

    async def refund(state: State) -> State:
        return {"reply": await pay(await model.ask("Find the amount."))}

    graph = StateGraph(State).add_node(refund).add_edge(START, "refund").compile()
    faults = ["changed_number", "wrong_argument"]
    report = await evaluate_step(langgraph(graph, "", start, output="reply"), faults=faults)
    assert report.summary.missing_checks == {
        "desk": 'checks={"refund": Node(check_refund, acts="declared")}'
    }
    checks = {"refund": Node(acts="declared")}
    await evaluate_step(langgraph(graph, "", start, output="reply", checks=checks), faults=faults)


@pytest.mark.parametrize("confirm", [False, True])
@pytest.mark.parametrize("place", ["step", "edits", "child"])
async def test_node_that_acts_directly_never_runs(
    place: str, confirm: bool, tmp_path: Path
) -> None:
    payments = []

    async def pay(state: State) -> State:
        payments.append(state["text"])
        return {"reply": "We have paid 120 EUR."}

    graph = StateGraph(State).add_node(pay).add_edge(START, "pay").compile()
    function: Any = langgraph(graph, "", start, output="reply", checks={"pay": Node(acts=True)})
    child = Step("desk", function)

    async def parent(ctx: StepContext) -> Any:
        return await ctx.run(child, Task("Refund 120 EUR"))

    step = Step("desk", {"step": function, "edits": edits(function), "child": parent}[place])
    task = Task("Refund 120 EUR", {"repo": Folder(tmp_path)} if place == "edits" else {})
    try:
        report = await evaluate(step, [task], faults=["changed_number"], confirm=confirm)
        problem = report.evaluation.clean_runs[0].skipped
    except InvalidConfig as error:
        problem = str(error)
    assert payments == []
    assert "no Node(acts=True), got desk/pay" in problem


async def test_faults_change_no_route_and_no_metadata() -> None:
    def route(state: MessagesState) -> Command[Any]:
        message = AIMessage("It costs 120 EUR.", id="run-77", response_metadata={"tokens": 15})
        return Command(update={"messages": [message]}, goto="team_7")

    def team_7(state: MessagesState) -> Any:
        [message] = state["messages"][1:]
        assert (message.id, message.response_metadata) == ("run-77", {"tokens": 15})
        return {}

    graph = StateGraph(MessagesState).add_node(route).add_node(team_7).add_edge(START, "route")
    seen = []
    spy = Fault("spy", lambda value, _: seen.append(value) or value)
    faults = ["changed_number", "changed_id", "dropped_item", spy]
    step = langgraph(graph.compile(), checks={"route": None})
    report = await evaluate_step(step, faults=faults, repeats=2)
    assert {"messages": ["It costs 120 EUR."]} in seen
    assert {(trial.fault, trial.verified.outcome) for trial in report.evaluation.trials} == {
        ("changed_number", "silent"),
    }


async def test_model_that_never_repeats_itself_still_gets_advice(model: Model) -> None:
    model.server.script = lambda _: Reply(text=str(100 + len(model.server.requests)))
    report = await evaluate_step(langgraph(model.chain(), "", start, output="reply"))
    assert "read" in report.summary.missing_checks["desk"]
    assert "the trials cannot tell" in " ".join(str(report).split())


async def test_graph_in_a_child_run(model: Model) -> None:
    child = Step("graph", langgraph(model.chain(), "", start, output="reply", checks={"tag": None}))

    async def parent(ctx: StepContext) -> Any:
        return await ctx.run(child, ctx.task)

    report = await evaluate_step(Step("desk", parent, children=[child]))
    assert silent_faults(report) == {"read": "1 of 1", "tag": "0 of 1"}
    assert report.summary.missing_checks == {"desk/graph": 'checks={"read": check_read}'}


async def test_plain_code_is_named_as_untested(model: Model) -> None:
    report = await evaluate_step(langgraph(model.chain(), "", start, output="reply"))
    assert "into the nodes reply, which call no model" in " ".join(report.evaluation.warnings)


@pytest.mark.parametrize("is_listed", [False, True])
async def test_model_inside_the_process(is_listed: bool) -> None:
    class Desk(MessagesState):
        amount: str

    async def read(state: Desk) -> Command[Any]:
        reply = await FakeListChatModel(responses=["120"]).ainvoke("Go")
        return Command(update={"amount": reply.content}, goto="team")

    async def write(state: Desk) -> Any:
        model = FakeListChatModel(responses=[f"We owe you {state['amount']} EUR."])
        return {"messages": [await model.ainvoke("Go")]}

    def is_right(output: Any) -> bool:
        return bool(output["amount"] == "120")

    team = StateGraph(Desk).add_node(write).add_edge(START, "write").compile()
    graph = StateGraph(Desk).add_node(read).add_node("team", team).add_edge(START, "read")
    step = langgraph(graph.compile(), checks={"read": is_right} if is_listed else None)
    report = await evaluate_step(step)
    assert silent_faults(report) == {"read": f"{int(not is_listed)} of 1", "team/write": "1 of 1"}
    [trial] = [it for it in report.evaluation.trials if it.node == "team/write"]
    assert trial.verified.output in trial.after


async def test_check_of_the_whole_graph_repairs_a_listed_node(model: Model) -> None:
    def is_right(output: str) -> bool:
        return " 120 " in output

    checks = dict.fromkeys(["read", "tag", "reply"])
    graph = langgraph(model.chain(), "", start, output="reply", checks=checks)
    report = await evaluate_step(Step("desk", graph, verifier=is_right))
    outcomes = {trial.node: trial.verified.outcome for trial in report.evaluation.trials}
    assert outcomes == {"read": "recovered", "tag": "harmless", "reply": "recovered"}
