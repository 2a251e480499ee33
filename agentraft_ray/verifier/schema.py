"""Form: an output has the shape that a JSON Schema, a pydantic model or a Python type describes.
Nothing is coerced.
"""

from __future__ import annotations

import hashlib
import json
import re
import sys
import typing
from collections.abc import Callable, Iterator, Mapping
from decimal import Decimal
from functools import partial
from typing import Any, NamedTuple

import msgspec

from agentraft_ray._values.annotations import classes_within, field_types, is_typed_dict, parts_of
from agentraft_ray._values.fitting import Fitting, is_multiple
from agentraft_ray._values.instances import IS_MISSING, Misfit, is_data_class
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.extras import importing_extra, install_command
from agentraft_ray.pipeline import Criticality
from agentraft_ray.taxonomy import MAX_EVIDENCE, ErrorType, VerificationResult
from agentraft_ray.verifier._content import data_of, leaves, plain
from agentraft_ray.verifier._quoting import escaped, evidence_line, quoted, quoted_leaves
from agentraft_ray.verifier.base import Verifier, VerifyInput, is_empty, nonblocking, settable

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
# Jsonschema needs others for these.
_PACKAGED_FORMATS = frozenset(("date-time", "hostname", "time", "uri", "uri-reference"))

_DURATION = re.compile(
    r"P(?:\d+W|(?=[T\d])(?:\d+Y)?(?:\d+M)?(?:\d+D)?(?:T(?=\d)(?:\d+H)?(?:\d+M)?(?:\d+S)?)?)",
    re.ASCII,
)


class _Flaw(NamedTuple):
    place: str
    what: str
    missing: bool
    value: str = ""  # quoted

    def __str__(self) -> str:
        said = f"{escaped(self.place)}: {self.what}" if self.place else self.what
        return evidence_line(said, self.value) if self.value else said


class SchemaVerifier(Verifier):
    """Rejects an output that does not have the form: FORMAT, or INCOMPLETE where all that is wrong
    is that required parts lack.

    `schema` is a JSON Schema (a dict, also in the wrapping that providers of models take; needs the
    `schema` extra), a pydantic model, or any other type of data (dataclass, TypedDict, Struct,
    ``list[int]``). Types are taken strictly: ``"15"`` is no number, 15.0 is an integer. A text
    output that the form allows is right as it is; if the form allows more than texts, any other is
    read as JSON, whole and without repair, except for a code fence around it and line breaks in its
    texts. The verdict names place and value: ``minutes: expected int, got str: "15"``. Empty lists
    and objects pass where the form allows them. The formats of a JSON Schema are checked, as its
    newest draft has them: a ``date-time`` has an offset.

    Raises InvalidConfig for a schema that is none, or when a package that it takes to check it is
    not installed.
    """

    def __init__(self, schema: Any, *, name: str = "schema") -> None:
        schema = self._schema = _unwrapped(schema)
        self._name = name
        self._flaws = _checker(schema)
        if isinstance(schema, Mapping) or hasattr(schema, "model_json_schema"):
            form = schema if isinstance(schema, Mapping) else schema.model_json_schema()
            shape = json.dumps(form, sort_keys=True, default=repr)
        else:
            form, shape = _form_of(schema), _shape_of(schema)
        self._kinds = _kinds_of(form, form.get("$defs", {}))
        self._identity = f"{name}({hashlib.sha256(shape.encode()).hexdigest()[:16]})"

    def __reduce__(self) -> tuple[Any, ...]:
        """Another process creates it again: a checker of forms cannot be pickled."""
        return partial(SchemaVerifier, name=self._name), (self._schema,)

    @settable
    def name(self) -> str:
        return self._name

    @property
    def identity(self) -> str:
        return self._identity

    def uses_model(self, criticality: Criticality) -> bool:
        return False

    def allows_empty(self, output: Any) -> bool:
        """Whether this empty output has the form, as one without items has that of a list."""
        return isinstance(output, (dict, list, tuple)) and not self._flaws_of(output)

    @nonblocking
    async def verify(self, request: VerifyInput) -> VerificationResult:
        output = request.output
        if is_empty(output) and not isinstance(output, (dict, list, tuple)):
            return self._reject([_Flaw("", "the output is empty", True)])
        try:
            flaws = self._flaws_of(output)
        except RecursionError:
            flaws = [_Flaw("", "the output is nested too deeply", False)]
        if flaws:
            return self._reject(flaws)
        return VerificationResult.ok(reasoning="it has the required form", verifier=self.name)

    def _flaws_of(self, output: Any) -> list[_Flaw]:
        as_text: list[_Flaw] = []
        if (
            isinstance(output, str)
            and not output.isascii()
            and output.encode(errors="replace").decode() != output
        ):
            return [_Flaw("", "the text holds a lone surrogate, which is none", False)]
        if isinstance(output, str) and "string" in self._kinds:
            as_text = self._flaws(output)
            if not as_text or self._kinds <= {"string", "null"}:
                return as_text
        elif not isinstance(self._schema, Mapping) and not self._flaws(output):
            # An instance as it is: what its class has made of its arguments need not be what it
            # takes for arguments.
            return []
        try:
            data = (
                data_of(output)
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
        said = [str(flaw) for flaw in flaws[:MAX_EVIDENCE]]
        more = f" (and {len(flaws) - len(said)} more)" if len(flaws) > len(said) else ""
        return VerificationResult.fail(
            error_type,
            hint=f"The output does not have the required form. {'; '.join(said)}{more}.",
            reasoning="; ".join(said) + more,
            verifier=self.name,
            evidence=tuple(said),
            is_fact=True,
        )


def _unwrapped(schema: Any) -> Any:
    """The schema in what is handed to a provider:
    ``{"name": ..., "strict": True, "schema": {...}}``, a tool with its parameters.
    """
    while isinstance(schema, Mapping) and _STRUCTURE_KEYS.isdisjoint(schema):
        inner = next(
            (schema[name] for name in _WRAPPERS if isinstance(schema.get(name), Mapping)), None
        )
        if inner is None:
            break
        schema = inner
    return schema


def _with_integers(data: Any) -> Any:
    """JSON data in which whole numbers are integers, as JSON Schema has it: 15.0 is 15."""
    return json.loads(
        json.dumps(data),
        parse_float=lambda digits: (
            int(float(digits)) if float(digits).is_integer() else float(digits)
        ),
    )


def _with_numbers(output: Any) -> Any:
    """An output as JSON data where a `Decimal` is a number. It may be a text there, too: a schema
    decides.
    """
    return json.loads(
        json.dumps(
            msgspec.to_builtins(output, enc_hook=_under_aliases, builtin_types=(Decimal,)),
            default=float,
        )
    )


def _under_aliases(item: Any) -> Any:
    """The fields of a pydantic model by their JSON names; msgspec does so for its own."""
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
    """The types that this JSON Schema allows, as in its `type`: "string", "null", others. Only
    "string" if it requires nothing.
    """
    schema = definitions.get(schema.get("$ref", "").removeprefix("#/$defs/"), schema)
    if "type" in schema:
        return {schema["type"]} if isinstance(schema["type"], str) else set(schema["type"])
    if not _STRUCTURE_KEYS.isdisjoint(schema):
        return {"object"}
    values = schema.get("enum", [schema["const"]] if "const" in schema else [])
    kinds = {
        "string" if isinstance(value, str) else "null" if value is None else "number"
        for value in values
    }
    options = [
        option
        for option in schema.get("anyOf") or schema.get("oneOf") or ()
        if isinstance(option, Mapping)
    ]
    return kinds.union(*(_kinds_of(option, definitions) for option in options)) or {"string"}


def _checker(schema: Any) -> Callable[[Any], list[_Flaw]]:
    return _json_schema(dict(schema)) if isinstance(schema, Mapping) else _python_type(schema)


def _json_schema(schema: dict[str, Any]) -> Callable[[Any], list[_Flaw]]:
    with importing_extra("A JSON Schema", "schema"):
        import jsonschema  # noqa: PLC0415
        from jsonschema_specifications import REGISTRY  # type: ignore[import-untyped,unused-ignore]  # noqa: PLC0415
    kind = jsonschema.validators.validator_for(schema, default=jsonschema.Draft202012Validator)
    if schema and not any(name in kind.VALIDATORS or name in _ANNOTATIONS for name in schema):
        raise InvalidConfig(
            "this is no JSON Schema, because it requires nothing: it has "
            f"{', '.join(map(str, schema))}; write properties, say"
        )
    try:
        kind.check_schema(schema)
    except jsonschema.SchemaError as problem:
        raise InvalidConfig(f"this is no JSON Schema: {problem.message}") from None
    formats = jsonschema.FormatChecker(())
    formats.checkers = {
        **jsonschema.Draft202012Validator.FORMAT_CHECKER.checkers,
        "duration": (_is_duration, ()),
    }
    named = {leaf for place, leaf in leaves(schema) if place.rpartition(".")[2] == "format"}
    unchecked = sorted(named & _PACKAGED_FORMATS - formats.checkers.keys())
    if unchecked:
        raise InvalidConfig(
            f"to check the format {', '.join(unchecked)} takes another package: "
            f"{install_command('schema')}"
        )
    # An explicit registry: the default one would fetch an unknown $ref over the network.
    exact = jsonschema.validators.extend(kind, {"multipleOf": _multiple_of})
    validator = exact(schema, registry=REGISTRY, format_checker=formats)

    def flaws(data: Any) -> list[_Flaw]:
        errors = sorted(
            validator.iter_errors(data),
            key=lambda error: [str(part) for part in error.absolute_path],
        )
        return [_flaw_of(error) for error in errors]

    return flaws


def _is_duration(value: object) -> bool:
    """As in RFC 3339. Here, because the package that jsonschema asks is loaded by every program
    that imports Ray, and takes long.
    """
    return not isinstance(value, str) or _DURATION.fullmatch(value) is not None


def _multiple_of(_: Any, step: Any, value: Any, __: Any) -> Iterator[Any]:
    """The library divides as processors do, to whom 0.07 is no multiple of 0.01."""
    from jsonschema import ValidationError  # noqa: PLC0415

    if (
        isinstance(value, (int, float))
        and not isinstance(value, bool)
        and not is_multiple(value, step)
    ):
        yield ValidationError(f"it is not a multiple of {step}")


def _flaw_of(error: Any) -> _Flaw:
    # The library's messages quote whole objects without a bound, so only a scalar value or a key is
    # quoted here.
    place, value = _path(error.absolute_path), error.instance
    if error.validator == "required":
        return _Flaw(place, str(error.message), True)
    if error.validator == "additionalProperties":
        known, patterns = (
            error.schema.get("properties", {}),
            error.schema.get("patternProperties", {}),
        )
        extra = (
            key
            for key in value
            if key not in known and not any(re.search(pattern, key) for pattern in patterns)
        )
        return _Flaw(place, "has keys that are not allowed", False, quoted(next(extra, "")))
    what = (
        f"must satisfy {error.validator}: {json.dumps(error.validator_value, default=repr)[:120]}"
    )
    if value is None or isinstance(value, (dict, list)):
        return _Flaw(
            place,
            f"{what}, got "
            f"{'null' if value is None else 'an object' if isinstance(value, dict) else 'an array'}",
            False,
        )
    return _Flaw(place, f"{what}, got", False, quoted(value, place=place))


def _python_type(kind: Any) -> Callable[[Any], list[_Flaw]]:
    is_type = (
        isinstance(kind, type) or kind is None or typing.get_origin(kind) is not None or kind is Any
    )
    classes, unread = classes_within(kind, {}) if is_type else ({}, ["it is no type"])
    unread += [
        f"a {part.__qualname__} is no data"
        for part in parts_of(kind)
        if is_type and isinstance(part, type) and not _is_json(part)
    ]
    if unread:
        raise InvalidConfig(
            f"{kind!r} is neither a JSON Schema, a pydantic model nor a type of data: {unread[0]}"
        )
    fitting = Fitting(lambda one: classes.get(one) or field_types(one, {})[0], only_json=True)

    def flaws(data: Any) -> list[_Flaw]:
        try:
            fitting.fit(data, kind)
        except Misfit as misfit:
            values = quoted_leaves(data, {place.lstrip(".") for place, _ in misfit.flaws})
            return [
                _Flaw(
                    place.lstrip("."), what, what == IS_MISSING, values.get(place.lstrip("."), "")
                )
                for place, what in misfit.flaws
            ]
        return []

    return flaws


def _is_json(kind: type) -> bool:
    """Whether JSON has something for a type."""
    return (
        is_data_class(kind)
        or is_typed_dict(kind)
        or kind.__module__.partition(".")[0] in sys.stdlib_module_names
    )


def _form_of(kind: Any) -> dict[str, Any]:
    try:
        return msgspec.json.schema(kind, schema_hook=lambda _: {"type": "object"})
    except TypeError:  # it has a default that is not JSON
        return {"type": ["object", "string"]}


def _shape_of(kind: Any) -> str:
    try:
        return json.dumps(msgspec.json.schema(kind), sort_keys=True)
    except TypeError:
        return repr(kind)


def _path(parts: Any) -> str:
    path = ""
    for part in parts:
        path += f"[{part}]" if isinstance(part, int) else f".{part}"
    return path.lstrip(".")
