"""The same texts by an engine of ours and by transformers, and what must be equal."""

from __future__ import annotations

import asyncio
from pathlib import Path

import numpy as np

from agentraft_ray.verifier import VLLMVerifier
from agentraft_ray.verifier._prompt import LABELS, classifier_texts
from agentraft_ray.verifier.vllm._process import local_engines
from agentraft_ray.verifier.vllm._settings import Scores
from tests.vllm.conftest import CASES

TEXTS = [text for one in CASES for text in classifier_texts(one)]


def scored(verifier: VLLMVerifier, texts: list[str]) -> np.ndarray:
    (settings,) = verifier.engines()
    answer = asyncio.run(local_engines().score(settings, texts))
    assert isinstance(answer, Scores), answer
    return np.array(answer.probabilities)


def by_transformers(directory: Path, texts: list[str], max_prompt_tokens: int) -> np.ndarray:
    import torch
    import transformers

    tokenizer = transformers.AutoTokenizer.from_pretrained(directory)
    model = transformers.AutoModelForSequenceClassification.from_pretrained(directory, dtype=torch.float32).eval()
    found = []
    with torch.inference_mode():
        for text in texts:
            tokens = tokenizer(text, truncation=True, max_length=max_prompt_tokens, return_tensors="pt", return_token_type_ids=False)
            found.append(torch.softmax(model(**tokens).logits[0], -1).numpy())
    return np.array(found)


def assert_same(found: np.ndarray, expected: np.ndarray) -> None:
    assert found.shape == expected.shape
    assert found.shape[1] == len(LABELS)
    assert np.abs(found - expected).max() < 1e-2
    assert (found.argmax(1) == expected.argmax(1)).all()
    assert len(set(expected.argmax(1))) > 1 or expected.max(0).min() > 0.05  # else anything would agree
