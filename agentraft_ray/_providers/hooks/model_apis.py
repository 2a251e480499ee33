"""The recognition of a paid request to a model API, from its URL, headers and body.

Other services use paths such as `/v1/messages` too, so a path alone is not enough.
"""

import re
from collections.abc import Mapping
from dataclasses import replace
from urllib.parse import quote, unquote, urlsplit

from agentraft_ray._providers.callers import called_provider
from agentraft_ray._providers.hooks.exchange import ModelRequest
from agentraft_ray._providers.registry import OPENAI_DECISIONS, SYSTEM_ONE
from agentraft_ray._providers.responses import Wire
from agentraft_ray._providers.responses.values import Json
from agentraft_ray._providers.tiers import requested_tier

# The format of each operation, and the fields of which its JSON body has at least one.
_OPERATIONS: dict[str, tuple[Wire | None, tuple[str, ...]]] = {
    "/chat/completions": ("openai_chat", ("messages",)),
    "/responses": ("openai_responses", ("input", "prompt", "previous_response_id", "instructions")),
    "/v1/messages": ("anthropic", ("messages",)),
    "/decisions": ("decisions", ("questions",)),
    "/systemone": ("decisions", ("questions",)),
    "/audio/speech": (None, ("voice",)),
    "/audio/transcriptions": (None, ()),
    "/audio/translations": (None, ()),
    "/v1/messages/batches": (None, ("requests",)),
    "/batches": (None, ("input_file_id",)),
    "/completions": (None, ("prompt",)),
    "/embeddings": (None, ("input",)),
    "/images/edits": (None, ("prompt",)),
    "/images/generations": (None, ("prompt",)),
    "/images/variations": (None, ()),
    "/responses/compact": (None, ("model",)),
    "/v1/complete": (None, ("prompt",)),
    "/videos": (None, ("prompt",)),
}
# Ollama's operations, each with its format and the field without which it only loads a model.
_OLLAMA: dict[str, tuple[Wire | None, str]] = {
    "/api/chat": ("ollama", "messages"),
    "/api/generate": ("ollama", "prompt"),
    "/api/embed": (None, "input"),
    "/api/embeddings": (None, "prompt"),
}
_VENDORS = {"/decisions": OPENAI_DECISIONS, "/systemone": SYSTEM_ONE}
_BEDROCK: dict[str, tuple[str, Wire]] = {
    "/converse": ("Converse", "converse"),
    "/converse-stream": ("ConverseStream", "converse"),
    "/invoke": ("InvokeModel", "invoke_model"),
    "/invoke-with-response-stream": ("InvokeModelWithResponseStream", "invoke_model"),
}
_GENERATING = (":generateContent", ":streamGenerateContent")
_OF_PARTNERS = (":rawPredict", ":streamRawPredict")  # Other vendors' models on Vertex AI.
_GOOGLE = (
    *_GENERATING,
    *_OF_PARTNERS,
    *(":batchGenerateContent", ":embedContent", ":batchEmbedContents"),
    *(":predict", ":predictLongRunning"),
)
_BEDROCK_PATH = re.compile(r"/model/(.+)(/[^/]+)")
_MODEL_IN_PATH = re.compile(r"(?<=/model/).+(?=/)|(?<=/models/)[^/]+(?=:)|(?<=/deployments/)[^/]+")

_INTERACTIONS = "/interactions"

PATH_ENDINGS = (*_OPERATIONS, *_OLLAMA, *_BEDROCK, *_GOOGLE, _INTERACTIONS)
"""The endings of the paths of all known operations."""

# Providers add operations, so an unknown one that names a model is assumed to be paid.
_API_PATH = re.compile(r"/(?:v\d\w*|openai)/")
_PROVIDER_HOSTS = re.compile(
    r"(?P<openai>api\.openai\.com|.+\.openai\.azure\.com)|(?P<anthropic>api\.anthropic\.com)|"
    r"(?P<gemini>(?:generativelanguage|(?:.+-)?aiplatform)\.googleapis\.com)"
)
_PROVIDER_SDKS = re.compile(
    r"(?:Async)?(?:(?P<openai>(?:Azure)?OpenAI)|(?P<anthropic>Anthropic\w*))/|"
    r"(?P<gemini>google-genai-sdk)/"
)
_MODEL_FIELDS = ("model", "agent", "assistant_id")
_INPUT_FIELDS = ("messages", "prompt", "input", "inputs", "texts", "documents")
_MODEL_ACTION = re.compile(r"/models/([^/]+):\w+$")
_FREE_OPERATIONS = re.compile(
    r"(?:count.?|compute|input_)tokens|tokenize$|/moderations$|/assistants\b|/agents\b|:cancel$|"
    r":fetchPredictOperation$",
    re.IGNORECASE,
)


def is_api_path(url: str) -> bool:
    """Return False if `model_request` cannot recognize a URL, which may be only the path."""
    path = url.partition("?")[0]
    return path.endswith(PATH_ENDINGS) or _API_PATH.search(path) is not None


def find_provider(url: str, headers: Mapping[str, str]) -> str | None:
    """Return the provider to whose server, or with whose SDK, a request is sent."""
    found = _PROVIDER_HOSTS.fullmatch(urlsplit(url).hostname or "") or _PROVIDER_SDKS.match(
        headers.get("user-agent", "")
    )
    return None if found is None else found.lastgroup


def model_request(
    url: str, headers: Mapping[str, str], body: Json, *, is_async: bool
) -> ModelRequest | None:
    """Return the description of a POST request, or None unless it is a paid call of a model.

    Args:
        url: The absolute URL.
        headers: The headers, whose names are not case-sensitive.
        body: The JSON body, which is empty for a stream or a file.
        is_async: Whether the caller awaits the response.
    """
    parts = urlsplit(url)
    path = unquote(parts.path)
    ending = next((ending for ending in PATH_ENDINGS if path.endswith(ending)), "")
    host = parts.netloc.rpartition("@")[2]
    base_url = f"{parts.scheme}://{host}"
    is_aws = "bedrock" in host or "/bedrock" in headers.get("authorization", "")
    model = body.get("model")
    is_streamed = body.get("stream") is True
    wire: Wire | None
    if (operation := _find_ollama_operation(path, body)) is not None:
        wire = _OLLAMA[operation][0]
        provider = "ollama"
        base_url += path.removesuffix(operation)
        is_streamed = wire is not None and body.get("stream") is not False
    elif ending in _OPERATIONS:
        wire, fields = _OPERATIONS[ending]
        is_known = model or "x-stainless-lang" in headers or ending == "/systemone"
        if not body and is_known:  # An SDK's upload, or a body that cannot be read.
            wire = wire if wire == "decisions" else None
        elif body.keys().isdisjoint(fields) or not (is_known or wire == "openai_chat"):
            return None
        vendor = _VENDORS.get(ending) or ("anthropic" if ending.startswith("/v1/") else "openai")
        provider = "bedrock" if is_aws else called_provider.get() or vendor
        operation = ending
        base_url += path.removesuffix(ending)
    elif ending in _BEDROCK:
        is_known = is_aws or "amz-sdk-request" in headers or _has_bedrock_fields(ending, body)
        if not is_known or (found := _BEDROCK_PATH.search(path)) is None:
            return None
        operation, wire = _BEDROCK[ending]
        model = found[1]
        provider = "bedrock"
        is_streamed = ending.endswith("-stream")
    elif ending in ("", _INTERACTIONS, *_OLLAMA):
        return _other_request(url, headers, body, is_async=is_async)
    else:
        model = path.removesuffix(ending).rpartition("/")[2]
        is_google = host.endswith(".googleapis.com") or "x-goog-api-client" in headers
        is_known = ending in _GENERATING or "anthropic_version" in body
        if model == "count-tokens" or not (is_known or (is_google and "/models/" in path)):
            return None
        provider = "anthropic" if "anthropic_version" in body else "gemini"
        operation = ending[1:]
        is_streamed = ending.startswith(":stream")
        wire = _google_wire(ending, body, parts.query)
    tier = requested_tier(body)
    if wire == "invoke_model":
        tier = headers.get("x-amzn-bedrock-service-tier", tier)
    return ModelRequest(
        provider, operation, wire, str(model or ""), base_url, body, is_streamed, is_async, tier
    )


def _find_ollama_operation(path: str, body: Json) -> str | None:
    for operation, (_, field) in _OLLAMA.items():
        if path.endswith(operation) and isinstance(body.get("model"), str) and body.get(field):
            return operation
    return None


def is_unmetered_call(url: str, body: Json) -> bool:
    """Return whether a request that `model_request` does not know still gives a model work."""
    has_input = any(body.get(name) for name in _INPUT_FIELDS)
    is_free = _FREE_OPERATIONS.search(urlsplit(url).path) is not None
    return isinstance(body.get("model"), str) and has_input and not is_free


def _other_request(
    url: str, headers: Mapping[str, str], body: Json, *, is_async: bool
) -> ModelRequest | None:
    """Return the description of an interaction or of a provider's unknown operation, or None."""
    provider = find_provider(url, headers)
    parts = urlsplit(url)
    path = unquote(parts.path)
    names = [*map(body.get, _MODEL_FIELDS), *_MODEL_ACTION.findall(path)]
    model = next((name for name in names if name and isinstance(name, str)), None)
    is_interaction = path.endswith(_INTERACTIONS)
    if is_interaction and (provider or "x-goog-api-key" in headers or "model" in body):
        provider = "gemini"
    if provider is None or model is None or _FREE_OPERATIONS.search(path):
        return None
    is_streamed = body.get("stream") is True
    # A request in the background returns before its usage is known.
    is_readable = is_interaction and (is_streamed or not body.get("background"))
    return ModelRequest(
        provider,
        "/" + path.rpartition("/")[2],
        "interactions" if is_readable else None,
        model,
        f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}",
        body,
        is_streamed,
        is_async,
        requested_tier(body),
        is_readable,
    )


def with_body(request: ModelRequest, url: str, body: Json) -> tuple[ModelRequest, str]:
    """Return a request with another body, and its URL. The field "model" may belong in the URL."""
    model = str(body.get("model") or request.model)
    path, mark, query = url.partition("?")
    if model != request.model:
        path = _MODEL_IN_PATH.sub(quote(model, safe=""), path, count=1)
    if "model" not in request.body and _MODEL_IN_PATH.search(path):
        body = {name: value for name, value in body.items() if name != "model"}
    return replace(request, model=model, body=body), path + mark + query


def _has_bedrock_fields(ending: str, body: Json) -> bool:
    return "anthropic_version" in body or (ending.startswith("/converse") and "messages" in body)


def _google_wire(ending: str, body: Json, query: str) -> Wire | None:
    if ending in _OF_PARTNERS and "messages" in body:
        return "anthropic" if "anthropic_version" in body else "openai_chat"
    # Without this parameter, a stream is one JSON array.
    is_readable = ending == ":generateContent" or "alt=sse" in query
    return "gemini" if ending in _GENERATING and is_readable else None
