"""Hooks in the openai, anthropic, boto3 and Gemini SDKs, through which steps see model calls.

The hooks wrap methods of classes, so they also cover existing clients. An SDK is never imported
here; it is hooked when the program imports it. Unless `current_meter` or `current_recorder` is set,
each hook only calls the original method. See `ModelRecorder` for recording and replay.
"""

from __future__ import annotations

import threading

from agentraft_ray._providers.hooks import boto, gemini, stainless
from agentraft_ray._providers.hooks.exchange import (
    ModelRecorder,
    ModelRequest,
    Send,
    WireData,
    current_recorder,
)
from agentraft_ray._util.import_hooks import after_import

__all__ = ["ModelRecorder", "ModelRequest", "Send", "WireData", "current_recorder", "install_hooks"]

_installing = threading.Lock()
_pending = {
    "openai._base_client": stainless.hook_sdk,
    "anthropic._base_client": stainless.hook_sdk,
    "httpx": stainless.hook_httpx,
    "httpx2": stainless.hook_httpx,
    "botocore.client": boto.hook_client,
    "botocore.endpoint": boto.hook_endpoint,
    "google.genai._api_client": gemini.hook_sdk,
}


def install_hooks() -> None:
    """Wrap the SDKs that this process has imported or will import. Further calls do nothing."""
    with _installing:
        if _pending:
            after_import(_pending)
            _pending.clear()
