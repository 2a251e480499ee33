"""Checks: plain functions as verifiers, whose parameters are bound by name."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterator
from functools import partial
from typing import Any

from agentraft_ray._util.blocking import in_thread, is_async
from agentraft_ray._util.parameters import Parameters
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.pipeline import Criticality
from agentraft_ray.pipeline._step import function_name
from agentraft_ray.taxonomy import VerificationResult
from agentraft_ray.verifier._base import Verifier, VerifyInput, listed
from agentraft_ray.verifier._combined import CombinedVerifier
from agentraft_ray.verifier.callable import CallableVerifier

__all__ = ["FunctionCheck", "checks_in"]

_BUILT_IN = ("output", "task", "request")
# A check that hangs must end before the whole verdict times out, which counts as an outage.
_TIME_SHARE = 0.9


class FunctionCheck(CallableVerifier):
    """A verifier that passes a function the values that its parameters name."""

    def __init__(self, fn: Callable[..., Any]) -> None:
        super().__init__(fn, function_name(fn.func if isinstance(fn, partial) else fn))
        self.parameters = Parameters.of(fn, f"check {self.name!r}")
        if not self.parameters.names:
            raise InvalidConfig(
                f"check {self.name!r} must have a parameter, such as `output`. If it creates a "
                "verifier, pass its result."
            )

    def check_names(self, steps: Collection[str], inputs: Collection[str]) -> None:
        """Raise InvalidConfig if a parameter is unknown or ambiguous."""
        self.parameters.check(
            {"a built-in value": _BUILT_IN, "an input": inputs, "an earlier step": steps}
        )

    def _may_read_goal(self, criticality: Criticality) -> bool:
        return not {"goal", "task", "request"}.isdisjoint(self.parameters.names)

    async def _answer(self, request: VerifyInput) -> Any:
        timeout_s = None if request.deadline_s is None else _TIME_SHARE * request.deadline_s
        try:
            async with asyncio.timeout(timeout_s) as timer:
                return await self._call(request)
        except TimeoutError:
            if not timer.expired():
                raise
            return VerificationResult.fault(f"{self.name} did not return within verifier_timeout_s")

    async def _call(self, request: VerifyInput) -> Any:
        if is_async(self._fn):  # Reading an earlier output may block.
            return await self._fn(**await in_thread(self._arguments, request))
        return await in_thread(lambda: self._fn(**self._arguments(request)))

    def _arguments(self, request: VerifyInput) -> dict[str, Any]:
        history = vars(request)["history"]
        inputs = request.task.inputs
        # The runtime's history loads only the outputs that are needed.
        steps = history.named(self.parameters.names) if hasattr(history, "named") else dict(history)
        self.check_names(steps, inputs)
        own = {"output": request.output, "task": request.task, "request": listed(request)}
        return self.parameters.select({**inputs, **steps, **own})


def checks_in(verifier: Verifier) -> Iterator[FunctionCheck]:
    """Yield the checks among a verifier and its members."""
    if isinstance(verifier, FunctionCheck):
        yield verifier
    elif isinstance(verifier, CombinedVerifier):
        for part in verifier._parts():
            yield from checks_in(part)
