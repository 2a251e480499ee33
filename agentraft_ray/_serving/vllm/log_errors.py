"""Finds the cause of a vLLM server's failure in its output.

`tests/system/vllm/test_releases.py` looks up `PHRASES` in the oldest and the newest release. If a
phrase changes, only advice or a retry is lost.
"""

import re

_ERROR = re.compile(r"(?:\b\w*(?:Error|Exception): |Value error, |error: ).*")
_INFORMATION = re.compile(r"\b(?:DEBUG|INFO|WARNING) \d\d-\d\d ")
# Each process reports the failure of its child with an error that refers to the earlier output.
_CONSEQUENCE = "root cause"
_DISTURBED = "Error in memory profiling"
_ADVICE = {
    "KV cache is needed": "Raise kv_bytes or gpus, or lower max_prompt_tokens.",
    "greater than the derived max_model_len": "Lower max_prompt_tokens.",
    "Free memory on device": "Another process uses the GPU. Give each model its share with gpus=.",
}
PHRASES = (_CONSEQUENCE, _DISTURBED, *_ADVICE)


def root_error(output: str) -> str:
    """Return the last error before the errors that only report its consequences, or ""."""
    cause = ""
    consequence = ""
    for line in output.splitlines():
        if (error := _ERROR.search(line)) is None or _INFORMATION.search(line):
            continue
        if _CONSEQUENCE not in line:
            cause = error[0]
        elif cause:
            break
        else:
            consequence = error[0]
    return cause or consequence


def advice_for(error: str) -> str:
    """Return the remedy for a known error, or ""."""
    return next((advice for phrase, advice in _ADVICE.items() if phrase in error), "")


def is_disturbed(error: str) -> bool:
    """Return whether a start failed because a neighbour on the GPU freed memory meanwhile."""
    return _DISTURBED in error
