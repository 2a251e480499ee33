"""Runs the checks that a type declares for pydantic, such as validators and `AwareDatetime`.

A validator may both check and convert. Data passes through it once. A value that already has its
type is checked with a copy of pydantic's core schema, in which a parser has no effect.

Importing pydantic is slow, so import this module only for a type that uses pydantic.
"""

import contextlib
import copy
import functools
from collections.abc import Callable, Sequence
from typing import Annotated, Any

from pydantic import AfterValidator, ConfigDict, TypeAdapter
from pydantic_core import SchemaValidator, ValidationError, core_schema

from agentraft_ray._values.comparison import is_same_value
from agentraft_ray._values.instances import FailedCheck, TypeMismatch, builder_of, pydantic_flaw

_Converter = Callable[[Any], Any]
_CLASSES = ("model", "dataclass")
_NOT_SCHEMAS = ("default", "metadata", "serialization", "expected", "members")


def converter(
    kind: Any, metadata: Sequence[Any] = (), inner: _Converter | None = None, *, parses: bool = True
) -> _Converter:
    """Return a function that validates a value of ``Annotated[kind, *metadata]``.

    `inner` validates `kind` in pydantic's place, unless the metadata needs pydantic's own schema.

    Raises:
        TypeError: pydantic does not support the annotation.
    """
    schema = None
    if inner is not None:
        with contextlib.suppress(TypeError):
            schema = _schema(Annotated[Any, AfterValidator(inner), *metadata])
    schema = schema or _schema(Annotated[kind, *metadata] if metadata else kind)
    return functools.partial(_validate, SchemaValidator(schema if parses else _checking(schema)))


def construct(kind: Any, fields: dict[str, Any], valid: Sequence[str] = ()) -> Any:
    """Check typed fields, and return a model or dataclass with them, or raise TypeMismatch.

    The fields in `valid` are checked only if their validators can read other fields.
    """
    declared = getattr(kind, "__dataclass_fields__", {})
    given = {n: item for n, item in fields.items() if n not in declared or declared[n].init}
    return _constructor(kind, frozenset(given.keys() & valid))(given)


@functools.lru_cache(maxsize=256)
def _constructor(kind: Any, valid: frozenset[str]) -> _Converter:
    schema = _schema(kind)
    definitions = schema.get("definitions", [])
    node = schema["schema"] if definitions else schema
    node = next((one for one in definitions if one["ref"] == node.get("schema_ref")), node)
    rules = []
    while node["type"] not in _CLASSES:
        rules.append({key: item for key, item in node.items() if key != "ref"})
        node = node["schema"]
    if node.get("custom_init"):
        return lambda fields: kind.model_validate(fields, by_name=True)
    is_root = node.get("root_model")

    def build(result: Any) -> Any:
        fields, extra, *given = ({"root": result}, None) if is_root else result
        rest: list[Any] = [[], given[0], extra is not None, None] if given else []
        unset = [name for name in node.get("fields", ()) if name not in fields]
        instance = builder_of(kind)(
            fields | extra if given and extra else fields, [unset] if unset else rest
        )
        if node.get("post_init") and node["type"] == "model":
            instance.model_post_init(None)
        elif node.get("post_init"):
            instance.__post_init__(*extra or ())
        return instance

    inner = _checking(_without(node["schema"], valid))
    whole: Any = core_schema.no_info_after_validator_function(build, inner)
    for rule in reversed(rules):
        whole = rule | {"schema": whole}
    whole = core_schema.definitions_schema(whole, _checking(definitions))
    validator = SchemaValidator(whole, node.get("config"))
    return lambda fields: _validate(validator, fields["root"] if is_root else fields)


def _schema(annotation: Any) -> Any:
    # A class has its own configuration, and rejects another.
    for config in (ConfigDict(arbitrary_types_allowed=True), None):
        try:
            adapter = TypeAdapter(annotation, config=config)
            adapter.rebuild()
            return adapter.core_schema
        except (TypeError, RuntimeError, NameError) as error:
            problem = error
    raise TypeError(f"pydantic cannot check {annotation!r:.200}: {problem}")


def _validate(validator: SchemaValidator, value: Any) -> Any:
    try:
        return validator.validate_python(value, by_name=True)
    except ValidationError as error:
        raise FailedCheck(*map(pydantic_flaw, error.errors())) from None
    except Exception as error:  # noqa: BLE001 - a user's validator may raise anything
        raise TypeMismatch.of_error(error) from None


def _without(schema: Any, names: frozenset[str]) -> Any:
    """Return the schema of a class's fields, in which these fields accept any value."""

    def field(name: str, node: Any) -> Any:
        is_skipped = name in names and not _reads_other_fields(node)
        return node | {"schema": core_schema.any_schema()} if is_skipped else node

    match schema["type"]:
        case "function-before":
            return schema | {"schema": _without(schema["schema"], names)}
        case "model-fields":
            return schema | {"fields": {n: field(n, one) for n, one in schema["fields"].items()}}
        case "dataclass-args":
            return schema | {"fields": [field(one["name"], one) for one in schema["fields"]]}
    return schema


def _reads_other_fields(node: Any) -> bool:
    if isinstance(node, dict):
        is_possible = node.get("type") in ("with-info", "definition-ref")
        return is_possible or _reads_other_fields(list(node.values()))
    return isinstance(node, list | tuple) and any(map(_reads_other_fields, node))


def _checking(node: Any) -> Any:
    """Return a copy of a core schema for typed values, which uses no aliases and no parsers."""
    if type(node) in (list, tuple):
        return type(node)(map(_checking, node))
    if not isinstance(node, dict) or node.get("type") in _CLASSES:
        return node
    if not isinstance(kind := node.get("type"), str):
        return {name: _checking(item) for name, item in node.items()}
    if kind == "json":
        return _checking(node.get("schema") or core_schema.any_schema())
    node = {key: item if key in _NOT_SCHEMAS else _checking(item) for key, item in node.items()}
    node.pop("validation_alias", None)
    if kind.startswith("function-"):
        function = node["function"]["function"]
        module = getattr(getattr(function, "func", function), "__module__", None) or ""
        if not module.startswith(("pydantic.", "agentraft_ray._values.")):
            mode = kind.removeprefix("function-")
            node["function"]["function"] = functools.partial(_check, function, mode)
    return node


def _check(validator: Callable[..., Any], mode: str, value: Any, *args: Any) -> Any:
    """Call a user's validator on a typed value. Keep a normalization, but no other conversion.

    A normalization, such as `str.upper`, leaves its own result unchanged. A parser, such as one
    that scales an amount or reads the day first, does not.
    """
    if mode == "wrap":
        value = args[0](value)
    try:
        new = validator(copy.deepcopy(value), *args)
    except (TypeError, AttributeError, KeyError) as error:
        expects_raw_data = isinstance(value, dict if isinstance(error, KeyError) else object)
        if mode == "after" or isinstance(value, str) or not expects_raw_data:
            raise
        return value
    if type(new) is not type(value):
        return value if mode == "before" else new
    if (mode == "after" or isinstance(value, str)) and not is_same_value(new, value):
        with contextlib.suppress(Exception):
            if is_same_value(validator(copy.deepcopy(new), *args), new):
                return new
    return value
