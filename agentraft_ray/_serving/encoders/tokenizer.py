"""The tokenizer of a trained encoder. Every engine receives the same token ids from it."""

import json
from collections.abc import Sequence
from typing import Any

from agentraft_ray._util.extras import importing_extra

_MAX_CHARS_PER_TOKEN = 100  # The rest of a long document is not tokenized.


class Tokenizer:
    """A tokenizer without padding or truncation, which several threads can use.

    Args:
        definition: The content of a model's tokenizer.json.
    """

    def __init__(self, definition: bytes) -> None:
        with importing_extra("A trained verifier", "vllm-client"):
            import tokenizers  # noqa: PLC0415 - optional dependency

        settings = json.loads(definition) | {"padding": None, "truncation": None}
        loaded: Any = tokenizers.Tokenizer.from_str(json.dumps(settings))
        # Release 1.0 must compile it. Nodes with transformers have 0.x, which encodes directly.
        self._tokenizer = loaded.compile() if hasattr(loaded, "compile") else loaded

    def encode(self, text: str) -> list[int]:
        """Return the token ids of a text, between the model's first and last special token."""
        return list(self._tokenizer.encode(text.encode(errors="replace").decode()).ids)

    def encode_bare(self, text: str) -> list[int]:
        """Return the ids without those two tokens, even if the text spells one of them.

        An output could otherwise hide its start from a verifier. See `output_start`.
        """
        first, *tokens, last = self.encode(text)
        return [token for token in tokens if token not in (first, last)]

    def decode(self, tokens: list[int]) -> str:
        """Return the text of token ids, without special tokens."""
        return str(self._tokenizer.decode(tokens))

    def encode_start(self, text: str, max_tokens: int) -> tuple[list[int], bool]:
        """Return at most `max_tokens` ids of a text, and whether the text was cut."""
        start = text[: max_tokens * _MAX_CHARS_PER_TOKEN]
        tokens = self.encode(start)
        if len(tokens) <= max_tokens:
            return tokens, len(start) < len(text)
        return [*tokens[: max_tokens - 1], tokens[-1]], True


def output_start(token_ids: Sequence[int]) -> int:
    """Return the position of the output in a model's input, which ends with a separator.

    >>> output_start([0, 11, 12, 2, 2, 13, 14, 2])
    5
    """
    separators = (at for at, token in enumerate(token_ids[:-1]) if token == token_ids[-1])
    return 1 + max(separators, default=0)
