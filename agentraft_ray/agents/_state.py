"""Snapshots of the per-run state that an agent's tools mutate, such as PydanticAI's `deps`.

The state is captured after tool calls and restored on replay. It is a graph of objects. A snapshot
holds the differences from the graph that the factory returned, so it preserves aliases and cycles,
and does not touch objects that the tools left unchanged. It refers to the factory's objects by
their paths, which are the same in every process.

Containers, instances of the application's own classes, and library data classes that hold only data
are tracked. Everything else is opaque, and changes inside it are neither detected nor restored:
clients, locks, connections, functions, arrays, other library objects, and service objects that the
factory takes from its enclosing scope.
"""

from __future__ import annotations

import contextlib
import datetime as dt
import enum
import functools
import inspect
import operator
import sys
import types
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import PurePath
from typing import Any, NoReturn, Self

import msgspec

from agentraft_ray._values.annotations import is_routine
from agentraft_ray._values.codec import Codec
from agentraft_ray._values.instances import (
    OF_TEXT,
    TypeMismatch,
    builder_of,
    family_of,
    is_data_class,
    is_url,
    python_scalar,
)
from agentraft_ray.errors import NonRetryableError, OutputNotEncodable
from agentraft_ray.pipeline import StepContext

__all__ = ["AgentState", "LoadedClasses", "takes_context"]

_Path = tuple[tuple[str, Any], ...]
"""The steps from the root to an object: (".", attribute name) or ("[", key or index)."""

_SCALARS = frozenset({type(None), bool, int, float, str, bytes})
_IMMUTABLE = (*_SCALARS, enum.Enum, frozenset, dt.date, dt.time, dt.timedelta, *OF_TEXT)
_SEQUENCES = (list, deque, bytearray)
_CONTAINERS = (dict, set, *_SEQUENCES)
_FACTORIES = (
    type,
    types.FunctionType,
    types.MethodType,
    types.BuiltinFunctionType,
    functools.partial,
)
_BASE_PACKAGES = frozenset(
    {
        "abc",
        "collections",
        "contextlib",
        "msgspec",
        "pydantic",
        "pydantic_settings",
        "typing",
        "typing_extensions",
    }
)
_DEFAULT_FACTORIES: dict[str, Any] = {
    kind.__name__: kind for kind in (int, float, str, list, dict, set)
}
_MISSING: Any = object()


class AgentState:
    """The state object of one agent run.

    Attributes:
        value: The object to pass to the framework.
        is_mutable: True if tools may change the value: it came from a factory and is not frozen.
            Tools must then run one at a time.
    """

    def __init__(
        self,
        value: Any,
        option: str,
        factory: Callable[..., Any] | None,
        shared: Iterable[Any] = (),
    ) -> None:
        self.value = value
        self.is_mutable = factory is not None and not _is_frozen(value)
        self._option = option
        self._has_factory = factory is not None
        self._graph = _Graph(value, factory, shared)
        self._codec = Codec(self._graph.classes)
        self._last = self._codec.encode([])

    @classmethod
    def create(cls, source: Any, ctx: StepContext, option: str) -> Self:
        """Create the state for one attempt of a step.

        Args:
            source: The state object, None, or a factory: a function, class or partial that takes
                the step context or no argument.
            ctx: The context of the step.
            option: The adapter's name for the state, such as "deps". It appears in error messages.

        Raises:
            NonRetryableError: The factory is async or needs other arguments.
        """
        if not isinstance(source, _FACTORIES):
            return cls(source, option, None)
        if inspect.iscoroutinefunction(source):
            raise NonRetryableError(
                f"The {option} factory must be a regular function, got an async function. Remove "
                "'async'."
            )
        # Collect the factory's enclosed objects before calling it, because the call may add the new
        # value to them.
        shared = _Graph(_enclosed(source), source, ()).objects.values()
        return cls(
            source(ctx) if takes_context(source, option) else source(), option, source, shared
        )

    def contains(self, value: Any) -> bool:
        """Return True if `value` is the state object, or was part of it when it was created."""
        return id(value) in self._graph.paths

    def capture(self) -> bytes | None:
        """Return a snapshot, or None if the value is unchanged since the last capture or restore.

        A snapshot holds all changes since the value was created, so restoring the latest one is
        enough.

        Raises:
            NonRetryableError: The value is shared or frozen and has changed, or the change cannot
                be restored.
        """
        data = self._snapshot()
        if data == self._last:
            return None
        self._last = data
        return data

    def restore(self, data: bytes) -> None:
        """Apply a snapshot to the value in place. The snapshot may come from another process.

        Raises:
            NonRetryableError: The factory's objects or classes no longer match the snapshot.
        """
        if not self.is_mutable:
            raise NonRetryableError(
                f"This run has recorded changes to {self._option}, but they cannot be restored "
                f"to a shared or immutable object. Pass {self._option}= a factory that returns a "
                "mutable object."
            )
        try:
            _Reader(self._graph).apply(self._codec.decode(data))
        except (_Unsupported, TypeMismatch) as error:
            problem = (
                f"{self._name(error.path)} {error}"
                if isinstance(error, _Unsupported)
                else str(error)
            )
            raise NonRetryableError(
                f"The recorded changes to {self._option} cannot be restored: {problem}. The "
                "factory must build the same structure for every attempt of a run, and classes "
                "that tools instantiate must be imported before the agent starts."
            ) from None
        self._last = self._snapshot()

    def _snapshot(self) -> bytes:
        changed = self._graph.changed()
        for node in changed:
            if not self.is_mutable or id(node.value) in self._graph.shared:
                self._reject_change(node)
        try:
            writer = _Writer(self._graph, self._codec)
            return self._codec.encode([writer.change(node) for node in changed])
        except _Unsupported as error:
            problem = f"{self._name(error.path)} {error}"
        except (RecursionError, OutputNotEncodable):
            problem = f"{self._option} is nested too deeply"
        raise NonRetryableError(
            f"A tool's change to {self._option} cannot be restored on replay: {problem}. Let "
            "tools store only data, and create clients and other resources in a factory such as "
            f"{self._option}=lambda ctx: {type(self.value).__name__}(...)."
        )

    def _reject_change(self, node: _Node) -> NoReturn:
        name, kind = self._name(node.changed_path()), type(self.value).__name__
        if self._has_factory and not self.is_mutable:
            raise NonRetryableError(
                f"A tool changed {name}, but {self._option} must not change, because {kind} is "
                "immutable and its tools run concurrently. Pass a factory that returns a mutable "
                f"object, such as {self._option}=lambda ctx: Cart()."
            )
        raise NonRetryableError(
            f"A tool changed {name}, which is shared by all runs, so the change would leak "
            "between runs and be lost on replay. Pass a factory that creates a new object for "
            f"each run, such as {self._option}=lambda ctx: {kind}()."
        )

    def _name(self, path: _Path) -> str:
        name = self._option + "".join(
            f".{key}" if step == "." else f"[{key!r:.50}]" for step, key in path
        )
        return name.replace(".__pydantic_private__", "").replace(".__pydantic_extra__", "")


class _Unsupported(Exception):
    """Raised for a part of the state that cannot be captured or restored.

    `problem` continues a sentence that starts with the name of the part at `path`.
    """

    def __init__(self, path: _Path, problem: str) -> None:
        super().__init__(problem)
        self.path = path


# --- factories ---


def takes_context(factory: Callable[..., Any], option: str) -> bool:
    """Return True if a factory takes the step context.

    Raises:
        NonRetryableError: The factory requires other arguments.
    """
    try:
        signature = inspect.signature(factory)
    except ValueError:  # a built-in class such as dict
        return False
    named = [
        parameter
        for parameter in signature.parameters.values()
        if parameter.kind not in {parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD}
    ]
    required = [candidate for candidate in named if candidate.default is candidate.empty]
    first = named[0] if named and named[0].kind is not inspect.Parameter.KEYWORD_ONLY else None
    is_context = first is not None and (
        first.name == "ctx" or "StepContext" in str(first.annotation)
    )
    if not required:
        return is_context
    if required == [first] and (
        is_context or required[0].annotation in (inspect.Parameter.empty, Any, "Any")
    ):
        return True
    raise NonRetryableError(
        f"The {option} factory must take the step context or no argument, got the parameters "
        f"{signature}. Wrap it in a function: {option}=lambda ctx: ..."
    )


def _enclosed(factory: Any) -> list[Any]:
    """Return the objects that a factory takes from outside, and that therefore outlive a run."""
    if isinstance(factory, functools.partial):
        return [*factory.args, *factory.keywords.values(), *_enclosed(factory.func)]
    if isinstance(factory, types.MethodType):
        return [factory.__self__, *_enclosed(factory.__func__)]
    if isinstance(factory, type):
        return _enclosed(inspect.getattr_static(factory, "__init__"))
    if not isinstance(factory, types.FunctionType):
        return []
    found = [
        factory.__globals__[name]
        for name in factory.__code__.co_names
        if name in factory.__globals__
    ]
    for cell in factory.__closure__ or ():
        with contextlib.suppress(ValueError):  # the variable is not assigned yet
            found.append(cell.cell_contents)
    return [*found, *(factory.__defaults__ or ()), *(factory.__kwdefaults__ or {}).values()]


def _is_frozen(value: Any) -> bool:
    kind = type(value)
    options = getattr(kind, "__dataclass_params__", None) or getattr(
        kind, "__struct_config__", None
    )
    is_frozen = getattr(options, "frozen", False) or (
        family_of(kind) and getattr(kind, "model_config", {}).get("frozen")
    )
    return bool(is_frozen) or isinstance(value, tuple) or _is_immutable(value)


# --- reading and writing one object, without running any code of its class ---


def _is_immutable(value: Any) -> bool:
    return isinstance(value, _IMMUTABLE) or is_url(type(value)) or python_scalar(value) is not value


def _same(old: Any, new: Any) -> bool:
    """Return True for the same object, or for immutable values that are indistinguishable."""
    if old is new or type(old) is not type(new):
        return old is new
    if isinstance(old, tuple):
        return len(old) == len(new) and all(map(_same, old, new))
    return (
        _is_immutable(old)
        and old == new
        and (type(old) in {str, bytes, int} or repr(old) == repr(new))
    )


def _all_same(old: list[Any], new: list[Any]) -> bool:
    return len(old) == len(new) and (all(map(operator.is_, old, new)) or all(map(_same, old, new)))


@functools.lru_cache(maxsize=1024)
def _descriptors(kind: Any, descriptor_type: Any) -> dict[str, Any]:
    found = {
        name: member
        for base in reversed(kind.__mro__)
        for name, member in vars(base).items()
        if isinstance(member, descriptor_type)
    }
    return {
        name: member for name, member in found.items() if name not in {"__dict__", "__weakref__"}
    }


def _slots(value: Any) -> dict[str, Any]:
    kind: Any = type(value)
    return _descriptors(kind, types.MemberDescriptorType)


def _instance_dict(value: Any) -> dict[str, Any]:
    return object.__getattribute__(value, "__dict__") if type(value).__dictoffset__ else {}


def _attributes(value: Any) -> dict[str, Any]:
    kind: Any = type(value)
    found = dict(_instance_dict(value))
    for name in _descriptors(kind, functools.cached_property):
        # A cached attribute is recomputed on demand. A cached container is kept, because it may
        # have been mutated.
        if not isinstance(found.get(name), _CONTAINERS):
            found.pop(name, None)
    for name, slot in _slots(value).items():
        with contextlib.suppress(AttributeError):
            found[name] = slot.__get__(value)
    return found


def _set_attribute(value: Any, name: str, item: Any) -> None:
    slot = _slots(value).get(name)
    if slot is None:
        _set_item(_instance_dict(value), name, item)
    elif item is not _MISSING:
        slot.__set__(value, item)
    else:
        with contextlib.suppress(AttributeError):
            slot.__delete__(value)


def _items(value: Any) -> dict[Any, Any] | list[Any]:
    """Return a shallow copy of a container's content. The members of a set become keys."""
    if isinstance(value, dict):
        return dict(value.items())
    if isinstance(value, set):
        return dict.fromkeys(value)
    return list(value) if isinstance(value, (tuple, *_SEQUENCES)) else []


def _standard_type(value: Any) -> Any:
    """Return the standard container class, such as `dict`, that a value is an instance of.

    Calling the methods of that class bypasses any overrides in a subclass.
    """
    return next(
        base for base in type(value).__mro__ if base.__module__ in {"builtins", "collections"}
    )


def _set_item(value: Any, key: Any, item: Any) -> None:
    if isinstance(value, set):
        (set.discard if item is _MISSING else set.add)(value, key)
    elif item is not _MISSING:
        _standard_type(value).__setitem__(value, key, item)
    elif key in value:
        _standard_type(value).__delitem__(value, key)


def _replace_items(value: Any, items: dict[Any, Any] | list[Any]) -> None:
    if not isinstance(value, _CONTAINERS):
        return
    _standard_type(value).clear(value)
    if isinstance(items, list):
        _standard_type(value).extend(value, items)
    else:
        for key, item in items.items():
            _set_item(value, key, item)


def _differences(old: dict[Any, Any], new: dict[Any, Any]) -> list[Any]:
    """Return the keys that were removed, added or assigned another value."""
    return [key for key in old if key not in new] + [
        key for key, item in new.items() if not _same(old.get(key, _MISSING), item)
    ]


def _keeps_order(old: dict[Any, Any], new: dict[Any, Any]) -> bool:
    """Return True if applying the differences to `old` yields the key order of `new`."""
    return [key for key in old if key in new] + [key for key in new if key not in old] == list(new)


# --- the graph that the factory returned ---


@dataclass(frozen=True, slots=True)
class _Node:
    """A tracked object with a shallow copy of its initial content."""

    value: Any
    path: _Path
    attributes: dict[str, Any]
    items: dict[Any, Any] | list[Any]

    def children(self) -> Iterator[tuple[tuple[str, Any], Any]]:
        yield from (((".", name), item) for name, item in self.attributes.items())
        pairs = self.items.items() if isinstance(self.items, dict) else enumerate(self.items)
        yield from ((("[", key), item) for key, item in pairs if type(item) not in _SCALARS)

    def has_same_items(self) -> bool:
        old, new = self.items, _items(self.value)
        if isinstance(self.value, set):
            return old == new
        if (
            isinstance(old, dict)
            and isinstance(new, dict)
            and not _all_same(list(old.values()), list(new.values()))
        ):
            return False
        return _all_same(list(old), list(new))

    def changed_path(self) -> _Path:
        old, new = self.items, _items(self.value)
        steps = [(".", name) for name in _differences(self.attributes, _attributes(self.value))]
        if isinstance(old, dict) and isinstance(new, dict) and not isinstance(self.value, set):
            steps += [("[", key) for key in _differences(old, new)]
        return (*self.path, *steps[:1])

    def reset(self) -> None:
        for name in _differences(self.attributes, _attributes(self.value)):
            _set_attribute(self.value, name, self.attributes.get(name, _MISSING))
        _replace_items(self.value, self.items)


class _Graph:
    """The graph of objects that make up an agent's initial state.

    Attributes:
        nodes: The tracked objects by id.
        paths: The paths of the tracked and the opaque objects by id.
        objects: The same objects by path.
        shared: The objects by id that the factory took from outside.
    """

    def __init__(self, root: Any, factory: Any, shared: Iterable[Any]) -> None:
        self._root = root
        function = factory.func if isinstance(factory, functools.partial) else factory
        owners: list[Any] = [function] if is_routine(function) else []
        owners += [type(root)] if family_of(type(root)) else []
        self._packages = {_package(owner) for owner in owners} - sys.stdlib_module_names
        self.shared = {id(value): value for value in shared}
        found = list(self._walk())
        self.nodes = {id(value): node for _, value, node in found if node is not None}
        self.paths = {id(value): path for path, value, _ in found}
        self.objects = {path: value for path, value, _ in found}
        self.classes = LoadedClasses({type(value) for _, value, _ in found})

    def changed(self) -> list[_Node]:
        nodes = self.nodes.values()
        return [
            node
            for node in nodes
            if not node.has_same_items() or _differences(node.attributes, _attributes(node.value))
        ]

    def is_opaque(self, value: Any) -> bool:
        return id(value) in self.paths and id(value) not in self.nodes

    def is_tracked(self, value: Any) -> bool:
        kind = type(value)
        if isinstance(value, (tuple, *_CONTAINERS)):
            return (
                kind.__module__ in {"builtins", "collections"}
                or family_of(kind) is not None
                or self._is_own(kind)
            )
        if family_of(kind) is not None:
            return kind is not StepContext and (
                value is self._root or self._is_own(kind) or _is_data(value)
            )
        is_service = id(value) in self.shared and value is not self._root
        return kind is types.SimpleNamespace or (self._is_own(kind) and not is_service)

    def _is_own(self, kind: type) -> bool:
        """Return True for an application class that inherits no behavior from a library."""

        def is_application(base: type) -> bool:
            return _package(base) in self._packages or not _is_library(base.__module__)

        plain = (object, tuple, *_CONTAINERS)
        return is_application(kind) and all(
            ancestor in plain or _package(ancestor) in _BASE_PACKAGES or is_application(ancestor)
            for ancestor in kind.__mro__
        )

    def _walk(self) -> Iterator[tuple[_Path, Any, _Node | None]]:
        queue: deque[tuple[_Path, Any]] = deque([((), self._root)])
        seen: set[int] = set()
        while queue:
            path, value = queue.popleft()
            if id(value) in seen or _is_immutable(value):
                continue
            seen.add(id(value))
            node = (
                _Node(value, path, _attributes(value), _items(value))
                if self.is_tracked(value)
                else None
            )
            yield path, value, node
            if node is not None:
                queue.extend(((*path, step), child) for step, child in node.children())


def _package(owner: Any) -> str:
    return str(owner.__module__).partition(".")[0]


@functools.lru_cache(maxsize=1024)
def _is_library(module: str) -> bool:
    package = module.partition(".")[0]
    if package == "agentraft_ray" or package in sys.stdlib_module_names:
        return True
    file = getattr(sys.modules.get(module) or sys.modules.get(package), "__file__", None) or ""
    return package != "__main__" and not {"site-packages", "dist-packages"}.isdisjoint(
        PurePath(file).parts
    )


def _is_data(value: Any) -> bool:
    try:
        Codec().encode(value)
    except OutputNotEncodable:
        return False
    return True


class LoadedClasses:
    """A lookup of loaded classes by module and qualified name, which never imports anything."""

    def __init__(self, known: Iterable[type]) -> None:
        self._found: dict[str, type | None] = {self.name(kind): kind for kind in known}

    @staticmethod
    def name(kind: type) -> str:
        return f"{kind.__module__}:{kind.__qualname__}"

    def name_of(self, kind: type) -> str | None:
        return self.name(kind) if is_data_class(kind) else None

    def find(self, name: str) -> type | None:
        if name not in self._found:
            module, _, qualified = name.partition(":")
            found: Any = sys.modules.get(module)
            for part in qualified.split("."):
                found = getattr(found, "__dict__", {}).get(part)
            self._found[name] = (
                found if isinstance(found, type) else self._search(module, qualified)
            )
        return self._found[name]

    @staticmethod
    def _search(module: str, qualified: str) -> type | None:
        """Return the newest class with this name.

        Local classes and classes that were sent to a worker are not attributes of their modules.
        """
        found, queue, seen = None, deque[type]([object]), set[int]()
        while queue:
            subclasses: list[type] = type.__subclasses__(queue.popleft())
            for kind in subclasses:
                if id(kind) not in seen:
                    seen.add(id(kind))
                    queue.append(kind)
                    found = (
                        kind
                        if kind.__qualname__ == qualified and kind.__module__ == module
                        else found
                    )
        return found


# --- snapshots ---
#
# A snapshot is a list of changes [path, attribute edits, mode, items]. An edit is [key, value], or
# [key] for a removal. The mode is "edit" (items are edits), "extend" or "replace". An immutable
# value stands for itself, and any other value is a tagged list.


class _Writer:
    """An encoder that converts the changes in an object graph to data for the codec."""

    def __init__(self, graph: _Graph, codec: Codec) -> None:
        self._graph = graph
        self._codec = codec
        self._numbers: dict[int, int] = {}

    def change(self, node: _Node) -> list[Any]:
        path, old, new = node.path, node.items, _items(node.value)
        head = [self._path(path), self._edits(node.attributes, _attributes(node.value), path, ".")]
        if isinstance(old, list) and isinstance(new, list):
            kept = len(old) if _all_same(old, new[: len(old)]) else None
            return [
                *head,
                "replace" if kept is None else "extend",
                self._sequence(new, path, kept or 0),
            ]
        assert isinstance(old, dict)
        assert isinstance(new, dict)
        if isinstance(node.value, set) or _keeps_order(old, new):
            return [*head, "edit", self._edits(old, new, path, "[")]
        return [*head, "replace", self._edits({}, new, path, "[")]

    def _path(self, path: _Path) -> list[Any]:
        return [[step, self._key(key, path)] for step, key in path]

    def _edits(self, old: dict[Any, Any], new: dict[Any, Any], path: _Path, step: str) -> list[Any]:
        edits = []
        for key in _differences(old, new):
            place = (*path, (step, key))
            if key in old and self._graph.is_opaque(old[key]):
                raise _Unsupported(place, f"held a {type(old[key]).__name__}, which was replaced")
            edits.append(
                [self._key(key, path), self._value(new[key], place)]
                if key in new
                else [self._key(key, path)]
            )
        return edits

    def _sequence(self, items: list[Any], path: _Path, start: int = 0) -> list[Any]:
        return [
            self._value(item, (*path, ("[", index)))
            for index, item in enumerate(items[start:], start)
        ]

    def _key(self, key: Any, path: _Path) -> Any:
        if (
            inspect.getattr_static(type(key), "__hash__") is object.__hash__
            and key is not None
            and id(key) not in self._graph.paths
        ):
            raise _Unsupported(
                path,
                f"has a {type(key).__name__} as a key or member, which is compared by identity",
            )
        return self._value(key, path)

    def _value(self, value: Any, path: _Path) -> Any:
        kind = type(value)
        if _is_immutable(value):
            return self._immutable(value, path)
        if id(value) in self._numbers:
            return ["again", self._numbers[id(value)]]
        if isinstance(value, tuple) and self._graph.is_tracked(value):
            return ["tuple", self._class_name(kind, path), self._sequence(list(value), path)]
        if id(value) in self._graph.paths:
            return ["initial", self._path(self._graph.paths[id(value)])]
        if kind is type and value in _DEFAULT_FACTORIES.values():
            return ["type", value.__name__]
        if id(value) in self._graph.shared:
            raise _Unsupported(path, f"is a {kind.__name__} that is shared by all runs")
        if not self._graph.is_tracked(value):
            raise _Unsupported(path, f"is a {kind.__name__}, which is not data")
        return self._new(value, path)

    def _immutable(self, value: Any, path: _Path) -> Any:
        if not (type(value) is str and value.isascii()):
            try:
                self._codec.encode(value)
            except OutputNotEncodable:
                raise _Unsupported(
                    path, f"is a {type(value).__name__} that cannot be stored"
                ) from None
        return value

    def _class_name(self, kind: type, path: _Path) -> str:
        name = LoadedClasses.name(kind)
        if self._graph.classes.find(name) is not kind:
            raise _Unsupported(path, f"is a {name}, but several classes have that name")
        return name

    def _new(self, value: Any, path: _Path) -> list[Any]:
        name, items = self._class_name(type(value), path), _items(value)
        self._numbers[id(value)] = len(self._numbers)
        attributes = self._edits({}, _attributes(value), path, ".")
        content = (
            self._sequence(items, path)
            if isinstance(items, list)
            else self._edits({}, items, path, "[")
        )
        return [
            "new",
            name,
            value.maxlen if isinstance(value, deque) else None,
            attributes,
            content,
        ]


class _Reader:
    """A decoder that applies the changes from a `_Writer` in their original order."""

    def __init__(self, graph: _Graph) -> None:
        self._graph = graph
        self._created: list[Any] = []

    def apply(self, changes: list[Any]) -> None:
        for node in self._graph.changed():
            if id(node.value) not in self._graph.shared:
                node.reset()
        for path, attributes, mode, items in changes:
            value = self._initial(path)
            if id(value) not in self._graph.nodes or id(value) in self._graph.shared:
                raise _Unsupported(self._graph.paths[id(value)], "is no longer per-run data")
            if mode == "replace":
                _replace_items(value, [] if isinstance(value, _SEQUENCES) else {})
            self._fill(value, attributes, items)

    def _initial(self, steps: list[Any]) -> Any:
        path = tuple((step, self._value(key)) for step, key in steps)
        if path not in self._graph.objects:
            raise _Unsupported(path, "is missing")
        return self._graph.objects[path]

    def _fill(self, value: Any, attributes: list[Any], items: list[Any]) -> None:
        for name, item in map(self._edit, attributes):
            _set_attribute(value, name, item)
        if isinstance(value, _SEQUENCES):
            _standard_type(value).extend(value, [self._value(item) for item in items])
        else:
            for key, item in map(self._edit, items):
                _set_item(value, key, item)

    def _edit(self, edit: list[Any]) -> tuple[Any, Any]:
        return self._value(edit[0]), self._value(edit[1]) if len(edit) == 2 else _MISSING

    def _value(self, data: Any) -> Any:
        if type(data) is not list:
            return data
        match data:
            case ["again", number]:
                return self._created[number]
            case ["initial", path]:
                return self._initial(path)
            case ["type", name]:
                return _DEFAULT_FACTORIES[name]
            case ["tuple", name, items]:
                return tuple.__new__(self._class(name), [self._value(item) for item in items])
            case _:
                _, name, maxlen, attributes, items = data
                value = _blank(self._class(name), maxlen)
                self._created.append(value)
                self._fill(value, attributes, items)
                return value

    def _class(self, name: str) -> Any:
        kind = self._graph.classes.find(name)
        if kind is None:
            raise _Unsupported((), f"held an instance of {name}, which is not loaded")
        return kind


def _blank(kind: Any, maxlen: int | None) -> Any:
    """Return an empty instance without running the class's constructor."""
    family = family_of(kind)
    if family is not None and issubclass(kind, msgspec.Struct):
        return builder_of(kind)(dict.fromkeys(family.names(kind)), ())
    base: Any = next(
        ancestor
        for ancestor in kind.__mro__
        if ancestor.__module__ in {"builtins", "collections", "types"}
    )
    value = base.__new__(kind)
    if isinstance(value, deque):
        deque.__init__(value, (), maxlen)
    return value
