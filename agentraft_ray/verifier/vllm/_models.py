"""Validates the files of a model or adapter, without torch or the network."""

from __future__ import annotations

import functools
import hashlib
import json
import os
import re
import struct
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Literal

from agentraft_ray.errors import InvalidConfig
from agentraft_ray.verifier._engine_settings import MAX_PROMPT_TOKENS, EngineSettings
from agentraft_ray.verifier._prompt import LABELS, PASS
from agentraft_ray.verifier.vllm._published import JudgeForm, form_of

__all__ = [
    "TRAINING_RECORD",
    "Adapter",
    "Kind",
    "ModelFiles",
    "check_adapter",
    "digest_of_model",
    "is_quantized",
    "label_of",
    "open_model",
    "published_form",
    "servable_path",
]

TRAINING_RECORD = "training.json"

_MAX_HEADER_BYTES = 100 * 1024 * 1024
_TOKENIZERS = ("tokenizer.json", "tokenizer.model", "vocab.txt", "vocab.json")
# The digest covers these files, the weights and the first of `_TOKENIZERS`.
# Requests override the settings of generation_config.json that could change a score.
_COUNTED = ("config.json", "tokenizer_config.json", "chat_template.jinja")
_PASSES = {PASS, "NONE", "OK"}
_ADAPTER_CONFIG = "adapter_config.json"
_ADAPTER_WEIGHTS = "adapter_model.safetensors"
_ROBERTA_TYPES = ("roberta", "xlm-roberta", "camembert")
_LORA_WEIGHT = re.compile(r"base_model\.model\.(.+)\.lora_(?:[AB]\.weight|embedding_[AB])")
# Besides LoRA matrices, vLLM loads only a decoder's classification head.
_OTHER_WEIGHTS = (".score.weight", ".base_layer.weight")
_UNSUPPORTED_LORA = ("use_dora", "alora_invocation_tokens", "lora_bias", "trainable_token_indices")

Kind = Literal["classify", "generate", "head"]
"""An error classifier, an instruct model or a trained head."""


@dataclass(frozen=True, slots=True)
class Adapter:
    """A LoRA adapter in PEFT's format."""

    path: str
    digest: str
    rank: int


@dataclass(frozen=True, slots=True)
class ModelFiles:
    """A model whose files are complete.

    Attributes:
        model: The directory or hub id. For an adapter, that of its base model.
        name: The name of the model or adapter in verdicts.
        digest: The digest of `model`'s files, or "" if only a remote server has them.
        kind: The kind of model.
        labels: The label of each output of the model.
        max_prompt_tokens: The default limit on the length of a prompt.
        separator: For a head, the text that joins the sources and the output.
        trained_prompt: For a model of ``agentraft verifier train``, the version of its prompt.
        adapter: The adapter, if any.
    """

    model: str
    name: str
    digest: str
    kind: Kind
    labels: tuple[str, ...]
    max_prompt_tokens: int
    separator: str = ""
    trained_prompt: str = ""
    adapter: Adapter | None = None


def open_model(
    model: str | os.PathLike[str], kind: Kind | None, revision: str = "", *, is_remote: bool = False
) -> ModelFiles:
    """Validate a model or a LoRA adapter in Hugging Face's format.

    Args:
        model: A directory, or the ID of a model in the local Hugging Face cache.
        kind: The required kind of model, or None for the kind that its files describe.
        revision: The revision of a model from the hub.
        is_remote: Whether another machine serves the model. A hub ID then needs no local files.

    Raises:
        InvalidConfig: The files are missing or truncated, or the model is of another kind.
    """
    name = os.fspath(model)
    if is_remote and not Path(name).expanduser().is_dir():
        _check_hub_id(name)
        return ModelFiles(
            name,
            f"{name}@{revision}" if revision else name,
            "",
            kind or "classify",
            LABELS,
            MAX_PROMPT_TOKENS,
        )
    path = _directory(name, revision)
    is_local = Path(name).expanduser().is_dir()
    location, title = (str(path), path.name) if is_local else (name, name)
    if (path / _ADAPTER_CONFIG).exists():
        files = replace(_adapted(path, kind, revision), name=title)
    else:
        files = _plain(path, title, location, kind)
    record = _json(path / TRAINING_RECORD) if (path / TRAINING_RECORD).exists() else {}
    return replace(
        files,
        max_prompt_tokens=record.get("max_prompt_tokens", files.max_prompt_tokens),
        trained_prompt=record.get("prompt", ""),
    )


def _adapted(path: Path, kind: Kind | None, revision: str) -> ModelFiles:
    config = _json(path / _ADAPTER_CONFIG)
    base = str(config.get("base_model_name_or_path") or "")
    if config.get("peft_type") != "LORA" or not base:
        raise InvalidConfig(
            f"{path} must be a LoRA adapter that names its base model. Check peft_type and "
            f"base_model_name_or_path in {_ADAPTER_CONFIG}."
        )
    if revision:
        raise InvalidConfig(
            f"revision must be omitted for an adapter, got {revision!r}. Pass the adapter's "
            "directory."
        )
    rank = max([int(config.get("r", 8)), *(config.get("rank_pattern") or {}).values()])
    adapter = Adapter(str(path), _adapter_digest(path), rank)
    try:
        base_path = _directory(base, "")
    except InvalidConfig as error:
        raise InvalidConfig(
            f"The adapter needs the base_model_name_or_path in {path / _ADAPTER_CONFIG}: {error}"
        ) from None
    if flaw := _adapter_flaw(path, config, base_path):
        raise InvalidConfig(
            f"vLLM cannot apply the adapter {path}, because {flaw}. Train a plain LoRA adapter on "
            "the whole model, or merge this one with merge_and_unload() in float32."
        )
    return replace(open_model(base, kind), adapter=adapter)


def _adapter_flaw(path: Path, config: dict[str, Any], base: Path) -> str:
    """Return the reason why vLLM 0.32 would reject or silently ignore an adapter, or ""."""
    if options := [option for option in _UNSUPPORTED_LORA if config.get(option)]:
        return f"it uses {options[0]}"
    modules = {name.rpartition(".")[0] for file in _weights(base) for name in _shapes(file)}
    modules.add("lm_head")  # It is not saved if it shares the embeddings' weights.
    names = _shapes(path / _ADAPTER_WEIGHTS)
    for name in names:
        match = _LORA_WEIGHT.fullmatch(name)
        if not match and not name.endswith(_OTHER_WEIGHTS):
            return f"{name} is not a LoRA matrix"
        if match and match[1] not in modules:
            return f"its base model has no module {match[1]}"
        if name.endswith(".score.weight") and "score" not in modules:
            return "its base model has no classification head"
    return "" if any(map(_LORA_WEIGHT.fullmatch, names)) else "it has no LoRA matrices"


def published_form(model: str | os.PathLike[str]) -> JudgeForm | None:
    """Return the prompt format of a published judge, by its id, folder name or configuration."""
    path = Path(model).expanduser().absolute()
    if not path.is_dir():
        return form_of(os.fspath(model))
    if (path / TRAINING_RECORD).exists():
        return None
    config = _json(path / (_ADAPTER_CONFIG if (path / _ADAPTER_CONFIG).exists() else "config.json"))
    origin = Path(config.get("base_model_name_or_path") or config.get("_name_or_path") or "")
    # In the Hugging Face cache, a model's folder is named after its commit.
    names = [
        folder.parents[1].name if folder.parent.name == "snapshots" else folder.name
        for folder in (path, path.resolve(), origin)
    ]
    return form_of(" ".join(names))


def servable_path(settings: EngineSettings) -> str:
    """Return the directory of the model on this machine.

    Raises:
        InvalidConfig: Its files differ from those that the verifier was created with.
    """
    path = _directory(settings.model, settings.revision)
    _check_digest(settings.model, digest_of_model(path), settings.digest)
    return str(path)


def check_adapter(settings: EngineSettings) -> None:
    """Raise InvalidConfig if the adapter's files on this machine differ from the verifier's."""
    _check_digest(
        settings.adapter, _adapter_digest(Path(settings.adapter)), settings.adapter_digest
    )


def _check_digest(name: str, found: str, expected: str) -> None:
    if expected not in ("", found):
        raise InvalidConfig(
            f"{name} must have the same files on every machine, got digest {found[:12]} instead "
            f"of {expected[:12]}. Copy it again."
        )


def _check_hub_id(name: str) -> None:
    if name.startswith(("/", ".", "~")) or name.count("/") != 1:
        raise InvalidConfig(
            f"model must be a directory or a Hugging Face model ID (owner/name), got {name}."
        )


def _directory(name: str, revision: str) -> Path:
    path = Path(name).expanduser()
    if path.is_dir():
        return path.resolve()
    _check_hub_id(name)
    return _fetched(name, revision)


def is_quantized(path: str) -> bool:
    """Return whether the model in a directory is quantized, which restricts its dtype."""
    return bool(_json(Path(path) / "config.json").get("quantization_config"))


def label_of(name: str) -> str:
    """Convert a classifier's label name to AgentRaft's label.

    >>> label_of("ok"), label_of("format")
    ('PASS', 'FORMAT')
    """
    return PASS if name.upper() in _PASSES else name.upper()


def _plain(path: Path, name: str, model: str, kind: Kind | None) -> ModelFiles:
    config = _json(path / "config.json")
    architecture = str((config.get("architectures") or ["none"])[0])
    if architecture.endswith("ForTokenClassification") and kind in (None, "classify"):
        kind = "head"
    kind = kind or (
        "classify" if architecture.endswith(("Classification", "Model")) else "generate"
    )
    if kind == "classify" and not architecture.endswith("ForSequenceClassification"):
        raise InvalidConfig(
            f"{path} must be a sequence classifier, got {architecture}. Use mode='generate', or "
            "train a classification head."
        )
    if kind == "generate" and architecture.endswith(("Classification", "Model")):
        raise InvalidConfig(
            f"{path} must be a model that generates text, got {architecture}. Use mode='classify'."
        )
    if _tokenizer_file(path) == "tokenizer.json":
        _json(path / "tokenizer.json")
    if kind == "generate" and not _has_chat_template(path):
        raise InvalidConfig(
            f"{path} has no chat template. mode='generate' requires an instruct model."
        )
    labels = LABELS if kind == "generate" else _head_labels(path, config)
    labels = _error_labels(path, labels) if kind in ("classify", "head") else labels
    shapes = [shape for file in _weights(path) for shape in _shapes(file).values()]
    if kind != "generate" and not any(shape[:1] == [len(labels)] for shape in shapes):
        raise InvalidConfig(
            f"{path} has no classification head for the {len(labels)} labels in its config.json. "
            "Export the model again."
        )
    separator = _pair_separator(path, config) if kind == "head" else ""
    digest = digest_of_model(path)
    return ModelFiles(model, name, digest, kind, labels, _context_tokens(config), separator)


def _context_tokens(config: dict[str, Any]) -> int:
    longest = int(
        (config.get("text_config") or config).get("max_position_embeddings") or MAX_PROMPT_TOKENS
    )
    # The position ids of RoBERTa models start at 2.
    longest -= 2 if config.get("model_type") in _ROBERTA_TYPES else 0
    return min(longest, MAX_PROMPT_TOKENS)


def _pair_separator(path: Path, config: dict[str, Any]) -> str:
    """Return the separator that joins two texts so that they tokenize like a text pair.

    A head receives a single text, in which all token types are 0.
    """
    tokenizer = _json(path / "tokenizer_config.json")
    if int(config.get("type_vocab_size") or 0) > 1 and "token_type_ids" in tokenizer.get(
        "model_input_names", ["token_type_ids"]
    ):
        raise InvalidConfig(
            f"{path} must use no token types, because vLLM does not pass them. Train without them "
            '(model_input_names=["input_ids", "attention_mask"] in the tokenizer).'
        )
    separator = tokenizer.get("sep_token")
    separator = separator.get("content") if isinstance(separator, dict) else separator
    if not separator:
        raise InvalidConfig(f"{path} must name a sep_token in tokenizer_config.json.")
    return str(separator) * (2 if config.get("model_type") in _ROBERTA_TYPES else 1)


def _tokenizer_file(path: Path) -> str:
    for name in _TOKENIZERS:
        if (path / name).exists():
            return name
    raise InvalidConfig(
        f"{path} has no tokenizer file ({', '.join(_TOKENIZERS)}). Copy the model again."
    )


def _head_labels(path: Path, config: dict[str, Any]) -> tuple[str, ...]:
    # Transformers omits id2label if it has the default value.
    labels = config.get("id2label") or {0: "LABEL_0", 1: "LABEL_1"}
    try:
        return tuple(
            str(label) for _, label in sorted((int(at), label) for at, label in labels.items())
        )
    except (AttributeError, TypeError, ValueError):
        raise InvalidConfig(
            f"id2label in the config.json of {path} must map integers to labels, got {labels!r}."
        ) from None


def _error_labels(model: Path, named: tuple[str, ...]) -> tuple[str, ...]:
    found = tuple(map(label_of, named))
    if (
        len(set(found)) != len(found)
        or PASS not in found
        or len(found) < 2
        or not set(found) <= set(LABELS)
    ):
        raise InvalidConfig(
            f"The labels of {model} must be {PASS} and error types ({', '.join(LABELS[1:])}), got "
            f"{', '.join(named) or 'none'}. Correct id2label in its config.json."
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
        raise InvalidConfig(
            f"{file} is missing. Check that the directory contains a complete model."
        ) from None
    except (OSError, ValueError) as problem:
        raise InvalidConfig(f"{file} cannot be read: {problem}. Copy the model again.") from None
    if not isinstance(found, dict):
        raise InvalidConfig(f"{file} must contain a JSON object. Copy the model again.")
    return found


def _weights(path: Path) -> list[Path]:
    index = path / "model.safetensors.index.json"
    if index.exists():
        named = sorted(set(map(str, (_json(index).get("weight_map") or {}).values())))
        files = [path / name for name in named]
    else:
        files = sorted(path.glob("*.safetensors"))
    missing = [file.name for file in files if not file.exists()]
    if missing or not files:
        raise InvalidConfig(
            f"{path} is missing weight files: {', '.join(missing) or '*.safetensors'}. Copy or "
            "export the model again."
        )
    return files


def _shapes(file: Path) -> dict[str, list[int]]:
    """Return the tensor shapes in a safetensors file, after checking the file's length.

    The format is that of huggingface/safetensors 0.x.
    """
    size = file.stat().st_size
    try:
        with file.open("rb") as data:
            (length,) = struct.unpack("<Q", data.read(8))
            header = json.loads(data.read(min(length, _MAX_HEADER_BYTES)))
        tensors = {name: tensor for name, tensor in header.items() if name != "__metadata__"}
        ends = (
            8 + length + max((tensor["data_offsets"][1] for tensor in tensors.values()), default=0)
        )
        shapes = {name: tensor["shape"] for name, tensor in tensors.items()}
    except (OSError, ValueError, struct.error, LookupError, TypeError, AttributeError) as problem:
        raise InvalidConfig(
            f"{file} is not a valid safetensors file ({problem}). Copy or export the model again."
        ) from None
    if ends != size:
        raise InvalidConfig(
            f"{file} is truncated or modified: it has {size} bytes instead of {ends}. Copy or "
            "export the model again."
        )
    return shapes


def digest_of_model(path: Path) -> str:
    """Return a digest of a model's configuration, tokenizer and weights."""
    files = [path / name for name in (*_COUNTED, _tokenizer_file(path)) if (path / name).exists()]
    return _digest_of_files([*files, *_weights(path)])


def _adapter_digest(path: Path) -> str:
    weights = path / _ADAPTER_WEIGHTS
    if not weights.exists() or not (path / _ADAPTER_CONFIG).exists():
        raise InvalidConfig(
            f"{path} must contain {_ADAPTER_CONFIG} and {weights.name}. Copy the adapter to every "
            "machine."
        )
    _shapes(weights)
    return _digest_of_files([path / _ADAPTER_CONFIG, weights])


def _digest_of_files(files: list[Path]) -> str:
    digests = [(file.name, _digest_of_file(str(file), *_stamp(file))) for file in files]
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
    """Return a model's directory in the local Hugging Face cache.

    Raises:
        InvalidConfig: The model has not been downloaded.
    """
    home = Path(
        os.environ.get("HF_HOME")
        or Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "huggingface"
    )
    cache = Path(os.environ.get("HF_HUB_CACHE") or home / "hub").expanduser()
    folder = cache / f"models--{name.replace('/', '--')}"
    reference = folder / "refs" / (revision or "main")
    commit = reference.read_text().strip() if reference.is_file() else revision
    found = folder / "snapshots" / commit
    if not commit or not any(
        (found / file_name).exists() for file_name in ("config.json", _ADAPTER_CONFIG)
    ):
        command = f"hf download {name}{f' --revision {revision}' if revision else ''}"
        raise InvalidConfig(
            f"{name} is neither a directory nor a model in the Hugging Face cache at {cache}. To "
            f"download it, run: {command}"
        )
    return found
