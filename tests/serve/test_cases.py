"""Tests for listing and labelling doubtful outputs over HTTP."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from agentraft_ray.verifier import LabelledCase, read_cases
from agentraft_ray.verifier.calibration._cases import write_cases
from tests.serve.served import BOSS, READER, TOKENS, served
from tests.training.command import verifier_command

DOUBT = "rules said pass, and was 55% sure"


def case(run: str, output: object = "in Rome", doubt: str = DOUBT) -> LabelledCase:
    fields = {"run": run, "pipeline": "post", "origin": "log:committed", "doubt": doubt}
    return LabelledCase.of(output, goal="Where is it?", step="letter", **fields)


@pytest.fixture
def file(tmp_path: Path) -> Path:
    write_cases(
        tmp_path / "cases.jsonl",
        [case("r1"), case("sure", doubt=""), *[case(f"r{number}") for number in range(2, 6)]],
    )
    return tmp_path / "cases.jsonl"


async def test_cases_are_paginated_and_posted_labels_are_visible_in_cli(
    file: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with served(cases=file) as server:
        page = (await server.client.get("/v1/cases", params={"limit": 2})).json()
        assert ([item["run_id"] for item in page["cases"]], page["total"], page["has_file"]) == (
            ["r1", "r2"],
            5,
            True,
        )
        first = page["cases"][0]
        assert (first["given"], first["output"], first["doubt"], first["label"]) == (
            "Where is it?",
            "in Rome",
            DOUBT,
            "NONE",
        )
        label_body = {"step": "letter", "attempt": 0, "label": "HALLUCINATION"}
        assert (await server.client.post("/v1/runs/r1/label", json=label_body)).json() == label_body
        rest = (await server.client.get("/v1/cases", params={"start": page["next"]})).json()
        assert ([item["run_id"] for item in rest["cases"]], rest["total"], rest["next"]) == (
            ["r3", "r4", "r5"],
            4,
            None,
        )
    assert verifier_command(["cases", str(file)]) == 0
    assert f"r1  letter  attempt 0: HALLUCINATION (person; {DOUBT})" in capsys.readouterr().out


@pytest.mark.slow
async def test_concurrent_labels_are_all_saved(file: Path) -> None:
    runs = [f"r{number}" for number in range(16)]
    # Large cases make each write slow enough to overlap with others.
    write_cases(file, [case(run, "in Rome " * 4_000) for run in runs])
    async with served(cases=file) as server:

        async def post_label(run: str) -> int:
            label_body = {"step": "letter", "attempt": 0, "label": "FORMAT"}
            return (await server.client.post(f"/v1/runs/{run}/label", json=label_body)).status_code

        terminal = [
            asyncio.to_thread(verifier_command, ["label", str(file), run, "letter", "NONE"])
            for run in runs[8:]
        ]
        assert await asyncio.gather(*map(post_label, runs[:8]), *terminal) == [200] * 8 + [0] * 8
    assert {item.origin for item in read_cases(file)} == {"person"}


@pytest.mark.slow
async def test_label_requires_operate_scope_and_existing_case(file: Path) -> None:
    label_body = {"step": "letter", "attempt": 0, "label": "FORMAT"}
    async with served(tokens=TOKENS, token=BOSS, cases=file) as server:
        as_reader = {"Authorization": f"Bearer {READER}"}
        assert (await server.client.get("/v1/cases", headers=as_reader)).json()["total"] == 5
        assert (
            await server.client.post("/v1/runs/r1/label", json=label_body, headers=as_reader)
        ).status_code == 403
        answer = await server.client.post("/v1/runs/r1/label", json={**label_body, "attempt": 7})
        assert (answer.status_code, "no output for attempt 7" in answer.json()["detail"]) == (
            422,
            True,
        )
        assert (
            await server.client.post("/v1/runs/r1/label", json={**label_body, "label": "WRONG"})
        ).status_code == 422
    assert "person" not in {item.origin for item in read_cases(file)}
    for nowhere in (None, file.with_name("none.jsonl")):
        async with served(cases=nowhere) as server:
            assert (await server.client.get("/v1/cases")).json() == {
                "cases": [],
                "next": None,
                "total": 0,
                "has_file": False,
            }
            answer = await server.client.post("/v1/runs/r1/label", json=label_body)
            assert (answer.status_code, answer.json()["type"]) == (404, "urn:agentraft:no-cases")


async def test_case_outputs_are_truncated_and_escaped(file: Path) -> None:
    write_cases(file, [case("long", {"text": "x" * 50_000}), case("odd", "Pay \u202e19")])
    async with served(cases=file) as server:
        long, odd = (await server.client.get("/v1/cases")).json()["cases"]
    assert (len(long["output"]), long["is_cut"]) == (16_000, True)
    assert (odd["output"], odd["is_cut"]) == ("Pay [U+202E]19", False)
