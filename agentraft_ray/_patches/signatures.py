"""The renewal of an AWS signature after a recorder has changed the body of a request.

LiteLLM and the Bedrock clients of Anthropic and OpenAI sign a request with botocore before they
pass it to their HTTP client. A recorded step remembers these signers until it ends.
"""

import functools
import hashlib
import re
import sys
from collections.abc import Mapping
from types import ModuleType
from typing import Any
from weakref import WeakKeyDictionary

from agentraft_ray._providers.hooks.exchange import ModelRecorder, current_recorder, get_inherited
from agentraft_ray._providers.hooks.model_apis import PATH_ENDINGS
from agentraft_ray.errors import NonRetryableError

_SIGNATURE = re.compile(r"AWS4-\S+ Credential=([^,]+), ?SignedHeaders=([^,]+)")
_BODY_HASH = "x-amz-content-sha256"

_signers = WeakKeyDictionary[ModelRecorder, dict[str, Any]]()


def hook(auth: ModuleType) -> None:
    """Wrap the method of `botocore.auth` that signs a request."""
    original = auth.SigV4Auth.add_auth

    @functools.wraps(original)
    def add_auth(signer: Any, request: Any) -> None:
        original(signer, request)
        recorder = request.url.partition("?")[0].endswith(PATH_ENDINGS) and get_inherited(
            current_recorder
        )
        if recorder and (found := _SIGNATURE.match(request.headers.get("Authorization", ""))):
            _signers.setdefault(recorder, {})[found[1]] = signer

    auth.SigV4Auth.add_auth = add_auth


def build_headers(url: str, given: Mapping[str, str], content: bytes) -> dict[str, str]:
    """Return the headers of a POST request for a new body.

    Raises:
        NonRetryableError: The request has a signature that cannot be renewed.
    """
    headers = {name.lower(): value for name, value in given.items()}
    headers["content-length"] = str(len(content))
    if (found := _SIGNATURE.match(headers.get("authorization", ""))) is None:
        return headers
    recorder = get_inherited(current_recorder)
    if not recorder or (signer := _signers.get(recorder, {}).get(found[1])) is None:
        raise NonRetryableError(
            "A signed request that receives a hint must be signed by botocore, got another "
            "signer. Put ctx.hint into the prompt, or use a Bedrock API key."
        )
    if _BODY_HASH in headers:
        headers[_BODY_HASH] = hashlib.sha256(content).hexdigest()
    signed = {name: headers[name] for name in found[2].split(";") if name in headers}
    request = sys.modules["botocore.awsrequest"].AWSRequest("POST", url, signed, content)
    signer.add_auth(request)
    return headers | {name.lower(): value for name, value in request.headers.items()}
