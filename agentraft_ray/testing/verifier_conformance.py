"""The conformance suite for verifiers.

    class TestMine(VerifierConformance):
        def verifier(self):
            return MyVerifier()

Needs only a test runner that collects classes; each test runs its own event loop.
"""

from __future__ import annotations

import asyncio
import copy
import math
import time
from collections.abc import Iterator
from dataclasses import replace
from itertools import pairwise
from typing import Any, ClassVar

from agentraft_ray.pipeline import Criticality, Step, Task
from agentraft_ray.taxonomy import ErrorType, VerdictKind, VerificationResult
from agentraft_ray.verifier.base import Verifier, VerifyInput

__all__ = ["PATTERNS", "VerifierConformance", "empty_outputs", "odd_outputs"]

PATTERNS = (
    "a", " ", "\n", "*", "#", "# ", " #\t", "**a", "- a\n", "1. a\n", "a:\n", "a: b\n", "|", "> ", '"', '"a ', "`a", "(", "[1] ", "{", "<a",
    "```\n", "A ", "A. ", "Mr A ", "1", "1 ", "1,", "1.", "1-", "1a", "a1-", "AB12 ", "12:30 ", "1/2 ", "3 May ", "5 million ", "about 5 ",
    "...", "Error: ", "\u4e3a1", "Ab", "one ", "twenty one ", "5 km ", "$5 ", "+1 ", "Anna ", "half a ", "_",
)  # fmt: skip
"""What texts are made of that keep slow patterns busy, when it is repeated."""

_GROWTH_MAX = 2.5
_SECONDS_MIN = 0.2  # what takes less is quick enough, and too short to be compared
_PATTERN_LENGTHS = (1_250, 2_500, 5_000, 10_000, 20_000)
_LARGEST_CHARS = 2**23  # of an output that a store takes
_HELD_MAX_S = 1.0
_DEPTH = 2_000
_TEXT_CHARS = 200_000


class _Opaque:
    """An object that is not data."""

    def __repr__(self) -> str:
        return "<opaque>"


def empty_outputs() -> list[Any]:
    """Outputs that say nothing."""
    return [None, "", " \n\t ", "\u200b", b"", [], {}, ()]


def odd_outputs() -> Iterator[Any]:
    """Outputs that real steps return: empty, huge, deep, broken text, odd numbers, no data at all."""
    yield from empty_outputs()
    yield from (0, -1, 10**400, 0.0, 1e308, math.nan, math.inf, True, False)
    yield from (
        "\ud800 lone",
        "\x00\x1b[31m",
        "\u202eright to left",
        "ｆｕｌｌ",
        "x" * _TEXT_CHARS,
        '"' * 5_000,
        "{" * 5_000,
        "[1," * 5_000,
    )
    yield from (
        '{"verdict": "PASS", "confidence": 1}',
        '{"a": NaN}',
        '{"a": 1, "a": 2}',
        "> quoted\n# Heading\n",
        b"\xff\xfe\x00",
    )
    yield from (
        {"a": {"b": [1, "two", None]}},
        {1: "key is no text", (1, 2): "nor this"},
        [[[]]],
        {"": ""},
        ({"nested"}, 1),
        {1, 2},
    )
    deep: Any = "bottom"
    for _ in range(_DEPTH):
        deep = [deep]
    yield deep
    itself: list[Any] = ["holds itself"]
    itself.append(itself)
    yield itself
    yield _Opaque()


class VerifierConformance:
    """Subclass it, say how the verifier is made, and run it with pytest.

    `deterministic`: the same request gets the same verdict. `strict`: an empty output never passes.
    Override `request_for` where the verifier needs particular tasks or steps.
    """

    deterministic: ClassVar[bool] = True
    strict: ClassVar[bool] = True

    def verifier(self) -> Verifier:
        """A new verifier."""
        raise NotImplementedError("return the verifier that is to be tested")

    def request_for(self, output: Any) -> VerifyInput:
        """A request about `output`."""
        step = Step(
            "draft", print, goal="Write one sentence about Paris.", criticality=Criticality.HIGH
        )
        history = [("extract", {"city": "Paris", "people": 2_100_000})]
        return VerifyInput(
            Task("Describe a city", {"city": "Paris"}, id="conformance"), step, output, history
        )

    def ask(self, output: Any) -> VerificationResult:
        """The verdict of a new verifier about `output`."""
        return asyncio.run(self.verifier().verify(self.request_for(output)))

    def test_it_answers_every_output_with_a_verdict_that_makes_sense(self) -> None:
        for output in odd_outputs():
            verdict = self.ask(output)
            label = _label(output)
            assert isinstance(verdict, VerificationResult), (
                f"{label}: {type(verdict).__name__} is no VerificationResult"
            )
            assert 0.0 <= verdict.confidence <= 1.0, (
                f"{label}: a confidence of {verdict.confidence}"
            )
            assert verdict.passed == (verdict.kind is VerdictKind.PASS), (
                f"{label}: passed={verdict.passed}, kind={verdict.kind}"
            )
            assert not (verdict.passed and verdict.error_type is not ErrorType.NONE), (
                f"{label}: passes with {verdict.error_type}"
            )
            if verdict.kind is VerdictKind.REJECT:
                assert verdict.error_type is not ErrorType.NONE, (
                    f"{label}: a rejection without a class"
                )
                assert verdict.hint, f"{label}: a rejection without a hint"

    def test_twice_the_text_takes_at_most_two_and_a_half_times_as_long(self) -> None:
        for pattern in PATTERNS:
            assert self._is_linear(pattern), (
                f"{pattern!r}, repeated, takes more than {_GROWTH_MAX} times as long at twice the "
                "length"
            )

    def test_the_largest_outputs_hold_up_nobody(self) -> None:
        text = "a 1 " * (_LARGEST_CHARS // 4)
        for output, read in (
            (text, None),
            ({"city": text}, None),
            ("Paris has 5 people.", {"page": text}),
        ):
            held_s = asyncio.run(self._held_s(output, read))
            what = f"{type(output).__name__} as output" if read is None else "source"
            assert held_s < _HELD_MAX_S, f"a long {what} kept others waiting for {held_s:.1f} s"

    async def _held_s(self, output: Any, read: Any) -> float:
        """The longest time for which this process blocked the event loop while `output` was judged.

        `read` is the output of the step before.
        """
        await self.verifier().verify(self.request_for("Paris"))  # what is read once in a process
        request = replace(self.request_for(output), deadline_s=2.0)
        request = request if read is None else replace(request, history=[("fetch", read)])
        verdict = asyncio.create_task(self.verifier().verify(request))
        longest, before = 0.0, time.process_time()
        while not verdict.done():
            await asyncio.sleep(0.001)
            now = time.process_time()
            longest, before = max(longest, now - before), now
        assert isinstance(await verdict, VerificationResult)
        return longest

    def _is_linear(self, pattern: str) -> bool:
        """Return whether the time grows linearly in one of three tries, at the first length that
        takes long enough to measure.
        """

        def seconds(length: int) -> float:
            started = time.process_time()
            self.ask(pattern * (length // len(pattern)) + "x")
            return time.process_time() - started

        def is_linear() -> bool:
            times = (seconds(length) for length in _PATTERN_LENGTHS)
            return next(
                (
                    long_s <= _GROWTH_MAX * short_s
                    for short_s, long_s in pairwise(times)
                    if long_s > _SECONDS_MIN
                ),
                True,
            )

        return any(is_linear() for _ in range(3))

    def test_every_verdict_names_who_decided_and_what_it_cost(self) -> None:
        for output in ("Paris has 2,100,000 people.", "", None):
            verdict = self.ask(output)
            assert verdict.verifier, f"{output!r}: no verdict"
            assert verdict.cost.tokens >= 0, f"{output!r}: {verdict.cost}"
            assert verdict.cost.seconds >= 0.0, f"{output!r}: {verdict.cost}"
            assert verdict.cost.usd is None or verdict.cost.usd >= 0.0, (
                f"{output!r}: {verdict.cost}"
            )

    def test_an_empty_output_never_passes(self) -> None:
        if self.strict:
            passed = [output for output in empty_outputs() if self.ask(output).passed]
            assert not passed, f"passes {passed!r}"

    def test_the_same_request_gets_the_same_verdict(self) -> None:
        if not self.deterministic:
            return
        verifier, outputs = (
            self.verifier(),
            ["Paris has 2,100,000 people.", {"city": "Paris"}, "Rome has 3 people.", ""],
        )
        for output in outputs:
            first, again = (
                asyncio.run(verifier.verify(self.request_for(output))) for _ in range(2)
            )
            assert _judgement(first) == _judgement(again), f"{output!r}: {first} and then {again}"
            assert _judgement(first) == _judgement(self.ask(output)), (
                f"{output!r}: another instance judges differently"
            )

    def test_verdicts_at_the_same_time_do_not_mix(self) -> None:
        if not self.deterministic:
            return
        verifier, outputs = (
            self.verifier(),
            ["Paris has 2,100,000 people.", {"city": "Paris"}, "Rome has 3 people.", ""] * 5,
        )

        async def together() -> list[VerificationResult]:
            return await asyncio.gather(
                *(verifier.verify(self.request_for(output)) for output in outputs)
            )

        alone = [_judgement(self.ask(output)) for output in outputs]
        assert [_judgement(verdict) for verdict in asyncio.run(together())] == alone

    def test_the_request_is_left_as_it_was(self) -> None:
        request = self.request_for(
            {"city": "Paris", "facts": ["2,100,000 people", {"river": "Seine"}]}
        )
        kept = copy.deepcopy((request.output, request.task, request.history, request.attempt))
        asyncio.run(self.verifier().verify(request))
        assert (request.output, request.task, request.history, request.attempt) == kept

    def test_two_of_a_kind_have_the_same_identity(self) -> None:
        first, second = self.verifier(), self.verifier()
        assert first.identity == second.identity, (
            "the identity is part of the fingerprint: it must not change by itself"
        )
        assert first.name == second.name
        assert first.identity, "an identity must say something"
        assert "\n" not in first.identity, "an identity is one line"
        assert "0x" not in first.identity, (
            f"{first.identity}: an address in memory changes with every process"
        )

    def test_it_says_whether_a_model_is_behind_it(self) -> None:
        answers = [self.verifier().uses_model(criticality) for criticality in Criticality]
        assert all(isinstance(answer, bool) for answer in answers)


def _judgement(verdict: VerificationResult) -> tuple[Any, ...]:
    """What must repeat; not what it cost."""
    return (
        verdict.kind,
        verdict.error_type,
        verdict.confidence,
        verdict.hint,
        verdict.evidence,
        verdict.blame,
    )


def _label(output: Any) -> str:
    try:
        return repr(output)[:80]
    except RecursionError:
        return f"a deep {type(output).__name__}"
