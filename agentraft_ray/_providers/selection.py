"""The selection of a judge's provider from the environment."""

import re
import warnings
from collections.abc import Mapping
from typing import NamedTuple
from urllib.parse import urlsplit

from agentraft_ray._providers.aws_regions import aws_region, geography_of, region_in, with_geography
from agentraft_ray._providers.registry import (
    PROVIDERS,
    VLLM,
    base_url_in,
    split_model,
)
from agentraft_ray._util.throttled_log import warn_once
from agentraft_ray.errors import InvalidConfig, VerifierUnavailable

PROVIDER_VARIABLE = "AGENTRAFT_VERIFIER_PROVIDER"
BEDROCK_SWITCH = "AGENTRAFT_USE_BEDROCK"
"""The variable that enables Bedrock on a machine with implicit credentials, such as a role."""
MODEL_VARIABLE = "AGENTRAFT_VERIFIER_MODEL"
LOCAL = "local"
"""The provider name for a self-hosted model on vLLM. It is never selected automatically."""

# The names of OpenAI's fine-tuned models and of AWS resources also start with a word and a colon.
_LIKE_PROVIDER = re.compile(r"(?!ft:|arn:)[A-Za-z_-]+:(?!//)")
_RULES_ONLY = ("none", "rules")
_OFF = ("", "0", "false", "no", "off")
_warned: set[str] = set()


class FoundModel(NamedTuple):
    """A provider, with the model and region if the environment names them."""

    provider: str
    model: str | None = None
    region: str | None = None


def find(environ: Mapping[str, str], step_with_model: str = "") -> FoundModel | None:
    """Return the installed provider that `environ` names or has credentials for, or None.

    See `verifier.detect` for the rules. `step_with_model` is a step of the pipeline that names a
    model. Its author has chosen where the data goes, so credentials alone select no provider.

    Raises:
        VerifierUnavailable: The environment names a provider that cannot be used.
    """
    forced = _forced_name(environ)
    if forced in _RULES_ONLY:
        return None
    if forced == LOCAL:
        return _build_found_model(LOCAL, environ)
    if forced:
        _check_forced(forced, environ)
        return _build_found_model(forced, environ)
    name = _first_with_credentials(environ)
    if name is None:
        return None
    if step_with_model and not _is_requested(name, step_with_model, environ):
        return None
    if not PROVIDERS[name].is_installed():
        _warn_not_installed(name)
        return None
    found = _build_found_model(name, environ)
    if not found.model and (problem := default_model_problem(name, environ)):
        warn_once(f"Outputs are verified by rules only. The {name} verifier {problem}.")
        return None
    _warn_about_destination(found, environ)
    return found


def is_judge_named(environ: Mapping[str, str]) -> bool:
    """Return whether a variable names the judge or turns it off, as opposed to mere credentials."""
    if any(environ.get(name, "").strip() for name in (PROVIDER_VARIABLE, MODEL_VARIABLE)):
        return True
    # Without boto3, another provider's credentials may still select the judge.
    return _is_bedrock_enabled(environ) and _first_with_credentials(environ) == "bedrock"


def choose(environ: Mapping[str, str]) -> FoundModel:
    """Return the provider that `environ` selects, whether or not its SDK is installed.

    Raises:
        VerifierUnavailable: The environment selects no provider.
    """
    forced = _forced_name(environ)
    if forced in PROVIDERS:
        name = forced
    elif forced:
        name = None
    else:
        name = _first_with_credentials(environ)
    if name is None:
        known = ", ".join(PROVIDERS)
        raise VerifierUnavailable(
            f"No model provider is configured. Pass provider= ({known}) or complete_fn=, or set "
            f"{PROVIDER_VARIABLE}."
        )
    return _build_found_model(name, environ)


def judge_model(provider: str | None, model: str | None) -> tuple[str | None, str | None]:
    """Return the provider and the own name of a judge. Either is None if nothing names it.

    Raises:
        InvalidConfig: The outputs could reach a provider that the model's name does not mean.
    """
    named, name = split_model(model or "")
    if VLLM in (named, provider):
        raise InvalidConfig(
            f"The judge's provider must be one of {', '.join(PROVIDERS)}, got {VLLM!r}. For a "
            f"model that AgentRaft runs, use VLLMVerifier({name!r}), which shares the server of "
            "llm()."
        )
    if named and provider not in (None, named):
        raise InvalidConfig(
            f"The judge's model must belong to its provider {provider!r}, got {model!r}. Name only "
            "one provider."
        )
    if not (named or provider) and _LIKE_PROVIDER.match(name):
        raise InvalidConfig(
            f"The judge's model must be 'provider:name' with one of {', '.join(PROVIDERS)}, got "
            f"{model!r}. For a compatible server, write 'openai:{model}'."
        )
    return named or provider, name or None


def default_model(provider: str, region: str | None, environ: Mapping[str, str]) -> str:
    """Return the model of a judge that names none. On Bedrock, it depends on the region."""
    model = PROVIDERS[provider].default_model
    if provider != "bedrock":
        return model
    geography = geography_of(region or aws_region(environ))
    # Without a geography, `default_model_problem` prevents every request.
    return with_geography(model, geography) if geography else model


def default_model_problem(
    provider: str, environ: Mapping[str, str], region: str | None = None
) -> str:
    """Return the reason why a provider's default model cannot be used, or ""."""
    known = PROVIDERS.get(provider)
    if known is None:
        return ""
    if (url := known.url_in(environ)) is not None and not known.owns(url):
        reason = f"{' or '.join(known.url_variables)} selects another server"
    elif provider == "bedrock" and not geography_of(region := region or aws_region(environ)):
        reason = f"the default model has no profile that keeps requests near the region {region}"
    else:
        return ""
    return f"needs the name of a model, because {reason}: set {MODEL_VARIABLE} or pass model="


def _is_requested(provider: str, step_with_model: str, environ: Mapping[str, str]) -> bool:
    """Return whether more than its credentials shows that the user wants this provider's judge.

    Raises:
        VerifierUnavailable: The environment names a judge, but leaves its provider open.
    """
    if provider == "bedrock" and _is_bedrock_enabled(environ):
        return True
    if not (model := environ.get(MODEL_VARIABLE, "").strip()):
        warn_once(
            f"Step {step_with_model!r} names a model, so the credentials in the environment select "
            f"no judge, and the default verifier applies only rules. For a judge, set "
            f"{MODEL_VARIABLE}=PROVIDER:NAME. To hide this message, set {PROVIDER_VARIABLE}=none."
        )
        return False
    # AWS credentials serve many purposes, whereas the other keys serve only models.
    candidates = [name for name, known in PROVIDERS.items() if known.has_credentials(environ)]
    if candidates == [provider] and not PROVIDERS[provider].ambient:
        return True
    raise VerifierUnavailable(
        f"{MODEL_VARIABLE} must name the judge's provider, because step {step_with_model!r} names "
        f"a model of its own, got {model!r}. Set "
        f"{' or '.join(f'{MODEL_VARIABLE}={name}:{model}' for name in candidates)}."
    )


def _is_bedrock_enabled(environ: Mapping[str, str]) -> bool:
    return environ.get(BEDROCK_SWITCH, "").strip().casefold() not in _OFF


def _forced_name(environ: Mapping[str, str]) -> str:
    forced = environ.get(PROVIDER_VARIABLE, "").strip().casefold()
    return forced or judge_model(None, environ.get(MODEL_VARIABLE, "").strip())[0] or ""


def _first_with_credentials(environ: Mapping[str, str]) -> str | None:
    """Return the first provider with credentials, preferring one whose SDK is installed."""
    is_on = _is_bedrock_enabled(environ)
    named = [
        name
        for name, provider in PROVIDERS.items()
        if provider.has_credentials(environ) or (name == "bedrock" and is_on)
    ]
    return next((name for name in named if PROVIDERS[name].is_installed()), next(iter(named), None))


def _build_found_model(name: str, environ: Mapping[str, str]) -> FoundModel:
    region = region_in(environ) if name == "bedrock" else None
    _, model = judge_model(name, environ.get(MODEL_VARIABLE, "").strip())
    return FoundModel(name, model, region)


def _check_forced(name: str, environ: Mapping[str, str]) -> None:
    """Raise VerifierUnavailable if the provider named in the environment cannot be used."""
    setting = f"{PROVIDER_VARIABLE}={name}"
    provider = PROVIDERS.get(name)
    if provider is None:
        problem = (
            f"is unknown: use one of {', '.join(PROVIDERS)}, local for your own model, or "
            "none for rules only"
        )
    else:
        problem = provider.missing(environ, has_key=base_url_in(name, environ) is not None)
        if not problem and not _build_found_model(name, environ).model:
            problem = default_model_problem(name, environ)
    if not problem:
        return
    raise VerifierUnavailable(f"{setting} {problem}", provider=name)


def _warn_about_destination(found: FoundModel, environ: Mapping[str, str]) -> None:
    """Warn once per destination that outputs go to an automatically selected provider."""
    model = found.model or default_model(found.provider, found.region, environ)
    sources = "each task's inputs and each step's output"
    if is_judge_named(environ):
        sources += ", calls and files"
    warn_once(
        f"No verifier was specified, so the credentials for {found.provider} in the environment "
        f"select a judge: the model {model} ({_location(found, model, environ)}). You will pay it "
        f"to read {sources}. To turn it off, set {PROVIDER_VARIABLE}=none or pass verifier= to "
        "wrap(). To use it for all steps, with their calls and files, and hide this warning, set "
        f"{PROVIDER_VARIABLE}={found.provider}."
    )


def _location(found: FoundModel, model: str, environ: Mapping[str, str]) -> str:
    provider = PROVIDERS[found.provider]
    host = urlsplit(provider.url_in(environ) or "").netloc.rpartition("@")[2] or provider.host
    region = "region chosen by the provider"
    if found.provider == "bedrock":
        region = f"region {found.region or aws_region(environ)}"
        if model.startswith("global."):
            region += ", from which this model's requests may be routed to any AWS region"
    return f"host {host}, {region}" if host else region


def _warn_not_installed(name: str) -> None:
    if name in _warned:
        return
    _warned.add(name)
    provider = PROVIDERS[name]
    warnings.warn(
        f"Credentials for {name} are set but the package {provider.package} is missing, so "
        f"outputs are verified by rules only. Run {provider.install_hint()}, or set "
        f"{PROVIDER_VARIABLE}=none to hide this warning.",
        RuntimeWarning,
        stacklevel=5,
    )
