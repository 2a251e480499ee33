"""The call of a check with the values that its parameters name."""

import asyncio
from collections.abc import Callable, Collection
from typing import Any

from agentraft_ray._util.blocking import is_async, maybe_await, user_threads
from agentraft_ray._util.parameters import Parameters
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.taxonomy import VerificationResult
from agentraft_ray.verifier._base import VerifyInput, with_history_list

_BUILT_IN = ("output", "task", "request")
# A check that hangs must end before the whole verdict times out, which counts as an outage.
_TIME_SHARE = 0.9


class NamedCall:
    """A function whose parameters name the output, the task's inputs or earlier steps."""

    def __init__(self, fn: Callable[..., Any], name: str) -> None:
        self._fn = fn
        self._name = name
        self._is_async = is_async(fn)
        self.parameters = Parameters.of(fn, f"check {name!r}")
        if not self.parameters.names:
            raise InvalidConfig(
                f"check {name!r} must have a parameter, such as `output`. If it creates a "
                "verifier, pass its result."
            )

    def check_names(self, steps: Collection[str], inputs: Collection[str]) -> None:
        """Raise InvalidConfig if a parameter is unknown or ambiguous."""
        sources = {"an input": inputs, "an earlier step": steps}
        self.parameters.check({"a built-in value": _BUILT_IN, **sources})
        self.parameters.check_constants(sources)

    @property
    def may_read_goal(self) -> bool:
        """True if a parameter gives access to the task's goal."""
        return not {"goal", "task", "request"}.isdisjoint(self.parameters.names)

    async def answer(self, request: VerifyInput) -> Any:
        """Return the function's result, or a fault if it takes too long."""
        timeout_s = None if request.deadline_s is None else _TIME_SHARE * request.deadline_s
        try:
            async with asyncio.timeout(timeout_s) as timer:
                return await self._call(request)
        except TimeoutError:
            if not timer.expired():
                raise
            return VerificationResult.fault(
                f"{self._name} did not return within verifier_timeout_s"
            )

    async def _call(self, request: VerifyInput) -> Any:
        if self._is_async:  # Reading an earlier output may block.
            return await self._fn(**await user_threads.run(self._arguments, request))
        answer = await user_threads.run(lambda: self._fn(**self._arguments(request)))
        return await maybe_await(answer)

    def _arguments(self, request: VerifyInput) -> dict[str, Any]:
        history = vars(request)["history"]
        inputs = request.task.inputs
        # The runtime's history loads only the outputs that are needed.
        steps = (
            history.load_by_name(self.parameters.names)
            if hasattr(history, "load_by_name")
            else dict(history)
        )
        self.check_names(steps, inputs)
        own = {
            "output": request.output,
            "task": request.task,
            "request": with_history_list(request),
        }
        return self.parameters.select({**inputs, **steps, **own})
