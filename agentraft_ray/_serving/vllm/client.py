"""The HTTP client for vLLM's server, whether AgentRaft or the user runs it."""

import asyncio
import base64
import importlib
import json
import math
import re
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import Any, cast

from agentraft_ray._providers.reply_size import read_limited
from agentraft_ray._serving.encoders.tokenizer import output_start
from agentraft_ray._serving.settings import (
    ENCODER_MODES,
    EngineSettings,
    Input,
    LabelRequest,
    Mode,
    Scores,
)
from agentraft_ray._util.batching import Batcher
from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray._util.extras import require_extra
from agentraft_ray._util.outages import model_fault
from agentraft_ray._util.tracebacks import brief
from agentraft_ray.taxonomy import FaultKind, VerifierFault

_CHAT = "/v1/chat/completions"
_SAMPLING = {
    "temperature": 0.0,
    "repetition_penalty": 1.0,  # A model's default would penalize labels that the prompt contains.
    "logprobs": True,
    "top_logprobs": 20,  # vLLM's default limit
}
# A further word on the answer's line, before any tag or end token.
_CONTINUATION = re.compile(r"[^\w\n<\[]*\w")
_MIN_LABEL_PROBABILITY = 0.9
# vLLM closes idle connections after 5 s, and a request on a closing connection fails.
_KEEP_ALIVE_S = 3.0


class _StatusError(Exception):
    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status_code = status


class ServerClient:
    """A connection pool for one vLLM server.

    It belongs to the event loop that opened it, and sets no timeout on responses.
    """

    def __init__(self, base_url: str, session: Any, source: str) -> None:
        self._base_url = base_url
        self._session = session
        self._source = source
        self._without_system: set[str] = set()  # The models whose template has no system role.
        self._batchers: dict[tuple[str, Mode], Batcher[list[int], list[float]]] = {}

    @classmethod
    async def open(
        cls,
        address: str,
        source: str,
        *,
        api_key: str | None = None,
        connect_timeout_s: float | None = None,
    ) -> ServerClient:
        """Create a client.

        Args:
            address: The server's URL, or the absolute path of its Unix socket.
            source: The name of the server in faults.
            api_key: The bearer token.
            connect_timeout_s: The time limit for opening a connection, in seconds.

        Raises:
            MissingExtra: aiohttp is not installed.
        """
        require_extra("The vLLM client", "vllm-client")
        aiohttp = await runtime_threads.run(importlib.import_module, "aiohttp")
        is_socket = address.startswith("/")
        pool = {"limit": 0, "keepalive_timeout": _KEEP_ALIVE_S}
        session = aiohttp.ClientSession(
            connector=aiohttp.UnixConnector(address, **pool)
            if is_socket
            else aiohttp.TCPConnector(**pool),
            headers={"Authorization": f"Bearer {api_key}"} if api_key else {},
            timeout=aiohttp.ClientTimeout(total=None, connect=connect_timeout_s),
        )
        return cls("http://localhost" if is_socket else address, session, source)

    async def close(self) -> None:
        """Close all connections."""
        await self._session.close()

    async def score(
        self,
        model: str,
        settings: EngineSettings,
        inputs: Sequence[Input],
        engine: str,
    ) -> Scores | VerifierFault:
        """Score the inputs without truncating them.

        Cancellation closes the connection, and vLLM then aborts the request.

        Args:
            model: The server's name for the model or adapter.
            settings: Their mode selects the endpoint.
            inputs: The inputs in the form of that mode.
            engine: The value of `Scores.engine`.
        """
        try:
            if settings.mode == "classify":
                return await self._classify(model, inputs, engine)
            if settings.mode in ENCODER_MODES:
                token_ids = cast("Sequence[list[int]]", inputs)
                return await self._encode(model, settings.mode, token_ids, engine)
            requests = cast("Sequence[LabelRequest]", inputs)
            return await self._generate(model, settings, requests, engine)
        except Exception as error:  # noqa: BLE001 - any request or parsing error becomes a fault
            return self._fault(error)

    async def chat(self, model: str, body: Mapping[str, Any]) -> Mapping[str, Any] | VerifierFault:
        """Return the response to a Chat Completions request for the server's `model`."""
        try:
            return await self._request("POST", "/v1/chat/completions", {**body, "model": model})
        except Exception as error:  # noqa: BLE001 - any request error becomes a fault
            return self._fault(error)

    async def version(self) -> str | VerifierFault:
        """Return the server's vLLM version."""
        try:
            return str((await self._request("GET", "/version"))["version"])
        except Exception as error:  # noqa: BLE001 - any request error becomes a fault
            return self._fault(error)

    async def metrics(self) -> str:
        """Return the server's Prometheus metrics, or "" if it does not provide them."""
        try:
            async with self._session.get(self._base_url + "/metrics") as response:
                is_valid = response.status == 200 and response.content_type == "text/plain"
                content = await read_limited(response.content.iter_any()) if is_valid else b""
                return content.decode()
        except Exception:  # noqa: BLE001 - the server may be restarting
            return ""

    async def load_adapter(self, name: str, path: str) -> VerifierFault | None:
        """Load a LoRA adapter. The server returns status 400 if the name is taken."""
        try:
            await self._request(
                "POST", "/v1/load_lora_adapter", {"lora_name": name, "lora_path": path}
            )
        except Exception as error:  # noqa: BLE001 - any request error becomes a fault
            return self._fault(error)
        return None

    async def _classify(self, model: str, texts: Sequence[Input], engine: str) -> Scores:
        response = await self._request("POST", "/classify", {"model": model, "input": list(texts)})
        rows = _rows(response)
        probabilities = [[float(share) for share in row["probs"]] for row in rows]
        return Scores(
            probabilities, _tokens(response), engine, tuple(str(row["label"]) for row in rows)
        )

    async def _generate(
        self, model: str, settings: EngineSettings, requests: Sequence[LabelRequest], engine: str
    ) -> Scores | VerifierFault:
        bodies = [{"model": model, **json.loads(it.body_json), **_SAMPLING} for it in requests]
        responses = await self._post_chats(model, bodies)
        if settings.context_tokens and max(map(_tokens, responses)) > settings.max_prompt_tokens:
            # The shared server accepts longer prompts than the judge has seen in training.
            message = f"the prompt has more than {settings.max_prompt_tokens} tokens"
            return VerifierFault(FaultKind.TOO_LONG, message, self._source)
        replies = [response["choices"][0]["logprobs"]["content"] for response in responses]
        probabilities = [
            label_shares(_answer_token(tokens, request), request.labels)
            for tokens, request in zip(replies, requests, strict=True)
        ]
        return Scores(probabilities, sum(map(_tokens, responses)), engine)

    async def _post_chats(
        self, model: str, bodies: list[dict[str, Any]]
    ) -> list[Mapping[str, Any]]:
        """Send chat requests, without a system message if the model's template rejects that."""
        joined = list(map(_join_system_prompt, bodies))
        if model not in self._without_system:
            try:
                return await self._post_all(_CHAT, bodies)
            except _StatusError as error:
                if joined == bodies or model_fault(error) is not FaultKind.BAD_REQUEST:
                    raise
        responses = await self._post_all(_CHAT, joined)
        self._without_system.add(model)
        return responses

    async def _encode(
        self, model: str, mode: Mode, inputs: Sequence[list[int]], engine: str
    ) -> Scores:
        """Send token ids with those of concurrent verdicts, since a request costs more than a row.

        The caller has checked their lengths, so no input can fail the others.
        """
        if (model, mode) not in self._batchers:
            self._batchers[model, mode] = Batcher(partial(self._pool, model, mode))
        rows = await self._batchers[model, mode].map(inputs)
        return Scores(rows, sum(map(len, inputs)), engine)

    async def _pool(self, model: str, mode: Mode, inputs: list[list[int]]) -> list[list[float]]:
        task = "embed" if mode == "embed" else "token_classify"
        body = {"model": model, "input": inputs, "task": task, "use_activation": False}
        if mode == "spans":
            # As JSON numbers, the logits of all tokens would limit the server's throughput.
            body |= {"encoding_format": "base64", "embed_dtype": "float32", "endianness": "little"}
        rows = _rows(await self._request("POST", "/pooling", body))
        if mode == "embed":
            return [[float(value) for value in row["data"]] for row in rows]
        if mode == "spans":
            return [_risks(row["data"], tokens) for row, tokens in zip(rows, inputs, strict=True)]
        # The mean of the tokens' logits equals the linear head applied to their mean vector.
        return [
            _softmax_of_mean(row["data"][output_start(tokens) :])
            for row, tokens in zip(rows, inputs, strict=True)
        ]

    async def _post_all(
        self, path: str, bodies: Iterable[Mapping[str, Any]]
    ) -> list[Mapping[str, Any]]:
        requests = [asyncio.ensure_future(self._request("POST", path, body)) for body in bodies]
        try:
            return await asyncio.gather(*requests)
        finally:
            for request in requests:
                request.cancel()

    async def _request(
        self, method: str, path: str, body: Mapping[str, Any] | None = None
    ) -> Mapping[str, Any]:
        async with self._session.request(method, self._base_url + path, json=body) as response:
            content = await read_limited(response.content.iter_any())
        try:
            found = json.loads(content)
        except ValueError:
            found = {"message": content[:500].decode(errors="replace")}
        found = found if isinstance(found, dict) else {}
        if response.status != 200:
            raise _StatusError(response.status, _error_message(found))
        return found

    def _fault(self, error: Exception) -> VerifierFault:
        from agentraft_ray._providers.base import fault_of  # noqa: PLC0415 - it imports all providers

        if isinstance(error, (LookupError, TypeError, ValueError, AttributeError)):
            return VerifierFault(
                FaultKind.MALFORMED,
                f"the server's response has no scores: {brief(error)}",
                self._source,
            )
        return fault_of(error, self._source)


def _join_system_prompt(body: dict[str, Any]) -> dict[str, Any]:
    """Return a chat request whose system prompt starts the user's message."""
    match body.get("messages"):
        case [{"role": "system", "content": str(system)}, {"content": str(user)}, *rest]:
            first = {"role": "user", "content": f"{system}\n\n{user}"}
            return body | {"messages": [first, *rest]}
        case _:
            return body


def _answer_token(tokens: Sequence[Mapping[str, Any]], request: LabelRequest) -> Mapping[str, Any]:
    """Return the token of a reply that holds the answer.

    Raises:
        ValueError: The reply is not an answer, although it may contain one as a word.
    """
    if request.after is None:
        return tokens[0]
    texts = [str(token["token"]) for token in tokens]
    for at, text in enumerate(texts):
        if text.strip() and request.after in "".join(texts[:at]):
            is_label = text.strip().casefold() in request.labels
            if is_label and not _CONTINUATION.match("".join(texts[at + 1 :])):
                return tokens[at]
            break
    raise ValueError(
        f"the model must answer {' or '.join(request.labels)}, got {''.join(texts)[:80]!r}"
    )


def label_shares(token: Mapping[str, Any], labels: Sequence[str]) -> list[float]:
    """Return the probability of each label at one token of a reply.

    Whitespace is ignored, and a label in lower case matches any case.

    Raises:
        ValueError: The model would probably answer something else.
    """
    shares = dict.fromkeys(labels, 0.0)
    for candidate in token["top_logprobs"]:
        word = str(candidate["token"]).strip()
        for label in shares.keys() & {word, word.casefold()}:
            shares[label] += math.exp(float(candidate["logprob"]))
    total = sum(shares.values())
    if not total >= _MIN_LABEL_PROBABILITY:
        raise ValueError(
            f"the labels {', '.join(labels)} must have a probability of at least "
            f"{_MIN_LABEL_PROBABILITY}, got {total:.2g}. Use a model that answers without thinking."
        )
    return [share / total for share in shares.values()]


def _softmax_of_mean(logits: Sequence[Sequence[float]]) -> list[float]:
    means = [sum(column) / len(logits) for column in zip(*logits, strict=True)]
    weights = [math.exp(mean - max(means)) for mean in means]
    return [weight / sum(weights) for weight in weights]


def _risks(data: str, tokens: list[int]) -> list[float]:
    """Return the probability of the second label for each token of the output."""
    import numpy as np  # noqa: PLC0415 - optional dependency

    logits = np.frombuffer(base64.b64decode(data), "<f4").reshape(len(tokens), 2)
    first, second = logits[output_start(tokens) : -1].astype(float).T
    return list(((1 + np.tanh((second - first) / 2)) / 2).tolist())  # This form cannot overflow.


def _rows(response: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    return sorted(response["data"], key=lambda row: row["index"])


def _tokens(response: Mapping[str, Any]) -> int:
    return int(response["usage"]["total_tokens"])


def _error_message(body: Mapping[str, Any]) -> str:
    error = body.get("error")
    return str(
        error.get("message")
        if isinstance(error, dict)
        else body.get("message") or body.get("detail") or body
    )
