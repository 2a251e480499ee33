"""The examples with agents of other frameworks, as they are run."""

from __future__ import annotations

import pytest

from tests.lean_python import lean_python  # noqa: F401 - a fixture


def test_an_agent_that_is_killed_at_its_5th_tool_call_pays_for_no_call_twice(
    capfd: pytest.CaptureFixture[str],
) -> None:
    from examples import research_agent

    assert research_agent.main([]) == 0
    printed = capfd.readouterr().out
    assert "Paris, after 6 sources." in printed
    assert "tool calls     6, of each source at most 1" in printed


@pytest.mark.parametrize(("answer", "bookings"), [("yes", 1), ("no", 0)])
def test_an_agent_asks_a_person_over_a_limit_and_books_once(
    answer: str, bookings: int, capsys: pytest.CaptureFixture[str]
) -> None:
    from examples import booking_agent

    assert booking_agent.main(["--answer", answer]) == 0
    printed = capsys.readouterr().out
    assert "May the agent call book" in printed
    assert f"bookings: {bookings}, after 2 attempts" in printed


def test_support_agent_corrects_a_blocked_refund_and_pays_once(
    capfd: pytest.CaptureFixture[str],
) -> None:
    from examples import support_agent

    assert support_agent.main([]) == 0
    lines = capfd.readouterr().out.splitlines()
    assert [line.split()[0] for line in lines] == [
        "killed",
        "question",
        "blocked",
        "effect",
        "reply",
        "ledger",
    ]
    assert "'amount': 150} by within_total: At most 120 EUR" in lines[2]
    assert lines[-1].endswith("[('A-17', 120)]")
