"""The conversion of a model's files and the user's options to the settings of a server.

The settings of an instruct model's server do not depend on its users, so that a judge can join a
running generator. Merging the settings of a pipeline's models would give one model different
servers in different pipelines.
"""

from collections.abc import Mapping
from typing import Any

import msgspec
from msgspec.structs import replace

from agentraft_ray._serving.addresses import resolve
from agentraft_ray._serving.model_files import ModelFiles, context_tokens, open_model
from agentraft_ray._serving.settings import (
    EngineOptions,
    EngineSettings,
    LabelRequest,
    encode_ray_options,
)
from agentraft_ray._serving.vllm.command import check_server_args
from agentraft_ray._util.signatures import read_annotations
from agentraft_ray.errors import InvalidConfig

_DEFAULT_MAX_LORA_RANK = 64
# Such weights fit this share of a 16 GB GPU, even after their conversion to float32.
_SMALL_ENCODER_BYTES = 1024**3
_SMALL_ENCODER_GPUS = 0.25


def generator_settings(address: str, options: EngineOptions) -> EngineSettings:
    """Validate the model of an `llm` step, and return its settings. Raises InvalidConfig."""
    files = open_model(resolve(address, options.get("revision", "")), "generate")
    settings = engine_settings(files, options)
    tokens = settings.server.max_prompt_tokens
    return replace(settings, max_prompt_tokens=tokens, context_tokens=0)


def _option_values(options: EngineOptions) -> dict[str, Any]:
    """Convert the user's options to fields of `EngineSettings`, or raise `InvalidConfig`."""
    if unknown := options.keys() - read_annotations(EngineOptions).keys():
        raise InvalidConfig(
            f"Unknown options: {', '.join(sorted(unknown))}. Valid options are "
            f"{', '.join(read_annotations(EngineOptions))}."
        )
    values: dict[str, Any] = {name: value for name, value in options.items() if value is not None}
    for name in {"command", "server_args"} & values.keys():
        if isinstance(values[name], str | Mapping):
            raise InvalidConfig(f"{name} must be a list of arguments, got {values[name]!r}.")
        values[name] = tuple(map(str, values[name]))
    check_server_args(values.get("server_args", ()))
    if not isinstance(values.get("ray_options", {}), Mapping):
        raise InvalidConfig(f"ray_options must be a dict, got {values['ray_options']!r:.100}.")
    ray_options = dict(values.get("ray_options") or {})
    if "num_gpus" in ray_options and "gpus" not in values:
        values["gpus"] = ray_options.pop("num_gpus")
    values["ray_options"] = encode_ray_options(ray_options)
    try:
        # Without strict mode, a number such as kv_bytes=2e9 becomes an integer.
        typed = msgspec.convert({"model": "", **values}, EngineSettings, strict=False)
    except msgspec.ValidationError as error:
        raise InvalidConfig(f"The model's settings are invalid: {error}.") from None
    return {name: getattr(typed, name) for name in values}


def engine_settings(
    files: ModelFiles, options: EngineOptions, form: str = "", probe: LabelRequest | None = None
) -> EngineSettings:
    """Return the settings of a model's server, or raise `InvalidConfig`."""
    given = _option_values(options)
    if given.get("revision") and files.version and not files.version.revision:
        raise InvalidConfig(
            f"revision must only be set for a Hugging Face id, got it for {files.version}. Omit "
            "it, and use the address of that version."
        )
    values = {"max_prompt_tokens": files.max_prompt_tokens, **given}
    if base := files.base:
        values["revision"] = base.revision
        is_small = sum(base.sizes[name] for name in base.weights) <= _SMALL_ENCODER_BYTES
        if is_small and files.kind not in ("classify", "generate"):
            values.setdefault("gpus", _SMALL_ENCODER_GPUS)
    if base and files.kind == "generate" and not form:
        # With these defaults, a generator and all judges of its base model have the same server.
        values.setdefault("max_lora_rank", _DEFAULT_MAX_LORA_RANK)
        context = context_tokens(base.json("config.json"))
        if "max_prompt_tokens" not in given and context > files.max_prompt_tokens:
            values["context_tokens"] = context
    if adapter := files.adapter:
        values = {
            "adapter": adapter.version.address,
            "adapter_revision": adapter.version.revision,
            "adapter_digest": adapter.version.digest,
            "max_lora_rank": _DEFAULT_MAX_LORA_RANK,
            **values,
        }
        if values["max_lora_rank"] < adapter.rank:
            raise InvalidConfig(
                f"max_lora_rank must be at least {adapter.rank} for {adapter.version}, got "
                f"{values['max_lora_rank']}."
            )
    if files.kind in ("embed", "head"):
        values.setdefault("dtype", "float32")  # The layers were fitted to exact vectors.
    settings = EngineSettings(
        model=files.model, mode=files.kind, form=form, probe=probe, digest=files.digest, **values
    )
    settings.check()
    return settings
