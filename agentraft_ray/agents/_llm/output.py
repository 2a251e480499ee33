"""The request format and the parsing of an `llm` step's output."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from agentraft_ray._providers.base import ReplyFormat
from agentraft_ray._providers.responses.reasoning import without_reasoning
from agentraft_ray._values.content import data_of
from agentraft_ray.agents._llm.schemas import annotation_of, closed_object, schema_of, strict_form
from agentraft_ray.errors import OutputRejected
from agentraft_ray.verifier.schema import SchemaVerifier

_WRAPPER = "value"  # Structured output needs an object at the top.


class OutputFormat:
    """The form of a reply: text, a value of a type, or JSON that matches a schema.

    Attributes:
        annotation: The step's output type.
        instructions: The description of the form for the model, or "" for text.
        request: The format that the provider enforces.
    """

    def __init__(self, output: Any) -> None:
        self._verifier = SchemaVerifier(output) if isinstance(output, Mapping) else None
        schema = self._verifier.schema if self._verifier else schema_of(output)
        strict = None if output is str else strict_form(schema)
        self._is_wrapped = strict is not None and strict.get("type") != "object"
        if strict is not None and self._is_wrapped:
            strict = closed_object({_WRAPPER: strict})
        subject = f'a JSON object whose key "{_WRAPPER}"' if self._is_wrapped else "JSON that"
        text = json.dumps(schema, ensure_ascii=False)
        self.annotation = annotation_of(schema) if self._verifier else output
        self.instructions = (
            "" if output is str else f"Reply only with {subject} matches this schema: {text}"
        )
        self.request = ReplyFormat(
            "answer", "Give your answer.", json.dumps(strict) if strict else ""
        )

    def parse(self, reply: str) -> Any:
        """Return a reply's data, which the runtime converts to the type. Raises OutputRejected."""
        # A prompt for text may request other tags, such as <analysis>.
        if self.instructions or reply.lstrip().startswith("<think>"):
            if (answer := without_reasoning(reply)) is None:
                raise OutputRejected("The reply has reasoning, but no answer.", output=reply)
            reply = answer.lstrip()
        if not self.instructions:
            return reply
        try:
            data = data_of(reply)
        except ValueError as error:
            message = f"The reply is not valid JSON ({error}). Reply only with JSON."
            raise OutputRejected(message, output=reply) from None
        if self._is_wrapped and isinstance(data, dict) and data.keys() == {_WRAPPER}:
            data = data[_WRAPPER]
        if (
            self._verifier is not None
            and (verdict := self._verifier.rejection_of(data)) is not None
        ):
            raise OutputRejected(
                verdict.reasoning,
                hint=verdict.hint or "",
                output=data,
                error_type=verdict.error_type,
            )
        return data
