"""The names under which a task stores the classes of its enum members, and their lookup.

A task is encoded before it is known which code will read it, so a name refers to a module. The
lookup imports nothing, because a name from the store must not be able to run code.
"""

import contextlib
import gc
import sys
import weakref
from collections.abc import Iterator
from enum import Enum
from pathlib import Path

from agentraft_ray._values.instances import TypeMismatch
from agentraft_ray._values.output_type import class_at

_MAIN = ("__main__", "__mp_main__")
_MAX_VISITED = 300_000  # The objects that `_find_nearest` may visit, in about 0.1 seconds.

# For the id of each reader, the class that it holds among those that share a name.
_nearest: dict[int, dict[tuple[type, ...], type]] = {}


class TaskEnums:
    """The `Classes` of a task's inputs. Only enums have names.

    Args:
        reader: The object that holds the code which receives the members, such as a pipeline.

    Attributes:
        count: The number of members that have been encoded.
    """

    def __init__(self, reader: object = None) -> None:
        self._reader = reader
        self._found: dict[str, type] = {}
        self.count = 0

    def name_of(self, kind: type) -> str | None:
        """Return ``module:script:class`` for an enum. See `_script_of` for the second part."""
        if not issubclass(kind, Enum):
            return None
        self.count += 1
        return f"{kind.__module__}:{_script_of(kind.__module__)}:{kind.__qualname__}"

    def find(self, name: str) -> type:
        """Return the loaded enum with a name, or raise TypeMismatch."""
        if name not in self._found:
            module, script, qualname = name.split(":", 2)
            candidates = _list_candidates(module, script, qualname)
            if not candidates:
                raise TypeMismatch(("", f"the enum {module}.{qualname} is not loaded"))
            self._found[name] = self._choose(candidates)
        return self._found[name]

    def _choose(self, candidates: tuple[type, ...]) -> type:
        """Return the class that the reader holds, or else the newest.

        A name has several classes if a notebook has run a cell again, or if a worker has received
        the scripts of several programs. Only the reader's own class compares equal in its code.
        """
        if len(candidates) == 1 or self._reader is None:
            return candidates[-1]
        known = _nearest.get(id(self._reader), {})
        if not known:
            with contextlib.suppress(TypeError):  # Not every object supports weak references.
                weakref.finalize(self._reader, _nearest.pop, id(self._reader), None)
                _nearest[id(self._reader)] = known
        if candidates not in known:
            known[candidates] = _find_nearest(self._reader, candidates) or candidates[-1]
        return known[candidates]


def _script_of(module: str) -> str:
    """Return the name under which other processes import the main module, or "" for any other."""
    file = getattr(sys.modules.get(module), "__file__", None) if module in _MAIN else None
    return Path(file).stem if file else ""


def _list_candidates(module: str, script: str, qualname: str) -> tuple[type, ...]:
    """Return the loaded enums that a stored name may mean."""

    def is_same_module(other: str) -> bool:
        if other == module or (other in _MAIN and module in _MAIN):
            return True
        # A command imports the script that was the main module, or the reverse.
        return script == other.rpartition(".")[2] or _script_of(other) == module.rpartition(".")[2]

    # Ray sends the classes of a script by value, so they are in no module of a worker.
    found = [
        kind
        for kind in _list_subclasses(Enum)
        if kind.__qualname__ == qualname and is_same_module(kind.__module__)
    ]
    # A class that has moved may still be imported by its former module.
    moved = class_at({"module": sys.modules.get(module)}, f"module.{qualname}")
    if moved is not None and issubclass(moved, Enum) and moved not in found:
        found.append(moved)
    return tuple(dict.fromkeys(found))


def _list_subclasses(base: type[Enum]) -> Iterator[type[Enum]]:
    for kind in base.__subclasses__():
        if vars(kind).get("_member_map_"):  # An enum with members has no subclasses.
            yield kind
        else:
            yield from _list_subclasses(kind)


def _find_nearest(start: object, candidates: tuple[type, ...]) -> type | None:
    """Return the candidate that the fewest references lead to from an object, or None."""
    seen: dict[int, object] = {}
    level = [start]
    while level and len(seen) < _MAX_VISITED:
        below = {id(item): item for item in gc.get_referents(*level) if id(item) not in seen}
        for kind in reversed(candidates):
            if id(kind) in below:
                return kind
        seen |= below
        level = list(below.values())
    return None
