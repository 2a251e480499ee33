"""Runs a trained encoder with PyTorch, for both training and verdicts."""

import os
from collections.abc import Iterator, Sequence
from typing import Any

import torch
import transformers

from agentraft_ray._serving.encoders.tokenizer import output_start
from agentraft_ray._serving.settings import Mode

# By device, the tokens of one pass, which bound its memory, and the tokens of padding that cost
# about as much as a further pass.
_PASS_LIMITS = {"cpu": (2_048, 32), "cuda": (16_384, 1_024)}


class Encoder:
    """A saved model of one of the `ENCODER_MODES`, in float32.

    Attributes:
        hidden_size: The length of a mean vector.
        description: The engine's name in verdicts.
    """

    def __init__(self, folder: str | os.PathLike[str], mode: Mode, device: str) -> None:
        transformers.logging.disable_progress_bar()
        kind = (
            transformers.AutoModel
            if mode == "embed"
            else transformers.AutoModelForTokenClassification
        )
        self._mode = mode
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
        with torch.inference_mode():
            means = torch.empty(len(inputs), self.hidden_size, device=self._model.device)
            for at, vectors in self._run(inputs):
                start = 0 if self._head is None else output_start(inputs[at])
                means[at] = vectors[start:].mean(0)
        return means

    def outputs(self, inputs: Sequence[list[int]]) -> list[list[float]]:
        """Return the value of `Scores.probabilities`."""
        with torch.inference_mode():
            if self._mode == "spans":
                risks = {
                    at: logits[output_start(inputs[at]) : -1].softmax(-1)[:, 1]
                    for at, logits in self._run(inputs)
                }
                return [risks[at].tolist() for at in range(len(inputs))]
            means = self.means(inputs)
            return list((means if self._head is None else self._head(means).softmax(-1)).tolist())

    def _run(self, inputs: Sequence[list[int]]) -> Iterator[tuple[int, Any]]:
        """Yield the position of each input, and the model's vector for each of its tokens."""
        device = self._model.device
        padding = self._model.config.pad_token_id or 0
        for positions in _passes(inputs, *_PASS_LIMITS[device.type]):
            rows = [torch.tensor(inputs[at]) for at in positions]
            states = self._model(
                input_ids=_pad(rows, padding).to(device),
                attention_mask=_pad(list(map(torch.ones_like, rows)), 0).to(device),
            )[0]
            for at, vectors in zip(positions, states, strict=True):
                yield at, vectors[: len(inputs[at])]


def _passes(inputs: Sequence[list[int]], max_tokens: int, max_padding: int) -> Iterator[list[int]]:
    """Yield the positions of inputs with similar lengths."""
    positions: list[int] = []
    for at in sorted(range(len(inputs)), key=lambda at: len(inputs[at])):
        padding = sum(len(inputs[at]) - len(inputs[other]) for other in positions)
        is_full = (len(positions) + 1) * len(inputs[at]) > max_tokens
        if positions and (is_full or padding > max_padding):
            yield positions
            positions = []
        positions.append(at)
    if positions:
        yield positions


def _pad(rows: list[Any], value: int) -> Any:
    return torch.nn.utils.rnn.pad_sequence(rows, batch_first=True, padding_value=value)
