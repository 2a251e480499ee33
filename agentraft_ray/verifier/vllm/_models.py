"""Models to serve: a model on disk is checked before any engine starts with it. No torch, no network."""

from __future__ import annotations

import functools
import hashlib
import json
import os
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from agentraft_ray.errors import InvalidConfig
from agentraft_ray.verifier._prompt import LABELS, PASS
from agentraft_ray.verifier.vllm._settings import TOKENS_MAX, EngineSettings, Mode

__all__ = ["ServedModel", "digest_of_model", "is_quantized", "label_of", "open_model", "servable_path"]

_HEADER_BYTES_MAX = 100 * 1024 * 1024
_TOKENIZERS = ("tokenizer.json", "tokenizer.model", "vocab.txt", "vocab.json")
_COUNTED = ("config.json", "tokenizer_config.json", "chat_template.jinja")  # and the first of `_TOKENIZERS`: engines read no other
_PASSES = {PASS, "NONE", "OK"}


@dataclass(frozen=True, slots=True)
class ServedModel:
    """A model that was found and is whole. `digest` = of its weights, "" for one that only a server elsewhere has; `labels` = the label for
    each number of its head; `max_prompt_tokens` = its default limit for the length of a prompt."""

    model: str
    name: str
    digest: str
    labels: tuple[str, ...]
    max_prompt_tokens: int


def open_model(model: str | os.PathLike[str], mode: Mode, revision: str = "", *, is_elsewhere: bool = False) -> ServedModel:
    """The model in a directory of Hugging Face's form, or one of a hub, by its id, as it was fetched.
    Of a hub's model that a server elsewhere has (`is_elsewhere`) nothing is looked at here.

    Raises InvalidConfig with the reason: no such directory, a model that was not downloaded, files that are missing or truncated, a head of
    another kind.
    """
    path = Path(model).expanduser()
    if path.is_dir():
        return _plain(path, path.resolve().name, str(path.resolve()), mode)
    name = os.fspath(model)
    if name.startswith(("/", ".", "~")) or name.count("/") != 1:
        raise InvalidConfig(f"{name} is no directory, and no id of a model on a hub (owner/name) either")
    if is_elsewhere:
        return ServedModel(name, f"{name}@{revision}" if revision else name, "", LABELS, TOKENS_MAX)
    return _plain(_fetched(name, revision), name, name, mode)


def servable_path(settings: EngineSettings) -> str:
    """The directory that vLLM is to load. Raises InvalidConfig where that is not what the settings were made of."""
    found = open_model(settings.model, settings.mode, settings.revision)
    if settings.digest not in ("", found.digest):
        raise InvalidConfig(
            f"{settings.model} is another model here ({found.digest[:12]}) than where the verifier was made ({settings.digest[:12]});"
            " copy that one here"
        )
    path = Path(settings.model)
    return str(path if path.is_dir() else _fetched(settings.model, settings.revision))


def is_quantized(path: str) -> bool:
    """Whether the weights in a directory are packed, which leaves vLLM little choice of a number format."""
    return bool(_json(Path(path) / "config.json").get("quantization_config"))


def label_of(name: str) -> str:
    """Our label for the name `name` in a head.

    >>> label_of("ok"), label_of("format")
    ('PASS', 'FORMAT')
    """
    return PASS if name.upper() in _PASSES else name.upper()


def _plain(path: Path, name: str, model: str, mode: Mode) -> ServedModel:
    config = _json(path / "config.json")
    architecture = str((config.get("architectures") or ["none"])[0])
    if mode == "classify" and not architecture.endswith("ForSequenceClassification"):
        raise InvalidConfig(f"{path} holds {architecture}, which has no head over classes; use mode='generate', or train one")
    if mode == "generate" and architecture.endswith(("ForSequenceClassification", "Model")):
        raise InvalidConfig(f"{path} holds {architecture}, which writes no text; use mode='classify'")
    if not any((path / one).exists() for one in _TOKENIZERS):
        raise InvalidConfig(f"{path} has no tokenizer ({', '.join(_TOKENIZERS)}); the directory is incomplete, copy it again")
    if (path / "tokenizer.json").exists():
        _json(path / "tokenizer.json")
    if mode == "generate" and not _has_chat_template(path):
        raise InvalidConfig(f"{path} has no chat template, so it is no instruct model; mode='generate' needs one")
    labels = _labels(str(path), config.get("id2label")) if mode == "classify" else LABELS
    shapes = [shape for file in _weights(path) for shape in _shapes(file)]
    if mode == "classify" and not any(shape[:1] == [len(labels)] for shape in shapes):
        raise InvalidConfig(f"{path} has no weights for a head over {len(labels)} labels, which its config.json names; export it again")
    longest = (config.get("text_config") or config).get("max_position_embeddings") or TOKENS_MAX
    return ServedModel(model, name, digest_of_model(path), labels, min(int(longest), TOKENS_MAX))


def _labels(model: str, id2label: Any) -> tuple[str, ...]:
    labels = id2label or {}
    try:
        named = [str(label) for _, label in sorted((int(at), label) for at, label in labels.items())]
    except (AttributeError, TypeError, ValueError):
        raise InvalidConfig(f"{model}: id2label={labels!r} in its config.json does not number labels") from None
    found = tuple(map(label_of, named))
    if len(set(found)) != len(found) or PASS not in found or len(found) < 2 or not set(found) <= set(LABELS):
        raise InvalidConfig(
            f"{model}: the labels of its head are {', '.join(named) or 'not named'}; they must be {PASS} and classes of errors:"
            f" {', '.join(LABELS[1:])} (id2label in config.json)"
        )
    return found


def _has_chat_template(path: Path) -> bool:
    if (path / "chat_template.jinja").exists():
        return True
    file = path / "tokenizer_config.json"
    return file.exists() and bool(_json(file).get("chat_template"))


def _json(file: Path) -> dict[str, Any]:
    try:
        found = json.loads(file.read_text(encoding="utf-8"))
    except FileNotFoundError:
        raise InvalidConfig(f"{file} is missing: the directory holds no model, or only a part of one") from None
    except (OSError, ValueError) as problem:
        raise InvalidConfig(f"{file} cannot be read: {problem}; copy it again") from None
    if not isinstance(found, dict):
        raise InvalidConfig(f"{file} is damaged: it holds no object")
    return found


def _weights(path: Path) -> list[Path]:
    index = path / "model.safetensors.index.json"
    if index.exists():
        named = sorted(set(map(str, (_json(index).get("weight_map") or {}).values())))
        files = [path / one for one in named]
    else:
        files = sorted(path.glob("*.safetensors"))
    missing = [file.name for file in files if not file.exists()]
    if missing or not files:
        raise InvalidConfig(f"{path} has no weights: {', '.join(missing) or '*.safetensors'} missing; copy or export it again")
    return files


def _shapes(file: Path) -> list[list[int]]:
    """The shapes in a safetensors file that is as long as its own header says (huggingface/safetensors, format of version 0.x)."""
    size = file.stat().st_size
    try:
        with file.open("rb") as data:
            (length,) = struct.unpack("<Q", data.read(8))
            header = json.loads(data.read(min(length, _HEADER_BYTES_MAX)))
        tensors = [tensor for name, tensor in header.items() if name != "__metadata__"]
        ends = 8 + length + max((tensor["data_offsets"][1] for tensor in tensors), default=0)
        shapes = [tensor["shape"] for tensor in tensors]
    except (OSError, ValueError, struct.error, LookupError, TypeError, AttributeError) as problem:
        raise InvalidConfig(f"{file} is no safetensors file, or damaged ({problem}); copy or export it again") from None
    if ends != size:
        raise InvalidConfig(f"{file} has {size} bytes instead of {ends}: it was cut short or changed, copy or export it again")
    return shapes


def digest_of_model(path: Path) -> str:
    """A digest of the weights in a directory and of its tokenizer."""
    tokenizer = next(name for name in _TOKENIZERS if (path / name).exists())
    files = [path / name for name in (*_COUNTED, tokenizer) if (path / name).exists()]
    digests = [(file.name, _digest_of_file(str(file), *_stamp(file))) for file in [*files, *_weights(path)]]
    return hashlib.sha256(json.dumps(digests).encode()).hexdigest()[:16]


def _stamp(file: Path) -> Iterator[int]:
    found = file.stat()
    yield found.st_size
    yield found.st_mtime_ns


@functools.lru_cache(maxsize=1_024)
def _digest_of_file(file: str, _size: int, _changed_at: int) -> str:
    with Path(file).open("rb") as data:
        return hashlib.file_digest(data, "sha256").hexdigest()


def _fetched(name: str, revision: str) -> Path:
    """The files of a hub's model, as they were fetched; the layout of that cache is documented. Raises InvalidConfig."""
    home = Path(os.environ.get("HF_HOME") or Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "huggingface")
    cache = Path(os.environ.get("HF_HUB_CACHE") or home / "hub").expanduser()
    folder = cache / f"models--{name.replace('/', '--')}"
    reference = folder / "refs" / (revision or "main")
    commit = reference.read_text().strip() if reference.is_file() else revision
    found = folder / "snapshots" / commit
    if not commit or not (found / "config.json").exists():
        command = f"hf download {name}{f' --revision {revision}' if revision else ''}"
        raise InvalidConfig(f"{name} is no directory here, and was not fetched from a hub to {cache}; for the latter run: {command}")
    return found
