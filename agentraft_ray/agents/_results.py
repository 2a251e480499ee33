"""The stored form of the results of tools and graph nodes, whose types are not declared."""

import importlib
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from agentraft_ray._values.codec import Codec, encode_output
from agentraft_ray._values.instances import is_data_class
from agentraft_ray.errors import OutputNotEncodable

_SHOWN = "shown"
_TYPED = "agentraft:typed"


@dataclass
class _Array:
    dtype: str
    shape: tuple[int, ...]
    data: bytes


class _LoadedClasses:
    """A lookup of loaded data classes by name, which never imports anything."""

    def __init__(self) -> None:
        self._found: dict[str, type | None] = {}

    def name_of(self, kind: type) -> str | None:
        if not is_data_class(kind):
            return None
        self._found[_name(kind)] = kind  # Classes inside functions can share a name.
        return _name(kind)

    def find(self, name: str) -> type | None:
        if name not in self._found:
            module, _, qualified = name.partition(":")
            found: Any = sys.modules.get(module)
            for part in qualified.split("."):
                found = getattr(found, "__dict__", {}).get(part)
            if not isinstance(found, type):  # The class is local, or was sent to a worker.
                matches = [kind for kind in _all_classes() if _name(kind) == name]
                found = matches[-1] if matches else None
            self._found[name] = found
        return self._found[name]


def _name(kind: type) -> str:
    return f"{kind.__module__}:{kind.__qualname__}"


def _all_classes() -> Iterator[type]:
    pending: list[type] = [object]
    seen: set[int] = set()
    for kind in pending:
        if id(kind) not in seen:
            seen.add(id(kind))
            pending += type.__subclasses__(kind)
            yield kind


class ResultCodec(Codec):
    """The output codec, extended with all loaded data classes and with NumPy arrays."""

    def __init__(self, *, sort_keys: bool = False, omits_locations: bool = False) -> None:
        super().__init__(_LoadedClasses(), sort_keys=sort_keys, omits_locations=omits_locations)

    def pack(self, result: Any, view: Callable[[Any], Any]) -> Any:
        """Return a tool's result as plain data.

        Args:
            result: The result.
            view: Returns the plain data that the model sees. A result that cannot be encoded is
                replaced by it.
        """
        shown = view(result)
        try:
            typed = self.encode(result)
        except OutputNotEncodable:
            return shown
        return shown if typed == encode_output(shown) else {_SHOWN: shown, _TYPED: typed}

    def unpack(self, packed: Any, view: Callable[[Any], Any]) -> Any:
        """Return the result in a value of `pack`."""
        if not _is_typed(packed):
            return packed
        result = self.decode(packed[_TYPED])
        # An evaluation injects its faults into the plain data.
        is_intact = encode_output(view(result)) == encode_output(packed[_SHOWN])
        return result if is_intact else packed[_SHOWN]

    def _special(self, value: Any, kind: type, depth: int) -> Any:
        array = getattr(sys.modules.get("numpy"), "ndarray", None)
        if kind is array and value.dtype.kind not in "OV":
            value = _Array(value.dtype.str, value.shape, value.tobytes())
        return super()._special(value, type(value), depth)

    def _restore_instance(self, code: int, name: str, content: Any, *rest: Any) -> Any:
        value = super()._restore_instance(code, name, content, *rest)
        if isinstance(value, _Array):
            numpy = importlib.import_module("numpy")
            return numpy.frombuffer(value.data, value.dtype).reshape(value.shape).copy()
        return value


def shown_part(packed: Any) -> Any:
    """Return the part of a value of `ResultCodec.pack` that the model sees."""
    return packed[_SHOWN] if _is_typed(packed) else packed


def plain_or(value: Any, convert: Callable[[Any], Any]) -> Any:
    """Return `value` if it can be stored as plain data, or else `convert(value)`."""
    try:
        encode_output(value)
    except OutputNotEncodable:
        return convert(value)
    return value


def _is_typed(packed: Any) -> bool:
    return isinstance(packed, dict) and _TYPED in packed
