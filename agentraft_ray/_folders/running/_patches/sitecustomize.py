"""Makes an editable install import from a working copy, for a command without the sandbox.

The user's interpreter runs this file at its start, so it needs only the standard library.
"""

import importlib.machinery
import importlib.util
import os
import sys

_ORIGINAL = os.environ.get("AGENTRAFT_ORIGINAL", "")
_COPY = os.environ.get("AGENTRAFT_COPY", "")


def _in_copy(path: str) -> str:
    """Return the place of a path in the copy, unless the path belongs to the interpreter."""
    real = os.path.realpath(path) + "/"
    kept = (os.path.realpath(prefix) + "/lib/" for prefix in (sys.prefix, sys.base_prefix))
    if not real.startswith(_ORIGINAL + "/") or real.startswith((_COPY + "/", *kept)):
        return path
    return os.path.normpath(_COPY + real[len(_ORIGINAL) :])


class _CopyFinder:
    """A finder that moves the results of the others, which may not search `sys.path` at all."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> object:
        others = (it for it in sys.meta_path if not isinstance(it, _CopyFinder))
        others = (it for it in others if hasattr(it, "find_spec"))
        spec = next(filter(None, (it.find_spec(name, path, target) for it in others)), None)  # type: ignore[arg-type]
        if spec is None or not spec.has_location or not spec.origin:
            return spec
        moved = _in_copy(spec.origin)
        if moved == spec.origin:
            return spec
        if not os.path.exists(moved):
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)
        return importlib.util.spec_from_file_location(name, moved)


if __name__ == "sitecustomize" and _ORIGINAL and _COPY:
    sys.path[:] = [_in_copy(it) for it in sys.path if it != os.path.dirname(__file__)]
    sys.meta_path.insert(0, _CopyFinder())  # type: ignore[arg-type]
    # This file hides the interpreter's own.
    _hidden = importlib.machinery.PathFinder.find_spec("sitecustomize")
    if _hidden is not None and _hidden.loader is not None:
        _hidden.loader.exec_module(importlib.util.module_from_spec(_hidden))
