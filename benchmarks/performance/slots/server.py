"""A scripted ``vllm serve FOLDER``, whose requests hold a slot for a fixed time.

It appends the start time of each request to the file ``starts`` in the folder.
"""

import argparse
import asyncio
import socket
import time
from pathlib import Path

from aiohttp import web

SLOTS = 256

_RESPONSE = {
    "choices": [
        {
            "message": {"role": "assistant", "content": "The answer."},
            "finish_reason": "stop",
            "logprobs": {"content": [{"top_logprobs": [{"token": "A", "logprob": 0.0}]}]},
        }
    ],
    "usage": {"prompt_tokens": 100, "completion_tokens": 3, "total_tokens": 103},
}


def main() -> None:
    """Serve on a Unix socket, or on an inherited socket."""
    parser = argparse.ArgumentParser()
    parser.add_argument("call_s", type=float)
    parser.add_argument("action")
    parser.add_argument("folder", type=Path)
    parser.add_argument("--uds")
    parser.add_argument("--fd", type=int)
    arguments, _ = parser.parse_known_args()
    slots = asyncio.Semaphore(SLOTS)

    async def version(_: web.Request) -> web.Response:
        return web.json_response({"version": "scripted"})

    async def chat(request: web.Request) -> web.Response:
        await request.read()
        async with slots:
            print(time.time(), file=starts, flush=True)
            await asyncio.sleep(arguments.call_s)
        return web.json_response(_RESPONSE)

    app = web.Application()
    app.add_routes([web.get("/version", version), web.post("/v1/chat/completions", chat)])
    listener = None if arguments.fd is None else socket.socket(fileno=arguments.fd)
    with (arguments.folder / "starts").open("a") as starts:
        web.run_app(app, path=arguments.uds, sock=listener, print=None, backlog=2_048)


if __name__ == "__main__":
    main()
