"""The check that a node can run a pipeline's commands, before any step pays for a model call."""

from collections.abc import Callable, Iterable
from pathlib import Path

from agentraft_ray._core.compiler.step_code import with_children
from agentraft_ray._folders.value import Folder, original_path
from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray.errors import NonRetryableError
from agentraft_ray.pipeline import Pipeline, Task
from agentraft_ray.verifier._base import Verifier
from agentraft_ray.verifier._combined import leaves_of
from agentraft_ray.verifier.composite import as_verifier

_MAX_REMEMBERED = 1_000

_FindProblems = Callable[[Path | None], Iterable[str]]


class CommandRequirements:
    """The commands of a pipeline and of its declared children.

    A `CommandVerifier`, and a step function with `setup=`, have `_find_command_problems`.

    Attributes:
        may_exist: False if `check` has nothing to do.
    """

    def __init__(self, pipeline: Pipeline, verifier: Verifier) -> None:
        self._finders: list[tuple[str, _FindProblems]] = []
        for step in (step for declared in pipeline.block for step in with_children(declared)):
            own = leaves_of(as_verifier(step.verifier)) if step.verifier else ()
            for part in (step.fn, *own, *leaves_of(verifier)):
                if (find := getattr(part, "_find_command_problems", None)) is not None:
                    self._finders.append((step.name, find))
        self.may_exist = bool(self._finders)
        self._passed: set[frozenset[Path]] = set()

    async def check(self, task: Task) -> None:
        """Raise NonRetryableError if a command cannot run on this node, whatever the steps do."""
        folders = (value for value in task.inputs.values() if isinstance(value, Folder))
        originals = frozenset(map(original_path, folders))
        if originals not in self._passed:
            await runtime_threads.run(self._check, originals)
            if len(self._passed) < _MAX_REMEMBERED:
                self._passed.add(originals)

    def _check(self, originals: frozenset[Path]) -> None:
        for name, find in self._finders:
            # It is not known yet on which of several folders the step works.
            problems = [next(iter(find(original)), "") for original in originals or [None]]
            if all(problems):
                raise NonRetryableError(f"step {name!r}: {problems[0]}")
