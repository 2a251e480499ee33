"""A verifier that validates outputs against a JSON Schema, Pydantic model or Python type."""

import hashlib
import json
import re
import sys
import typing
from collections.abc import Callable, Hashable, Iterator, Mapping
from decimal import Decimal
from functools import partial
from typing import Any, NamedTuple

import msgspec

from agentraft_ray._util.extras import importing_extra, install_command
from agentraft_ray._values.annotations import classes_within, field_types, is_typed_dict, parts_of
from agentraft_ray._values.content import leaves, plain, strict_json
from agentraft_ray._values.instances import IS_MISSING, TypeMismatch, is_data_class
from agentraft_ray._values.quoting import escape_path, evidence_line, quote_value, quoted_leaves
from agentraft_ray._values.validation import TypeValidator, is_multiple
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.pipeline import Criticality
from agentraft_ray.taxonomy import MAX_EVIDENCE, ErrorType, VerificationResult
from agentraft_ray.verifier._base import Verifier, VerifyInput, is_empty, nonblocking, settable

__all__ = ["SchemaVerifier"]

_STRUCTURE_KEYS = frozenset(
    ("properties", "required", "items", "prefixItems", "additionalProperties", "$ref", "allOf")
)
_ANNOTATIONS = frozenset(
    ("$schema", "$id", "$defs", "$comment", "title", "description", "default", "examples")
)
_WRAPPERS = (
    "json_schema",
    "schema",
    "function",
    "input_schema",
    "inputSchema",
    "parameters",
    "response_schema",
    "responseSchema",
)
# The jsonschema package needs additional packages to check these formats.
_PACKAGED_FORMATS = frozenset(("date-time", "hostname", "time", "uri", "uri-reference"))

_DURATION = re.compile(
    r"P(?:\d+W|(?=[T\d])(?:\d+Y)?(?:\d+M)?(?:\d+D)?(?:T(?=\d)(?:\d+H)?(?:\d+M)?(?:\d+S)?)?)",
    re.ASCII,
)

_EXCLUDING_NULL = ("$ref", "allOf", "anyOf", "const", "enum", "oneOf")


class _Flaw(NamedTuple):
    path: str
    what: str
    missing: bool
    value: str = ""  # The offending value, already quoted.

    def __str__(self) -> str:
        described = f"{escape_path(self.path)}: {self.what}" if self.path else self.what
        return evidence_line(described, self.value) if self.value else described


class SchemaVerifier(Verifier):
    """A verifier that rejects an output that does not match a schema or type.

    A rejection is INCOMPLETE if the only problem is missing required fields, and FORMAT otherwise.
    It names the path and value, as in ``minutes: expected int, got str: "15"``.

    Values are not coerced: ``"15"`` is not a number, although 15.0 is an integer. A text output
    passes as is if the schema allows that string. Otherwise it is parsed as strict JSON, without a
    code fence, because later steps receive the same text. Empty lists and objects pass if the
    schema allows them. JSON Schema formats are checked according to draft 2020-12, so a
    ``date-time`` needs a UTC offset.

    Args:
        schema: A JSON Schema as a dict, a Pydantic model, or another data type such as a dataclass,
            TypedDict, Struct or ``list[int]``. A JSON Schema requires the extra ``schema``, and may
            be wrapped in a provider's tool or response format.
        name: The verifier's name.

    Raises:
        InvalidConfig: The schema is invalid, or a package needed to check it is not installed.
    """

    def __init__(self, schema: Any, *, name: str = "schema") -> None:
        schema = self._schema = _with_nulls(_unwrap_schema(schema))
        self._name = name
        self._flaws = (
            _json_schema(dict(schema)) if isinstance(schema, Mapping) else _python_type(schema)
        )
        if isinstance(schema, Mapping) or hasattr(schema, "model_json_schema"):
            form = schema if isinstance(schema, Mapping) else schema.model_json_schema()
            shape = json.dumps(form, sort_keys=True, default=repr)
        else:
            form = _form_of(schema)
            shape = _shape_of(schema)
        self._kinds = _kinds_of(form, form.get("$defs", {}))
        self._identity = f"{name}({hashlib.sha256(shape.encode()).hexdigest()[:16]})"

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the constructor arguments, because the validator cannot be pickled."""
        return partial(SchemaVerifier, name=self._name), (self._schema,)

    @settable
    def name(self) -> str:
        """The verifier's name in verdicts."""
        return self._name

    @property
    def identity(self) -> str:
        """A string that identifies this verifier by its name and settings."""
        return self._identity

    @property
    def schema(self) -> Any:
        """The schema or type, without a provider's wrapper."""
        return self._schema

    def uses_model(self, criticality: Criticality) -> bool:
        """Return False, because this verifier uses only fixed rules."""
        return False

    def allows_empty(self, output: Any) -> bool:
        """Return whether an empty output is a list or object that the schema allows."""
        return isinstance(output, (dict, list, tuple)) and not self._flaws_of(output)

    @nonblocking
    async def verify(self, request: VerifyInput) -> VerificationResult:
        """Validate the output against the schema."""
        rejection = self.rejection_of(
            request.output, may_be_empty=not request.is_unexpectedly_empty
        )
        if rejection is not None:
            return rejection
        return VerificationResult.ok(reasoning="the output matches the schema", verifier=self.name)

    def rejection_of(
        self, output: Any, *, may_be_empty: bool = False, is_parsed: bool = False
    ) -> VerificationResult | None:
        """Return the verdict on an output that does not match the schema, or None.

        Args:
            output: The output to validate.
            may_be_empty: Whether None and blank text pass if the schema allows them.
            is_parsed: Whether the output is parsed JSON, so that a string is not parsed again.
        """
        if is_empty(output) and not may_be_empty and not isinstance(output, (dict, list, tuple)):
            return self._reject([_Flaw("", "the output is empty", True)])
        try:
            flaws = self._flaws(output) if is_parsed else self._flaws_of(output)
        except RecursionError:
            flaws = [_Flaw("", "the output is nested too deeply", False)]
        return self._reject(flaws) if flaws else None

    def _flaws_of(self, output: Any) -> list[_Flaw]:
        as_text: list[_Flaw] = []
        if (
            isinstance(output, str)
            and not output.isascii()
            and output.encode(errors="replace").decode() != output
        ):
            return [
                _Flaw("", "the text contains a lone surrogate, which is not valid Unicode", False)
            ]
        if isinstance(output, str) and "string" in self._kinds:
            as_text = self._flaws(output)
            if not as_text or self._kinds <= {"string", "null"}:
                return as_text
        elif not isinstance(self._schema, Mapping) and not self._flaws(output):
            # Accept a valid instance as is. Its class may have converted the constructor arguments,
            # so its fields need not be valid arguments again.
            return []
        try:
            data = (
                _parse_json(output)
                if isinstance(output, str)
                else plain(msgspec.to_builtins(output, enc_hook=_under_aliases))
            )
        except (TypeError, ValueError) as problem:
            return [*as_text, _Flaw("", f"the output is not JSON: {problem}", False)]
        flaws = self._flaws(data)
        if flaws and not self._flaws(_with_integers(data)):
            return []
        is_odd = bool(flaws) and isinstance(self._schema, Mapping) and not isinstance(output, str)
        return [] if is_odd and not self._flaws(_with_numbers(output)) else flaws

    def _reject(self, flaws: list[_Flaw]) -> VerificationResult:
        error_type = (
            ErrorType.INCOMPLETE if all(flaw.missing for flaw in flaws) else ErrorType.FORMAT
        )
        described = [str(flaw) for flaw in flaws[:MAX_EVIDENCE]]
        more = f" (and {len(flaws) - len(described)} more)" if len(flaws) > len(described) else ""
        return VerificationResult.fail(
            error_type,
            hint=f"The output does not have the required form. {'; '.join(described)}{more}.",
            reasoning="; ".join(described) + more,
            verifier=self.name,
            evidence=tuple(described),
            is_fact=True,
        )


def _parse_json(text: str) -> Any:
    try:
        return strict_json(text)
    except json.JSONDecodeError as error:
        raise ValueError(f"{error}. Return only JSON, without a code fence or other text") from None


def _with_nulls(schema: Any) -> Any:
    """Convert OpenAPI's ``nullable: true``, which JSON Schema ignores, to a union with null."""
    if isinstance(schema, list):
        return list(map(_with_nulls, schema))
    if not isinstance(schema, Mapping):
        return schema
    found = {key: it if key in ("const", "enum") else _with_nulls(it) for key, it in schema.items()}
    if found.get("nullable") is not True:
        return found
    del found["nullable"]
    if isinstance(found.get("type"), str) and found.keys().isdisjoint(_EXCLUDING_NULL):
        return found | {"type": [found["type"], "null"]}
    return {"anyOf": [found, {"type": "null"}]}


def _unwrap_schema(schema: Any) -> Any:
    """Extract the JSON Schema from a provider's tool definition or response format."""
    while isinstance(schema, Mapping) and _STRUCTURE_KEYS.isdisjoint(schema):
        inner = next(
            (schema[name] for name in _WRAPPERS if isinstance(schema.get(name), Mapping)), None
        )
        if inner is None:
            break
        schema = inner
    return schema


def _with_integers(data: Any) -> Any:
    """Convert whole floats to integers, because JSON Schema treats 15.0 as 15."""
    return json.loads(
        json.dumps(data),
        parse_float=lambda digits: (
            int(float(digits)) if float(digits).is_integer() else float(digits)
        ),
    )


def _with_numbers(output: Any) -> Any:
    """Convert an output to JSON data with each `Decimal` as a number instead of a string."""
    return json.loads(
        json.dumps(
            msgspec.to_builtins(output, enc_hook=_under_aliases, builtin_types=(Decimal,)),
            default=float,
        )
    )


def _under_aliases(item: Any) -> Any:
    """Return a Pydantic model's fields by their JSON aliases, as msgspec does for structs."""
    fields = getattr(type(item), "model_fields", None)
    if fields is None:
        return plain(item)
    if type(item).__pydantic_root_model__:
        return item.root
    aliases = {
        name: field.validation_alias
        for name, field in fields.items()
        if isinstance(field.validation_alias, str)
    }
    return {aliases.get(name, name): value for name, value in vars(item).items() if name in fields}


def _kinds_of(schema: Mapping[str, Any], definitions: Mapping[str, Any]) -> set[str]:
    """Return the JSON types that a schema allows, or {"string"} if it has no constraints."""
    schema = definitions.get(schema.get("$ref", "").removeprefix("#/$defs/"), schema)
    if "type" in schema:
        return {schema["type"]} if isinstance(schema["type"], str) else set(schema["type"])
    if not _STRUCTURE_KEYS.isdisjoint(schema):
        return {"object"}
    values = schema.get("enum", [schema["const"]] if "const" in schema else [])
    kinds = {_json_type(value) for value in values}
    options = [
        option
        for option in schema.get("anyOf") or schema.get("oneOf") or ()
        if isinstance(option, Mapping)
    ]
    return kinds.union(*(_kinds_of(option, definitions) for option in options)) or {"string"}


def _json_schema(schema: dict[str, Any]) -> Callable[[Any], list[_Flaw]]:
    with importing_extra("A JSON Schema", "schema"):
        import jsonschema  # noqa: PLC0415
        from jsonschema_specifications import REGISTRY  # type: ignore[import-untyped,unused-ignore]  # noqa: PLC0415
    kind = jsonschema.validators.validator_for(schema, default=jsonschema.Draft202012Validator)
    if schema and not any(name in kind.VALIDATORS or name in _ANNOTATIONS for name in schema):
        raise InvalidConfig(
            "schema must contain a JSON Schema keyword such as 'type' or 'properties', got only "
            f"the keys {', '.join(map(str, schema))}."
        )
    try:
        kind.check_schema(schema)
    except jsonschema.SchemaError as problem:
        raise InvalidConfig(f"schema is not a valid JSON Schema: {problem.message}") from None
    formats = jsonschema.FormatChecker(())
    formats.checkers = {
        **jsonschema.Draft202012Validator.FORMAT_CHECKER.checkers,
        "duration": (_is_duration, ()),
    }
    named = {leaf for path, leaf in leaves(schema) if path.rpartition(".")[2] == "format"}
    unchecked = sorted(named & _PACKAGED_FORMATS - formats.checkers.keys())
    if unchecked:
        raise InvalidConfig(
            f"Checking the format {', '.join(unchecked)} requires an additional package. Run: "
            f"{install_command('schema')}"
        )
    # Use an explicit registry, because the default one would fetch an unknown $ref over the
    # network.
    keywords = {"multipleOf": _multiple_of, "uniqueItems": _unique_items}
    exact = jsonschema.validators.extend(kind, keywords)
    # At a reference to the root, `$schema` would select the library's own keywords again.
    root = {name: value for name, value in schema.items() if name != "$schema"}
    validator = exact(root, registry=REGISTRY, format_checker=formats)

    def flaws(data: Any) -> list[_Flaw]:
        errors = sorted(
            validator.iter_errors(data),
            key=lambda error: [str(part) for part in error.absolute_path],
        )
        return [_flaw_of(error) for error in errors]

    return flaws


def _is_duration(value: object) -> bool:
    """Return whether a value satisfies the RFC 3339 duration format.

    This replaces jsonschema's optional dependency, which is slow to import and would be loaded by
    every program that imports Ray.
    """
    return not isinstance(value, str) or _DURATION.fullmatch(value) is not None


def _multiple_of(_: Any, step: Any, value: Any, __: Any) -> Iterator[Any]:
    """Check ``multipleOf`` exactly. In floating point, 0.07 is not a multiple of 0.01."""
    from jsonschema import ValidationError  # noqa: PLC0415

    if (
        isinstance(value, (int, float))
        and not isinstance(value, bool)
        and not is_multiple(value, step)
    ):
        yield ValidationError(f"the value is not a multiple of {step}")


def _unique_items(_: Any, is_required: Any, value: Any, __: Any) -> Iterator[Any]:
    """Check ``uniqueItems`` by hash. jsonschema compares each pair of objects."""
    from jsonschema import ValidationError  # noqa: PLC0415

    if is_required and isinstance(value, list) and len(set(map(_json_key, value))) < len(value):
        yield ValidationError("the array has equal items")


def _json_key(value: Any) -> Hashable:
    """Return a key that equal JSON values share: 1 equals 1.0, but not true."""
    if isinstance(value, dict):
        return frozenset((name, _json_key(item)) for name, item in value.items())
    if isinstance(value, list | tuple):
        return tuple(map(_json_key, value))
    return (bool, value) if isinstance(value, bool) else value


def _flaw_of(error: Any) -> _Flaw:
    # The library's messages quote whole objects without a bound, so only a scalar value or a key is
    # quoted here.
    path = _path(error.absolute_path)
    value = error.instance
    if error.validator == "required":
        return _Flaw(path, str(error.message), True)
    if error.validator == "additionalProperties":
        known = error.schema.get("properties", {})
        patterns = error.schema.get("patternProperties", {})
        extra = (
            key
            for key in value
            if key not in known and not any(re.search(pattern, key) for pattern in patterns)
        )
        return _Flaw(path, "has keys that are not allowed", False, quote_value(next(extra, "")))
    problem = (
        f"must satisfy {error.validator}: {json.dumps(error.validator_value, default=repr)[:120]}"
    )
    if value is None or isinstance(value, (dict, list)):
        if value is None:
            actual = "null"
        elif isinstance(value, dict):
            actual = "an object"
        else:
            actual = "an array"
        return _Flaw(path, f"{problem}, got {actual}", False)
    return _Flaw(path, f"{problem}, got", False, quote_value(value, path=path))


def _python_type(kind: Any) -> Callable[[Any], list[_Flaw]]:
    is_type = (
        isinstance(kind, type) or kind is None or typing.get_origin(kind) is not None or kind is Any
    )
    classes, unread = classes_within(kind, {}) if is_type else ({}, ["it is not a type"])
    unread += [
        f"{part.__qualname__} cannot be represented as JSON"
        for part in parts_of(kind)
        if is_type and isinstance(part, type) and not _is_json(part)
    ]
    if unread:
        raise InvalidConfig(
            f"schema must be a JSON Schema, a Pydantic model or a data type, got {kind!r}: "
            f"{unread[0]}"
        )
    type_validator = TypeValidator(
        lambda cls: classes.get(cls) or field_types(cls, {})[0], only_json=True
    )

    def flaws(data: Any) -> list[_Flaw]:
        try:
            type_validator.validate(data, kind)
        except TypeMismatch as mismatch:
            values = quoted_leaves(data, {path.lstrip(".") for path, _ in mismatch.flaws})
            return [
                _Flaw(
                    path.lstrip("."),
                    problem,
                    problem == IS_MISSING,
                    values.get(path.lstrip("."), ""),
                )
                for path, problem in mismatch.flaws
            ]
        return []

    return flaws


def _is_json(kind: type) -> bool:
    """Return whether values of this type can be represented as JSON."""
    return (
        is_data_class(kind)
        or is_typed_dict(kind)
        or kind.__module__.partition(".")[0] in sys.stdlib_module_names
    )


def _form_of(kind: Any) -> dict[str, Any]:
    try:
        return msgspec.json.schema(kind, schema_hook=lambda _: {"type": "object"})
    except TypeError:  # the type has a default value that is not JSON-serializable
        return {"type": ["object", "string"]}


def _shape_of(kind: Any) -> str:
    try:
        return json.dumps(msgspec.json.schema(kind), sort_keys=True)
    except TypeError:
        return repr(kind)


def _path(parts: Any) -> str:
    joined = ""
    for part in parts:
        joined += f"[{part}]" if isinstance(part, int) else f".{part}"
    return joined.lstrip(".")


def _json_type(constant: object) -> str:
    if isinstance(constant, str):
        return "string"
    return "null" if constant is None else "number"
