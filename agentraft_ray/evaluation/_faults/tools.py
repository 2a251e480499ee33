"""Finds the tools of a pipeline before it runs, so that the user can confirm them together.

The list can be incomplete. Safety does not depend on it, because the interceptor stops every tool
that has not been confirmed.
"""

from __future__ import annotations

import ast
import inspect
import textwrap
from collections.abc import Iterator
from typing import Any

from agentraft_ray._util.declarations import declaration_on
from agentraft_ray._util.syntax import parse
from agentraft_ray.pipeline import Pipeline

__all__ = ["known_tools"]


def known_tools(pipeline: Pipeline) -> set[str]:
    """Return the names of the tools that a pipeline can be seen to use before it runs.

    These are the agent tools not declared as effects, and the functions passed to `ctx.call`.
    """
    return {
        name
        for step in pipeline.block
        for name in (*getattr(step.fn, "undeclared_tools", ()), *_called_by(step.fn))
    }


def _called_by(fn: Any) -> Iterator[str]:
    function = inspect.unwrap(fn)
    if (
        not inspect.isfunction(function)
        or not function.__code__.co_argcount
        or function.__name__ == "<lambda>"
    ):
        return
    try:
        tree = parse(textwrap.dedent(inspect.getsource(function)))
        variables = {**function.__globals__, **inspect.getclosurevars(function).nonlocals}
    except (OSError, SyntaxError, ValueError):
        return
    for node in ast.walk(tree):
        if (
            isinstance(node, ast.Call)
            and node.args
            and ast.unparse(node.func) == f"{function.__code__.co_varnames[0]}.call"
        ):
            options = {
                keyword.arg: getattr(keyword.value, "value", None) for keyword in node.keywords
            }
            called = variables.get(node.args[0].id) if isinstance(node.args[0], ast.Name) else None
            name = options.get("name", getattr(called, "__name__", None))
            if (
                isinstance(name, str)
                and options.get("kind", "tool") == "tool"
                and not declaration_on(called)
            ):
                yield name
