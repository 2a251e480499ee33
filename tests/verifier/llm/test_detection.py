"""Tests for selecting a model provider from the environment."""

import warnings

import pytest

from agentraft_ray import Pipeline, Step, wrap
from agentraft_ray._providers import selection
from agentraft_ray._util import throttled_log
from agentraft_ray.cluster._pipeline_references import load_pipeline
from agentraft_ray.errors import VerifierUnavailable
from agentraft_ray.verifier import DEFAULT_MODELS, detect

PIPELINE = Pipeline([Step("reply", lambda ctx: "Hello.")])
AWS = {"AWS_ACCESS_KEY_ID": "a", "AWS_SECRET_ACCESS_KEY": "b"}


@pytest.fixture
def installed(monkeypatch):
    """Return the mutable set of SDKs that appear installed, initially all of them."""
    found = {"boto3", "openai", "anthropic", "google.genai"}
    monkeypatch.setattr(
        "importlib.util.find_spec", lambda name: object() if name in found else None
    )
    monkeypatch.setattr(selection, "_warned", set())
    throttled_log._log_once.cache_clear()
    return found


@pytest.mark.parametrize(
    ("environ", "provider"),
    [
        ({}, None),
        ({"HOME": "/root", "AWS_REGION": "eu-west-1", "OPENAI_API_KEY": ""}, None),
        ({"AWS_ACCESS_KEY_ID": "a"}, None),
        ({**AWS, "OPENAI_API_KEY": "k"}, "bedrock"),
        ({"AWS_PROFILE": "dev"}, "bedrock"),
        ({"OPENAI_API_KEY": "k", "ANTHROPIC_API_KEY": "k"}, "openai"),
        ({"ANTHROPIC_API_KEY": "k", "GOOGLE_API_KEY": "k"}, "anthropic"),
        ({"GOOGLE_API_KEY": "k"}, "gemini"),
        ({"GEMINI_API_KEY": "k"}, "gemini"),
        (
            {**AWS, "ANTHROPIC_API_KEY": "k", "AGENTRAFT_VERIFIER_PROVIDER": "anthropic"},
            "anthropic",
        ),
        ({"AGENTRAFT_VERIFIER_PROVIDER": " Bedrock "}, "bedrock"),
        ({**AWS, "AGENTRAFT_VERIFIER_PROVIDER": "none"}, None),
        ({**AWS, "AGENTRAFT_VERIFIER_PROVIDER": ""}, "bedrock"),
        ({"AGENTRAFT_USE_BEDROCK": "1", "OPENAI_API_KEY": "k"}, "bedrock"),
        ({"AGENTRAFT_USE_BEDROCK": "false", "OPENAI_API_KEY": "k"}, "openai"),
    ],
)
def test_detect_picks_forced_or_first_provider_with_credentials(installed, environ, provider):
    found = detect(environ)
    assert (found.provider if found else None) == provider
    if found:
        assert found.model == DEFAULT_MODELS[provider]


def test_model_and_region_come_from_the_environment(installed):
    found = detect(
        {
            **AWS,
            "AWS_DEFAULT_REGION": "eu-west-1",
            "AGENTRAFT_VERIFIER_MODEL": "amazon.nova-lite-v1:0",
        }
    )
    assert (found.model, found.region) == ("amazon.nova-lite-v1:0", "eu-west-1")


@pytest.mark.parametrize(
    ("packages", "provider"),
    [({"openai"}, "openai"), ({"anthropic", "google.genai"}, "anthropic"), (set(), None)],
)
def test_detect_skips_provider_without_its_package(installed, packages, provider):
    installed.intersection_update(packages)
    environ = {**AWS, "OPENAI_API_KEY": "k", "ANTHROPIC_API_KEY": "k", "GOOGLE_API_KEY": "k"}
    if provider is None:
        with pytest.warns(RuntimeWarning, match=r"agentraft-ray\[bedrock\]"):
            assert detect(environ) is None
    else:
        assert detect(environ).provider == provider


def test_missing_package_warns_once_and_uses_rules_only(installed):
    installed.clear()
    with pytest.warns(RuntimeWarning, match=r"agentraft-ray\[openai\]"):
        assert detect({"OPENAI_API_KEY": "k"}) is None
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        assert detect({"OPENAI_API_KEY": "k"}) is None


@pytest.mark.parametrize("name", ["bedrock", "openai", "anthropic", "gemini"])
def test_forced_provider_without_package_raises(installed, name):
    installed.clear()
    with pytest.raises(VerifierUnavailable, match="pip install"):
        detect(
            {
                "AGENTRAFT_VERIFIER_PROVIDER": name,
                "OPENAI_API_KEY": "k",
                "ANTHROPIC_API_KEY": "k",
                "GOOGLE_API_KEY": "k",
            }
        )


@pytest.mark.parametrize("name", ["openai", "anthropic", "gemini"])
def test_forced_provider_without_credentials_raises(installed, name):
    with pytest.raises(VerifierUnavailable, match="has no credentials"):
        detect({"AGENTRAFT_VERIFIER_PROVIDER": name})


def test_unknown_provider_raises(installed):
    with pytest.raises(VerifierUnavailable, match="nobody"):
        detect({"AGENTRAFT_VERIFIER_PROVIDER": "nobody"})


@pytest.mark.parametrize(
    ("environ", "fragments"),
    [
        (
            {**AWS, "AWS_REGION": "eu-central-1"},
            ["bedrock", "region eu-central-1", "eu.anthropic.", "pay"],
        ),
        ({"ANTHROPIC_API_KEY": "k"}, ["anthropic", "api.anthropic.com"]),
        (
            {
                "OPENAI_API_KEY": "k",
                "OPENAI_BASE_URL": "https://ann:hunter2@gateway.example/v1",
                "AGENTRAFT_VERIFIER_MODEL": "m",
            },
            ["openai", "host gateway.example"],
        ),
    ],
)
def test_auto_selected_provider_warns_once(installed, caplog, environ, fragments):
    detect(environ)
    detect(environ)
    (message,) = caplog.messages
    assert all(word in message for word in [*fragments, "AGENTRAFT_VERIFIER_PROVIDER=none"])
    assert "hunter2" not in message


def test_explicit_provider_logs_no_warning(installed, caplog):
    assert (
        detect({"OPENAI_API_KEY": "k", "AGENTRAFT_VERIFIER_PROVIDER": "openai"}).provider
        == "openai"
    )
    assert not caplog.messages


@pytest.mark.parametrize("host", ["process", "cluster or command line"])
def test_provider_warning_names_aws_profile_region(host, monkeypatch, tmp_path, caplog):
    (tmp_path / "config").write_text("[profile dev]\nregion = ap-south-1\n")
    throttled_log._log_once.cache_clear()
    for name in ("AGENTRAFT_VERIFIER_PROVIDER", "AWS_REGION", "AWS_DEFAULT_REGION"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
    monkeypatch.setenv("AWS_PROFILE", "dev")
    if host == "process":
        wrap(PIPELINE, store="memory")
    else:
        load_pipeline(f"{__name__}:PIPELINE")
    assert "region ap-south-1" in caplog.text
