"""The model verifier that the environment configures, if any."""

from __future__ import annotations

from collections.abc import Mapping

from agentraft_ray.providers import LOCAL, find
from agentraft_ray.verifier.base import Verifier
from agentraft_ray.verifier.llm import LLMVerifier
from agentraft_ray.verifier.vllm import VLLMVerifier

__all__ = ["detect"]


def detect(environ: Mapping[str, str]) -> Verifier | None:
    """The model verifier that `environ` names or has credentials for, or None for rules only. No network.

    ``AGENTRAFT_VERIFIER_PROVIDER`` forces a provider ("none": rules only; "local": a model of one's own under vLLM, which must be named),
    ``AGENTRAFT_VERIFIER_MODEL`` the model. Otherwise the first one is taken whose credentials and package
    are both there: Bedrock, OpenAI, Anthropic, Gemini. ``AGENTRAFT_USE_BEDROCK=1`` says that the machine has a role for Bedrock, which no
    variable shows. If there are credentials but no package, a warning is given once per process and the answer is None: a verifier
    that cannot be asked would let no step pass.

    Raises VerifierUnavailable for a forced provider that is unknown, whose package is missing, or that has no credentials (except Bedrock,
    whose credentials need not be in `environ`); InvalidConfig for a local model that is missing or incomplete.
    """
    found = find(environ)
    if found is not None and found.provider == LOCAL:
        return VLLMVerifier(found.model)
    return None if found is None else LLMVerifier(provider=found.provider, model=found.model, region=found.region)
