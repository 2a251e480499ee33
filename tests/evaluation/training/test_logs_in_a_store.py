"""Tests that `agentraft verifier cases --collect` and `calibrate` read the configured store."""

from __future__ import annotations

import asyncio
import base64
import sys
from pathlib import Path

import pytest

from agentraft_ray import Pipeline, Step, Task, wrap
from agentraft_ray._settings import settings_of, store_of
from agentraft_ray.verifier import MockVerifier, read_cases
from tests.evaluation.training.command import verifier_command

pytestmark = pytest.mark.server


@pytest.mark.parametrize(
    ("settings", "arguments"),
    [
        ({}, []),
        (
            {"directory": "logs", "prefix": "mine"},
            ["--store", "embedded", "--directory", "logs", "--prefix", "mine"],
        ),
    ],
    ids=["default", "named"],
)
def test_encrypted_embedded_store_is_read_with_its_key(
    settings: dict[str, str],
    arguments: list[str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    key = base64.b64encode(bytes(range(32))).decode()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.delenv("REDIS_URL", raising=False)
    monkeypatch.setenv("AGENTRAFT_ENCRYPTION_KEY", key)

    async def run() -> None:
        store = store_of(settings_of(**settings))
        try:
            pipeline = Pipeline([Step("write", lambda ctx: "To Oslo")], "post")
            await wrap(pipeline, verifier=MockVerifier(), store=store, encryption_key=key).run(
                Task("Say where", id="r1")
            )
        finally:
            await store.close()

    asyncio.run(run())
    assert verifier_command(["cases", "cases.jsonl", "--collect", *arguments]) == 0
    assert [case.request.output for case in read_cases(tmp_path / "cases.jsonl")] == ["To Oslo"]
    (tmp_path / "short.py").write_text(
        "from agentraft_ray import RulesVerifier\nrules = RulesVerifier(max_length=5)\n"
    )
    assert verifier_command(["cases", "cases.jsonl", "--verifier", "short:rules"]) == 0
    printed = capsys.readouterr().out.splitlines()
    assert "    rules-l1: SCOPE_CREEP, the output has 7 characters, more than 5" in printed
    measure = ["calibrate", "--verifier", "short:rules", "--trust-verifiers"]
    assert verifier_command([*measure, *arguments]) == 0
    assert "false alarms  1/1 = 100.0% (2.5 to 100.0)" in capsys.readouterr().out
