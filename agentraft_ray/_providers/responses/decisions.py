"""The responses of decision models, in the formats of System One and of OpenAI's Decisions API."""

import json

from agentraft_ray._providers.responses.openai import usage_in
from agentraft_ray._providers.responses.values import Json, ModelResponse, error_in


def read(body: Json) -> ModelResponse:
    """Return the usage of a response, and its answers as JSON text.

    The refusal of one question leaves the response complete, because the others have answers.
    """
    usage = usage_in(body, "input_tokens", "output_tokens")
    if (error := error_in(body)) is not None:
        return ModelResponse(None, usage=usage, error=error)
    return ModelResponse("completed", json.dumps(body["answers"]), usage=usage)


class NoStream:
    """The `Assembler` of a format that has no streams."""

    def feed(self, event: Json) -> None:
        """Ignore an event."""

    def response(self) -> ModelResponse:
        """Return an incomplete response."""
        return ModelResponse(None)
