"""A text-to-SQL graph of eight nodes, its checks, and three ways to apply them."""

import asyncio
import inspect
import json
import sqlite3
from collections.abc import Callable
from typing import Any, TypedDict

from langgraph.graph import START, StateGraph
from openai import AsyncOpenAI

from agentraft_ray import OutputRejected, Pipeline, Step, StepContext, recorded
from agentraft_ray.agents import langgraph
from benchmarks.nodes.warehouse import Warehouse

# This gives each request the length of a small real prompt.
_GUIDE = " Follow the conventions of the sales warehouse, and reply with the result alone." * 20

_Check = Callable[[Any, Any], bool]


class State(TypedDict, total=False):
    """The state of the graph."""

    question: str
    intent: dict[str, Any]
    tables: list[str]
    schema: str
    sql: str
    rows: list[Any]
    error: str
    chart: str
    answer: str
    report: str


class Analyst:
    """The application. Five of its nodes call the model."""

    def __init__(self, client: AsyncOpenAI, warehouse: Warehouse) -> None:
        self._client = client
        self._warehouse = warehouse
        self._nodes: dict[str, Callable[[State], Any]] = {
            "read_intent": self._read_intent,
            "pick_tables": self._pick_tables,
            "load_schema": self._load_schema,
            "write_sql": self._write_sql,
            "execute": self._execute,
            "pick_chart": self._pick_chart,
            "write_answer": self._write_answer,
            "make_report": _make_report,
        }
        self._checks: dict[str, _Check | None] = {
            "read_intent": _city_is_asked,
            "pick_tables": self._tables_exist,
            "write_sql": _filters_city,
            "execute": _query_ran,
            "pick_chart": None,  # Its parse errors are retried.
            "write_answer": _quotes_rows,
        }
        builder = StateGraph(State).add_sequence([*self._nodes.items()])  # type: ignore[list-item,unused-ignore]
        self.graph = builder.add_edge(START, "read_intent").compile()

    def with_checked_nodes(self) -> Step:
        """Return the graph with a check on each node."""
        return Step("sql", langgraph(self.graph, "", _start, checks=self._checks))

    def with_one_check(self) -> Step:
        """Return the graph with all checks on its final state."""

        def all_checks(output: State) -> bool:
            for check in filter(None, self._checks.values()):
                try:
                    _require(check, output)
                except OutputRejected as error:
                    raise OutputRejected(error.hint) from None  # There is no step to blame.
            return True

        return Step("sql", langgraph(self.graph, "", _start), verifier=all_checks)

    def split_by_hand(self) -> Pipeline:
        """Return a pipeline with one step for each node."""
        names = list(self._nodes)
        return Pipeline(list(map(self._as_step, names, [None, *names], strict=False)))

    def _as_step(self, name: str, previous: str | None) -> Step:
        """Return a step that passes the whole state on."""
        node = self._nodes[name]
        check = self._checks.get(name)
        calls_model = inspect.iscoroutinefunction(node)

        async def run(ctx: StepContext) -> Any:
            state = ctx.outputs[previous] if previous else _start(ctx)
            return state | await (node(state) if calls_model else asyncio.to_thread(node, state))

        def passes(output: State) -> bool:
            assert check is not None
            return _require(check, output)

        return Step(name, recorded(run) if calls_model else run, verifier=check and passes)

    async def _ask(self, role: str, state: State, **facts: Any) -> str:
        reply = await self._client.chat.completions.create(
            model="scripted",
            messages=[
                {"role": "system", "content": f"{role}:{_GUIDE}"},
                {"role": "user", "content": json.dumps({"question": state["question"], **facts})},
            ],
        )
        return reply.choices[0].message.content or ""

    async def _read_intent(self, state: State) -> State:
        return {"intent": json.loads(await self._ask("intent", state))}

    async def _pick_tables(self, state: State) -> State:
        return {"tables": (await self._ask("tables", state)).split(", ")}

    def _load_schema(self, state: State) -> State:
        tables = self._warehouse.query("SELECT name, sql FROM sqlite_master")
        return {"schema": "\n".join(sql for name, sql in tables if name in state["tables"])}

    async def _write_sql(self, state: State) -> State:
        sql = await self._ask("sql", state, intent=state["intent"], schema=state["schema"])
        return {"sql": sql}

    def _execute(self, state: State) -> State:
        try:
            return {"rows": self._warehouse.query(state["sql"])}
        except sqlite3.Error as error:
            return {"rows": [], "error": str(error)}

    async def _pick_chart(self, state: State) -> State:
        return {"chart": (await self._ask("chart", state, rows=state["rows"])).split(": ")[1]}

    async def _write_answer(self, state: State) -> State:
        return {"answer": await self._ask("answer", state, rows=state["rows"])}

    def _tables_exist(self, output: State, state: State) -> bool:
        """Name only tables that exist."""
        tables = self._warehouse.query("SELECT name FROM sqlite_master")
        return set(output["tables"]) <= {name for (name,) in tables}


def _start(ctx: StepContext) -> Any:
    return {"question": ctx.task.goal}


def _make_report(state: State) -> State:
    return {"report": f"{state['answer']} [{state['chart']}]"}


def _require(check: _Check, state: State) -> bool:
    """Apply a node's check to a whole state, with the same hint."""
    if not check(state, state):
        raise OutputRejected(check.__doc__ or "")
    return True


def _city_is_asked(output: State, state: State) -> bool:
    """Copy the city from the question."""
    return output["intent"]["city"] in state["question"]


def _filters_city(output: State, state: State) -> bool:
    """Filter by the city."""
    return state["intent"]["city"] in output["sql"]


def _query_ran(output: State, state: State) -> bool:  # noqa: ARG001 - the signature of all checks
    if output.get("error"):
        raise OutputRejected(f"The query failed: {output['error']}.", blame="write_sql")
    return True


def _quotes_rows(output: State, state: State) -> bool:
    """State the number that the query returned."""
    return not state["rows"] or f" {state['rows'][0][0]}." in output["answer"]
