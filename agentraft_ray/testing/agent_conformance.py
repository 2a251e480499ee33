"""The conformance suite for adapters of agent frameworks.

    class TestMine(AgentConformance):
        def agent(self, base_url, look_up, order):
            return my_adapter(MyAgent(model=..., tools=[look_up, order]))

The agent's model is a server on loopback that speaks OpenAI's chat format and counts what it is asked.

To run the suite on Ray, set `cluster` in a fixture. The cluster must be on this machine, and its workers must be able to import your class.
The suite kills them.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
import os
import re
import signal
import threading
import time
import uuid
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, ClassVar, Self

import aiohttp

from agentraft_ray import (
    Coordinator,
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
    Verifier,
    VerifyInput,
    wrap,
)
from agentraft_ray.pipeline import StepFunction
from agentraft_ray.testing.model_server import Asked, ModelServer, Reply
from agentraft_ray.verifier import CallableVerifier

__all__ = ["LOOK_UPS", "AgentConformance", "Researcher"]

LOOK_UPS = 3
"""How often the scripted model uses its tool before it answers."""

_TOKENS = (100, 20)
_QUICK = Limits(inbox_poll_s=0.01, drain_s=0.5)
_SOON_S = 120.0  # a new worker imports the framework first
_TIMEOUTS_S = (0.5, 2.0, 8.0, 32.0)
_making = threading.Lock()


class Researcher:
    """The model, the tools and the store of a test. The model looks up a topic a few times, and then answers with what it has found.

    `used` = what the tools were really called with. `began` is called when the model or a tool is about to work: with "otters request 0"
    for the first request about otters, with "otters 0" for the first use of a tool. The servers listen while it is entered.
    """

    def __init__(self) -> None:
        self.name = uuid.uuid4().hex[:12]
        self.server = ModelServer(self._says)
        self.tools = ModelServer(self._uses)  # for agents in other processes
        self.store = InMemoryCheckpointStore()
        self.used: list[str] = []
        self.began: Callable[[str], Awaitable[None]] | None = None
        self.status = 200
        self._is_over = False
        self._entered = contextlib.AsyncExitStack()

    async def __aenter__(self) -> Self:
        for server in (self.server, self.tools):
            await self._entered.enter_async_context(server)
        return self

    async def __aexit__(self, *_: object) -> None:
        self._is_over = True
        await self._entered.aclose()

    def at_exit(self, close: Callable[[], Awaitable[None]]) -> None:
        """Close something when the test is over, before the servers end."""
        self._entered.push_async_callback(close)

    def run_id(self, topic: str) -> str:
        """Of the run about `topic`. Tests on a cluster share its store."""
        return f"{topic}-{self.name}"

    async def hang(self) -> None:
        """Wait until the test is over, in any thread."""
        await _until(lambda: self._is_over, 3 * _SOON_S)

    @property
    def requests(self) -> Counter[str]:
        """How often the model got each request; its messages since the task distinguish them."""
        return Counter(f"{_topic(asked)} {len(_found(asked))}" for asked in self.server.asked)

    @property
    def tokens(self) -> int:
        """What the server has counted."""
        return sum(_TOKENS) * len(self.server.asked)

    async def look_up(self, topic: str) -> str:
        """Look up a topic."""
        await self._begin(topic)
        self.used.append(topic)
        return f"a fact about {topic}"

    async def order(self, item: str) -> str:
        """Order an item."""
        await self._begin(item)
        self.used.append(item)
        return f"{item} is ordered"

    async def _uses(self, asked: Asked) -> Reply:
        tool = {"look_up": self.look_up, "order": self.order}[asked.body["model"]]
        try:
            return Reply(text=await tool(asked.body["messages"][0]["content"]))
        except LookupError as error:
            return Reply(status=400, message=str(error))

    async def _says(self, asked: Asked) -> Reply:
        topic, found = _topic(asked), _found(asked)
        await self._begin(f"{topic} request {len(found)}")
        if self.status != 200:
            return Reply(status=self.status, message="it is away")
        if topic.startswith("order"):
            return Reply(text=f"Done: {found[0]}", tokens=_TOKENS) if found else Reply(tools=(("order", {"item": topic}),), tokens=_TOKENS)
        if len(found) < LOOK_UPS or topic.startswith("endless"):
            return Reply(tools=(("look_up", {"topic": f"{topic} {len(found)}"}),), tokens=_TOKENS)
        more = " at the river" if "river" in str(asked.body["messages"]) else ""
        text = f"About {topic}{more}: {', '.join(found)}"
        ends = any(tool["function"]["name"] == "final_answer" for tool in asked.body.get("tools", ()))  # as smolagents has it
        return Reply(tools=(("final_answer", {"answer": text}),), tokens=_TOKENS) if ends else Reply(text=text, tokens=_TOKENS)

    async def _begin(self, what: str) -> None:
        if self.began is not None:
            await self.began(what)


def _topic(asked: Asked) -> str:
    said = re.search(r"Research (\w+)", str(asked.body["messages"]))
    return said[1] if said else ""


def _found(asked: Asked) -> list[str]:
    """All answers of the tools so far, in any framework's form."""
    told = str([message["content"] for message in asked.body["messages"] if message["role"] != "system"])
    facts = list(dict.fromkeys(re.findall(r"a fact about \w+ \d+", told)))
    return facts or [str(message["content"]) for message in asked.body["messages"] if message["role"] == "tool"]


def _answer(topic: str) -> str:
    return f"About {topic}: {', '.join(f'a fact about {topic} {number}' for number in range(LOOK_UPS))}"


async def _until(condition: Callable[[], object], within_s: float = _SOON_S) -> None:
    until = time.monotonic() + within_s
    while not condition():
        assert time.monotonic() < until, f"the agent did not get there within {within_s:.0f} s"
        await asyncio.sleep(0.01)


@functools.lru_cache(maxsize=16)
def _agent_in_a_worker(suite: Callable[[], AgentConformance], base_url: str, tools_url: str) -> StepFunction:
    """One agent for all runs of a test. Its tools are those of the test's process."""

    async def use(tool: str, argument: str) -> str:
        asked = {"model": tool, "messages": [{"role": "user", "content": argument}]}
        async with aiohttp.request("POST", f"{tools_url}/chat/completions", json=asked) as answer:
            said = await answer.json()
        if "error" in said:
            raise LookupError(said["error"]["message"])
        return str(said["choices"][0]["message"]["content"])

    async def look_up(topic: str) -> str:
        """Look up a topic."""
        return await use("look_up", topic)

    async def order(item: str) -> str:
        """Order an item."""
        return await use("order", item)

    return suite().agent(base_url, look_up, order)


def _made_in_a_worker(suite: Callable[[], AgentConformance], base_url: str, tools_url: str) -> StepFunction:
    with _making:
        return _agent_in_a_worker(suite, base_url, tools_url)


def _for_workers(like: StepFunction, suite: type[AgentConformance], researcher: Researcher) -> StepFunction:
    """A step that can travel, and makes its agent where it arrives. It is sync or async as `like` is."""
    make = functools.partial(_made_in_a_worker, suite, researcher.server.base_url("openai"), researcher.tools.base_url("openai"))

    async def agent(ctx: StepContext) -> Any:
        return await (await asyncio.to_thread(make))(ctx)

    def plain_agent(ctx: StepContext) -> Any:
        return make()(ctx)

    return agent if inspect.iscoroutinefunction(like) else plain_agent


class AgentConformance:
    """Subclass it, say how the step of an agent is made, and run it with pytest (and pytest-asyncio).

    `asks`: the framework has approvals, so that the tool `order` waits for a person. `cluster`: a `Cluster` on which the agents run;
    without one they run in this process.
    """

    asks: ClassVar[bool] = True
    cluster: Any = None

    def agent(self, base_url: str, look_up: Callable[[str], Awaitable[str]], order: Callable[[str], Awaitable[str]]) -> StepFunction:
        """A step of an agent with two tools, whose model is `any` at `base_url`, with any key. `order` needs an approval."""
        raise NotImplementedError("return the step function that the adapter makes of an agent")

    def coordinator(self, researcher: Researcher, verifier: Verifier | None = None, **options: Any) -> Coordinator:
        """A new one, as in another process: the agent is created again as well."""
        fn = self.agent(researcher.server.base_url("openai"), researcher.look_up, researcher.order)
        where: dict[str, Any] = {"store": researcher.store, "limits": _QUICK}
        if self.cluster is not None:
            fn, where = _for_workers(fn, type(self), researcher), {"cluster": self.cluster}
        made = wrap(
            Pipeline([Step("agent", fn, **options)], f"conformance {researcher.name}"), verifier=verifier or RulesVerifier(), **where
        )
        researcher.at_exit(made.close)
        return made

    async def run(self, researcher: Researcher, topic: str, **options: Any) -> RunResult:
        """The result of a run about `topic`."""
        return await self.coordinator(researcher, **options).run(Task(f"Research {topic}", id=researcher.run_id(topic)))

    async def run_over_a_crash(self, researcher: Researcher, topics: Sequence[str], when: Callable[[], bool]) -> list[RunResult]:
        """The results of runs whose process is lost `when` they have got somewhere: workers are killed, a coordinator is replaced."""
        first = self.coordinator(researcher)
        runs = [asyncio.create_task(first.run(Task(f"Research {topic}", id=researcher.run_id(topic)))) for topic in topics]
        await _until(lambda: when() or any(run.done() for run in runs))
        assert not [run.result().error for run in runs if run.done()], "a run has ended before its crash"
        if self.cluster is not None:
            for name, figures in (await asyncio.to_thread(self.cluster.stats)).items():
                if name.split("/")[1] == "worker":
                    os.kill(figures["pid"], signal.SIGKILL)
            return await asyncio.gather(*runs)
        for run in runs:
            run.cancel()
        await asyncio.gather(*runs, return_exceptions=True)
        second = self.coordinator(researcher)
        return await asyncio.gather(*(second.resume(researcher.run_id(topic)) for topic in topics))

    async def test_it_answers_and_books_what_the_server_counts(self) -> None:
        async with Researcher() as researcher:
            result = await self.run(researcher, "otters")
        assert result.output == _answer("otters"), result.error
        assert result.cost.tokens == researcher.tokens == sum(_TOKENS) * (LOOK_UPS + 1)

    async def test_stopped_at_each_call_in_turn_it_finishes_and_repeats_none_that_was_recorded(self) -> None:
        stops = {f"stop{number}": number for number in range(2 * LOOK_UPS + 1)}
        calls: dict[str, list[str]] = {topic: [] for topic in stops}

        async def began(what: str) -> None:
            topic = what.split(maxsplit=1)[0]
            calls[topic].append(what)
            if len(calls[topic]) == stops[topic] + 1:
                await researcher.hang()

        async with Researcher() as researcher:
            researcher.began = began
            results = await self.run_over_a_crash(
                researcher, list(stops), lambda: all(len(calls[topic]) > at for topic, at in stops.items())
            )
        for (topic, at), result in zip(stops.items(), results, strict=True):
            made = calls[topic]
            assert result.output == _answer(topic), result.error
            assert Counter(made) == Counter({what: 1 + (what == made[at]) for what in made}), f"stopped at call {at}: {made}"
            assert len(set(made)) == len(stops)
            assert result.cost.tokens == sum(_TOKENS) * (LOOK_UPS + 1), "each answer is booked once"

    async def test_after_a_crash_the_model_is_told_of_a_tool_that_failed_in_the_same_words(self) -> None:
        calls, before, last = Counter[str](), Counter[str](), f"otters request {LOOK_UPS}"

        async def began(what: str) -> None:
            calls[what] += 1
            if what == "otters 1" and calls[what] == 1:
                raise LookupError("the library is closed")
            if what == last and not before:
                before.update(calls)
                await researcher.hang()

        async with Researcher() as researcher:
            researcher.began = began
            [result] = await self.run_over_a_crash(researcher, ["otters"], lambda: bool(before))
        assert result.output == _answer("otters"), result.error
        assert calls - before == Counter([last])

    async def test_the_hint_of_a_rejection_is_in_the_next_conversation_and_the_rejected_text_is_not(self) -> None:
        def judged(request: VerifyInput) -> VerificationResult:
            return VerificationResult.ok() if request.attempt else VerificationResult.fail(ErrorType.INCOMPLETE, hint="Name the river.")

        async with Researcher() as researcher:
            result = await self.run(researcher, "otters", verifier=CallableVerifier(judged))
        assert result.success, result.error
        texts = [str(asked.body["messages"]) for asked in researcher.server.asked]
        assert ["Name the river." in text for text in texts] == [False] * (LOOK_UPS + 1) + [True] * (LOOK_UPS + 1)
        assert not [text for text in texts if "About otters" in text]
        assert result.cost.tokens == researcher.tokens

    async def test_an_approval_comes_from_another_process_and_what_was_approved_happens_once(self) -> None:
        for answer in ("yes", "no") if self.asks else ():
            async with Researcher() as researcher:
                waiting = await self.run(researcher, "orders")
                assert waiting.status == "waiting", waiting.error
                assert "order" in waiting.waiting_for[0]
                assert researcher.used == []
                other = self.coordinator(researcher)
                await other.answer(researcher.run_id("orders"), answer)
                result = await other.resume(researcher.run_id("orders"))
            assert result.success, result.error
            assert researcher.used == (["orders"] if answer == "yes" else [])
            assert set(researcher.requests.values()) == {1}
            assert result.cost.tokens == researcher.tokens

    async def test_runs_at_once_keep_apart(self) -> None:
        topics = [f"topic{number}" for number in range(20)]
        began: set[str] = set()

        async def together(what: str) -> None:
            if what.endswith("request 1"):
                began.add(what)
                await _until(lambda: len(began) == len(topics))

        async with Researcher() as researcher:
            researcher.began = together
            coordinator = self.coordinator(researcher)
            runs = asyncio.gather(*(coordinator.run(Task(f"Research {topic}", id=researcher.run_id(topic))) for topic in topics))
            results = await asyncio.wait_for(runs, _SOON_S)
        assert [result.output for result in results] == [_answer(topic) for topic in topics]
        assert {result.cost.tokens for result in results} == {sum(_TOKENS) * (LOOK_UPS + 1)}
        assert set(researcher.requests.values()) == {1}

    async def test_nothing_of_an_attempt_goes_on_after_its_time_and_what_it_has_used_is_booked(self) -> None:
        calls: list[str] = []
        goes_on = asyncio.Event()

        async def began(what: str) -> None:
            calls.append(what)
            if what.endswith("request 1"):
                await goes_on.wait()

        async with Researcher() as researcher:
            researcher.began = began
            for number, timeout_s in enumerate(_TIMEOUTS_S):  # a busy machine needs longer to get to the second request
                result = await self.run(researcher, f"late{number}", timeout_s=timeout_s, max_errors=0)
                if f"late{number} request 1" in calls:
                    break
            assert not result.success
            goes_on.set()
            await asyncio.sleep(0.2)
        assert [what for what in calls if what.startswith(f"late{number}")][-1] == f"late{number} request 1"
        assert result.cost.tokens == sum(_TOKENS), "the first request was answered in time, the second was not"

    async def test_each_attempt_asks_a_server_that_is_broken_once(self) -> None:
        for status in (400, 500):  # clients repeat the second one by themselves
            async with Researcher() as researcher:
                researcher.status = status
                result = await self.run(researcher, "otters", max_errors=1)
            assert not result.success
            assert len(researcher.server.asked) == result.steps[0].attempts == 2, f"with status {status}: {result.error}"

    async def test_an_agent_that_never_ends_fails_and_commits_nothing(self) -> None:
        async with Researcher() as researcher:
            result = await self.run(researcher, "endless", max_errors=0)
        assert not result.success
        assert result.output is None
