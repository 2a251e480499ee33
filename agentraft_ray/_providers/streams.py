"""The assembly of one whole reply from a streamed response."""

from collections.abc import Sequence
from dataclasses import replace

from agentraft_ray._providers.base import Completion, completion_from
from agentraft_ray._providers.responses import StreamReader, Wire
from agentraft_ray._providers.responses.values import Json


def streamed_completion(wire: Wire, events: Sequence[Json]) -> Completion:
    """Return the reply that the events of a stream form.

    Raises:
        ResponseError: The stream has reported an error.
        ConnectionResetError: The stream has ended before the reply.
    """
    reader = StreamReader(wire)
    for event in events:
        reader.feed(event)
    response = reader.response()
    if response.error is not None:
        raise response.error
    if response.reason is None:
        raise ConnectionResetError("The stream ended before the model had finished its reply.")
    # The arguments of a call arrive as pieces of text.
    calls = tuple(
        call if call.arguments is None else call._replace(given=call.arguments)
        for call in response.tool_calls
    )
    return completion_from(replace(response, tool_calls=calls), events[0] if events else {})
