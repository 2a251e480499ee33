"""The command that starts the service, by default with a scripted model that needs no key."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import re

import click
import uvicorn

from agentraft_ray.testing.model_server import ModelServer, ProviderRequest, Reply

__all__ = ["main", "write_reply"]

# A run fails if its model repeats a draft that a reviewer has rejected.
_DAYS = (f"within {days} days" for days in itertools.count(2))


def write_reply(request: ProviderRequest) -> Reply:
    """Answer the pipeline's prompts like a slow model whose first draft omits the name.

    It offers a refund if the ticket or a reviewer's note mentions one.
    """
    found = re.search(r"Write a short reply to (.*?), whose", request.user, re.DOTALL)
    if found is None:
        return Reply(text=" ".join(request.user.partition(": ")[2].split())[:200], delay_s=1)
    is_retry = "\n" in request.user[found.end() :]
    greeting = f"Dear {found[1]}" if is_retry else "Hello"
    remedy = "refund your order" if "refund" in request.user else "put this right"
    is_reviewed = "A person refused" in request.user or "REJECTED ANSWER" in request.user
    days = next(_DAYS) if is_reviewed else "today"
    return Reply(text=f"{greeting}, we are sorry. We will {remedy} {days}.", delay_s=1)


async def serve(model: str | None, port: int) -> None:
    async with contextlib.AsyncExitStack() as stack:
        if model is None:
            model = "openai:scripted"
            server = await stack.enter_async_context(ModelServer(write_reply))
            os.environ["OPENAI_BASE_URL"] = server.base_url("openai")
            os.environ["OPENAI_API_KEY"] = "unused"
        os.environ["SERVICE_MODEL"] = model
        # Without a timeout, an open event stream would delay the shutdown until its run ends.
        config = uvicorn.Config(f"{__package__}.app:app", port=port, timeout_graceful_shutdown=1)
        await uvicorn.Server(config).serve()


@click.command()
@click.option("--model", help="A real model, in the form provider:name.")
@click.option("--port", default=8000, show_default=True, help="The port on 127.0.0.1.")
def main(model: str | None, port: int) -> None:
    """Serve a page on which you submit a ticket, watch its run and approve the reply."""
    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(serve(model, port))


if __name__ == "__main__":
    main()
