"""The job that every system runs, and the model server that answers it."""

import asyncio
import json
import random
import sys

from aiohttp import web
from pydantic import BaseModel

TEXT = "Invoice from Nordlicht Funk GmbH, Hafenweg 12, 28195 Bremen. " * 15
LONG_TEXT = "Invoice from Nordlicht Funk GmbH, Hafenweg 12, 28195 Bremen.\n" * 330  # 20 KB
PROMPT = "Extract the address: {text}"
_DELAY_S = (0.1, 0.5)


class Address(BaseModel):
    """The output of a row."""

    company: str
    street: str
    postcode: str
    city: str


def is_copied(output: Address, text: str) -> bool:
    """Return True if the row's text has the postcode. Every system runs this check."""
    return output.postcode in text


ANSWER = Address(
    company="Nordlicht Funk GmbH", street="Hafenweg 12", postcode="28195", city="Bremen"
)


async def _chat(request: web.Request) -> web.Response:
    body = await request.read()
    await asyncio.sleep(random.uniform(*_DELAY_S) * float(request.match_info["slowness"]))
    # Curator first checks with a question of its own that the model can follow a schema.
    text = '{"name": "J", "age": 25}' if b"years old" in body else ANSWER.model_dump_json()
    message = {"role": "assistant", "content": text}
    return web.json_response(
        {
            "id": "reply",
            "object": "chat.completion",
            "created": 1,
            "model": json.loads(body)["model"],
            "choices": [{"index": 0, "finish_reason": "stop", "message": message}],
            "usage": {"prompt_tokens": 300, "completion_tokens": 30, "total_tokens": 330},
        }
    )


if __name__ == "__main__":
    app = web.Application()
    app.router.add_post("/{slowness}/v1/chat/completions", _chat)
    web.run_app(app, host="127.0.0.1", port=int(sys.argv[1]), access_log=None, backlog=8192)
