"""The check that a process cannot import an effect without its rules."""

import ast
import functools
import linecache
import sys
import traceback
from collections.abc import Iterator

from agentraft_ray.errors import InvalidConfig


def importing_module() -> str:
    """Return the module whose import runs the calling code, or "" if no import would run it."""
    return next(_running_modules(), "")


def check_imported_together(effect: str, module: str) -> None:
    """Raise InvalidConfig unless importing `module`, which declared an effect, runs the caller."""
    if not module:
        return
    # Other threads lack the frame of the main program. Importing a module imports its packages.
    running = list(_running_modules()) or ["__main__"]
    if not any(f"{module}.".startswith(f"{name}.") for name in running):
        raise InvalidConfig(
            f"the rules of {effect!r} must be added while its module {module!r} is imported, "
            "because another process would import the effect without them. Add the rule in that "
            "module or its package's __init__.py, outside `if __name__ == '__main__'`. Or declare "
            "the effect and its rules in one function."
        )


def _running_modules() -> Iterator[str]:
    """Yield the modules that are running their top level, innermost first. A main block is ""."""
    for frame, line in traceback.walk_stack(sys._getframe()):
        code = frame.f_code
        name = frame.f_globals.get("__name__", "")
        if code.co_name == "<module>" and name in sys.modules:
            source = "".join(linecache.getlines(code.co_filename)) if name == "__main__" else ""
            yield "" if any(line in block for block in _main_blocks(source)) else name
            if name == "__main__":
                return  # The remaining frames belong to a launcher, such as a debugger.


@functools.lru_cache(maxsize=4)
def _main_blocks(source: str) -> list[range]:
    """Return the line numbers of the statements that depend on ``__name__ == "__main__"``."""
    try:
        tree = ast.parse(source)
    except SyntaxError:  # a notebook cell with magic commands
        return []
    return [
        range(node.lineno, (node.end_lineno or node.lineno) + 1)
        for node in ast.walk(tree)
        if isinstance(node, ast.If) and "'__main__'" in ast.unparse(node.test)
    ]
