"""Resolves type annotations, including names imported only under ``TYPE_CHECKING``."""

import ast
import contextlib
import functools
import importlib
import inspect
import re
import sys
import types
import typing
from collections import abc
from collections.abc import Callable, Iterator, Mapping
from typing import Any, TypeGuard

from agentraft_ray._util.signatures import (
    evaluate_annotation,
    read_alias,
    read_annotations,
    read_deferred_source,
    read_signature,
    replace_annotations,
)
from agentraft_ray._values.instances import family_of, is_data_class
from agentraft_ray.errors import InvalidConfig

UNIONS = (typing.Union, types.UnionType)
_TRANSPARENT = (typing.Annotated, typing.Final, typing.Required, typing.NotRequired)
_UNKNOWN = Any


def is_routine(value: object) -> TypeGuard[Callable[..., Any]]:
    """Return whether a value is a function or method, excluding `functools.partial` objects."""
    return inspect.isroutine(value) and not isinstance(value, functools.partial)


def namespace_of(fn: Any) -> dict[str, Any]:
    """Return the names visible in a function: its module's globals and its closure."""
    names = dict(getattr(fn, "__globals__", {}))
    code = getattr(fn, "__code__", None)
    cells = getattr(fn, "__closure__", None)
    if not code or not cells:
        return names
    for name, cell in zip(code.co_freevars, cells, strict=False):
        try:
            names[name] = cell.cell_contents
        except ValueError:  # the closure cell is still empty
            continue
    return names


def evaluate_deferred(owner: Any, only: str | None = None) -> dict[str, Any]:
    """Return the annotations of a function or class, importing the types that they lack.

    An annotation that cannot be evaluated is returned as text, as with the future import. A class
    keeps its evaluated annotations, because pydantic, msgspec and Ray read them too.

    Args:
        owner: The function or class. The annotations of base classes are not included.
        only: The name of the only annotation that is needed, so that no other causes an import.
    """
    found = read_annotations(owner)
    source = read_deferred_source(owner)
    is_complete = bool(source)
    for name, text in source.items():
        if only in (None, name) and _has_reference(found[name]):
            found[name], flaw = _resolve_deferred(found[name], text, owner)
            if flaw:
                found[name] = text
                is_complete = False
    if is_complete and isinstance(owner, type):
        replace_annotations(owner, found)
        for name, field in vars(owner).get("__dataclass_fields__", {}).items():
            field.type = found.get(name, field.type)
    return found


def _resolve_deferred(partial: Any, text: str, owner: Any) -> tuple[Any, str]:
    """Resolve a partly evaluated annotation. Return its type and an error or ""."""
    names = _names_around(owner)
    found, flaw = _resolve_annotation(partial, names, owner)
    # The partial value keeps local classes and lambdas. But `typing` resolves nothing within
    # `Literal` or metadata, which would silently lose a constraint.
    if flaw or _has_reference(found):
        return _resolve_annotation(text, names, owner)
    return found, ""


def _has_reference(annotation: Any) -> bool:
    """Return whether an annotation contains a `ForwardRef`, even as the argument of a validator."""
    return "ForwardRef(" in repr(annotation)


def _names_around(owner: Any) -> dict[str, Any]:
    """Return the names that the annotations of a function, class or alias can use."""
    module = sys.modules.get(getattr(owner, "__module__", None) or "")
    return {
        **(vars(module) if module is not None else {}),
        **namespace_of(inspect.unwrap(owner) if is_routine(owner) else owner),
        **{parameter.__name__: parameter for parameter in getattr(owner, "__type_params__", ())},
    }


def return_type(fn: Any) -> tuple[Any, str]:
    """Return a function's declared return type, and an error message or "".

    The type is Any if the annotation is missing or cannot be resolved.
    """
    raw = evaluate_deferred(fn, only="return").get("return", Any)
    found, flaw = _resolve_annotation(raw, namespace_of(fn), fn)
    origin = typing.get_origin(found)
    # An awaitable result is awaited, so use the type that it produces.
    if isinstance(origin, type) and issubclass(origin, abc.Awaitable):
        found = (Any, *typing.get_args(found))[-1]
    return found, flaw


def parameter_types(fn: Any) -> dict[str, Any]:
    """Return the types of a function's annotated parameters. An unresolvable type becomes Any."""
    names = _names_around(fn)
    found = {
        name: _resolve_annotation(raw, names, fn)[0]
        for name, raw in evaluate_deferred(fn).items()
        if name != "return"
    }
    complete_classes(*found.values())
    return found


def complete_classes(*annotations: Any) -> None:
    """Import the field types that the classes within types lack, before a library reads them."""
    for annotation in annotations:
        with contextlib.suppress(InvalidConfig):  # The library may not need that alias.
            classes_within(annotation, {})


def field_types(kind: Any, namespace: Mapping[str, Any]) -> tuple[dict[str, Any], list[str]]:
    """Return a class's field types by name, and a message for each unresolvable one.

    An unresolvable type becomes Any. `namespace` supplies additional names.
    """
    if hasattr(kind, "__pydantic_fields__"):
        return _model_field_types(kind)
    family = family_of(kind)
    found: dict[str, tuple[Any, str]] = {}
    for base in reversed(kind.__mro__):
        raw = evaluate_deferred(base)
        if raw:
            module = sys.modules.get(base.__module__)
            names = {
                **namespace,
                **(vars(module) if module is not None else {}),
                base.__name__: base,
            }
            found |= {
                name: _resolve_annotation(annotation, names, base)
                for name, annotation in raw.items()
            }
    fields = {
        name: annotation
        for name, annotation in found.items()
        if family is None or name in family.names(kind)
    }
    return {name: annotation for name, (annotation, _) in fields.items()}, [
        f"{name}: {flaw}" for name, (_, flaw) in fields.items() if flaw
    ]


def _model_field_types(kind: Any) -> tuple[dict[str, Any], list[str]]:
    """Return the result of `field_types` for a class of pydantic."""
    flaws = [] if kind.__pydantic_complete__ else _complete_model(kind)
    fields = kind.__pydantic_fields__
    flaws += [
        f"{name}: pydantic ignores a constraint that is imported under TYPE_CHECKING"
        for name, field in fields.items()
        if any(isinstance(item, typing.ForwardRef) for item in field.metadata)
    ]
    return {name: field.annotation for name, field in fields.items()}, flaws


def _complete_model(kind: Any) -> list[str]:
    """Rebuild a class of pydantic with the types that its fields lack. Return any errors.

    pydantic itself finds the classes that a module defines later, when the class is first used.
    """
    imported: dict[str, Any] = {}
    flaws = []
    for base in reversed(kind.__mro__):
        source = read_deferred_source(base) or read_annotations(base)
        for field in source.keys() & kind.__pydantic_fields__.keys():
            imports = _imported_for_checkers(base.__module__)
            used = imports.keys() & re.findall(r"\w+", str(source[field]))
            for name in used - _names_around(base).keys():
                imported[name], flaw = _resolve_annotation(name, {}, base)
                flaws += [f"{field}: {flaw}"] if flaw else []
    if imported and not flaws:
        # The fields are completed even if a class within them is still incomplete.
        rebuild_model(kind, imported)
    return sorted(flaws)


def rebuild_model(kind: Any, names: Mapping[str, Any]) -> None:
    """Let pydantic try again to complete one of its models or dataclasses, with further names."""
    if hasattr(kind, "model_rebuild"):
        kind.model_rebuild(raise_errors=False, _types_namespace=names)
    else:
        rebuild = sys.modules["pydantic.dataclasses"].rebuild_dataclass
        rebuild(kind, raise_errors=False, _types_namespace=names)


def _resolve_annotation(raw: Any, namespace: dict[str, Any], owner: Any) -> tuple[Any, str]:
    """Resolve an annotation with forward references. Return its type and an error or ""."""
    names = namespace
    while True:
        try:
            return evaluate_annotation(raw, names), ""
        except NameError as error:
            missing = error.name or ""
            found = None if missing in names else _find_import(owner, missing)
            flaw = f"the annotation {raw!r} refers to the undefined name {missing!r}"
        except Exception as error:  # noqa: BLE001 - evaluating an annotation runs user code
            return (
                _UNKNOWN,
                f"the annotation {raw!r} cannot be resolved ({type(error).__name__}: {error})",
            )
        if found is None:
            return _UNKNOWN, flaw
        try:
            names = {**names, missing: found()}
        except Exception as error:  # noqa: BLE001 - so does importing a module
            return _UNKNOWN, f"{flaw} ({error})"


def _find_import(owner: Any, name: str) -> Callable[[], Any] | None:
    """Return a function that imports a name which the module of `owner` hides from the runtime."""
    found = _imported_for_checkers(getattr(owner, "__module__", None)).get(name)
    if is_typed_dict(owner):  # It has copied the annotations of its bases.
        for base in getattr(owner, "__orig_bases__", ()):
            found = found or _find_import(typing.get_origin(base) or base, name)
    return found


@functools.lru_cache(maxsize=256)
def _imported_for_checkers(module: str | None) -> dict[str, Callable[[], Any]]:
    """Map each name that a module imports under ``TYPE_CHECKING`` to a function that imports it."""
    source = sys.modules.get(module or "")
    try:
        tree = ast.parse(inspect.getsource(source)) if source is not None else ast.Module([], [])
    except OSError, TypeError, SyntaxError:  # the module's source is unavailable
        return {}
    package = getattr(source, "__package__", None)
    found: dict[str, Callable[[], Any]] = {}
    for block in ast.walk(tree):
        if not isinstance(block, ast.If) or "TYPE_CHECKING" not in ast.unparse(block.test):
            continue
        for line in block.body:
            if isinstance(line, ast.ImportFrom):
                where = "." * line.level + (line.module or "")
                found |= {
                    name.asname or name.name: functools.partial(
                        _import_from, where, package, name.name
                    )
                    for name in line.names
                }
            elif isinstance(line, ast.Import):
                found |= {
                    name.asname or name.name.partition(".")[0]: functools.partial(
                        _import, name.name, name.asname
                    )
                    for name in line.names
                }
    return found


def _import_from(module: str, package: str | None, name: str) -> Any:
    found = importlib.import_module(module, package)
    return (
        getattr(found, name)
        if hasattr(found, name)
        else importlib.import_module(f"{found.__name__}.{name}")
    )


def _import(module: str, known_as: str | None) -> Any:
    found = importlib.import_module(module)
    return found if known_as else sys.modules[module.partition(".")[0]]


def parts_of(annotation: Any, outer: tuple[Any, ...] = ()) -> Iterator[Any]:
    """Yield a type and, recursively, all of its type arguments."""
    annotation = bare(annotation)
    if any(annotation is other for other in outer):
        raise InvalidConfig(
            f"A type alias must not contain itself, got {annotation}. Use a recursive class, such "
            "as a dataclass, or Any."
        )
    origin = typing.get_origin(annotation)
    if origin not in UNIONS:
        yield origin or annotation
    if origin is not typing.Literal:
        for inside in typing.get_args(annotation):
            if not isinstance(inside, list):
                yield from parts_of(inside, (*outer, annotation))


def bare(annotation: Any) -> Any:
    """Unwrap `Annotated`, `NewType`, type aliases and qualifiers such as `Required`."""
    return unwrap_annotation(annotation)[0]


def unwrap_annotation(annotation: Any) -> tuple[Any, list[Any]]:
    """Return the result of `bare`, and the metadata of each `Annotated`, the innermost first."""
    metadata: list[Any] = []
    while True:
        origin = typing.get_origin(annotation)
        if origin in _TRANSPARENT or getattr(origin, "_name", "") == "ReadOnly":
            annotation, *items = typing.get_args(annotation)
            metadata[:0] = _flatten_metadata(items)
        elif hasattr(annotation, "__supertype__"):  # NewType
            annotation = annotation.__supertype__
        elif type(annotation).__name__ == "TypeAliasType":
            annotation = alias_value(annotation)
        else:
            return annotation, metadata


def alias_value(alias: Any) -> Any:
    """Return the value of a `type` statement, importing the types that it lacks.

    Raises:
        InvalidConfig: The value cannot be resolved.
    """
    try:
        return alias.__value__
    except NameError:
        return _resolve_alias(alias)


@functools.lru_cache(maxsize=256)  # Callers detect a recursive alias by the identity of its value.
def _resolve_alias(alias: Any) -> Any:
    found, flaw = _resolve_deferred(*read_alias(alias), alias)
    if flaw:
        raise InvalidConfig(
            f"The type {alias.__name__} must be defined at run time, but {flaw}. Import that name "
            "outside `if TYPE_CHECKING:`."
        )
    return found


def _flatten_metadata(metadata: abc.Iterable[Any]) -> Iterator[Any]:
    for item in metadata:
        if is_field_info(item):
            yield from _flatten_metadata(item.metadata)
        elif getattr(item, "__is_annotated_types_grouped_metadata__", False):
            yield from _flatten_metadata(item)
        else:
            yield item


def is_field_info(item: Any) -> bool:
    """Return whether an item is the result of `pydantic.Field`."""
    return isinstance(item, getattr(sys.modules.get("pydantic.fields"), "FieldInfo", ()))


def has_pydantic_rules(kind: Any, hints: Mapping[str, Any]) -> bool:
    """Return whether pydantic must validate a standard dataclass or `TypedDict` as a whole.

    Such a class has decorated validators, a configuration, a `Field` as a default, or a validator
    that reads other fields.
    """
    fields = getattr(kind, "__dataclass_fields__", {})
    if hasattr(kind, "__pydantic_validator__") or not (fields or is_typed_dict(kind)):
        return False
    members = [type(item).__name__ for base in kind.__mro__ for item in vars(base).values()]
    decorators = getattr(kind, "__pydantic_decorators__", None)
    functions = [
        getattr(item, "func", None) for one in hints.values() for item in unwrap_annotation(one)[1]
    ]
    return bool(
        hasattr(kind, "__pydantic_config__")
        or "PydanticDescriptorProxy" in members
        or (decorators and (decorators.field_validators or decorators.model_validators))
        or any(is_field_info(field.default) for field in fields.values())
        or any(
            "info" in read_signature(one).parameters
            for one in filter(inspect.isfunction, functions)
        )
    )


def is_typed_dict(kind: Any) -> bool:
    """Return whether a class is a `TypedDict` from `typing` or `typing_extensions`."""
    return isinstance(kind, type) and issubclass(kind, dict) and hasattr(kind, "__required_keys__")


def required_keys(kind: Any, types_of: Mapping[str, Any]) -> frozenset[str]:
    """Return the required keys of a `TypedDict`.

    With string annotations, ``__required_keys__`` wrongly includes ``NotRequired`` keys.
    """
    qualifiers = {name: _qualifier(annotation) for name, annotation in types_of.items()}
    required = {
        name for name in kind.__required_keys__ if qualifiers.get(name) is not typing.NotRequired
    }
    return frozenset(
        required | {name for name, qualifier in qualifiers.items() if qualifier is typing.Required}
    )


def _qualifier(annotation: Any) -> Any:
    """Return the annotation's outermost qualifier, such as `Required`, ignoring `Annotated`."""
    while (origin := typing.get_origin(annotation)) is typing.Annotated:
        annotation = typing.get_args(annotation)[0]
    return origin


def classes_within(
    annotation: Any, namespace: Mapping[str, Any]
) -> tuple[dict[type, dict[str, Any]], list[str]]:
    """Return the field types of all data classes reachable from a type, and any errors."""
    found: dict[type, dict[str, Any]] = {}
    flaws: list[str] = []
    left = [annotation]
    while left:
        for part in parts_of(left.pop(0)):
            if (
                isinstance(part, type)
                and part not in found
                and (is_data_class(part) or is_typed_dict(part))
            ):
                found[part], unresolved = field_types(part, namespace)
                flaws += [f"{part.__qualname__}.{name}" for name in unresolved]
                left += found[part].values()
    return found, flaws


def with_types(owner: Any) -> dict[str, Any]:
    """Return a class's or function's annotations, resolving strings where possible."""
    names = _names_around(owner)
    found = {}
    for name, raw in evaluate_deferred(owner).items():
        read, flaw = (
            _resolve_annotation(raw, names, owner)
            if isinstance(raw, (str, typing.ForwardRef))
            else (raw, "")
        )
        found[name] = raw if flaw else read
    return found
