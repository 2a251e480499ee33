"""The prompts and model names that a step function refers to, found without running it.

Unlike `Reachable`, this omits code and mutable state, so the result is stable while a batch runs.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from types import FunctionType, MethodType, ModuleType

from agentraft_ray._util.code_parts import is_application, nested_code
from agentraft_ray._util.declarations import declaration_on

__all__ = ["static_prompts"]

_VARIABLE = re.compile(r"(prompt|instruction|system|template|model(_name|_id)?)s?$", re.IGNORECASE)
# The attributes of agents, models and messages that hold such text, with or without an underscore.
_TEXTS = frozenset(
    {"instruction", "instructions", "prompt", "system_prompt", "system_prompts", "template"}
    | {"model", "model_id", "model_name"}
)
# The attributes that lead from an adapter or a graph to its agents and functions.
_LINKS = frozenset({"afunc", "agent", "bound", "func", "handoffs", "nodes", "run", "wrapped"})
_MIN_WORDS = 3
_MAX_DEPTH = 16


def static_prompts(step: object) -> list[str]:
    """Return the string literals of a step's code, and the prompts and models that it refers to."""
    return list(_Search(getattr(step, "__module__", "")).texts(step, 0, is_text=False))


class _Search:
    def __init__(self, home: str) -> None:
        self._home = home
        self._seen: dict[tuple[int, bool], object] = {}

    def texts(self, value: object, depth: int, *, is_text: bool) -> Iterator[str]:
        if isinstance(value, str):
            yield from [value] * is_text
        elif depth < _MAX_DEPTH and (id(value), is_text) not in self._seen:
            self._seen[id(value), is_text] = value
            for part, is_part_text in self._parts(value, is_text=is_text):
                if not _is_proxy(part):
                    yield from self.texts(part, depth + 1, is_text=is_part_text)

    def _parts(self, value: object, *, is_text: bool) -> Iterator[tuple[object, bool]]:
        match value:
            case FunctionType():
                yield from self._function_parts(value)
            case MethodType():
                yield from ((value.__func__, False), (value.__self__, False))
            case partial():
                names = getattr(getattr(value.func, "__code__", None), "co_varnames", ())
                yield value.func, False
                yield from _variables(dict(zip(names, value.args, strict=False)) | value.keywords)
            case dict() | list() | tuple():
                items = list(value.values() if isinstance(value, dict) else value)
                yield from ((item, is_text) for item in items)
            case _ if not isinstance(value, type | ModuleType):
                yield vars(type(value)).get("__call__"), False
                for name, item in sorted(getattr(value, "__dict__", {}).items()):
                    has_text = name.lstrip("_") in _TEXTS or (is_text and name == "content")
                    if has_text or name.lstrip("_") in _LINKS:
                        yield item, has_text

    def _function_parts(self, function: FunctionType) -> Iterator[tuple[object, bool]]:
        if declaration_on(function) is not None:
            return
        code, variables = function.__code__, {}
        for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            with suppress(ValueError):  # The variable has no value yet.
                variables[name] = cell.cell_contents
        if digest := vars(function).get("prompt_digest"):  # see `llm`
            yield digest.hex(), True
        if is_application(function.__globals__.get("__name__"), self._home):
            parts = list(nested_code(code))
            for literal in (constant for part in parts for constant in part.co_consts):
                yield literal, isinstance(literal, str) and literal != function.__doc__
            names = sorted({name for part in parts for name in part.co_names})
            variables |= {name: function.__globals__.get(name) for name in names}
            for module in [item for item in variables.values() if type(item) is ModuleType]:
                if is_application(module.__name__, self._home):
                    yield from _variables({name: vars(module).get(name) for name in names})
            parameters = reversed(code.co_varnames[: code.co_argcount])
            variables |= zip(parameters, reversed(function.__defaults__ or ()), strict=False)
            variables |= function.__kwdefaults__ or {}
        yield from _variables(variables)


def _variables(variables: dict[str, object]) -> Iterator[tuple[object, bool]]:
    for name, value in variables.items():
        if _is_proxy(value):
            continue
        is_named = name == "system_message" or _VARIABLE.search(name) is not None
        if isinstance(value, str):
            yield value, is_named or (name.isupper() and len(value.split()) >= _MIN_WORDS)
        elif not isinstance(value, dict | list | tuple) or (is_named and name.isupper()):
            yield value, is_named


def _is_proxy(value: object) -> bool:
    """Return True if `isinstance` would load a lazy object, which can fail outside its step."""
    return any("__class__" in vars(base) for base in type(value).__mro__[:-1])
