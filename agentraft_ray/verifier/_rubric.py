"""A judge's rubric, whose placeholders refer to values that stay marked as untrusted."""

import re

from agentraft_ray._util.identity import digest
from agentraft_ray._util.untrusted_text import visible
from agentraft_ray._values.content import render
from agentraft_ray.errors import InvalidConfig, NonRetryableError
from agentraft_ray.pipeline._placeholders import PLACEHOLDER, names_in, value_of
from agentraft_ray.verifier._base import VerifyInput, outputs_by_name


class Rubric:
    """The criteria of a pipeline's author.

    Attributes:
        instruction: The trusted text for the judge, or "". It is the same for every row, because
            each placeholder has become the title of a block of data.
        identity: The rubric's part of a verifier's identity, or "".
    """

    def __init__(self, text: str = "") -> None:
        if not isinstance(text, str):
            raise InvalidConfig(
                f"rubric must be a string, got {type(text).__name__}. Join a list of criteria "
                "with newlines."
            )
        self._names = names_in(text, "rubric")
        self.identity = f", rubric={digest(text.encode()).hex()}" if text else ""
        self.instruction = text and (
            "The output must also satisfy this rubric. Reject it if it does not:\n"
            + PLACEHOLDER.sub(_reference, text)
        )

    def values(self, request: VerifyInput) -> tuple[tuple[str, str], ...]:
        """Return the title and the sanitized text of each placeholder's value.

        Raises:
            InvalidConfig: A placeholder is unknown or ambiguous.
        """
        outputs = outputs_by_name(request) if self._names else {}
        try:
            return tuple(
                (_title(name), visible(render(value_of(name, request.task, outputs))))
                for name in self._names
            )
        except NonRetryableError as error:
            raise InvalidConfig(f"The rubric cannot be filled in: {error}") from None


def _title(name: str) -> str:
    return f'RUBRIC VALUE "{name}"'


def _reference(found: re.Match[str]) -> str:
    return found[0][1:] if found["escape"] else f"(see {_title(found['name'])})"


NO_RUBRIC = Rubric()
