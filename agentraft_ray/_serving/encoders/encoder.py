"""Runs the encoder of a head or classifier with PyTorch, for both training and verdicts."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from typing import Any

import torch
import transformers

from agentraft_ray._serving.encoders.tokenizer import output_start
from agentraft_ray._serving.settings import Mode

__all__ = ["Encoder"]

_MAX_PASS_TOKENS = 2_048  # This bounds the memory of one pass.
_MAX_PADDING_TOKENS = 32  # On a CPU, a further pass costs about as much as these tokens.


class Encoder:
    """A saved head (mode "head") or the encoder of a classifier (mode "embed"), in float32.

    Attributes:
        hidden_size: The length of a mean vector.
        description: The engine's name in verdicts.
    """

    def __init__(self, folder: str | os.PathLike[str], mode: Mode, device: str) -> None:
        transformers.logging.disable_progress_bar()
        kind = (
            transformers.AutoModelForTokenClassification
            if mode == "head"
            else transformers.AutoModel
        )
        self._model = kind.from_pretrained(
            folder, dtype=torch.float32, use_safetensors=True, trust_remote_code=False
        ).to(device)
        self._head = None
        if mode == "head":  # The head is linear, so it can be applied after averaging.
            self._head = self._model.classifier
            self._model.classifier = torch.nn.Identity()
        self.hidden_size: int = self._model.config.hidden_size
        self.description = f"transformers-{transformers.__version__}-{device}-float32"

    def means(self, inputs: Sequence[list[int]]) -> Any:
        """Return a tensor of the shape (inputs, hidden size). A head averages only the output."""
        device = self._model.device
        padding = self._model.config.pad_token_id or 0
        with torch.inference_mode():
            means = torch.empty(len(inputs), self.hidden_size, device=device)
            for positions in _passes(inputs):
                rows = [torch.tensor(inputs[at], device=device) for at in positions]
                states = self._model(
                    input_ids=_pad(rows, padding),
                    attention_mask=_pad(list(map(torch.ones_like, rows)), 0),
                )[0]
                for at, vectors in zip(positions, states, strict=True):
                    start = 0 if self._head is None else output_start(inputs[at])
                    means[at] = vectors[start : len(inputs[at])].mean(0)
        return means

    def outputs(self, inputs: Sequence[list[int]]) -> list[list[float]]:
        """Return the value of `Scores.probabilities`."""
        with torch.inference_mode():
            means = self.means(inputs)
            return list((means if self._head is None else self._head(means).softmax(-1)).tolist())


def _passes(inputs: Sequence[list[int]]) -> Iterator[list[int]]:
    """Yield the positions of inputs with similar lengths."""
    positions: list[int] = []
    for at in sorted(range(len(inputs)), key=lambda at: len(inputs[at])):
        padding = sum(len(inputs[at]) - len(inputs[other]) for other in positions)
        is_full = (len(positions) + 1) * len(inputs[at]) > _MAX_PASS_TOKENS
        if positions and (is_full or padding > _MAX_PADDING_TOKENS):
            yield positions
            positions = []
        positions.append(at)
    if positions:
        yield positions


def _pad(rows: list[Any], value: int) -> Any:
    return torch.nn.utils.rnn.pad_sequence(rows, batch_first=True, padding_value=value)
