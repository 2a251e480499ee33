"""The request format and the parsing of an `llm` step's output."""

import contextlib
import json
import re
from collections.abc import Mapping, Sequence
from typing import Any

from agentraft_ray._prompts.classes import OutputClasses
from agentraft_ray._prompts.schemas import (
    WRAPPER,
    RequestSchema,
    annotation_of,
    build_schema,
    misnamed_keys,
)
from agentraft_ray._providers.base import ReplyFormat
from agentraft_ray._providers.responses.reasoning import (
    may_have_reasoning,
    possible_answers,
    without_reasoning,
)
from agentraft_ray._values.classes import list_schema_classes
from agentraft_ray._values.content import parse_json
from agentraft_ray._values.quoting import quote_value
from agentraft_ray._values.shapes import shape_of_schema
from agentraft_ray.errors import OutputRejected
from agentraft_ray.verifier.schema import SchemaVerifier

_JSON_START = re.compile(r"""\s*(?:```\w*\s*)?(?:[{\[]\s*)*"(?:[^"]*":|[^"]*\Z)""")
_BLANK_LINES = re.compile(r"\A\s*\n")


class OutputFormat:
    """The form of a reply: text, a value of a type, or JSON that matches a schema.

    Attributes:
        annotation: The step's output type.
        shape: The shape of a JSON Schema, or None for a type.
        schema_classes: The values that the enums and constants of a JSON Schema list.
        instructions: The description of the form for the model, or "" for text.
        request: The format that the provider enforces.
    """

    def __init__(self, output: Any) -> None:
        self._verifier = SchemaVerifier(output) if isinstance(output, Mapping) else None
        schema = self._verifier.schema if self._verifier else build_schema(output)
        full, plain = (RequestSchema(schema, has_formats=has) for has in (True, False))
        self._schema = full.schema
        self._is_wrapped = full.is_wrapped
        subject = f'a JSON object whose key "{WRAPPER}"' if self._is_wrapped else "JSON that"
        text = json.dumps(schema, ensure_ascii=False)
        self.annotation = annotation_of(schema) if self._verifier else output
        own = full.schema["properties"][WRAPPER] if full.is_wrapped else full.schema
        self.shape = shape_of_schema(own) if self._verifier else None
        self.schema_classes = tuple(list_schema_classes(schema)) if self._verifier else ()
        self.instructions = (
            "" if output is str else f"Reply only with {subject} matches this schema: {text}"
        )
        self.request = ReplyFormat(
            "answer",
            "Give your answer.",
            "" if output is str else json.dumps(full.schema),
            full.is_strict,
            "" if plain.schema == full.schema else json.dumps(plain.schema),
        )

    def classes(self, model: str) -> OutputClasses:
        """Return the classes among which a model chooses, or raise InvalidConfig."""
        return OutputClasses.of(self._schema, model, is_wrapped=self._is_wrapped)

    def schema_problem(self, data: Any) -> str:
        """Return the reason why data violates the JSON Schema, or ""."""
        if self._verifier is None:
            return ""
        verdict = self._verifier.rejection_of(data, may_be_empty=True, is_parsed=True)
        return "" if verdict is None else verdict.reasoning

    def parse(self, reply: str, prompt: str, row: Sequence[str] = ()) -> Any:
        """Return a reply's data, before its conversion to the type. Raises OutputRejected."""
        answer = _extract_json(reply) if self.instructions and may_have_reasoning(reply) else None
        answer = answer or without_reasoning(
            reply, prompt, row=row, is_text=not self.instructions, has_answer=_JSON_START.match
        )
        if answer is None:
            raise OutputRejected("The reply has reasoning, but no answer.", output=reply)
        if not self.instructions:
            return _trim(answer if answer == reply else answer.lstrip(" "))
        if answer != reply:
            reply = answer.lstrip()
        try:
            data = parse_json(reply, keeps_digits=self._verifier is None)
        except ValueError as error:
            message = f"The reply is not valid JSON ({error}). Reply only with JSON."
            raise OutputRejected(message, output=reply) from None
        if self._is_wrapped and isinstance(data, dict) and data.keys() == {WRAPPER}:
            data = data[WRAPPER]
        if (
            self._verifier is not None
            and (verdict := self._verifier.rejection_of(data, may_be_empty=True, is_parsed=True))
            is not None
        ):
            raise OutputRejected(
                verdict.reasoning,
                hint=verdict.hint or "",
                output=data,
                error_type=verdict.error_type,
            )
        if keys := misnamed_keys({WRAPPER: data} if self._is_wrapped else data, self._schema):
            message = (
                f"The reply has the unknown key {quote_value(keys[0])}. Use the schema's keys."
            )
            raise OutputRejected(message, output=data)
        return data


def _trim(text: str) -> str:
    """Strip a text of one line. A longer text keeps its indentation and its end, as code needs."""
    line = text.strip()
    return _BLANK_LINES.sub("", text) if "\n" in line else line


def _extract_json(reply: str) -> str | None:
    """Return the JSON that ends a reply, even if it or the reasoning quotes a closing tag."""
    for text in possible_answers(reply):
        with contextlib.suppress(ValueError):
            parse_json(text)
            return text
        if _JSON_START.match(text):  # Any later JSON may be a quotation from the row.
            break
    return None
