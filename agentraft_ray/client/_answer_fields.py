"""The conversion of a person's entries to the answer that a question's step reads."""

import contextlib
import json
from collections.abc import Mapping
from typing import Any

import msgspec

from agentraft_ray._core.protocol.data.calls import Question
from agentraft_ray._values.cells import STANDARD, AmbiguousCell, Cell, InvalidCell, read_cell
from agentraft_ray._values.comparison import equality_digest
from agentraft_ray._values.disputes import Draft
from agentraft_ray._values.exact_json import exact_json
from agentraft_ray._values.instances import json_value
from agentraft_ray._values.json_schema import Schema, resolve_reference
from agentraft_ray._values.shapes import Shape, shape_of_schema

_MAX_DEPTH = 5  # It also ends recursive types.
_FORMATS = {"date": "date", "date-time": "datetime", "time": "time", "decimal": "decimal"}

# Only the reviewer can know whether a function without a return type has returned "4711" or 4711.
_TEXT, _DATA, _NOTHING = "text", "number or JSON", "nothing"
_UNTYPED_RESULT = {
    "type": "object",
    "properties": {
        "result": {"type": "string", "minLength": 0},
        "kind_of_result": {"enum": [_TEXT, _DATA, _NOTHING]},
    },
    "required": ["result", "kind_of_result"],
}


class AnswerFields:
    """The fields of the answer to a question.

    Attributes:
        schema: The JSON Schema of the fields, with the type names of `Shape` and no references.
            A mapping or tuple has no inputs, and has the `jsonType` in which it is typed.
        draft: The empty answer.
    """

    def __init__(self, question: Question) -> None:
        self._is_typed = bool(question.form)
        self._is_untyped_result = question.cause == "unknown_effect" and not (
            question.form or question.options
        )
        declared = json.loads(question.form) if question.form else {"type": "string"}
        self.schema = _UNTYPED_RESULT if self._is_untyped_result else _simplify(declared, declared)
        if self.schema.get("type") == ["string", "null"] and "enum" not in self.schema:
            self.schema = self.schema | {"type": "string"}  # The step would read "null" as text.
        shape = shape_of_schema(self.schema)
        blank: Any = None if shape.empty else shape.blank()
        if self._is_untyped_result:
            blank["kind_of_result"] = _TEXT
        self.draft = Draft(blank, (), shape)

    def text_of_cell(self, cell: Cell) -> str:
        """Return the answer for a whole value that a person has typed, or raise InvalidCell."""
        shape = self.draft.shape
        # The step validates JSON itself, and names a wrong part in its next question.
        is_json = shape.kind in ("record", "list") or str(cell.content).strip() == "null"
        if not self._is_typed or is_json:
            return str(self.text_of_given(str(read_cell(cell.content, Shape("string")))))
        return self.text_of(read_cell(cell.content, shape, cell.notation, "the answer"))

    def text_of_given(self, value: Any) -> Any:
        """Return the answer for a program's value. An untyped result of digits keeps its type."""
        if self._is_untyped_result and type(value) is int:
            return str(value)
        if self._is_untyped_result and isinstance(value, str) and value.strip().isdecimal():
            return _untyped_result(value, _TEXT)
        return value

    def text_of(self, value: Any) -> str:
        """Return the answer for the `draft` with a person's entries, or raise InvalidCell."""
        if self._is_untyped_result:
            return _untyped_result(value["result"], value["kind_of_result"])
        if not isinstance(value, str):
            value = json_value(_with_json_parts(value, self.draft.shape))
        return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)

    def digest(self, answer: str) -> bytes:
        """Return a digest that is equal for two spellings of one value, such as 12.5 and 12.50."""
        value: Any = answer.strip()
        if self._is_typed:
            with contextlib.suppress(InvalidCell):
                value = read_cell(value, self.draft.shape, STANDARD)
        return equality_digest(value)


def _simplify(schema: Any, root: Schema, depth: int = 0) -> dict[str, Any]:
    """Return a schema in which every type has inputs. Any other type becomes the unknown type."""
    if not isinstance(schema, Mapping) or depth > _MAX_DEPTH:
        return {}
    own = {key: value for key, value in schema.items() if key != "$ref"}
    if "$ref" in schema:
        target = _simplify(resolve_reference(schema["$ref"], root), root, depth + 1)
        target.pop("description", None)  # A class's docstring is for programmers.
        return target | own
    if "const" in own:
        own["enum"] = [own["const"]]
    if isinstance(own.get("type"), list):
        own["anyOf"] = [{**schema, "type": name} for name in own.pop("type")]
    if members := [_simplify(one, root, depth) for one in own.pop("anyOf", ())]:
        nulls = [one for one in members if one.get("type") == "null"]
        others = [one for one in members if one not in nulls]
        if [one.get("type") for one in others] == ["number", "decimal"]:
            others = [others[0] | others[1]]  # Only the first member has the limits.
        own = (others[0] if len(others) == 1 else {}) | own
        return _nullable(own) if nulls else own
    match own.get("type"):
        case "string":
            own["type"] = _FORMATS.get(own.pop("format", ""), "string")
        case "object" if own.get("properties"):
            parts = own["properties"].items()
            own["properties"] = {name: _simplify(part, root, depth) for name, part in parts}
        case "array" if "prefixItems" not in own:
            own["items"] = _simplify(own.get("items"), root, depth)
        case "object" | "array":
            return {"description": own.get("description", ""), "jsonType": own["type"]}
    return own


def _nullable(schema: dict[str, Any]) -> dict[str, Any]:
    if "enum" in schema:
        return schema | {"enum": [*schema["enum"], None]}
    return schema | {"type": [schema.get("type", ""), "null"]}


def _with_json_parts(value: Any, shape: Shape) -> Any:
    """Parse the parts of an unknown type as JSON, if they are JSON."""
    if isinstance(value, dict):
        return {name: _with_json_parts(part, shape.part(name)) for name, part in value.items()}
    if isinstance(value, list):
        return [_with_json_parts(item, shape.part()) for item in value]
    if isinstance(value, str) and not (shape.type or shape.options):
        with contextlib.suppress(msgspec.DecodeError, RecursionError):
            return exact_json(value)
    return value


def _untyped_result(text: str, kind: str) -> str:
    """Return the answer from which the step reads a result of this kind."""
    text = text.strip()
    if (kind == _NOTHING) == bool(text):
        requirement = "nothing, or choose another kind of result" if text else "the result"
        raise InvalidCell(f"Enter {requirement}.", field="result", requirement=requirement)
    if kind == _NOTHING:
        return "null"
    if kind == _DATA and text[0] in "{[":
        return json.dumps(
            read_cell(text, Shape("object" if text[0] == "{" else "array"), name="result")
        )
    if kind == _DATA:
        try:
            return json.dumps(read_cell(text, Shape("any number"), name="result"))
        except AmbiguousCell as error:  # The field is text, so it has no notation to choose.
            requirement = f"the number {error.requirement}"
            raise InvalidCell(str(error), field="result", requirement=requirement) from None
    try:
        json.loads(text)
    except ValueError:
        return text
    return json.dumps(text, ensure_ascii=False)
