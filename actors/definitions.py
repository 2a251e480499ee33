"""Serialization of wrapped pipelines: by import path if possible, otherwise by value.

A definition by path is plain data and can be stored, so that another cluster can resume its runs. A
definition by value contains pickled code. It is sent between processes but never stored, so it is
lost when the last process that holds it exits.
"""

import dataclasses
import functools
import inspect
import io
import operator
import sys
import types
import typing
import uuid
from collections.abc import Callable
from dataclasses import replace
from typing import Any
from weakref import WeakKeyDictionary, WeakValueDictionary

import msgspec

from agentraft_ray._core.compiler.compiled_pipeline import (
    CompiledPipeline,
    RunSettings,
    compile_pipeline,
)
from agentraft_ray._core.compiler.source_digests import is_application, reduced_code, source_digests
from agentraft_ray._core.compiler.versions import step_versions
from agentraft_ray._core.engine.definitions import Definition, application_modules, step_modules
from agentraft_ray._util.declarations import declaration_on
from agentraft_ray._util.import_paths import import_object, path_of, path_of_node
from agentraft_ray._util.signatures import read_annotations, read_signature
from agentraft_ray._values.annotations import (
    alias_value,
    complete_classes,
    rebuild_model,
    with_types,
)
from agentraft_ray._values.instances import is_struct_factory, struct_defaults
from agentraft_ray.actors.rpc.messages import decode
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.guard._rules import DeclaredEffect
from agentraft_ray.pipeline import Pipeline, Step
from agentraft_ray.pipeline._operations import VerifierLike
from agentraft_ray.pipeline._pipeline import as_declared, as_pipeline
from agentraft_ray.verifier._base import Verifier
from agentraft_ray.verifier.composite import as_verifier

_IDENTITIES: WeakKeyDictionary[Any, str] = WeakKeyDictionary()
_STRUCTS: WeakValueDictionary[str, Any] = WeakValueDictionary()
"""Struct classes keyed by an id that is the same in every process."""

_IMPORTED = (types.ModuleType, types.FunctionType, type)
_MISSING = type(dataclasses.MISSING)
_SET_BY_MSGSPEC = frozenset(
    {
        "__annotate_func__",
        "__annotations__",
        "__annotations_cache__",
        "__dict__",
        "__module__",
        "__msgspec_cache__",
        "__slots__",
        "__weakref__",
    }
)


def pickle_with_code(value: Any, modules: set[str] | None = None) -> bytes:
    """Pickle a value together with any code that another process cannot import.

    The names of the imported modules that the value refers to are added to `modules`.
    """
    from ray import cloudpickle  # noqa: PLC0415 - Ray is an optional dependency

    class Pickler(cloudpickle.Pickler):  # type: ignore[misc]
        def reducer_override(self, obj: Any) -> Any:
            if (reduced := _reduced_value(obj)) is not None:
                return reduced
            if (place := _find_agent_step(obj)) is not None:
                if modules is not None:
                    modules.add(place[0].partition(":")[0])
                return _import_step_function, place
            # The cache cannot be pickled, and msgspec rebuilds it on demand.
            if isinstance(obj, type) and "__msgspec_cache__" in vars(obj):
                del obj.__msgspec_cache__  # type: ignore[attr-defined]
            reduced = _reduce_with(super().reducer_override, obj)
            if not isinstance(reduced, tuple) or len(reduced) < 3:
                if modules is not None and issubclass(type(obj), _IMPORTED):
                    modules.add(obj.__name__ if inspect.ismodule(obj) else obj.__module__)
                return reduced  # The object is importable or has no state.
            if isinstance(obj, msgspec.StructMeta):
                return (
                    _make_struct,
                    _struct_arguments(obj),
                    _methods_of(obj),
                    None,
                    None,
                    _add_methods,
                )
            if isinstance(obj, type):
                return _reduced_class(obj, reduced)
            if isinstance(obj, types.FunctionType):
                _, slots = reduced[2]  # The state of the function.
                slots["__annotations__"] = with_types(obj)
            return reduced

    data = io.BytesIO()
    Pickler(data).dump(value)
    return data.getvalue()


def _find_agent_step(obj: Any) -> tuple[str, str] | None:
    """Return the import path of a pipeline that has an agent's function, and the step's name.

    An agent cannot be pickled, but a variant of its pipeline, as in a diagnosis, can refer to it.
    """
    if type(obj) is not types.FunctionType or "defined_at" not in vars(obj):
        return None
    for module in application_modules([obj.__module__]):
        for value in list(getattr(sys.modules.get(module), "__dict__", {}).values()):
            if type(value) not in (Pipeline, Step) or not (path := path_of(value, [module])):
                continue
            for step in as_pipeline(value).block:
                if step.fn is obj:
                    return path, step.name
                for name, node in step._nodes.items():
                    if node.block[0].fn is obj:
                        return path_of_node(path, step.name, name), name
    return None


def _import_step_function(path: str, name: str) -> Any:
    steps = as_pipeline(import_object(path)).block
    return next(step.fn for step in steps if step.name == name)


def _reduced_value(obj: Any) -> Any:
    """Describe an object that cloudpickle would pickle wrongly, or return None for any other."""
    if type(obj) is _MISSING:  # This sentinel is compared by identity.
        return "MISSING"
    if type(obj) is types.CodeType:
        return reduced_code(obj)
    if type(obj) is typing.ForwardRef:
        return _reduced_reference(obj)
    if type(obj) is typing.TypeAliasType and _is_local(obj):
        make = functools.partial(typing.TypeAliasType, type_params=obj.__type_params__)
        return make, (obj.__name__, alias_value(obj))
    if type(obj) is typing.TypeVar and _has_undefined_bound(obj):
        return typing.TypeVar, (obj.__name__,)
    if type(obj).__module__.startswith("pydantic_core") and type(obj).__name__ in {
        "SchemaValidator",
        "SchemaSerializer",
    }:
        rebuild, (schema, *rest) = obj.__reduce__()
        return rebuild, (_copy_schema(schema, {}), *rest)
    return None


def _is_local(alias: typing.TypeAliasType) -> bool:
    """Return whether other processes cannot import the result of a `type` statement."""
    module = sys.modules.get(alias.__module__ or "")
    return alias.__module__ == "__main__" or getattr(module, alias.__name__, None) is not alias


def _has_undefined_bound(variable: typing.TypeVar) -> bool:
    try:
        _ = variable.__bound__, variable.__constraints__
    except NameError:
        return True
    return False


def _reduce_with(reduce: Callable[[Any], Any], obj: Any) -> Any:
    """Call cloudpickle's `reduce` for an object whose annotations may use undefined names."""
    # cloudpickle evaluates the annotations of a function that it pickles by value.
    try:
        reduced = reduce(obj)
    except Exception:
        if not isinstance(obj, types.FunctionType):
            raise
        return reduce(_without_annotations(obj))
    if isinstance(obj, type) and isinstance(reduced, tuple):
        complete_classes(obj)  # Other processes cannot read the imports of its module.
        if not getattr(obj, "__pydantic_complete__", True):
            rebuild_model(obj, {})  # Its placeholder for a validator does not survive pickling.
        return reduce(obj)
    return reduced


def _without_annotations(function: types.FunctionType) -> types.FunctionType:
    """Return a copy of a function that has no annotations."""
    copy = types.FunctionType(
        function.__code__,
        function.__globals__,
        argdefs=function.__defaults__,
        closure=function.__closure__,
        kwdefaults=function.__kwdefaults__,
    )
    for name in ("__name__", "__qualname__", "__module__", "__doc__", "__dict__"):
        setattr(copy, name, getattr(function, name))
    return copy


def _reduced_reference(reference: typing.ForwardRef) -> tuple[Any, ...]:
    """Describe a forward reference without its scope, which holds all variables of its module."""
    try:
        return operator.getitem, ((reference.evaluate(),), 0)
    except Exception:  # noqa: BLE001 - evaluating an annotation runs user code
        make = functools.partial(typing.ForwardRef, module=reference.__forward_module__)
        return make, (reference.__forward_arg__,)


def _reduced_class(obj: type, reduced: tuple[Any, ...]) -> tuple[Any, ...]:
    """Correct cloudpickle's description of a class that is pickled by value."""
    attributes = reduced[2][0]  # The first part of the state.
    # Otherwise a class defined in a function would lose its qualified name.
    attributes["__qualname__"] = obj.__qualname__
    if "__pydantic_core_schema__" in attributes:
        attributes["__pydantic_core_schema__"] = _copy_schema(
            obj.__pydantic_core_schema__,  # type: ignore[attr-defined]
            {},
        )
    # Annotations are computed on demand and cached under this name.
    attributes.pop("__annotations_cache__", None)
    if annotations := with_types(obj):
        attributes["__annotations__"] = annotations
    if issubclass(obj, dict) and "__required_keys__" in vars(obj):
        # The metaclass of TypedDict adds the base `dict`, but does not accept it.
        metaclass, name, _, *rest = reduced[1]
        return reduced[0], (metaclass, name, (), *rest), *reduced[2:]
    return reduced


def _copy_schema(schema: Any, copies: dict[int, Any]) -> Any:
    """Return a deep copy of a pydantic schema.

    The original shares parts with the schemas of other models, and unpickling would need those
    parts before they are fully restored.
    """
    if not isinstance(schema, (dict, list, tuple)):
        return schema
    if id(schema) not in copies:
        if isinstance(schema, dict):
            copies[id(schema)] = created = {}
            created.update({key: _copy_schema(item, copies) for key, item in schema.items()})
        else:
            copies[id(schema)] = type(schema)([_copy_schema(item, copies) for item in schema])
    return copies[id(schema)]


def _struct_arguments(kind: Any) -> tuple[Any, ...]:
    """Return the arguments that `_make_struct` needs to recreate a Struct class."""
    own = [name for name in read_annotations(kind) if name in kind.__struct_fields__]
    defaults = struct_defaults(kind)
    factories = {
        name: defaults[name].factory for name in own if is_struct_factory(defaults.get(name))
    }
    values = {name: defaults[name] for name in own if name in defaults}
    config = {
        name: getattr(kind.__struct_config__, name)
        for name in dir(kind.__struct_config__)
        if not name.startswith("_")
    }
    parameters = read_signature(kind).parameters
    config["kw_only"] = any(parameters[name].kind is inspect.Parameter.KEYWORD_ONLY for name in own)
    config["rename"] = dict(zip(kind.__struct_fields__, kind.__struct_encode_fields__, strict=True))
    names = {
        "__module__": kind.__module__,
        "__qualname__": kind.__qualname__,
        "__doc__": kind.__doc__,
    }
    # A generic class cannot be recreated without its original bases.
    if "__orig_bases__" in vars(kind):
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
    if identity in _STRUCTS:  # The class was sent back to a process that already has it.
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
    created = _STRUCTS[identity] = msgspec.StructMeta(name, bases, inside, **config)
    _IDENTITIES[created] = identity
    return created


def _post_init(created: Any) -> None:
    """Call the class's real `__post_init__`, if it has one.

    msgspec looks for the method when it creates a class, which is before the class's methods are
    restored.
    """
    own = getattr(type(created), "__post_init__", _post_init)
    if own is not _post_init:
        own(created)


def _methods_of(kind: Any) -> dict[str, Any]:
    left_out = _SET_BY_MSGSPEC | set(kind.__struct_fields__)
    return {name: value for name, value in vars(kind).items() if name not in left_out} | {
        "__annotations__": with_types(kind)
    }


def _add_methods(kind: Any, methods: dict[str, Any]) -> None:
    if vars(kind).get("__post_init__") is not _post_init:  # The methods are already in place.
        return
    if "__post_init__" not in methods:
        del kind.__post_init__
    for name, value in methods.items():
        setattr(kind, name, value)


class PickledDefinition(Definition, frozen=True):
    """A definition that a program sends to the actors of its cluster. It is never stored.

    Attributes:
        value: A pickled dict of the objects that have no import path, or b"".
        modules: The modules that those objects import.
    """

    value: bytes = b""
    modules: tuple[str, ...] = ()


def build_definition(
    pipeline: Pipeline | str, verifier: VerifierLike | str | None, settings: RunSettings
) -> Definition:
    """Build the `Definition` for the arguments of `wrap`.

    Objects that are variables of importable modules are referenced by path. All others are pickled.

    Raises:
        InvalidConfig: `pipeline` is not a pipeline, or an object has no import path and cannot be
            pickled.
    """
    found = as_pipeline(import_object(pipeline)) if isinstance(pipeline, str) else pipeline
    _check_kind(found, Pipeline, pipeline)
    modules = [*step_modules(found), "__main__"]
    if isinstance(pipeline, str):
        modules.insert(0, pipeline.partition(":")[0])
    pipeline_path = pipeline if isinstance(pipeline, str) else path_of(as_declared(found), modules)
    if isinstance(verifier, str):
        verifier_path = verifier
    elif verifier is None:
        verifier_path = ""
    else:
        verifier_path = path_of(verifier, modules)
        if not _is_own(verifier, verifier_path, found, pipeline_path):
            verifier_path = ""  # Other processes would reject the path.
    by_value: dict[str, Any] = {}
    if not pipeline_path:
        by_value["pipeline"] = found
    if verifier is not None and not verifier_path:
        by_value["verifier"] = verifier
    if by_value:
        # Other processes lack the source of the main program.
        given = import_object(verifier) if isinstance(verifier, str) else verifier
        by_value["versions"] = step_versions(found, None if given is None else as_verifier(given))
        value, imported = _pickle_definition(by_value, found.name)
        return PickledDefinition(
            pipeline_path, verifier_path, settings, value=value, modules=imported
        )
    return Definition.of(pipeline_path, verifier_path, settings)


def load_compiled(data: bytes, pipeline: Pipeline | None = None) -> CompiledPipeline:
    """Load and compile an encoded definition in this process, optionally with a given pipeline.

    This may unpickle `data`. For a stored definition, encode the result of `read_definition`.

    Raises:
        InvalidConfig: The pipeline or verifier cannot be imported or unpickled.
        InvalidPipeline: The pipeline does not compile.
        VerifierUnavailable: The verifier cannot be used in this process.
    """
    definition: PickledDefinition = decode(data, PickledDefinition)
    by_value = _unpickle_definition(definition.value) if definition.value else {}
    given = pipeline or by_value.get("pipeline")
    pipeline_path = "" if given else definition.pipeline
    pipeline = given or as_pipeline(import_object(pipeline_path))
    _check_kind(pipeline, Pipeline, definition.pipeline)
    verifier = by_value.get("verifier")
    if verifier is None and definition.verifier:
        verifier = import_object(definition.verifier)
        if not _is_own(verifier, definition.verifier, pipeline, pipeline_path):
            raise InvalidConfig(
                "A verifier with an import path must be a Verifier or a check that your "
                f"application defines, got {definition.verifier!r:.200}. Call that function from a "
                "check of your own."
            )
    elif verifier is None:
        from agentraft_ray.coordinator._wrap import default_verifier  # noqa: PLC0415 - rarely needed, and slows worker startup

        verifier = default_verifier(pipeline)
    verifier = as_verifier(verifier, definition.verifier or "verifier")
    compiled = compile_pipeline(
        pipeline, verifier, definition.settings, versions=by_value.get("versions")
    )
    return replace(compiled, definition=data)


def sources_of(compiled: CompiledPipeline) -> dict[str, str]:
    """Return the digests of the application modules that a loaded definition imports."""
    definition: PickledDefinition = decode(compiled.definition, PickledDefinition)
    named = [path.partition(":")[0] for path in (definition.pipeline, definition.verifier)]
    steps = step_modules(compiled.pipeline)
    packages = {name.partition(".")[0] for name in (*named, *steps)}
    return source_digests(
        [*named, *(steps if definition.pipeline else ()), *definition.modules], packages
    )


def _check_kind(found: object, kind: type, name: object) -> None:
    if not isinstance(found, kind):
        raise InvalidConfig(
            f"{name!r:.200} must refer to a {kind.__name__}, got {type(found).__name__}."
        )


def _is_own(check: object, path: str, pipeline: Pipeline, pipeline_path: str) -> bool:
    """Return False if a verifier is a library's function, which an import path must not name.

    A check receives a task's inputs as its arguments. A writer of the store chooses both the path
    and the inputs, and could therefore make this process run any command.
    """
    if isinstance(check, Verifier) or not (callable(check) or isinstance(check, list | tuple)):
        return True
    module, _, attribute = path.partition(":")
    if "<locals>" not in getattr(check, "__qualname__", "<locals>"):
        module = getattr(check, "__module__", None) or ""  # The application may have imported it.
    elif "." in attribute:
        return False  # The path may lead through the application to a library.
    own = step_modules(pipeline)
    pipeline_module, _, variable = pipeline_path.partition(":")
    if variable.isidentifier():  # A longer path may lead through a library to the application.
        own.append(pipeline_module)
    return is_application(module, {name.partition(".")[0] for name in own})


def _rules_in(module: str) -> dict[str, tuple[str, ...]]:
    """Return the names of the rules of each declared effect that is a variable of a module."""
    return {
        name: declared.guard.rule_names(declared.name)
        for name, value in list(getattr(sys.modules.get(module), "__dict__", {}).items())
        if type(value) is types.FunctionType
        and isinstance(declared := declaration_on(value), DeclaredEffect)
    }


def _check_rules(expected: dict[str, dict[str, tuple[str, ...]]]) -> None:
    """Raise InvalidConfig if an imported effect lacks a rule that it has in the sending program."""
    for module, effects in expected.items():
        for name, rules in _rules_in(module).items():
            if missing := [rule for rule in effects.get(name, ()) if rule not in rules]:
                raise InvalidConfig(
                    f"the effect {module}.{name} lacks the rules {missing} in this process. Add "
                    "them in the module that declares the effect."
                )


def _pickle_definition(by_value: dict[str, Any], name: str) -> tuple[bytes, tuple[str, ...]]:
    try:
        modules: set[str] = set()
        data = pickle_with_code(by_value, modules)
        rules = {
            module: found
            for module in sorted(modules - {"__main__"})
            if (found := _rules_in(module))
        }
        return pickle_with_code({**by_value, "rules": rules}) if rules else data, tuple(
            sorted(modules)
        )
    except Exception as error:
        raise InvalidConfig(
            f"Pipeline {name!r} is not a variable of an importable module and cannot be pickled: "
            f"{type(error).__name__}: {error}. Move the pipeline and its verifier into a module, "
            "and refer to it as 'package.module:attribute'."
        ) from error


def _unpickle_definition(value: bytes) -> dict[str, Any]:
    from ray import cloudpickle  # noqa: PLC0415

    try:
        by_value: dict[str, Any] = cloudpickle.loads(value)
    except Exception as error:
        raise InvalidConfig(
            f"Cannot unpickle the pipeline in this process: {type(error).__name__}: {error}. "
            "Every process must be able to import its modules and must use the same Python "
            "version."
        ) from error
    _check_rules(by_value.pop("rules", {}))
    return by_value
