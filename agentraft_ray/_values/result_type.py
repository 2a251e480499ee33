"""The type of a recorded call's result, which is the type that its function returned."""

import contextlib
import importlib
import sys
from typing import Any

from agentraft_ray._values.instances import TypeMismatch, is_from_sdk
from agentraft_ray._values.output_type import OutputType, class_at
from agentraft_ray._values.validation import Source
from agentraft_ray.errors import NonRetryableError


class ReceiptType(OutputType):
    """A result type that also finds undeclared classes in the modules that are loaded.

    An instance of the declared class is not validated again, because SDKs return values that their
    own types do not list. An instance of a class that cannot be found is stored as plain data.
    """

    _is_exact = False  # An effect cannot run again to produce an added field.

    def encode(self, value: Any, source: Source | None = None) -> bytes:
        """Encode a result, or raise OutputNotEncodable. Plain data takes the declared type."""
        is_declared = self.annotation in type(value).__mro__
        return self._codec.encode(value) if is_declared else super().encode(value, source)

    def decode(self, data: bytes, *, is_new: bool = False) -> Any:
        """Decode a result. See `OutputType.decode`."""
        with contextlib.suppress(TypeMismatch):
            value = self._codec.decode(data)
            if not is_new or is_from_sdk(type(value).__module__):
                return value
        return super().decode(data, is_new=is_new)

    def name_of(self, kind: type) -> str | None:
        """Return the name that identifies a class in encoded results, or None."""
        return (is_from_sdk(kind.__module__) and self._path_of(kind)) or super().name_of(kind)

    def find(self, name: str) -> type | None:
        """Return the class with this encoded name, or None."""
        module, is_path, qualified = name.partition("::")
        if not is_path:
            return super().find(name)
        if is_from_sdk(module):  # The SDKs import their response classes lazily.
            with contextlib.suppress(ImportError):
                importlib.import_module(module)
        outer = qualified.partition("/")[0]
        kind = class_at({"module": sys.modules.get(module)}, f"module.{outer}")
        # A log must not be able to run a finalizer on fields of its choice.
        if kind is None or hasattr(kind, "__del__"):
            return None
        if outer == qualified:
            return kind
        if name not in self._kinds:
            self._learn(kind, f"{module}::{outer}")
        return self._kinds.get(name)

    def _name_outside_code(self, kind: type) -> str | None:
        return self._path_of(kind) or super()._name_outside_code(kind)

    def _path_of(self, kind: type) -> str | None:
        # pydantic creates a class such as ParsedResponse[Address] only when it is used.
        origin = getattr(kind, "__pydantic_generic_metadata__", {}).get("origin") or kind
        path = f"{origin.__module__}::{origin.__qualname__}"
        return path if self.find(path) is origin else None


class ResultType(ReceiptType):
    """The result type of `ctx.call`, which rejects a class that a replay could not find."""

    def _name_outside_code(self, kind: type) -> str:
        if (path := self._path_of(kind)) is None:
            raise NonRetryableError(
                f"the class of a call's result must be importable, got {kind.__qualname__}. Add it "
                "to the function's return annotation, or return plain data."
            )
        return path
