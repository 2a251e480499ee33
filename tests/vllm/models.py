"""Models to test with, made once from small ones of the hub, with heads that are drawn by a seed."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import huggingface_hub
import torch
import transformers

from agentraft_ray.verifier._prompt import LABELS

__all__ = ["agent", "decoder", "encoder"]

_MADE = Path(__file__).resolve().parents[2] / "build" / "models"
_SEED = 7
_HEAD_STD = 0.5  # so that the heads tell texts apart, which fresh ones hardly do


def agent() -> Path:
    """A small instruct model, for mode "generate"."""
    return Path(
        huggingface_hub.snapshot_download("HuggingFaceTB/SmolLM2-135M-Instruct", allow_patterns=["*.json", "*.safetensors", "*.jinja"])
    )


def encoder() -> Path:
    """A small encoder with a head over the labels."""
    return _with_head("sentence-transformers/all-MiniLM-L6-v2")


def decoder() -> Path:
    """The small instruct model with such a head in place of its own."""
    return _with_head("HuggingFaceTB/SmolLM2-135M-Instruct")


def _with_head(name: str) -> Path:
    target = _MADE / f"{name.rpartition('/')[2]}-{_SEED}"
    if target.exists():
        return target
    torch.manual_seed(_SEED)
    labels = {"id2label": dict(enumerate(LABELS)), "label2id": {label: at for at, label in enumerate(LABELS)}}
    model = transformers.AutoModelForSequenceClassification.from_pretrained(name, dtype=torch.float32, **labels)
    (head,) = (module for module in model.children() if isinstance(module, torch.nn.Linear))
    torch.nn.init.normal_(head.weight, std=_HEAD_STD)
    partial = target.with_name(f"{target.name}.{os.getpid()}")
    shutil.rmtree(partial, ignore_errors=True)
    model.save_pretrained(partial)
    transformers.AutoTokenizer.from_pretrained(name).save_pretrained(partial)
    partial.rename(target)
    return target
