"""Serves short, greedy replies on loopback, in the part of OpenAI's API that `llm` uses."""

from __future__ import annotations

import asyncio
import json
import os
import socket
from pathlib import Path
from typing import Any

import ctranslate2
import uvicorn
from fastapi import FastAPI
from tokenizers import Tokenizer

from examples.local_model import NAME

_MAX_REPLY_TOKENS = 48
_MAX_BATCH = 8
_BATCH_WAIT_S = 0.5
_LANES = 2
_ROLE = "<|start_of_role|>{}<|end_of_role|>"
_END = "<|end_of_text|>"

Tokens = tuple[str, ...]


class Model:
    """A model that batches requests with the same system prompt, and caches that prompt."""

    def __init__(self, folder: Path) -> None:
        cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else 4
        self._generator = ctranslate2.Generator(
            str(folder), inter_threads=_LANES, intra_threads=min(4, max(1, cores // _LANES))
        )
        self._tokenizer = Tokenizer.from_file(folder / "tokenizer.json").compile()
        self._vocabulary = json.loads((folder / "vocabulary.json").read_bytes())
        self._lanes = asyncio.Semaphore(_LANES)
        self._open: dict[Tokens, tuple[list[Tokens], asyncio.Task[list[list[int]]]]] = {}
        # A runtime that cannot compute on this CPU must fail before the job starts.
        self._generator.generate_batch([[_END]], max_length=1)

    async def complete(self, body: dict[str, Any]) -> dict[str, Any]:
        *earlier, last = (
            f"{_ROLE.format(m['role'])}{m['content']}{_END}\n" for m in body["messages"]
        )
        opening = _opening(body)
        shared = self._tokens("".join(earlier))
        prompt = self._tokens(last + _ROLE.format("assistant") + opening)
        prompts, batch = self._open.get(shared, ([], None))
        if batch is None or len(prompts) == _MAX_BATCH:
            prompts = []
            batch = asyncio.create_task(self._generate(shared, prompts))
            self._open[shared] = prompts, batch
        position = len(prompts)
        prompts.append(prompt)
        ids = (await batch)[position]
        read = len(shared) + len(prompt)
        choice = {
            "index": 0,
            "message": {"role": "assistant", "content": opening + self._tokenizer.decode(ids)},
            "finish_reason": "stop" if self._vocabulary[ids[-1]] == _END else "length",
        }
        usage = {
            "prompt_tokens": read,
            "completion_tokens": len(ids),
            "total_tokens": read + len(ids),
        }
        return {"object": "chat.completion", "model": NAME, "choices": [choice], "usage": usage}

    def _tokens(self, text: str) -> Tokens:
        return tuple(self._vocabulary[token] for token in self._tokenizer.encode(text).ids)

    async def _generate(self, shared: Tokens, prompts: list[Tokens]) -> list[list[int]]:
        await asyncio.sleep(_BATCH_WAIT_S)
        async with self._lanes:
            if shared in self._open and self._open[shared][0] is prompts:
                del self._open[shared]
            lengths = [len(prompt) for prompt in prompts]
            results = await asyncio.to_thread(
                self._generator.generate_batch,
                prompts,
                static_prompt=shared,
                # The limit counts from the end of the shortest prompt.
                max_length=_MAX_REPLY_TOKENS + max(lengths) - min(lengths),
                include_prompt_in_result=False,
                return_end_token=True,
            )
        return [result.sequences_ids[0][:_MAX_REPLY_TOKENS] for result in results]


def _opening(body: dict[str, Any]) -> str:
    """Return the start of the requested JSON, because the runtime cannot enforce a schema."""
    schema = body.get("response_format", {}).get("json_schema", {}).get("schema", {})
    for name, field in schema.get("properties", {}).items():
        return f"{{{json.dumps(name)}:" + (' "' if field.get("type") == "string" else "")
    return ""


def serve(folder: Path) -> None:
    """Load the model, print its URL, and serve requests."""
    app = FastAPI()
    app.post("/v1/chat/completions")(Model(folder).complete)
    listener = socket.create_server(("127.0.0.1", 0))
    print(f"http://127.0.0.1:{listener.getsockname()[1]}/v1", flush=True)
    uvicorn.Server(uvicorn.Config(app, log_level="warning")).run([listener])
