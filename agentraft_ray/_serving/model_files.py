"""Validates the files of a model or adapter, without torch and without downloading weights."""

import json
import re
from dataclasses import dataclass, replace
from typing import Any

from agentraft_ray._serving.addresses import ModelVersion, local_directory, resolve
from agentraft_ray._serving.encoders.classifier import (
    CLASSIFIER_CONFIG,
    CLASSIFIER_LAYERS,
    MEAN_POOLING,
)
from agentraft_ray._serving.settings import MAX_PROMPT_TOKENS, EngineSettings, Mode
from agentraft_ray.errors import InvalidConfig

TRAINING_RECORD = "training.json"
ENCODER_TYPES = ("bert", "modernbert", "roberta", "xlm-roberta")  # the encoders of vLLM 0.32

SUPPORTED_LABELS = {"supported", "label_0", "0", "o", "clean", "faithful", "not_hallucinated"}
"""The names, in lower case, that a span model may give to a token which its sources support."""

_UNSUPPORTED_LABELS = {"unsupported", "label_1", "1", "hallucinated", "hallucination"}

_MAX_HEADER_BYTES = 100 * 1024 * 1024
_TOKENIZERS = ("tokenizer.json", "tokenizer.model", "vocab.txt", "vocab.json")
ADAPTER_CONFIG = "adapter_config.json"
_ADAPTER_WEIGHTS = "adapter_model.safetensors"
_ROBERTA_TYPES = ("roberta", "xlm-roberta", "camembert")
_LORA_WEIGHT = re.compile(r"base_model\.model\.(.+)\.lora_[AB]\.weight")
# Besides LoRA matrices, vLLM loads only a decoder's classification head.
_HEAD_WEIGHT = ".score.weight"
# vLLM 0.36 skips these layers with only a warning, unless it gets an argument that 0.32 rejects.
_VOCABULARY_WEIGHT = re.compile(
    r"\.(?:lm_head|embed_out|embed_tokens|model\.output)\.|\.lora_embedding_[AB]$"
)
_UNSUPPORTED_LORA = ("use_dora", "alora_invocation_tokens", "lora_bias", "trainable_token_indices")


@dataclass(frozen=True, slots=True)
class Adapter:
    """A LoRA adapter in PEFT's format."""

    version: ModelVersion
    rank: int


@dataclass(frozen=True, slots=True)
class ModelFiles:
    """A model whose files are complete.

    Attributes:
        model: The model's address. For an adapter, that of its base model.
        name: The name of the model or adapter in verdicts.
        digest: The digest of `model`'s files, or "" if only a remote server has them.
        kind: The kind of model.
        labels: For a model with a classification head, the name of each of its outputs.
        max_prompt_tokens: The default limit on the length of a prompt.
        separator: For a head or span model, the text that joins the sources and the output.
        trained_prompt: For a model of ``agentraft verifier train``, the version of its prompt.
        adapter: The adapter, if any.
        base: The files of `model`, or None if only a remote server has them.
        pass_threshold: The threshold that training has chosen, or None.
        forced: The reason why a model that was saved by force has failed the gate, or "".
        vector_size: For the encoder of a classifier, the length of its mean vector.
    """

    model: str
    name: str
    digest: str
    kind: Mode
    labels: tuple[str, ...]
    max_prompt_tokens: int
    separator: str = ""
    trained_prompt: str = ""
    adapter: Adapter | None = None
    base: ModelVersion | None = None
    pass_threshold: float | None = None
    forced: str = ""
    vector_size: int = 0

    @property
    def version(self) -> ModelVersion | None:
        """The files at the address that was opened, such as its training record."""
        return self.adapter.version if self.adapter else self.base


def open_model(source: ModelVersion, kind: Mode | None) -> ModelFiles:
    """Validate a model or a LoRA adapter in Hugging Face's format.

    Args:
        source: The files at the model's address.
        kind: The required kind of model, or None for the kind that its files describe.

    Raises:
        InvalidConfig: The files are missing or truncated, or the model is of another kind.
    """
    files = _read_adapter(source, kind) if ADAPTER_CONFIG in source else _plain(source, kind)
    record = source.json(TRAINING_RECORD) if TRAINING_RECORD in source else {}
    return replace(
        files,
        max_prompt_tokens=record.get("max_prompt_tokens", files.max_prompt_tokens),
        trained_prompt=record.get("prompt", ""),
        pass_threshold=record.get("pass_threshold"),
        forced=record.get("forced") or "",
    )


def _read_adapter(source: ModelVersion, kind: Mode | None) -> ModelFiles:
    config = source.json(ADAPTER_CONFIG)
    base = str(config.get("base_model_name_or_path") or "")
    if config.get("peft_type") != "LORA" or not base:
        raise InvalidConfig(
            f"{source} must be a LoRA adapter that names its base model. Check peft_type and "
            f"base_model_name_or_path in {ADAPTER_CONFIG}."
        )
    if _ADAPTER_WEIGHTS not in source:
        raise InvalidConfig(f"{source} must contain {_ADAPTER_WEIGHTS}. Copy the adapter again.")
    rank = max([int(config.get("r", 8)), *(config.get("rank_pattern") or {}).values()])
    try:
        base_source = _resolve_base(base, config.get("revision") or "")
        files = open_model(base_source, kind)
    except InvalidConfig as error:
        raise InvalidConfig(
            f"The adapter needs the base_model_name_or_path in {source}/{ADAPTER_CONFIG}: {error}"
        ) from None
    if flaw := _adapter_flaw(source, config, base_source):
        raise InvalidConfig(
            f"vLLM cannot apply the adapter {source}, because {flaw}. Train a plain LoRA adapter "
            'with target_modules="all-linear", or merge this one with merge_and_unload() in '
            "float32."
        )
    if files.kind == "generate" and _chat_template(source) not in ("", _chat_template(base_source)):
        raise InvalidConfig(
            f"The adapter {source.address} must have the chat template of {base}, because vLLM "
            "uses only that one. Merge the adapter, and save it with its tokenizer. If both "
            "templates format prompts alike, remove the adapter's."
        )
    return replace(files, name=source.name, adapter=Adapter(source, rank))


def _resolve_base(address: str, revision: str) -> ModelVersion:
    source = resolve(address, revision)
    if ADAPTER_CONFIG in source:  # vLLM would apply only one of the two adapters.
        raise InvalidConfig(
            f"{address} must be a whole model, got an adapter. Merge it with merge_and_unload(), "
            "and save the result in a new folder."
        )
    return source


def _adapter_flaw(source: ModelVersion, config: dict[str, Any], base: ModelVersion) -> str:
    """Return the reason why a release of vLLM would reject or partly ignore an adapter, or ""."""
    if options := [option for option in _UNSUPPORTED_LORA if config.get(option)]:
        return f"it uses {options[0]}"
    modules = {name.rpartition(".")[0] for file in base.weights for name in _shapes(base, file)}
    names = _shapes(source, _ADAPTER_WEIGHTS)
    for name in names:
        if _VOCABULARY_WEIGHT.search(name):
            return f"it changes the output layer or the embeddings ({name})"
        match = _LORA_WEIGHT.fullmatch(name)
        if not match and not name.endswith(_HEAD_WEIGHT):
            return f"{name} is not a LoRA matrix"
        if match and match[1] not in modules:
            return f"its base model has no module {match[1]}"
        if name.endswith(_HEAD_WEIGHT) and "score" not in modules:
            return "its base model has no classification head"
    return "" if any(map(_LORA_WEIGHT.fullmatch, names)) else "it has no LoRA matrices"


def servable_path(settings: EngineSettings) -> str:
    """Return the directory of the model on this machine, after downloading it if necessary.

    Raises:
        InvalidConfig: Its files cannot be read, or differ from those that the client resolved.
    """
    return str(local_directory(settings.model, settings.revision, settings.digest))


def adapter_path(settings: EngineSettings) -> str:
    """Like `servable_path`, for the adapter."""
    return str(
        local_directory(settings.adapter, settings.adapter_revision, settings.adapter_digest)
    )


def is_quantized(path: str) -> bool:
    """Return whether the model in a directory is quantized, which restricts its dtype."""
    return bool(resolve(path).json("config.json").get("quantization_config"))


def _classifier(source: ModelVersion, config: dict[str, Any]) -> ModelFiles:
    for name in (CLASSIFIER_LAYERS, TRAINING_RECORD, "tokenizer.json", *MEAN_POOLING):
        source.read(name)
    for name in source.weights:
        _shapes(source, name)
    return ModelFiles(
        source.address,
        source.name,
        source.digest,
        kind="embed",
        labels=(),
        max_prompt_tokens=context_tokens(config),
        base=source,
        vector_size=_shapes(source, CLASSIFIER_LAYERS)["weight"][-1],
    )


def _plain(source: ModelVersion, kind: Mode | None) -> ModelFiles:
    config = source.json("config.json")
    architecture = str((config.get("architectures") or ["none"])[0])
    is_token_classifier = architecture.endswith("ForTokenClassification")
    if is_token_classifier and kind in (None, "classify"):
        kind = "spans" if _has_span_labels(source, config) else "head"
    if kind == "spans":
        _check_span_model(source, config, architecture)
    elif CLASSIFIER_CONFIG in source and kind != "generate":
        return _classifier(source, config)
    generates = "LMHead" in architecture or not architecture.endswith(("Classification", "Model"))
    kind = kind or ("generate" if generates else "classify")
    if kind == "classify" and not architecture.endswith("ForSequenceClassification"):
        raise InvalidConfig(
            f"{source} must be a sequence classifier, got {architecture}. Use mode='generate', "
            "or train a classification head."
        )
    if kind == "generate" and not generates:
        raise InvalidConfig(
            f"{source} must be a model that generates text, got {architecture}. "
            "Use mode='classify' for a verifier, or choose an instruct model."
        )
    if _tokenizer_file(source) == "tokenizer.json":
        source.json("tokenizer.json")
    if kind == "generate" and not _chat_template(source):
        raise InvalidConfig(
            f"{source} has no chat template. Generating text requires an instruct model."
        )
    labels = () if kind == "generate" else _head_labels(source, config)
    shapes = [shape for file in source.weights for shape in _shapes(source, file).values()]
    if kind != "generate" and not any(shape[:1] == [len(labels)] for shape in shapes):
        raise InvalidConfig(
            f"{source} has no classification head for the {len(labels)} labels in its config.json. "
            "Export the model again."
        )
    separator = _pair_separator(source, config) if kind in ("head", "spans") else ""
    tokens = context_tokens(config)
    return ModelFiles(
        source.address, source.name, source.digest, kind, labels, tokens, separator, base=source
    )


def _has_span_labels(source: ModelVersion, config: dict[str, Any]) -> bool:
    labels = {label.casefold() for label in _head_labels(source, config)}
    return len(labels) == 2 and bool(labels & SUPPORTED_LABELS and labels & _UNSUPPORTED_LABELS)


def _check_span_model(source: ModelVersion, config: dict[str, Any], architecture: str) -> None:
    is_token_classifier = architecture.endswith("ForTokenClassification")
    if not is_token_classifier or config.get("model_type") not in ENCODER_TYPES:
        raise InvalidConfig(
            f"{source} must be a token classifier of the type {', '.join(ENCODER_TYPES)}, got "
            f"{architecture}. Train one with `agentraft verifier train --method spans`."
        )
    if not _has_span_labels(source, config):
        raise InvalidConfig(
            f"The labels of {source} must be supported and unsupported, got "
            f"{', '.join(_head_labels(source, config)):.200}. If they have that meaning, rename "
            "them in id2label of its config.json. For a trained head, use TrainedVerifier."
        )
    source.json("tokenizer.json")


def context_tokens(config: dict[str, Any]) -> int:
    """Return the default limit on the length of a prompt, from a model's config.json."""
    longest = int(
        (config.get("text_config") or config).get("max_position_embeddings") or MAX_PROMPT_TOKENS
    )
    # The position ids of RoBERTa models start at 2.
    longest -= 2 if config.get("model_type") in _ROBERTA_TYPES else 0
    return min(longest, MAX_PROMPT_TOKENS)


def _pair_separator(source: ModelVersion, config: dict[str, Any]) -> str:
    """Return the separator that joins two texts so that they tokenize like a text pair.

    A head receives a single text, in which all token types are 0.
    """
    tokenizer = source.json("tokenizer_config.json")
    if int(config.get("type_vocab_size") or 0) > 1 and "token_type_ids" in tokenizer.get(
        "model_input_names", ["token_type_ids"]
    ):
        raise InvalidConfig(
            f"{source} must use no token types, because vLLM does not pass them. Train without "
            'them (model_input_names=["input_ids", "attention_mask"] in the tokenizer).'
        )
    separator = tokenizer.get("sep_token")
    separator = separator.get("content") if isinstance(separator, dict) else separator
    if not separator:
        raise InvalidConfig(f"{source} must name a sep_token in tokenizer_config.json.")
    return str(separator) * (2 if config.get("model_type") in _ROBERTA_TYPES else 1)


def _tokenizer_file(source: ModelVersion) -> str:
    for name in _TOKENIZERS:
        if name in source:
            return name
    raise InvalidConfig(
        f"{source} has no tokenizer file ({', '.join(_TOKENIZERS)}). Copy the model again."
    )


def _head_labels(source: ModelVersion, config: dict[str, Any]) -> tuple[str, ...]:
    # Transformers omits id2label if it has the default value.
    labels = config.get("id2label") or {0: "LABEL_0", 1: "LABEL_1"}
    try:
        return tuple(
            str(label) for _, label in sorted((int(at), label) for at, label in labels.items())
        )
    except AttributeError, TypeError, ValueError:
        raise InvalidConfig(
            f"id2label in the config.json of {source} must map integers to labels, got {labels!r}."
        ) from None


def _chat_template(source: ModelVersion) -> str:
    """Return the chat template among a model's files, or ""."""
    if "chat_template.jinja" in source:
        return source.read("chat_template.jinja").decode(errors="replace").strip()
    for name in ("chat_template.json", "tokenizer_config.json"):
        if name in source and (template := source.json(name).get("chat_template")):
            return str(template).strip()
    return ""


def _shapes(source: ModelVersion, weights: str) -> dict[str, list[int]]:
    """Return the tensor shapes in a safetensors file, after checking the file's length.

    The format is that of huggingface/safetensors 0.x.
    """
    file = f"{source}/{weights}"
    size = source.sizes[weights]
    length = int.from_bytes(source.read_start(weights, 8), "little")
    data = source.read_start(weights, 8 + length) if length <= _MAX_HEADER_BYTES else b""
    try:
        header = json.loads(data[8:])
        tensors = {name: tensor for name, tensor in header.items() if name != "__metadata__"}
        ends = (
            8 + length + max((tensor["data_offsets"][1] for tensor in tensors.values()), default=0)
        )
        shapes = {name: tensor["shape"] for name, tensor in tensors.items()}
    except (ValueError, LookupError, TypeError, AttributeError) as problem:
        raise InvalidConfig(
            f"{file} is not a valid safetensors file ({problem}). Copy or export the model again."
        ) from None
    if ends != size:
        raise InvalidConfig(
            f"{file} is truncated or modified: it has {size} bytes instead of {ends}. Copy or "
            "export the model again."
        )
    return shapes
