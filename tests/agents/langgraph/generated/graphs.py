"""Random graphs whose results depend on every node's input.

Each node sends a digest of its input to the model, or adds that digest to its update. Equal
requests and final states therefore imply equal inputs.
"""

import dataclasses
import hashlib
import json
import operator
import random
from typing import Annotated, Any, TypedDict

from langchain_core.messages import (
    AIMessage,
    BaseMessage,
    HumanMessage,
    RemoveMessage,
    SystemMessage,
    ToolMessage,
)
from langchain_core.tools import InjectedToolCallId, tool
from langgraph.config import get_store
from langgraph.errors import NodeError
from langgraph.graph import END, START, StateGraph
from langgraph.graph.message import add_messages
from langgraph.prebuilt import InjectedState, InjectedStore, ToolNode, ToolRuntime
from langgraph.store.memory import InMemoryStore
from langgraph.types import Command, Overwrite, RetryPolicy, Send, interrupt
from pydantic import BaseModel

ANSWER = "go on"


@dataclasses.dataclass
class Card:
    number: str


class Shared(TypedDict):
    messages: Annotated[list[Any], add_messages]
    notes: Annotated[list[str], operator.add]


class Plain(Shared):
    history: Annotated[list[Any], operator.add]
    order: dict[str, Card | Any]
    text: str


class Model(BaseModel):
    messages: Annotated[list[Any], add_messages]
    notes: Annotated[list[str], operator.add]
    history: Annotated[list[Any], operator.add]
    order: dict[str, Card | Any]
    text: str


@dataclasses.dataclass
class Record:
    messages: Annotated[list[Any], add_messages]
    notes: Annotated[list[str], operator.add]
    history: Annotated[list[Any], operator.add]
    order: dict[str, Card | Any]
    text: str


def read(state):
    return state if isinstance(state, dict) else vars(state)


def describe(value):
    """Return a value as JSON data, without the ids that were generated."""
    if isinstance(value, BaseMessage):
        return [value.type, value.content, value.id if str(value.id).startswith("own") else ""]
    if isinstance(value, list | tuple):
        return [type(value).__name__, *map(describe, value)]
    if isinstance(value, set):
        return sorted(value)
    if isinstance(value, dict | BaseModel | Card | Record):
        fields = {name: describe(item) for name, item in sorted(read(value).items())}
        return {type(value).__name__: fields}
    return value


def digest(value):
    return hashlib.sha256(json.dumps(describe(value)).encode()).hexdigest()[:8]


MESSAGES = [
    HumanMessage,
    lambda text: HumanMessage(text, id=None),
    lambda text: HumanMessage(text, id=f"own {text}"),
    lambda text: ("user", text),
    lambda text: {"role": "user", "content": text},
]


def find_objects(state):
    return [message for message in state["messages"] if isinstance(message, BaseMessage)]


def list_last(state, text):
    return [message.model_copy(update={"content": text}) for message in find_objects(state)[-1:]]


def remove_second(state, text):
    # A Pydantic state lacks a message that this node has added in place.
    earlier = [it for it in find_objects(state) if it.id and not text.startswith(it.content)]
    return [RemoveMessage(message.id) for message in earlier[1:2]]


def add_pair(state, text):
    return {"messages": ("assistant", text)}


# Parallel nodes may return these updates.
ADDITIONS = [
    lambda state, text: {},
    lambda state, text: {"messages": [AIMessage(text)]},
    add_pair,
    lambda state, text: {"messages": [*find_objects(state), AIMessage(text)]},
]
UPDATES = [
    *ADDITIONS,
    lambda state, text: {"text": text},
    lambda state, text: {"order": state["order"]},
    lambda state, text: {"history": [AIMessage(text)]},
    lambda state, text: {"history": Overwrite([HumanMessage(text)])},
    lambda state, text: {"messages": list_last(state, text)},
    lambda state, text: {"messages": remove_second(state, text)},
    lambda state, text: {name: state[name] for name in ("messages", "order", "text")},
]
# These changes in place have the same result in any order.
INDEPENDENT_CHANGES = [
    lambda state, text: state["order"].update({text: (1, [text])}),
    lambda state, text: state["order"]["tags"].add(text),
    lambda state, text: setattr(state["order"]["card"], "number", "masked"),
]
CHANGES = [
    *INDEPENDENT_CHANGES,
    lambda state, text: state["messages"].insert(0, SystemMessage(text)),
    lambda state, text: state["messages"].insert(0, {"role": "system", "content": text}),
    lambda state, text: state["messages"].append(AIMessage(text)),
    lambda state, text: state["messages"][1:] and state["messages"].pop(),
    lambda state, text: state["messages"].reverse(),
    lambda state, text: [setattr(m, "content", text) for m in find_objects(state)[-1:]],
    lambda state, text: state["history"].append(HumanMessage(text)),
    lambda state, text: state["order"]["lines"][0].update(name=text),
    lambda state, text: state["order"]["lines"].insert(0, {"name": text}),
    lambda state, text: state["order"].pop("coupon", None),
    lambda state, text: state.update(text=text),
]

# LangGraph's two ways to start each tool call as a task, and the start of the whole node.
TOOL_ROUTES = [
    lambda name, state, calls: [Send(name, [call]) for call in calls],
    lambda name, state, calls: [
        Send(name, {"__type": "tool_call_with_context", "tool_call": call, "state": state})
        for call in calls
    ],
    lambda name, state, calls: name,
]


def declare_tool(work, form, *, uses_store):
    """Return a tool that calls `work` with its text, its call's id, the state and the store."""

    async def by_runtime(text: str, runtime: ToolRuntime):
        return await work(text, runtime.tool_call_id, read(runtime.state), runtime.store)

    async def by_state(
        text: str, call: Annotated[str, InjectedToolCallId], state: Annotated[Any, InjectedState]
    ):
        return await work(text, call, read(state), get_store())

    async def by_fields(
        text: str,
        call: Annotated[str, InjectedToolCallId],
        messages: Annotated[list, InjectedState("messages")],
        history: Annotated[list, InjectedState("history")],
        order: Annotated[dict, InjectedState("order")],
        store: Annotated[Any, InjectedStore],
    ):
        return await work(
            text, call, {"messages": messages, "history": history, "order": order}, store
        )

    function = by_fields if uses_store else [by_runtime, by_state][form]
    return tool("work", description="Work.")(function)


async def pass_on(request, execute):
    return await execute(request)


class Generator:
    """The builder of one graph. Equal arguments give equal graphs.

    Args:
        seed: The source of all choices.
        ask: An async function that takes a node's name and a text, and returns the model's reply.
        without: The features to omit, among "store" and "interrupts".
        ask_human: The function that interrupts the graph.

    Attributes:
        keys: The name in ``checks=`` of each node.
        writers: The keys of the nodes that call the model, and add its reply to the notes.
        neighbours: Pairs of a writer that runs once in its graph, and a later node of that graph.
        features: The names of the features that the graph has.
    """

    def __init__(self, seed, ask, without=(), ask_human=interrupt):
        self._random = random.Random(seed)
        self._tool_random = random.Random(f"tools {seed}")  # Tools leave the other choices alone.
        self._ask = ask
        self._ask_human = ask_human
        self._without = without
        self._count = 0
        self._updates = {}
        self._schema = self._random.choice([Plain, Plain, Model, Record])
        self._change_rate = self._random.choice([0, 0.3, 0.8])
        self._create_message = self._random.choice(MESSAGES)
        self.keys = []
        self.writers = []
        self.neighbours = []
        self.features = set()
        self.store = InMemoryStore()
        self.builder = self._build_graph("", self._random.randint(2, 4), is_parallel=False)

    def compile(self, **options):
        return self.builder.compile(
            store=self.store if "store" in self.features else None, **options
        )

    def create_input(self, text="start"):
        order = {"card": Card("4000"), "lines": [{"name": "lamp"}], "tags": {"new"}, "coupon": 1}
        messages = [self._create_message(text)]
        history = [HumanMessage(text)]
        return {"messages": messages, "notes": [], "history": history, "order": order, "text": text}

    def _chance(self, rate, feature):
        if is_chosen := self._random.random() < rate and feature not in self._without:
            self.features.add(feature)
        return is_chosen

    def _name(self, prefix):
        self._count += 1
        self.keys.append(f"{prefix}n{self._count}")
        return f"n{self._count}"

    def _build_graph(self, prefix, length, *, is_parallel):
        """Build a graph from its end, because a `Command` needs the name of the next node."""
        builder = StateGraph(self._schema, output_schema=Shared if is_parallel else None)
        stages = [self._add_single] * 4 + [self._add_loop, self._add_failing, self._add_branches]
        if not prefix:
            stages += [self._add_subgraph, self._add_map, self._add_map]
        following = END
        later = []
        for position in range(length):
            if position and self._tool_random.random() < 0.3:
                following = self._add_tools(builder, prefix, following, is_parallel)
            add = self._random.choice(stages) if position else self._add_single
            following = add(builder, prefix, following, is_parallel)
            if add == self._add_single:
                key = prefix + following
                self.neighbours += [(key, other) for other in later if key in self.writers]
                later.append(key)
        return builder.add_edge(START, following)

    def _create_node(self, key, *, is_parallel, has_siblings=False, route=None):
        """Return a node's function. Siblings share one input, and run at the same time."""
        choose = self._random.choice
        update = self._updates[key] = choose(ADDITIONS if has_siblings else UPDATES)
        changes = [
            choose(INDEPENDENT_CHANGES if has_siblings else CHANGES)
            for _ in range(2)
            if self._chance(self._change_rate, "changes in place")
        ]
        uses_store = not is_parallel and self._chance(0.15, "store")
        interrupts = self._chance(0.08, "interrupts")
        if has_siblings and interrupts:
            changes = []

        def look(state):
            stored = (
                [[it.key, it.value] for it in get_store().search(("memo",), limit=99)]
                if uses_store
                else []
            )
            return digest([state, stored])

        def finish(state, text):
            if uses_store:
                get_store().put(("memo",), text, {"node": key})
                text = f"{text} {look(state)}"
            for change in changes:
                change(read(state), text)
            if interrupts and not uses_store:
                text = f"{text} {self._ask_human(f'{key} {text}')}"
            result = update(read(state), text) | {"notes": [f"{key} {text}"]}
            return result if route is None else Command(update=result, goto=route(state))

        async def call_model(state):
            return finish(state, await self._ask(key, look(state)))

        # Without a model call, a change could precede the start of a sibling.
        if has_siblings or self._random.random() < 0.75:
            self.writers.append(key)
            return call_model
        return lambda state: finish(state, look(state))

    def _add_single(self, builder, prefix, following, is_parallel):
        name = self._name(prefix)
        route = (lambda _: following) if self._chance(0.25, "commands") else None
        builder.add_node(
            name, self._create_node(prefix + name, is_parallel=is_parallel, route=route)
        )
        if route is None:
            builder.add_edge(name, following)
        return name

    def _add_loop(self, builder, prefix, following, is_parallel):
        self.features.add("loops")
        name = self._name(prefix)
        builder.add_node(name, self._create_node(prefix + name, is_parallel=is_parallel))

        def route(state):
            own = [note for note in read(state)["notes"] if note.startswith(f"{prefix}{name} ")]
            return name if len(own) < 2 else following

        builder.add_conditional_edges(name, route, [name, following])
        return name

    def _add_failing(self, builder, prefix, following, is_parallel):
        name = self._name(prefix)
        change = (
            self._random.choice(CHANGES)
            if self._chance(self._change_rate, "changes in place")
            else None
        )

        def fail(state):
            if change is not None:
                change(read(state), name)
            raise KeyError(name)

        def recover(state, error: NodeError):
            return Command(update={"notes": [f"{error.error!r} {digest(state)}"]}, goto=following)

        def fail_once(state):
            if name not in read(state)["order"]:
                read(state)["order"][name] = "tried"
                raise KeyError(name)
            return {"notes": [digest(state)]}

        if self._chance(0.7, "error handlers"):
            builder.add_node(name, fail, error_handler=recover)
        else:
            self.features |= {"retry policies", "changes in place"}
            policy = RetryPolicy(initial_interval=0, jitter=False, retry_on=KeyError)
            builder.add_node(name, fail_once, retry_policy=policy).add_edge(name, following)
        return name

    def _add_branches(self, builder, prefix, following, is_parallel):
        """Add two branches of different lengths, which a deferred node or a barrier joins."""
        self.features.add("parallel")
        fork, left, right, further, join = (self._name(prefix) for _ in range(5))
        is_deferred = self._chance(0.5, "deferred nodes")
        for name in fork, left, right, further, join:
            has_siblings = name in (left, right)
            node = self._create_node(
                prefix + name, is_parallel=is_parallel or has_siblings, has_siblings=has_siblings
            )
            builder.add_node(name, node, defer=is_deferred and name == join)
        builder.add_edge(fork, left).add_edge(fork, right).add_edge(right, further)
        for start in [left, further] if is_deferred else [[left, further]]:
            builder.add_edge(start, join)
        builder.add_edge(join, following)
        return fork

    def _create_tool(self, key, *, is_parallel, has_siblings):
        choose = self._tool_random.choice
        changes = [choose(INDEPENDENT_CHANGES if has_siblings else CHANGES) for _ in range(2)]
        uses_store = not is_parallel and "store" not in self._without and choose([False, True])
        ending = choose(["text", "error", "command", "conversation"][: 3 if has_siblings else 4])
        self.features |= {"tools", "changes in place", *["store"] * uses_store}

        async def work(text, call, state, store):
            text = await self._ask(key, digest([text, state]))
            if uses_store and not has_siblings:
                await store.aput(("memo",), text, {"node": key})
            for change in changes:
                change(state, text)
            if ending == "text":
                return text
            if ending == "error":
                raise KeyError(text)
            reply = ToolMessage(text, tool_call_id=call)
            if ending == "command":
                return Command(update={"messages": [reply], "notes": [f"{key} {text}"]})
            state["messages"].append(reply)
            # LangGraph converts an inserted dict twice, so its message would return as a duplicate.
            messages = [message for message in find_objects(state) if message.type != "system"]
            return Command(update={"messages": messages, "order": state["order"]})

        return declare_tool(work, choose([0, 1]), uses_store=uses_store)

    def _add_tools(self, builder, prefix, following, is_parallel):
        """Add a node that requests one or two tool calls, and the node that runs them."""
        choose = self._tool_random.choice
        source, name = self._name(prefix), self._name(prefix)
        count = choose([1, 1, 2])
        route = choose(TOOL_ROUTES)
        if count > 1:
            self.features.add("parallel")

        def request(state):
            ids = [f"{name} {number} {digest(state)}" for number in range(count)]
            calls = [{"name": "work", "args": {"text": it}, "id": it} for it in ids]
            return {"messages": [AIMessage(source, tool_calls=calls)]}

        def start(state):
            return route(name, state, read(state)["messages"][-1].tool_calls)

        work = self._create_tool(prefix + name, is_parallel=is_parallel, has_siblings=count > 1)
        node = ToolNode(
            [work], handle_tool_errors="Failed.", awrap_tool_call=choose([None, pass_on])
        )
        builder.add_node(source, request).add_conditional_edges(source, start, [name])
        builder.add_node(name, node).add_edge(name, following)
        return source

    def _add_subgraph(self, builder, prefix, following, is_parallel):
        self.features.add("subgraphs")
        name = self._name(prefix)
        inner = self._build_graph(f"{prefix}{name}/", self._random.randint(1, 3), is_parallel=False)
        builder.add_node(name, inner.compile()).add_edge(name, following)
        return name

    def _add_map(self, builder, prefix, following, is_parallel):
        self.features |= {"parallel", "sends"}
        source, name = self._name(prefix), self._name(prefix)
        shares_messages = not self._change_rate and self._random.random() < 0.5

        def send(state):
            inputs = [self.create_input(f"{name} {number} {digest(state)}") for number in range(2)]
            for given in inputs if shares_messages else ():
                given["messages"] += read(state)["messages"]
            return [Send(name, given) for given in inputs]

        route = send if self._chance(0.4, "commands") else None
        builder.add_node(source, self._create_node(prefix + source, is_parallel=False, route=route))
        if route is None:
            builder.add_conditional_edges(source, send, [name])
            # LangGraph converts a pair twice, so the edge would send a duplicate with another id.
            shares_messages &= self._updates[prefix + source] is not add_pair
        if self._chance(0.6, "sent subgraphs"):
            node = self._build_graph(f"{prefix}{name}/", 2, is_parallel=True).compile()
        else:
            node = self._create_node(prefix + name, is_parallel=True, has_siblings=True)
        builder.add_node(name, node).add_edge(name, following)
        return source
