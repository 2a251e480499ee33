"""A verifier that runs an error classifier or an instruct model on vLLM."""

import os
from typing import Literal, Unpack

from agentraft_ray._providers import LOCAL, MODEL_VARIABLE, PROVIDER_VARIABLE
from agentraft_ray._serving.served_model import RemoteModel, ServedModel
from agentraft_ray._serving.settings import EngineOptions
from agentraft_ray.errors import InvalidConfig, VerifierUnavailable
from agentraft_ray.limits import ProviderLimits
from agentraft_ray.verifier.vllm._judge import open_judge
from agentraft_ray.verifier.vllm._model_verifier import ModelVerifier
from agentraft_ray.verifier.vllm._prompts import MAX_WINDOWS


class VLLMVerifier(ModelVerifier):
    """A verifier that scores each output with a self-hosted model on vLLM.

    AgentRaft starts ``vllm serve`` for you: as a child of this process, or in Ray Serve on a
    cluster. To use a server that you run, pass `base_url`. Verifiers with the same model and
    options share a server, and so do LoRA adapters of one base model.

    The model gives a probability for a pass and for each error type. If the probability of a pass
    is below `pass_threshold`, the output is rejected with the most probable error type. If the
    sources exceed the model's context, the model sees the passages that best match the output, and
    the verdict's evidence says so.

    You can use the models of ``agentraft verifier train``, other classifiers and instruct models.
    MiniCheck, Granite Guardian 3 and Llama Guard are recognized by name and get their own prompts.
    `TrainedVerifier` describes the verdicts of a trained classifier, and `FaithfulnessVerifier`
    those of a span model.

    An adapter's `adapter_config.json` contains the address of its base model, which may be any
    folder, bucket or Hugging Face id. `revision=` pins only the adapter. The base is pinned only by
    `revision` in that file, which `agentraft verifier train` sets. An adapter that changes
    `lm_head` or the embeddings is rejected, because vLLM would skip those weights. Merge it with
    `merge_and_unload()`.

    If you copy `server_args` from a model card, replace `--max-model-len`, `--tensor-parallel-size`
    and `--revision` with `max_prompt_tokens`, `gpus` and `revision`. Those arguments are rejected,
    as are `--hf-token`, `--api-key` and `--served-model-name`. Other arguments are not examined.
    The server receives no secret variables, so a `command` that needs a secret must read it from a
    file.

    A `Path` always means a folder. A text such as `owner/name` means a Hugging Face id, unless
    `owner` is a usual name of a folder, such as `models` or `out`, or is a folder in the working
    directory, in the project or beside the script. To use such an id, pass `revision=`.

    With `base_url`, the verifier still reads the small files at the model's address, unless that is
    a Hugging Face id. If you trained an adapter with `--max-prompt-tokens`, give the server the
    same `--max-model-len`.

    A batch's rows become stale if you change a self-hosted model's weights, configuration or
    tokenizer, or its `dtype`, `quantization`, `max_prompt_tokens`, `server_args` or `served_name`.
    The other settings do not count, nor does the host of `base_url`, or a commit on Hugging Face in
    which no model file differs.

    An adapter uses the tokenizer and chat template of its base, so merge it into the base if you
    trained it with others. The server reserves memory for four adapters. If you use none, set
    `max_lora_rank` to 0. Adapters are very slow on vLLM's CPU build.

    With `AGENTRAFT_VERIFIER_PROVIDER=local`, `wrap` uses the model that `AGENTRAFT_VERIFIER_MODEL`
    names.

    Examples:
        The folder `./models/judge` contains an instruct model, which gets half of a GPU.

        >>> from agentraft_ray import Step, Task, llm, wrap
        >>> from agentraft_ray.verifier import VLLMVerifier
        >>> judge = VLLMVerifier("./models/judge", rubric="Never promise a refund.", gpus=0.5)
        >>> reply = llm("Answer this customer: {mail}", model="openai:gpt-6-luna")
        >>> task = Task("Answer the mail", {"mail": "My parcel is late."})
        >>> wrap(Step("reply", reply, verifier=judge)).run_sync(task).output
        'We are sorry, and will ask the courier.'
        >>> judge.close()  # Stop the server now, instead of when the program exits.

    Args:
        model: The folder, Hugging Face id or object store URL of a model or LoRA adapter.
            Start a relative folder with ``./``, or pass a `Path`. Defaults to
            AGENTRAFT_VERIFIER_MODEL, unless AGENTRAFT_VERIFIER_PROVIDER names another provider.
        mode: "classify" for a classifier whose labels are ``PASS`` and error classes, or
            "generate" for an instruct model. By default, the model's files decide.
        base_url: The address of a server that you run.
        served_name: That server's name for the model. Defaults to `model`.
        api_key: That server's API key.
        pass_threshold: The lowest probability that passes. Defaults to the threshold that training
            has stored, or else to 0.5.
        rubric: Your own criteria for an instruct model, as in `LLMVerifier`.
        max_windows: The verifier abstains on an output that needs more prompts than this.
        limits: Limits on the requests to the server at `base_url`.
        **options: The server's settings, such as `gpus`, `scaling` and `max_prompt_tokens`.

    Raises:
        InvalidConfig: The model is missing, incomplete or of another kind, or a setting is invalid.
        VerifierUnavailable: No model is named.

    Notes:
        `ray_options` accepts `accelerator_type`, `resources`, `label_selector`,
        `fallback_strategy`, `num_cpus`, `memory` and `runtime_env`.

        A private Hugging Face model needs `HF_TOKEN`. GCS and Azure addresses need the extra
        `batch`, and are untested. A generator can think before a typed output only if `server_args`
        names its `--reasoning-parser`, which is untested too.
    """

    def __init__(
        self,
        model: str | os.PathLike[str] | None = None,
        *,
        mode: Literal["classify", "generate"] | None = None,
        base_url: str | None = None,
        served_name: str | None = None,
        api_key: str | None = None,
        pass_threshold: float | None = None,
        rubric: str = "",
        max_windows: int = MAX_WINDOWS,
        limits: ProviderLimits | None = None,
        **options: Unpack[EngineOptions],
    ) -> None:
        if mode not in (None, "classify", "generate"):
            raise InvalidConfig(f"mode must be 'classify' or 'generate', got {mode!r}.")
        model = model or _named_by_environment()
        judge = open_judge(model, mode, options.get("revision", ""), is_remote=base_url is not None)
        settings = judge.settings(options)
        if base_url is None:
            opened = ServedModel(judge.files, settings)
        else:
            opened = RemoteModel(
                judge.files,
                settings,
                base_url,
                served_name or os.fspath(model),
                is_alias=bool(served_name),
                api_key=api_key,
                limits=limits,
            )
        super().__init__(judge, opened, pass_threshold, rubric, max_windows)

    async def start(self) -> None:
        """Start the server in this process and wait for it, instead of at the first verdict.

        Raises:
            InvalidConfig: The server cannot start.
        """
        await self._model.start()

    def close(self) -> None:
        """Stop this process's server for all verifiers that share it.

        The server also stops when the process exits.
        """
        self._model.close()


def _named_by_environment() -> str:
    """Return the model that the environment names for the local provider.

    Raises:
        VerifierUnavailable: No model is named, or another provider is selected.
    """
    is_ours = os.environ.get(PROVIDER_VARIABLE, "").strip().casefold() in ("", LOCAL)
    found = os.environ.get(MODEL_VARIABLE, "").strip() if is_ours else ""
    if not found:
        raise VerifierUnavailable(
            "VLLMVerifier requires a model. Pass a directory or a Hugging Face model ID, or set "
            f"{MODEL_VARIABLE}.",
            provider=LOCAL,
        )
    return found
