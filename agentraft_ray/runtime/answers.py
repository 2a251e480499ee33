"""What people answer, as the type that a step has asked for."""

from __future__ import annotations

import json
from typing import Any

__all__ = ["AnswerForm"]

_SCHEMA_CHARS_MAX = 4_000


class AnswerForm:
    """The form of an answer: ``int``, a date, an Enum, a dataclass, a pydantic model ... Raises TypeError for what is no type of data."""

    def __init__(self, kind: Any) -> None:
        from pydantic import PydanticUserError, TypeAdapter  # noqa: PLC0415 - every actor would start a tenth of a second later

        try:
            self._adapter = TypeAdapter(kind)
            schema = json.dumps(self._adapter.json_schema())
        except PydanticUserError as error:
            raise TypeError(f"people cannot answer with {kind!r:.100}, which is no type of data: {error.message}") from None
        self.schema = schema if len(schema) <= _SCHEMA_CHARS_MAX else "{}"  # for whoever shows the question

    def read(self, answer: str) -> Any:
        """The value that a text stands for: JSON, or as one writes a number, a date or one of several words.

        Raises ValueError with what is wrong with it.
        """
        from pydantic import ValidationError  # noqa: PLC0415

        try:
            return self._adapter.validate_strings(answer)
        except ValidationError as error:
            as_text = error
        try:
            return self._adapter.validate_json(answer)
        except ValidationError as as_json:
            first = (as_json if answer.lstrip()[:1] in ("{", "[") else as_text).errors(include_url=False)[0]
        raise ValueError(": ".join([*filter(None, [".".join(map(str, first["loc"]))]), first["msg"]]))
