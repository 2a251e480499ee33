"""The conformance suite for adapters of agent frameworks.

    class TestMine(AgentConformance):
        def agent(self, base_url, look_up, order):
            return my_adapter(MyAgent(model=..., tools=[look_up, order]))

The agent's model is a server on loopback that speaks OpenAI's chat format and counts what it is asked.
"""

from __future__ import annotations

import asyncio
import re
import threading
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any, ClassVar

from agentraft_ray import (
    Coordinator,
    ErrorType,
    InMemoryCheckpointStore,
    Limits,
    Pipeline,
    RulesVerifier,
    RunResult,
    Step,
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
_SOON_S = 60.0


class Researcher:
    """The model, the tools and the store of a test. The model looks up a topic a few times, and then answers with what it has found.

    `used` = what the tools were really called with. `began` is called when the model or a tool is about to work.
    """

    def __init__(self) -> None:
        self.server = ModelServer(self._says)
        self.store = InMemoryCheckpointStore()
        self.used: list[str] = []
        self.began: Callable[[str], Awaitable[None]] | None = None
        self.status = 200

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

    async def _says(self, asked: Asked) -> Reply:
        found = _found(asked)
        await self._begin(f"request {len(found)}")
        if self.status != 200:
            return Reply(status=self.status, message="it is away")
        topic = _topic(asked)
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


class AgentConformance:
    """Subclass it, say how the step of an agent is made, and run it with pytest (and pytest-asyncio).

    `asks`: the framework has approvals, so that the tool `order` waits for a person.
    """

    asks: ClassVar[bool] = True

    def agent(self, base_url: str, look_up: Callable[[str], Awaitable[str]], order: Callable[[str], Awaitable[str]]) -> StepFunction:
        """A step of an agent with two tools, whose model is `any` at `base_url`, with any key. `order` needs an approval."""
        raise NotImplementedError("return the step function that the adapter makes of an agent")

    def coordinator(self, desk: Researcher, verifier: Verifier | None = None, **options: Any) -> Coordinator:
        """A new one, as in another process: the agent is created again as well."""
        step = Step("agent", self.agent(desk.server.base_url("openai"), desk.look_up, desk.order), **options)
        return wrap(Pipeline([step], "conformance"), store=desk.store, limits=_QUICK, verifier=verifier or RulesVerifier())

    async def run(self, desk: Researcher, topic: str, **options: Any) -> RunResult:
        """The result of a run about `topic`."""
        return await self.coordinator(desk, **options).run(Task(f"Research {topic}", id=topic))

    async def test_it_answers_and_books_what_the_server_counts(self) -> None:
        desk = Researcher()
        async with desk.server:
            result = await self.run(desk, "otters")
        assert result.output == _answer("otters")
        assert result.cost.tokens == desk.tokens == sum(_TOKENS) * (LOOK_UPS + 1)

    async def test_stopped_at_each_call_in_turn_it_finishes_and_repeats_none_that_was_recorded(self) -> None:
        for stop_at in range(2 * LOOK_UPS + 1):
            desk = Researcher()
            calls: list[str] = []
            reached, over = asyncio.Event(), threading.Event()

            async def began(
                what: str,
                stop_at: int = stop_at,
                calls: list[str] = calls,
                reached: asyncio.Event = reached,
                over: threading.Event = over,
            ) -> None:
                calls.append(what)
                if len(calls) == stop_at + 1:
                    reached.set()
                    while not over.is_set():  # noqa: ASYNC110 - its process dies here
                        await asyncio.sleep(0.01)

            desk.began = began
            async with desk.server:
                first = asyncio.create_task(self.run(desk, "otters"))
                await asyncio.wait_for(reached.wait(), _SOON_S)
                first.cancel()
                await asyncio.gather(first, return_exceptions=True)
                result = await self.coordinator(desk).resume("otters")
            over.set()
            assert result.output == _answer("otters")
            assert Counter(calls) == Counter({what: 1 + (what == calls[stop_at]) for what in calls}), f"stopped at call {stop_at}: {calls}"
            assert len(set(calls)) == 2 * LOOK_UPS + 1

    async def test_after_a_crash_the_model_is_told_of_a_tool_that_failed_in_the_same_words(self) -> None:
        desk, calls = Researcher(), Counter[str]()
        reached, over = asyncio.Event(), threading.Event()

        async def began(what: str) -> None:
            calls[what] += 1
            if what == "otters 1" and calls[what] == 1:
                raise LookupError("the library is closed")
            if what == f"request {LOOK_UPS}" and not reached.is_set():
                reached.set()
                while not over.is_set():  # noqa: ASYNC110 - its process dies here
                    await asyncio.sleep(0.01)

        desk.began = began
        async with desk.server:
            first = asyncio.create_task(self.run(desk, "otters"))
            await asyncio.wait_for(reached.wait(), _SOON_S)
            first.cancel()
            await asyncio.gather(first, return_exceptions=True)
            before = calls.copy()
            result = await self.coordinator(desk).resume("otters")
        over.set()
        assert result.output == _answer("otters")
        assert calls - before == Counter([f"request {LOOK_UPS}"])

    async def test_the_hint_of_a_rejection_is_in_the_next_conversation_and_the_rejected_text_is_not(self) -> None:
        desk = Researcher()

        def judged(request: VerifyInput) -> VerificationResult:
            return VerificationResult.ok() if request.attempt else VerificationResult.fail(ErrorType.INCOMPLETE, hint="Name the river.")

        async with desk.server:
            result = await self.run(desk, "otters", verifier=CallableVerifier(judged))
        assert result.success, result.error
        texts = [str(asked.body["messages"]) for asked in desk.server.asked]
        assert ["Name the river." in text for text in texts] == [False] * (LOOK_UPS + 1) + [True] * (LOOK_UPS + 1)
        assert not [text for text in texts if "About otters" in text]
        assert result.cost.tokens == desk.tokens

    async def test_an_approval_comes_from_another_process_and_what_was_approved_happens_once(self) -> None:
        for answer in ("yes", "no") if self.asks else ():
            desk = Researcher()
            async with desk.server:
                waiting = await self.run(desk, "orders")
                assert waiting.status == "waiting", waiting.error
                assert "order" in waiting.waiting_for[0]
                assert desk.used == []
                other = self.coordinator(desk)
                await other.answer("orders", answer)
                result = await other.resume("orders")
            assert result.success, result.error
            assert desk.used == (["orders"] if answer == "yes" else [])
            assert set(desk.requests.values()) == {1}

    async def test_runs_at_once_keep_apart(self) -> None:
        desk, topics = Researcher(), [f"topic{number}" for number in range(20)]
        async with desk.server:
            coordinator = self.coordinator(desk)
            results = await asyncio.gather(*(coordinator.run(Task(f"Research {topic}", id=topic)) for topic in topics))
        assert [result.output for result in results] == [_answer(topic) for topic in topics]
        assert {result.cost.tokens for result in results} == {sum(_TOKENS) * (LOOK_UPS + 1)}
        assert set(desk.requests.values()) == {1}

    async def test_nothing_of_an_attempt_goes_on_after_its_time(self) -> None:
        desk, goes_on = Researcher(), asyncio.Event()
        calls: list[str] = []

        async def began(what: str) -> None:
            calls.append(what)
            if what == "request 1":
                await goes_on.wait()

        desk.began = began
        async with desk.server:
            result = await self.run(desk, "otters", timeout_s=0.5, max_errors=0)
            assert not result.success
            known = list(calls)
            goes_on.set()
            await asyncio.sleep(0.05)
        assert calls == known
        assert result.cost.tokens in {0, sum(_TOKENS)}, "the second request was never answered"

    async def test_each_attempt_asks_a_server_that_is_broken_once(self) -> None:
        desk = Researcher()
        desk.status = 400
        async with desk.server:
            result = await self.run(desk, "otters", max_errors=1)
        assert not result.success
        assert len(desk.server.asked) == 2

    async def test_an_agent_that_never_ends_fails_and_commits_nothing(self) -> None:
        desk = Researcher()
        async with desk.server:
            result = await self.run(desk, "endless", max_errors=0)
        assert not result.success
        assert result.output is None
