"""`Pipeline`, a validated graph of steps."""

import itertools
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace as dataclass_replace
from functools import partial
from graphlib import CycleError, TopologicalSorter
from types import CodeType
from typing import Any, Protocol

from agentraft_ray.errors import InvalidPipeline
from agentraft_ray.limits import OnUndecided
from agentraft_ray.pipeline._prompt import prompt_in
from agentraft_ray.pipeline._step import AnyStepFunction, Step, function_name


class OutputCodec(Protocol):
    """A codec that converts the output of one step to and from its stored form."""

    def encode(self, value: Any, /) -> bytes: ...

    def decode(self, data: bytes, /) -> Any: ...


MAX_STEPS = 100_000
"""Declared steps are held in memory. The copies of `Pipeline.repeat` are not, and do not count."""


class Pipeline:
    """A chain of steps, or a directed acyclic graph if steps declare `after=`.

    The output of a run is the output of the step that is listed last.

    Examples:
        The second prompt reads the output of the first step by that step's name.

        >>> from agentraft_ray import Pipeline, Step, Task, llm, wrap
        >>> city = llm("Name only the city in: {address}", model="openai:gpt-6-luna")
        >>> country = llm("Name only the country of {city}.", model="openai:gpt-6-luna")
        >>> pipeline = Pipeline([Step("city", city), Step("country", country)], name="addresses")
        >>> result = wrap(pipeline).run_sync(Task("Locate it", {"address": "Hafenweg 12, Bremen"}))
        >>> [step.output for step in result.steps]
        ['Bremen', 'Germany']

    Args:
        steps: The steps. A plain function becomes a step with the function's name.
        name: The name of the pipeline.
        on_undecided: Whether to ask a human ("ask") or to fail the run immediately ("fail") when
            the verifiers cannot decide on an output.

    Raises:
        InvalidPipeline: There are no steps or over 100,000, two steps have the same name, or
            `after` names an unknown step or forms a cycle.
    """

    def __init__(
        self,
        steps: Sequence[Step | AnyStepFunction],
        name: str = "pipeline",
        *,
        on_undecided: OnUndecided = "ask",
    ) -> None:
        self.name = name
        self.on_undecided = on_undecided
        self.repeats = 1
        # Cached by `runtime.outputs.output_types`, and never pickled.
        self.output_types: Sequence[OutputCodec] | None = None
        steps = tuple(itertools.islice(steps, MAX_STEPS + 1))
        if len(steps) > MAX_STEPS:
            raise InvalidPipeline(
                f"pipeline {name!r} must have at most {MAX_STEPS:,} steps, got more. Use "
                "Pipeline.repeat for a long chain, or a batch for many items."
            )
        self._block = tuple(
            item if isinstance(item, Step) else Step(function_name(item), item) for item in steps
        )
        if not self._block:
            raise InvalidPipeline(f"pipeline {name!r} has no steps. Pass at least one.")
        self._index = self._index_names()
        self._parents = tuple(self._parents_of(position) for position in range(len(self._block)))
        self._reject_cycles()

    @classmethod
    def repeat(
        cls,
        steps: Step | Sequence[Step],
        times: int,
        name: str = "pipeline",
        *,
        on_undecided: OnUndecided = "ask",
    ) -> Pipeline:
        """Return a chain that repeats a step, or a block of steps, a number of times.

        The copies are named ``step[0]``, ``step[1]`` and so on. They are generated on access, so a
        long chain needs no extra memory.

        The number of repetitions has no limit. Nor has the sum of a run's outputs, which are read
        from the store when they are used.

        Args:
            steps: The step or steps to repeat. They must not set `after`.
            times: The number of repetitions.
            name: The name of the pipeline.
            on_undecided: See `Pipeline`.

        Raises:
            InvalidPipeline: `times` is less than 1, or a step sets `after`.
        """
        block = [steps] if isinstance(steps, Step) else list(steps)
        if times < 1:
            raise InvalidPipeline(f"pipeline {name!r}: times must be at least 1, got {times}.")
        if any(item.after is not None for item in block):
            raise InvalidPipeline(
                f"pipeline {name!r}: repeated steps always form a chain, so they must not set "
                "after=."
            )
        repeated = cls(block, name, on_undecided=on_undecided)
        repeated.repeats = times
        return repeated

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "output_types": None}

    @property
    def block(self) -> tuple[Step, ...]:
        """The steps that were passed in, before `Pipeline.repeat` multiplies them."""
        return self._block

    def __len__(self) -> int:
        return len(self._block) * self.repeats

    def __iter__(self) -> Iterator[Step]:
        return iter(self.steps)

    @property
    def steps(self) -> Sequence[Step]:
        """All steps, by position. The steps of a repeated pipeline are generated on access."""
        return self._block if self.repeats == 1 else _Repeated(self)

    def step_at(self, index: int) -> Step:
        """Return the definition of the step at a position.

        In a repeated pipeline, its name lacks the ``[k]`` suffix that `step_name` adds.

        Args:
            index: The position of the step, starting at 0.
        """
        return self._block[index % len(self._block)]

    def step_name(self, index: int) -> str:
        """Return the unique name of the step at a position.

        Args:
            index: The position of the step, starting at 0.
        """
        name = self._block[index % len(self._block)].name
        return name if self.repeats == 1 else f"{name}[{index // len(self._block)}]"

    def parents(self, index: int) -> tuple[int, ...]:
        """Return the positions of the steps that a step directly depends on.

        Args:
            index: The position of the step, starting at 0.
        """
        if self.repeats == 1:
            return self._parents[index]
        return (index - 1,) if index else ()

    def children(self, index: int) -> tuple[int, ...]:
        """Return the positions of the steps that directly depend on a step.

        Args:
            index: The position of the step, starting at 0.
        """
        if self.repeats == 1:
            position = range(len(self))[index]
            return tuple(at for at, parents in enumerate(self._parents) if position in parents)
        return (index + 1,) if index + 1 < len(self) else ()

    def _index_names(self) -> dict[str, int]:
        index: dict[str, int] = {}
        for position, item in enumerate(self._block):
            if item.name in index:
                raise InvalidPipeline(
                    f"pipeline {self.name!r} has two steps named {item.name!r}. Give each step a "
                    "unique name."
                )
            index[item.name] = position
        return index

    def _parents_of(self, position: int) -> tuple[int, ...]:
        item = self._block[position]
        if item.after is None:
            return (position - 1,) if position else ()
        unknown = [name for name in item.after if name not in self._index]
        if unknown:
            raise InvalidPipeline(
                f"step {item.name!r}: after must name steps of pipeline {self.name!r}, got "
                f"{unknown[0]!r}."
            )
        return tuple(dict.fromkeys(self._index[name] for name in item.after))

    def _reject_cycles(self) -> None:
        stuck = dict(enumerate(self._block))
        sorter = TopologicalSorter(dict(enumerate(self._parents)))
        with suppress(CycleError):  # The sorter still yields the steps that no cycle blocks.
            sorter.prepare()
        while ready := sorter.get_ready():
            sorter.done(*ready)
            for position in ready:
                del stuck[position]
        if stuck:
            names = ", ".join(repr(item.name) for item in stuck.values())
            raise InvalidPipeline(
                f"pipeline {self.name!r} has a cycle among {names}. Remove one of their after= "
                "dependencies."
            )


class _Repeated(Sequence[Step]):
    """The steps of a repeated pipeline, generated on access."""

    def __init__(self, pipeline: Pipeline) -> None:
        self._pipeline = pipeline

    def __len__(self) -> int:
        return len(self._pipeline)

    def __getitem__(self, index: Any) -> Any:
        if isinstance(index, slice):
            return [self[position] for position in range(*index.indices(len(self)))]
        position = range(len(self))[index]
        return dataclass_replace(
            self._pipeline.step_at(position), name=self._pipeline.step_name(position)
        )


class _SingleStep(Pipeline):
    """The pipeline of a step that was given in place of a pipeline."""


def as_pipeline(declared: Pipeline | Step) -> Pipeline:
    """Return a pipeline unchanged, and a step as a pipeline of one step."""
    return _SingleStep([declared]) if isinstance(declared, Step) else declared


def as_declared(pipeline: Pipeline) -> Pipeline | Step:
    """Return the argument of `as_pipeline`, which may have an import path."""
    return pipeline.block[0] if isinstance(pipeline, _SingleStep) else pipeline


def child_pipeline(child: object) -> Pipeline:
    """Return the pipeline of a child run. A step always yields the same one, with its own name."""
    if isinstance(child, Pipeline):
        return child
    if not isinstance(child, Step):
        raise TypeError(
            f"a child must be a Step or a Pipeline, got {type(child).__name__}. Write "
            "Step(name, function)."
        )
    if "as_child" not in vars(child):
        vars(child)["as_child"] = _SingleStep([child], child.name)
    pipeline: Pipeline = vars(child)["as_child"]
    return pipeline


def reads_goal(pipeline: Pipeline) -> bool:
    """Return True if a template, an agent, or the code of a step or check reads the task's goal.

    Functions that this code calls are not searched.
    """
    return any(
        _names_goal([step.fn, step.verifier])
        or any(reads_goal(child_pipeline(child)) for child in step.children)
        for step in pipeline.block
    )


def _names_goal(code: object) -> bool:
    if isinstance(code, CodeType):
        return "goal" in code.co_names or _names_goal(code.co_consts)
    if isinstance(code, list | tuple):
        return any(map(_names_goal, code))
    if prompt := prompt_in(code):
        return "goal" in prompt.placeholders or _names_goal(prompt.function)
    marks = getattr(code, "__dict__", {})
    if "declared_settings" in marks:  # Agents send the goal.
        return True
    if isinstance(code, partial | Step):
        return _names_goal(code.fn if isinstance(code, Step) else code.func)
    return callable(code) and _names_goal(
        [
            *(getattr(it, "__code__", None) for it in (code, type(code).__call__)),
            marks.get("recorded_function") or marks.get("__wrapped__"),
        ]
    )
