"""The classification of a model provider's errors, for steps and judges.

| Kind | Result |
|---|---|
| RATE_LIMITED, OVERLOADED, QUOTA, TIMEOUT, SERVER_ERROR | wait |
| AUTH, UNAVAILABLE, UNKNOWN_MODEL | wait until the configuration is fixed |
| TOO_LONG, FILTERED | give up on this input |
| BAD_REQUEST | try a weaker output format; otherwise the request is invalid |
| MALFORMED, REFUSED | the reply was at fault, so another one may succeed |

A code or phrase outranks the status, because providers report exhausted credit with 400, and an
oversized request with 429. An unsupported format is not recognized by its wording, which differs
between servers. A weaker format is kept only if it works, so one invalid row does not weaken the
others.
"""

import re

from agentraft_ray.taxonomy import FaultKind

SHARED_CONTEXT_FULL = "context size has been exceeded"
"""The message of llama.cpp when concurrent requests overfill the context that they share."""

CLIENT_ERRORS = {
    **dict.fromkeys(
        "CredentialRetrievalError NoAuthTokenError NoCredentialsError PartialCredentialsError "
        "ProfileNotFound SSOTokenLoadError TokenRetrievalError UnauthorizedSSOTokenError "
        "LoginRefreshRequired ModelUnavailable".split(),
        FaultKind.UNAVAILABLE,
    ),
    "ParamValidationError": FaultKind.BAD_REQUEST,  # An option is invalid, or boto3 is old.
}
"""The errors that an SDK or `llm` raises before it sends a request, by class name."""

_STATUSES = {
    401: FaultKind.AUTH,
    402: FaultKind.QUOTA,
    405: FaultKind.UNKNOWN_MODEL,  # The URL is wrong.
    408: FaultKind.TIMEOUT,
    409: FaultKind.SERVER_ERROR,
    413: FaultKind.TOO_LONG,
    424: FaultKind.SERVER_ERROR,  # Bedrock: the model failed
    425: FaultKind.SERVER_ERROR,
    429: FaultKind.RATE_LIMITED,
    499: FaultKind.TIMEOUT,
    501: FaultKind.BAD_REQUEST,
    503: FaultKind.OVERLOADED,
    504: FaultKind.TIMEOUT,
    529: FaultKind.OVERLOADED,
}
_GUARDRAIL_STATUS = 446  # Portkey
# The rules that a user has configured in LiteLLM, Portkey or Azure.
_GUARDRAIL = re.compile(
    r"violated (?:[\w-]+ ){0,3}(?:guardrail|safety|moderation)|keyword banned|hooks_failed|"
    r"blocked by (?:[\w-]+ ){0,3}guardrail|guardrail raised|"
    # Azure's result is a list, or in later versions an object with a list of details.
    r"custom_blocklists[^\w\[{]+(?:\[[^\]]*|\{(?:[^}\[]|\[[^\]]*\])*)filtered\W+true|"
    r"(?:profanity|indirect_attack|personally_identifiable_information)[^}]*filtered\W+true"
)
# The filters that OpenAI, Azure, DeepSeek and Alibaba apply by default.
_PROVIDER_FILTER = re.compile(
    r"content_filter\b|content_?policy_?violation|responsibleaipolicyviolation|"
    r"content management policy|invalid prompt: your prompt was flagged|"
    r"content exists risk|input (?:text )?data may contain inappropriate"
)
_ANY: tuple[int, ...] = ()
# The codes and phrases that are more specific than a status, in lower case, with the statuses to
# which they apply. The first match wins.
_SIGNS = [
    (kind, statuses, re.compile(pattern))
    for kind, statuses, pattern in (
        (FaultKind.MALFORMED, _ANY, r"json_validate_failed|tool_use_failed|output_parse_failed"),
        (FaultKind.REFUSED, _ANY, r"output blocked by content filter"),
        (
            FaultKind.TOO_LONG,
            _ANY,
            (
                r"context_length_exceeded|exceed_context_size_error|request.too.large|"
                r"exceeds the available context size|string_above_max_length"
            ),
        ),
        (
            FaultKind.QUOTA,
            _ANY,
            (
                r"insufficient.(?:quota|balance|credit|funds)|credit.(?:balance|limit)|"
                r"billing_(?:hard_limit|error|not_active|disabled)|enable billing|usage.limit|"
                r"spend(?:ing)?.(?:limit|cap)|servicequotaexceeded|perday|any credits|"
                r"budget(?: has been | limit |_)exceeded|arrearage|out of extra usage"
            ),
        ),
        (FaultKind.FILTERED, _ANY, rf"{_PROVIDER_FILTER.pattern}|(?:prompt|input) was flagged"),
        (FaultKind.OVERLOADED, _ANY, rf"overloaded_error|modelnotready|{SHARED_CONTEXT_FULL}"),
        (FaultKind.RATE_LIMITED, _ANY, r"throttlingexception"),
        (
            FaultKind.BAD_REQUEST,
            (404, 500),
            r"json schema conversion failed|invalid json schema|no endpoints found that",
        ),
        # llama.cpp reports the errors of a chat template with status 500.
        (
            FaultKind.BAD_REQUEST,
            (500,),
            (
                r"must alternate|roles? (?:is |are )?(?:not )?supported|raise_exception|"
                r"jinja.{0,12}(?:exception|error)|template ?error|"
                r"(?:unknown|unexpected|unsupported|unrecognized|invalid) (?:message )?role\b|"
                r"(?:conversation|message)s? must (?:start|begin) with|first message must|"
                r"system (?:message|prompt)s? (?:is |are )?not (?:supported|allowed)"
            ),
        ),
        (
            FaultKind.AUTH,
            (400,),
            (
                r"api.key.(?:invalid|not valid|expired)|(?:invalid|incorrect).api.key|expiredtoken|"
                r"organization has been disabled|location is not supported|operation not allowed"
            ),
        ),
        # A firewall also responds with 403, and only to some inputs.
        (
            FaultKind.AUTH,
            (403,),
            (
                r"\bkey\b|token|model|credential|authoriz|authenticat|permission|country|"
                r"accessdenied|signature|unrecognizedclient"
            ),
        ),
        (
            FaultKind.UNKNOWN_MODEL,
            (400, 422),
            (
                r"model_not_found|model_decommissioned|deploymentnotfound|inference profile|"
                r"model identifier is invalid|(?:invalid|unknown|not a valid).model|"
                r"model (?:does )?not (?:exist|found)|no models? loaded"
            ),
        ),
        # A file or a stored response that is not found concerns only one input. If the error names
        # nothing, the URL is wrong.
        (
            FaultKind.UNKNOWN_MODEL,
            (404, 410),
            (
                r"model|deployment|(?:page|resource) ?not ?found|invalid url|error code: 404\s*$|"
                r"(?:detail|message|error|title>404)\W+(?:file )?not found['\"<]"
            ),
        ),
        (
            FaultKind.TOO_LONG,
            (400, 422),
            (
                r"(?:prompt|input) is too long|too many (?:input )?tokens|context (?:length|window|"
                r"size|limit)|maximum (?:number of tokens|(?:model|prompt) length)|"
                r"reduce the length of the messages|exceeded model token limit|"
                r"range of input length|prompt (?:token count of \d+ )?exceeds"
            ),
        ),
    )
]
_DEMAND = re.compile(r"limit:? (\d{1,12}),(?: used:? \d+,)? requested:? ~?(\d{1,12})")
# The fields in which a server repeats the input or the reply, which may mention any error.
_ECHO = re.compile(r"""['"](?:input|flagged_input|failed_generation)\\*['"]:""")
_MAX_CHARS = 4_000
_STREAM_STATUSES = {
    code: status
    for status, codes in {
        429: "rate_limit_error rate_limit_exceeded",
        500: "api_error server_error internalserverexception modelstreamerrorexception",
        503: "server_is_overloaded service_unavailable_error serviceunavailableexception",
        504: "timeout_error vector_store_timeout modeltimeoutexception",
    }.items()
    for code in codes.split()
}


def kind_of_response(status: int, *texts: str) -> FaultKind:
    """Classify an error response by its HTTP status, and by its codes, message or body."""
    text = _join_texts(texts)
    if status == _GUARDRAIL_STATUS or _GUARDRAIL.search(text):
        return FaultKind.FILTERED
    if (demand := _DEMAND.search(text)) and 0 < int(demand[1]) < int(demand[2]):
        return FaultKind.TOO_LONG
    for kind, statuses, sign in _SIGNS:
        if (not statuses or status in statuses) and sign.search(text):
            return kind
    return _STATUSES.get(status, FaultKind.SERVER_ERROR if status >= 500 else FaultKind.BAD_REQUEST)


def is_provider_filter(status: int, *texts: str) -> bool:
    """Return True if an error response is known to come from a provider's default filter."""
    text = _join_texts(texts)
    if status == _GUARDRAIL_STATUS or _GUARDRAIL.search(text) or "guardrail" in text:
        return False
    return bool(_PROVIDER_FILTER.search(text))


def _join_texts(texts: tuple[str, ...]) -> str:
    return " ".join(_ECHO.split(part[:_MAX_CHARS], maxsplit=1)[0] for part in texts).lower()


def status_of_code(code: str) -> int:
    """Return the HTTP status that corresponds to the code of an error inside a response."""
    return int(code) if code.isdecimal() else _STREAM_STATUSES.get(code.lower(), 400)
