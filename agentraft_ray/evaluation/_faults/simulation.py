"""The calls of simulators, which a trial repeats in its own world."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

from agentraft_ray._core.protocol.data.records import CallRecorded
from agentraft_ray._core.protocol.state.journal import enclosing_paths
from agentraft_ray.guard._tools import snapshot
from agentraft_ray.pipeline import StepContext


@dataclass
class SimulatedCall:
    """A call of a stub that is a function.

    It stays in memory, because a log has neither the classes nor the secrets of its arguments.

    Attributes:
        runs: The id of the call's run, and then those of its ancestors.
        effect_id: The id of the effect, or b"" for a tool.
        seen_by: The execution of a step that has last applied the call.
    """

    function: Callable[..., Any]
    arguments: Mapping[str, Any]
    runs: tuple[str, ...]
    step: str
    path: bytes
    effect_id: bytes
    seen_by: StepContext
    has_returned: bool = False

    def bind_arguments(self) -> Callable[[], Any]:
        """Return the function with its own copy of the arguments, which a world may keep."""
        return partial(self.function, **snapshot(self.arguments, {}))

    def is_part_of(self, run_id: str, step: str, record: CallRecorded) -> bool:
        """Return True if a recorded call of a step is this call, or contains it."""
        if record.kind == "run":
            return record.name in self.runs
        if (run_id, step) != (self.runs[0], self.step):
            return False
        is_same = record.id == self.effect_id if self.effect_id else record.path == self.path
        return is_same or record.path in enclosing_paths(self.path)
