"""How a wrapped pipeline travels between processes: by import path, or by value if it has none.

A definition by path is plain data and can be stored, so that another cluster can resume its runs.
One by value holds pickled code: it goes from process to process and never into the store, and is
gone with the last process that knows it.
"""

from __future__ import annotations

import dataclasses
import inspect
import io
import uuid
from collections.abc import Callable
from dataclasses import replace
from typing import Any
from weakref import WeakKeyDictionary, WeakValueDictionary

import msgspec

from agentraft_ray._runtime.compiled_pipeline import CompiledPipeline, RunSettings, compile_pipeline
from agentraft_ray._runtime.definitions import Definition, step_modules, with_redact_path
from agentraft_ray._runtime.import_paths import import_object, path_of
from agentraft_ray._values.annotations import with_types
from agentraft_ray.actors.rpc.messages import decode
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.pipeline import Pipeline
from agentraft_ray.verifier.base import Verifier

__all__ = ["definition_of", "load_compiled", "pickled"]

_IDENTITIES: WeakKeyDictionary[Any, str] = WeakKeyDictionary()
_STRUCTS: WeakValueDictionary[str, Any] = WeakValueDictionary()
"""Struct classes by their identities, which are the same in every process."""

_MISSING = type(dataclasses.MISSING)
_GIVEN_BY_MSGSPEC = frozenset(
    {"__annotations__", "__dict__", "__module__", "__msgspec_cache__", "__slots__", "__weakref__"}
)


def pickled(value: Any) -> bytes:
    """`value` with all that another process cannot import. Raises any error of pickling it."""
    from ray import cloudpickle  # noqa: PLC0415 - the library's own pickling lacks functions of the main program

    class Pickler(cloudpickle.Pickler):  # type: ignore[misc]
        def reducer_override(self, obj: Any) -> Any:
            if type(obj) is _MISSING:  # it is known by its identity
                return "MISSING"
            if type(obj).__module__.startswith("pydantic_core") and type(obj).__name__ in {
                "SchemaValidator",
                "SchemaSerializer",
            }:
                make, (schema, *rest) = obj.__reduce__()
                return make, (_apart(schema, {}), *rest)
            # Cannot be pickled; created again on demand.
            if isinstance(obj, type) and "__msgspec_cache__" in vars(obj):
                del obj.__msgspec_cache__  # type: ignore[attr-defined]
            reduced = super().reducer_override(obj)
            if not isinstance(reduced, tuple) or len(reduced) < 3:
                return reduced  # it can be imported, or made of nothing
            if isinstance(obj, msgspec.StructMeta):
                return (
                    _make_struct,
                    _struct_made_of(obj),
                    _methods_of(obj),
                    None,
                    None,
                    _add_methods,
                )
            if isinstance(obj, type):
                # Else a class within a function gets another name.
                reduced[2][0]["__qualname__"] = obj.__qualname__
                if "__pydantic_core_schema__" in reduced[2][0]:
                    reduced[2][0]["__pydantic_core_schema__"] = _apart(
                        obj.__pydantic_core_schema__, {}
                    )  # type: ignore[attr-defined]
            if hasattr(obj, "__annotations__"):
                for part in reduced[2]:
                    if "__annotations__" in part:
                        part["__annotations__"] = with_types(obj)
            return reduced

    data = io.BytesIO()
    Pickler(data).dump(value)
    return data.getvalue()


def _apart(schema: Any, copies: dict[int, Any]) -> Any:
    """A copy of what pydantic says about a model. The original holds parts of the schemas of other
    models, which another process would need whole while it is still reading them.
    """
    if not isinstance(schema, (dict, list, tuple)):
        return schema
    if id(schema) not in copies:
        if isinstance(schema, dict):
            copies[id(schema)] = made = {}
            made.update({key: _apart(item, copies) for key, item in schema.items()})
        else:
            copies[id(schema)] = type(schema)([_apart(item, copies) for item in schema])
    return copies[id(schema)]


def _struct_made_of(kind: Any) -> tuple[Any, ...]:
    """Everything that msgspec needs at once to make a Struct class."""
    own = [name for name in vars(kind).get("__annotations__", ()) if name in kind.__struct_fields__]
    given = kind.__struct_defaults__  # of the last fields
    defaults: dict[str, Any] = dict(
        zip(reversed(kind.__struct_fields__), reversed(given), strict=False)
    )
    factories = {
        name: defaults[name].factory for name in own if hasattr(defaults.get(name), "factory")
    }
    values = {
        name: defaults[name]
        for name in own
        if defaults.get(name, msgspec.NODEFAULT) is not msgspec.NODEFAULT
    }
    config = {
        name: getattr(kind.__struct_config__, name)
        for name in dir(kind.__struct_config__)
        if not name.startswith("_")
    }
    parameters = inspect.signature(kind).parameters
    config["kw_only"] = any(parameters[name].kind is inspect.Parameter.KEYWORD_ONLY for name in own)
    config["rename"] = dict(zip(kind.__struct_fields__, kind.__struct_encode_fields__, strict=True))
    names = {
        "__module__": kind.__module__,
        "__qualname__": kind.__qualname__,
        "__doc__": kind.__doc__,
    }
    if "__orig_bases__" in vars(kind):  # a generic class is refused without it
        names["__orig_bases__"] = kind.__orig_bases__
    values = {name: value for name, value in values.items() if name not in factories}
    identity = _IDENTITIES.setdefault(kind, uuid.uuid4().hex)
    _STRUCTS[identity] = kind
    return identity, kind.__name__, kind.__bases__, names, own, values, factories, config


def _make_struct(
    identity: str,
    name: str,
    bases: tuple[type, ...],
    names: dict[str, Any],
    fields: list[str],
    values: dict[str, Any],
    factories: dict[str, Callable[[], Any]],
    config: dict[str, Any],
) -> Any:
    if identity in _STRUCTS:  # it comes back to the program that has it
        return _STRUCTS[identity]
    defaults = values | {
        field: msgspec.field(default_factory=factory) for field, factory in factories.items()
    }
    inside = {
        **names,
        "__annotations__": dict.fromkeys(fields, Any),
        **defaults,
        "__post_init__": _post_init,
    }
    made = _STRUCTS[identity] = msgspec.StructMeta(name, bases, inside, **config)
    _IDENTITIES[made] = identity
    return made


def _post_init(made: Any) -> None:
    """Msgspec looks for this method when it makes a class, before the class has its own methods."""
    own = getattr(type(made), "__post_init__", _post_init)
    if own is not _post_init:
        own(made)


def _methods_of(kind: Any) -> dict[str, Any]:
    left_out = _GIVEN_BY_MSGSPEC | set(kind.__struct_fields__)
    return {name: value for name, value in vars(kind).items() if name not in left_out} | {
        "__annotations__": with_types(kind)
    }


def _add_methods(kind: Any, methods: dict[str, Any]) -> None:
    if vars(kind).get("__post_init__") is not _post_init:  # it has them
        return
    if "__post_init__" not in methods:
        del kind.__post_init__
    for name, value in methods.items():
        setattr(kind, name, value)


def definition_of(
    pipeline: Pipeline | str, verifier: Verifier | str | None, settings: RunSettings
) -> Definition:
    """The definition of what `wrap` was given; objects that are variables of importable modules
    travel by path.

    Raises InvalidConfig for what is no pipeline, and for what has no path and cannot be pickled.
    """
    found: Pipeline = import_object(pipeline) if isinstance(pipeline, str) else pipeline
    _check_kind(found, Pipeline, pipeline)
    modules = [*step_modules(found), "__main__"]
    if isinstance(pipeline, str):
        modules.insert(0, pipeline.partition(":")[0])
    pipeline_path = pipeline if isinstance(pipeline, str) else path_of(found, modules)
    verifier_path = (
        verifier
        if isinstance(verifier, str)
        else ""
        if verifier is None
        else path_of(verifier, modules)
    )
    carried: dict[str, Any] = {}
    if not pipeline_path:
        carried["pipeline"] = found
    if verifier is not None and not verifier_path:
        carried["verifier"] = verifier
    encodable = with_redact_path(settings, modules)
    if encodable is None:
        carried["redact"], encodable = settings.redact, replace(settings, redact=None)
    return Definition(
        pipeline_path, verifier_path, encodable, _pickled(carried, found.name) if carried else b""
    )


def load_compiled(data: bytes) -> CompiledPipeline:
    """The compiled pipeline of an encoded definition, in this process. Raises InvalidConfig,
    InvalidPipeline, VerifierUnavailable.
    """
    definition: Definition = decode(data, Definition)
    carried = _unpickled(definition.value) if definition.value else {}
    pipeline = carried.get("pipeline") or import_object(definition.pipeline)
    verifier = carried.get("verifier")
    if verifier is None and definition.verifier:
        verifier = import_object(definition.verifier)
    elif verifier is None:
        from agentraft_ray._api import default_verifier  # noqa: PLC0415 - a worker starts sooner without what only few definitions need

        verifier = default_verifier()
    _check_kind(pipeline, Pipeline, definition.pipeline)
    _check_kind(verifier, Verifier, definition.verifier)
    settings = (
        replace(definition.settings, redact=carried["redact"])
        if "redact" in carried
        else definition.settings
    )
    return replace(compile_pipeline(pipeline, verifier, settings), definition=data)


def _check_kind(found: object, kind: type, name: object) -> None:
    if not isinstance(found, kind):
        raise InvalidConfig(f"{name!r:.200} names a {type(found).__name__}, not a {kind.__name__}")


def _pickled(carried: dict[str, Any], name: str) -> bytes:
    try:
        return pickled(carried)
    except Exception as error:
        raise InvalidConfig(
            f"pipeline {name!r} is no variable of an importable module, and cannot travel by "
            f"value: {type(error).__name__}: {error}; put the pipeline (and its verifier) into a "
            "module, and name it by 'package.module:attribute'"
        ) from error


def _unpickled(value: bytes) -> dict[str, Any]:
    from ray import cloudpickle  # noqa: PLC0415

    try:
        carried: dict[str, Any] = cloudpickle.loads(value)
        return carried
    except Exception as error:
        raise InvalidConfig(
            f"a pipeline that travels by value does not load here: {type(error).__name__}: "
            f"{error}; its modules must be importable in every process, and Python the same"
        ) from error
