"""The Python type of a PydanticAI agent's output."""

from __future__ import annotations

import functools
import types
import typing
from collections.abc import Iterator
from typing import Any

from pydantic_ai.output import (
    NativeOutput,
    PendingModelResponse,
    PromptedOutput,
    TextOutput,
    ToolOutput,
)
from pydantic_ai.tools import DeferredToolRequests

from agentraft_ray._values.annotations import is_routine, return_type

__all__ = ["annotation_of", "possible_outputs"]


def possible_outputs(spec: Any) -> Iterator[Any]:
    """Yield the types in an `output_type` argument.

    Wrappers such as `ToolOutput` are removed, and each output function is replaced by its return
    type.
    """
    if isinstance(spec, (list, tuple)):
        for member in spec:
            yield from possible_outputs(member)
    elif typing.get_origin(spec) in (typing.Union, types.UnionType):
        yield from possible_outputs(typing.get_args(spec))
    elif isinstance(spec, (NativeOutput, PromptedOutput)):
        yield from possible_outputs(spec.outputs)
    elif isinstance(spec, (ToolOutput, TextOutput)):
        yield from possible_outputs(
            spec.output if isinstance(spec, ToolOutput) else spec.output_function
        )
    elif isinstance(spec, functools.partial):
        yield from possible_outputs(spec.func)
    elif is_routine(spec):
        yield from possible_outputs(return_type(spec)[0])
    elif (
        isinstance(spec, type)
        and spec.__module__ == "pydantic_ai.output"
        and spec is not PendingModelResponse
    ):
        # `StructuredDict` and `Choices` create classes that describe a schema and have no
        # instances.
        yield Any
    else:
        yield spec


def annotation_of(spec: Any) -> Any:
    """Return the annotation for the output of a finished run."""
    found = tuple(kind for kind in possible_outputs(spec) if kind is not DeferredToolRequests)
    return Any if not found or Any in found else typing.Union[found]  # noqa: UP007 - the members are known only at run time
