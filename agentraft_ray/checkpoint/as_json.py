"""Outputs as plain data for JSON: the same in results, on the command line, in the HTTP API and in the monitor."""

from __future__ import annotations

import base64
import math
from typing import Any

from agentraft_ray.checkpoint.codec import decode_output, encode_output
from agentraft_ray.values.instances import json_like

__all__ = ["json_value", "output_as_json"]


def output_as_json(output: Any) -> Any:
    """An output of any class as plain data for JSON. Raises OutputNotEncodable for a value that no step can return."""
    return json_value(decode_output(encode_output(output)))


def json_value(value: Any) -> Any:
    """A value as JSON can hold it: bytes become ``{"base64": ...}``, keys and times text, numbers that are not finite their names.

    Where two keys would be the same text, as 1 and "1" are, a list of pairs takes the place of the dict."""
    match value:
        case dict():
            found = {str(key if isinstance(key, (str, int, tuple)) else json_like(key)): json_value(one) for key, one in value.items()}
            return found if len(found) == len(value) else [[json_value(key), json_value(one)] for key, one in value.items()]
        case list() | tuple():
            return [json_value(one) for one in value]
        case bytes():
            return {"base64": base64.b64encode(value).decode()}
        case float() if not math.isfinite(value):
            return str(value)
        case None | bool() | str() | float():
            return value
        case int():
            return value if -(2**63) <= value < 2**64 else str(value)
        case _:
            plain = json_like(value)
            return json_value(plain) if isinstance(plain, list) else plain
