"""The search for a model that a pipeline names, and which therefore limits where its data goes."""

import contextlib
from collections.abc import Iterator
from functools import partial
from types import FunctionType, MethodType, ModuleType
from typing import Any

from agentraft_ray._core.compiler.bound_values import bound_values
from agentraft_ray._core.compiler.source_digests import code_objects, is_application
from agentraft_ray.pipeline import Pipeline, Step
from agentraft_ray.pipeline._prompt import Prompt
from agentraft_ray.verifier._combined import may_call_model
from agentraft_ray.verifier.composite import as_verifier

# The modules of `llm` and of the functions that turn an agent into a step.
_MAKERS = ("agentraft_ray._prompts.step", "agentraft_ray.agents.")
_MAKER_NAMES = ("llm", "langgraph", "openai_agents", "pydantic_ai", "strands")


def find_step_with_model(pipeline: Pipeline) -> str:
    """Return the name of the first step that uses a prompt, an agent, voters or a judge, or "".

    The search follows objects instead of source, so that a cluster's worker gets the same result.
    """
    seen: dict[int, object] = {}
    for step in pipeline.block:
        package = str(getattr(step.fn, "__module__", "")).partition(".")[0]
        waiting: list[object] = [step]
        while waiting:
            if id(value := waiting.pop()) not in seen:
                seen[id(value)] = value
                if _names_model(value):
                    return step.name
                waiting += _list_referents(value, package)
    return ""


def _names_model(value: Any) -> bool:
    kind = type(value)
    if issubclass(kind, Step):
        owner = f"step {value.name!r}: verifier"
        has_judge = value.verifier is not None and may_call_model(
            as_verifier(value.verifier, owner)
        )
        return bool(value._stages) or has_judge
    if kind is FunctionType:
        is_maker = value.__name__ in _MAKER_NAMES and str(value.__module__).startswith(_MAKERS)
        return is_maker or "declared_settings" in vars(value)
    return issubclass(kind, Prompt)


def _list_referents(value: Any, package: str) -> Iterator[object]:
    """Yield the objects that a step, a container or the application's code refers to."""
    kind = type(value)
    if issubclass(kind, Step):
        yield from (value.fn, *value.children)
    elif issubclass(kind, Pipeline):
        yield from value.block
    elif issubclass(kind, partial):
        yield from (value.func, *value.args, *value.keywords.values())
    elif kind is MethodType:
        yield from (value.__func__, value.__self__)
    elif kind in (dict, list, tuple):
        yield from filter(_may_be_code, list(value.values() if kind is dict else value))
    elif kind is FunctionType:
        yield from map(vars(value).get, ("recorded_function", "__wrapped__"))
        if is_application(value.__globals__.get("__name__") or "__main__", [package]):
            yield from bound_values(value).values()
            yield from _list_globals(value)
    elif not issubclass(kind, type) and is_application(kind.__module__, [package]):
        with contextlib.suppress(TypeError):  # It has no `__dict__`.
            yield from filter(_may_be_code, [*vars(value).values(), *vars(kind).values()])


def _list_globals(function: FunctionType) -> Iterator[object]:
    names = {name for code in code_objects(function.__code__) for name in code.co_names}
    for value in map(function.__globals__.get, names):
        yield value
        if type(value) is ModuleType:
            yield from map(vars(value).get, names)


def _may_be_code(value: object) -> bool:
    return callable(value) or isinstance(value, Pipeline)
