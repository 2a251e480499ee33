"""The Dockerfile, as far as it can be checked without building it: it installs what there is, and
what the manifests run.
"""

from __future__ import annotations

import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).resolve().parents[2]
DEPLOY = ROOT / "cluster" / "deploy"
DOCKERFILE = DEPLOY / "Dockerfile"
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]


def pinned(file: Path) -> dict[str, str]:
    """Package -> version, of a file of requirements."""
    lines = re.findall(r"^([A-Za-z0-9][\w.-]*)==([^\s\\]+)", file.read_text(), re.MULTILINE)
    return {canonicalize_name(name): version for name, version in lines}


def wanted(extra: str) -> set[Requirement]:
    """What an extra of ours asks for, through other extras of ours."""
    found: set[Requirement] = set()
    for requirement in map(Requirement, PROJECT["optional-dependencies"][extra]):
        own = requirement.name == PROJECT["name"]
        found |= (
            {one for inner in requirement.extras for one in wanted(inner)} if own else {requirement}
        )
    return found


def test_hadolint_has_nothing_to_say() -> None:
    tool = Path(sys.executable).with_name("hadolint")
    found = subprocess.run(
        [tool, "--no-color", DOCKERFILE], capture_output=True, text=True, check=False
    )
    assert (found.returncode, found.stdout) == (0, ""), found.stdout


def test_what_is_copied_exists() -> None:
    text = DOCKERFILE.read_text()
    sources = re.findall(r"^COPY (?!--from)(\S+) ", text, re.MULTILINE)
    assert {"cluster/deploy/requirements-cpu.txt", "cluster/deploy/requirements-gpu.txt"} <= set(
        sources
    )
    assert all((ROOT / source).exists() for source in sources)
    assert {"cpu", "gpu"} <= set(re.findall(r"^FROM \S+ AS (\w+)$", text, re.MULTILINE))


@pytest.mark.parametrize(
    ("image", "extras"), [("cpu", ("all", "ray-serve")), ("gpu", ("all", "ray-serve", "vllm"))]
)
def test_an_image_has_the_packages_of_its_extras_each_with_its_digest(
    image: str, extras: tuple[str, ...]
) -> None:
    """Ray Serve among them, which ray-service.yaml runs on."""
    file = DEPLOY / f"requirements-{image}.txt"
    versions = pinned(file)
    asked = {
        *map(Requirement, PROJECT["dependencies"]),
        *(one for extra in extras for one in wanted(extra)),
    }
    missing = [
        str(one)
        for one in asked
        if not one.specifier.contains(versions.get(canonicalize_name(one.name), "0"))
    ]
    assert missing == [], "run `make constraints`"
    entries = re.split(r"\n(?=\S)", file.read_text().strip())[1:]
    assert len(entries) == len(versions)
    assert all(re.search(r"--hash=sha256:[0-9a-f]{64}", entry) for entry in entries)


def test_images_have_the_tested_versions() -> None:
    tested, cpu, gpu = (
        pinned(path)
        for path in (ROOT / "constraints.txt", *sorted(DEPLOY.glob("requirements-*.txt")))
    )
    assert cpu.items() <= tested.items()
    core = {
        canonicalize_name(one.name)
        for one in (
            *map(Requirement, PROJECT["dependencies"]),
            *wanted("cluster"),
            *wanted("grounding"),
        )
    }
    assert {name: gpu[name] for name in core} == {name: cpu[name] for name in core}, (
        "all nodes of a cluster talk to each other"
    )


def test_less_known_packages_have_a_reason() -> None:
    known = set(
        """
        accelerate aiohttp anthropic babel boto3 click crewai cryptography fastapi google-adk google-genai hiredis httpx hypothesis
        jsonschema jsonschema-specifications langchain langchain-core langchain-openai langgraph llama-index-core matplotlib mcp
        mkdocstrings-python msgspec mypy numpy openai openai-agents opentelemetry-api opentelemetry-exporter-otlp-proto-http
        opentelemetry-sdk peft pint pydantic pydantic-ai-slim pydantic-settings pytest pytest-asyncio pytest-rerunfailures pytest-xdist ray
        redis referencing ruff safetensors schemathesis scikit-learn scipy selenium setuptools smolagents starlette torch transformers
        duckdb pandas pyarrow pyright strands-agents uvicorn uvloop vllm
    """.split()
    )
    asked = {one.name for extra in PROJECT["optional-dependencies"] for one in wanted(extra)}
    asked |= {Requirement(one).name for one in PROJECT["dependencies"]}
    section = (
        (ROOT / "docs" / "concepts/security.md")
        .read_text()
        .partition("## Dependencies")[2]
        .partition("\n## ")[0]
    )
    assert sorted(name for name in asked - known if f"`{name}`" not in section) == []


def test_the_context_holds_what_the_package_is_built_from_and_little_else() -> None:
    lines = (ROOT / ".dockerignore").read_text().split()
    kept = {line[1:] for line in lines if line.startswith("!")}
    assert lines[0] == "*"
    assert all((ROOT / name).exists() for name in kept)
    assert {"agentraft_ray", "actors", "cluster", "pyproject.toml", "README.md", "LICENSE"} <= kept
