"""The interface and in-process implementation of (evidence, sentence) classifiers."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Protocol

from agentraft_ray._util.blocking import in_thread
from agentraft_ray._util.extras import describe_missing
from agentraft_ray.errors import InvalidConfig, VerifierUnavailable
from agentraft_ray.taxonomy import FaultKind, VerifierFault
from agentraft_ray.verifier._engine_settings import EngineSettings, Scores
from agentraft_ray.verifier.vllm._models import digest_of_model

__all__ = ["LocalPairClassifier", "PairClassifier"]

_MAX_TOKENS = 512
_BATCH_SIZE = 16
_MAX_CACHED_PAIRS = 4_096


class PairClassifier(Protocol):
    """A model that returns the probability of each of its labels for a pair of texts."""

    @property
    def identity(self) -> str:
        """The model's name and all settings that can change a score."""

    @property
    def labels(self) -> tuple[str, ...]:
        """The label of each probability. May be unknown until `classify` succeeds."""

    def missing(self) -> tuple[str, ...]:
        """Return one message for each missing package or credential."""

    def engines(self) -> tuple[EngineSettings, ...]:
        """Return the settings of the vLLM servers that the classifier needs."""

    async def classify(
        self, pairs: Sequence[tuple[str, str]], timeout_s: float
    ) -> Scores | VerifierFault:
        """Return the probabilities for each pair, or a fault."""


class LocalPairClassifier:
    """A Hugging Face model that runs on this process's GPU or CPU.

    The model is loaded at the first call and shared by all verifiers.

    Args:
        model: A directory, or a Hugging Face model ID with an optional ``@revision``.

    Raises:
        InvalidConfig: `model` is a path that does not exist.
    """

    def __init__(self, model: str | os.PathLike[str]) -> None:
        name, path = os.fspath(model), Path(model).expanduser()
        if path.is_dir():
            self._location, self._revision = str(path.resolve()), "main"
            self.identity = f"{path.resolve().name}@{digest_of_model(path)}"
        elif isinstance(model, str) and name[:1].isalnum() and name.count("/") <= 1:
            self._location, _, revision = name.partition("@")
            self._revision, self.identity = revision or "main", name
        else:
            raise InvalidConfig(
                f"model must be a directory or the id of a Hugging Face model, got {name!r}. "
                "Check the path."
            )

    @property
    def labels(self) -> tuple[str, ...]:
        """The label of each probability. Loads the model."""
        return self._load().labels

    def missing(self) -> tuple[str, ...]:
        """Return a message if the extra ``judge`` is not installed."""
        message = describe_missing("FaithfulnessVerifier(model=...)", "judge")
        return (message,) if message else ()

    def engines(self) -> tuple[EngineSettings, ...]:
        """Return an empty tuple, because the model needs no server."""
        return ()

    async def classify(
        self, pairs: Sequence[tuple[str, str]], timeout_s: float
    ) -> Scores | VerifierFault:
        """Return the probabilities for each pair.

        After a timeout, a model download continues in its thread.

        Raises:
            VerifierUnavailable: The model cannot be loaded.
        """
        try:
            async with asyncio.timeout(timeout_s):
                return Scores(
                    await in_thread(lambda: self._load().classify(pairs)), 0, "transformers"
                )
        except TimeoutError:
            return VerifierFault(
                FaultKind.TIMEOUT,
                f"the classifier returned no result within {timeout_s:.3g} s",
                self.identity,
            )

    def _load(self) -> _LoadedModel:
        key = (self._location, self.identity)
        if key not in _loaded:
            if missing := self.missing():
                raise VerifierUnavailable(missing[0])
            with _loading:
                if key not in _loaded:
                    _loaded[key] = _LoadedModel(self._location, self._revision)
        return _loaded[key]


class _LoadedModel:
    def __init__(self, location: str, revision: str) -> None:
        import torch  # noqa: PLC0415 - optional dependency, and slow to import
        import transformers  # noqa: PLC0415

        options: dict[str, Any] = {"revision": revision}
        try:
            self._tokenizer = transformers.AutoTokenizer.from_pretrained(location, **options)
            model = transformers.AutoModelForSequenceClassification.from_pretrained(
                location, dtype=torch.float32, use_safetensors=True, **options
            )
        except Exception as error:  # damaged files raise errors of many types
            raise VerifierUnavailable(f"The model {location} cannot be loaded: {error}") from error
        self.labels = tuple(str(label) for _, label in sorted(model.config.id2label.items()))
        self._device = "cuda" if torch.cuda.is_available() else "cpu"
        self._model = model.eval().to(self._device)
        self._torch = torch
        # Run one batch at a time, because a single batch already uses all cores.
        self._lock = threading.Lock()
        # Scores are cached, because a retry repeats most sentences.
        self._cache: dict[tuple[str, str], list[float]] = {}

    def classify(self, pairs: Sequence[tuple[str, str]]) -> list[list[float]]:
        with self._lock:
            if len(self._cache) > _MAX_CACHED_PAIRS:
                self._cache.clear()
            new = [pair for pair in dict.fromkeys(pairs) if pair not in self._cache]
            for start in range(0, len(new), _BATCH_SIZE):
                batch = new[start : start + _BATCH_SIZE]
                self._cache.update(zip(batch, self._probabilities(batch), strict=True))
            return [self._cache[pair] for pair in pairs]

    def _probabilities(self, pairs: Sequence[tuple[str, str]]) -> list[list[float]]:
        evidence, sentences = map(list, zip(*pairs, strict=True))
        limit = min(_MAX_TOKENS, self._tokenizer.model_max_length)
        tokens = self._tokenizer(
            evidence,
            sentences,
            return_tensors="pt",
            padding=True,
            truncation=True,
            max_length=limit,
        )
        with self._torch.inference_mode():
            logits = self._model(**tokens.to(self._device)).logits.float()
        probabilities: list[list[float]] = (
            logits.softmax(-1) if len(self.labels) > 1 else logits.sigmoid()
        ).tolist()
        return probabilities


_loading = threading.Lock()
_loaded: dict[tuple[str, str], _LoadedModel] = {}
