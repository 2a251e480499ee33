"""Questions to humans: their validation, and the conversion of answers to the requested type."""

import json
import time
from collections.abc import Sequence
from typing import Any

from agentraft_ray._core.log.sanitize import plain_text
from agentraft_ray._core.protocol.data.calls import Question
from agentraft_ray._values.annotations import complete_classes

_MAX_OPTIONS = 100
_MAX_SCHEMA_CHARS = 4_000


class AnswerForm:
    """The type of an answer, such as ``int``, a date, an Enum, a dataclass or a pydantic model.

    Attributes:
        schema: The JSON Schema for clients that display the question.

    Raises:
        TypeError: `kind` is not a data type.
    """

    def __init__(self, kind: Any) -> None:
        from pydantic import PydanticUserError, TypeAdapter  # noqa: PLC0415 - the import adds 0.1 s to the start of every actor
        from pydantic.json_schema import GenerateJsonSchema  # noqa: PLC0415

        class MarkDecimals(GenerateJsonSchema):
            """A generator that lets a form tell a Decimal from ``float | str``."""

            def decimal_schema(self, schema: Any) -> dict[str, Any]:
                found = super().decimal_schema(schema)
                found.get("anyOf", [found])[-1]["format"] = "decimal"
                return found

        complete_classes(kind)
        try:
            self._adapter = TypeAdapter(kind)
            self.schema = self.format_schema(
                self._adapter.json_schema(schema_generator=MarkDecimals)
            )
        except PydanticUserError as error:
            raise TypeError(
                f"schema must be a data type, got {kind!r:.100}: {error.message}"
            ) from None

    @staticmethod
    def format_schema(schema: dict[str, Any]) -> str:
        """Return a JSON Schema as text, or the empty schema if it is too long to record."""
        text = json.dumps(schema)
        return text if len(text) <= _MAX_SCHEMA_CHARS else "{}"

    def read(self, answer: str) -> Any:
        """Parse an answer given as JSON or as a plain scalar. Raise ValueError if it is invalid."""
        from pydantic import ValidationError  # noqa: PLC0415

        try:
            return self._adapter.validate_strings(answer)
        except ValidationError as error:
            as_text = error
        try:
            return self._adapter.validate_json(answer)
        except ValidationError as as_json:
            first = (as_json if answer.lstrip()[:1] in ("{", "[") else as_text).errors(
                include_url=False
            )[0]
        raise ValueError(
            ": ".join([*filter(None, [".".join(map(str, first["loc"]))]), first["msg"]])
        )


def checked_question(
    text: str,
    options: Sequence[str],
    form: AnswerForm | None,
    default: str | None,
    timeout_s: float | None,
    max_chars: int,
) -> Question:
    """Validate the arguments of `StepContext.ask` and return a `Question`, or raise TypeError."""
    options = (options,) if isinstance(options, str) else tuple(options)
    if not all(isinstance(value, str) and value for value in (text, *options)):
        raise TypeError(
            f"a question and its options must be non-empty strings, got {text!r:.100} and "
            f"{options!r:.100}"
        )
    if len(options) > _MAX_OPTIONS:
        raise TypeError(
            f"a question can have at most {_MAX_OPTIONS} options, got {len(options)}. Use schema= "
            "instead."
        )
    if (size := sum(map(len, (text, *options)))) > max_chars:
        raise TypeError(
            f"a question must fit in a log record ({max_chars:,} characters), got {size:,}. Raise "
            "Limits.max_payload_bytes."
        )
    if (default is None) is not (timeout_s is None) or (
        options and default is not None and default not in options
    ):
        raise TypeError(
            "default= and timeout_s= must be given together, and the default must be one of the "
            "options"
        )
    if form is not None and options:
        raise TypeError("pass either options= or schema=, not both")
    if form is not None and default is not None:
        try:
            form.read(default)
        except ValueError as error:
            raise TypeError(
                f"default= must be valid for schema=, got {default!r:.100}: {error}"
            ) from None
    until = 0.0 if timeout_s is None else time.time() + timeout_s
    return Question(
        plain_text(text),
        tuple(map(plain_text, options)),
        plain_text(default or ""),
        until,
        "" if form is None else form.schema,
    )
