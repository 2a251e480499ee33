"""Prints the behavior of a generated function. `answers.behavior` runs this file in a sandbox."""

import ast
import contextlib
import copy
import hashlib
import io
import json
import resource
import signal
import sys
from collections.abc import Iterator
from typing import Any

_MAX_PROBES = 30


def _neighbors(value: Any) -> list[Any]:
    match value:
        case bool():
            return [not value]
        case int() | float():
            return [value + 1, value + 7, value * 2]
        case list() | tuple() if value:
            return [value * 2, value[::-1], value[1:] or value]
    return [value * 2] if isinstance(value, str) else []


def _probes(tests: list[str], name: str) -> Iterator[list[Any]]:
    """Yield the arguments of the visible tests, with one argument changed."""
    for node in ast.walk(ast.parse("\n".join(tests))):
        if isinstance(node, ast.Call) and ast.unparse(node.func) == name:
            with contextlib.suppress(ValueError):
                given = list(map(ast.literal_eval, node.args))
                for at, value in enumerate(given):
                    for other in _neighbors(value):
                        yield copy.deepcopy([*given[:at], other, *given[at + 1 :]])


def _interrupt(*_: object) -> None:
    raise TimeoutError


def _main() -> None:
    source, tests, name = json.load(sys.stdin)
    limits = {resource.RLIMIT_CPU: 5, resource.RLIMIT_AS: 2**30, resource.RLIMIT_NPROC: 0}
    for kind, limit in limits.items():
        resource.setrlimit(kind, (limit, limit))
    signal.signal(signal.SIGPROF, _interrupt)
    scope, results = dict[str, Any](__name__="generated"), []
    with contextlib.redirect_stdout(io.StringIO()):
        signal.setitimer(signal.ITIMER_PROF, 1)
        for code in ("from typing import *", source, *tests):
            exec(code, scope)  # noqa: S102
        for arguments in list(_probes(tests, name))[:_MAX_PROBES]:
            results.append("error")
            with contextlib.suppress(Exception):
                signal.setitimer(signal.ITIMER_PROF, 0.1)
                value = scope[name](*arguments)
                results[-1] = f"{value:.8g}" if type(value) in (int, float) else repr(value)
        signal.setitimer(signal.ITIMER_PROF, 0)
    print(hashlib.sha256(ascii(results).encode()).hexdigest())


if __name__ == "__main__":
    _main()
