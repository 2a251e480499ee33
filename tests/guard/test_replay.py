"""`agentraft eval --chats`, its converter, and the example airline guard."""

from __future__ import annotations

import gzip
import json
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from agentraft_ray.evaluation._training.guard_replay import checks_of

from agentraft_ray import Guard, GuardTrace, LLMVerifier
from agentraft_ray._cli.main import main
from benchmarks.verifiers.actions.chats import Chat, trace_of_chat
from examples import airline_guard
from tests.guard.chats import answer, tool_call, user


@dataclass
class Order:
    total: float


def get_order(order_id: str, currency: str = "EUR") -> Order:
    raise AssertionError("a replay must not call tools")


guard = Guard(effects=["refund"])


@guard.before("refund")
async def within_total(trace: GuardTrace, order_id: str, amount: float) -> bool:
    """A refund cannot exceed the total."""
    try:
        return amount <= (await trace.read(get_order, order_id)).total
    except LookupError:
        return True


@guard.before("refund")
def is_positive(amount: float) -> bool:
    return amount > 0


def look_up(total: Any, order_id: str = "A", **options: Any) -> list[dict[str, Any]]:
    return tool_call("get_order", {"total": total}, order_id=order_id, **options)


def refund(amount: Any) -> list[dict[str, Any]]:
    return tool_call("refund", "ok", order_id="A", amount=amount)


async def outcomes(checked: Guard, messages: list[Any]) -> list[tuple[str, str]]:
    return [
        (check.rule, check.outcome)
        async for check in checks_of(checked, Chat(1, {}, trace_of_chat(messages, checked.effects)))
    ]


@pytest.mark.parametrize(
    ("messages", "outcome"),
    [
        ([*look_up(60), *refund(50)], "passed"),
        ([*look_up(60), *look_up(40, currency="EUR"), *refund(50), *look_up(60)], "blocked"),
        ([*refund(50), *look_up(60)], "not_evaluable"),
        ([*look_up(60, "B"), *look_up(60, currency="USD"), *refund(50)], "not_evaluable"),
        ([*look_up(60), *look_up(60, error=True), *refund(50)], "not_evaluable"),
        ([*look_up("much"), *refund(50)], "not_evaluable"),
    ],
)
async def test_replayed_rule_reads_latest_result_recorded_before_the_call(
    messages: list[Any], outcome: str
) -> None:
    assert await outcomes(guard, messages) == [("within_total", outcome), ("is_positive", "passed")]


async def test_model_verifies_a_proposed_call_with_rubric_and_dialogue() -> None:
    def complete(system: str, prompt: str) -> str:
        is_wrong = (
            "Refund only on request." in system
            and "Just asking." in prompt
            and '"amount": 50' in prompt
        )
        return json.dumps(
            {
                "verdict": "SCOPE_CREEP" if is_wrong else "PASS",
                "confidence": 0.9,
                "hint": None,
                "reasoning": "",
                "blame": None,
            }
        )

    judged = Guard(["refund"])
    judged.before(
        "refund", LLMVerifier(complete_fn=complete, rubric="Refund only on request."), name="policy"
    )
    assert await outcomes(
        judged, [user("Hello."), answer("Hi."), user("Just asking."), *refund(50)]
    ) == [("policy", "blocked")]
    assert await outcomes(judged, [user("Refund me."), *refund(50)]) == [("policy", "passed")]


def eval_command(arguments: list[str]) -> int:
    with pytest.raises(SystemExit) as ended:
        main(["eval", *arguments])
    return int(ended.value.code or 0)


def test_replay_command_reports_blocked_calls_and_invalid_lines(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    chat = {"id": "t-\x1b7", "messages": [*look_up(60), *refund(50), *refund(70)]}
    lines = [json.dumps(chat), "", "{", json.dumps([{"role": "tool"}]), json.dumps(refund("x"))]
    (tmp_path / "chats.gz").write_bytes(gzip.compress("\n".join(lines).encode()))
    command = [f"{__name__}:guard", "--chats", str(tmp_path / "chats.gz")]
    assert eval_command(command) == 1
    printed = capsys.readouterr()
    assert (
        "line 1 (t-[U+001B]7), call 2: within_total: blocked (read a result from before "
        "another effect)"
    ) in printed.out
    assert "2 of 3 guarded calls in 2 conversations would have been blocked" in printed.out
    assert [line.split(": ")[1] for line in printed.err.splitlines()] == ["line 3", "line 4"]
    assert eval_command([*command, "--json"]) == 1
    rules = json.loads(capsys.readouterr().out)["rules"]
    assert [
        (rule["passed"], rule["blocked"], rule["error"], rule["not_evaluable"]) for rule in rules
    ] == [(1, 1, 0, 1), (2, 0, 1, 0)]


@pytest.mark.parametrize(
    "options", [["a:b", "--chats", "x", "--detect"], [f"{__name__}:refund", "--chats", "x"]]
)
def test_invalid_options_are_rejected(options: list[str]) -> None:
    assert eval_command(options) == 2


def test_truncated_gzip_file_is_an_error(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "chats.gz").write_bytes(gzip.compress(json.dumps(refund(5)).encode())[:-10])
    assert eval_command([f"{__name__}:guard", "--chats", str(tmp_path / "chats.gz")]) == 2
    assert "complete gzip file" in capsys.readouterr().err


def test_chat_converter_matches_tool_results_by_id() -> None:
    requests = [
        {"id": name, "function": {"name": name, "arguments": text}}
        for name, text in {"a": "{}", "b": "", "c": "{", "d": "{}"}.items()
    ]
    messages = [
        {
            "role": "developer",
            "content": [{"type": "text", "text": "Be brief."}, {"type": "image_url"}],
        },
        {"role": "assistant", "content": None, "tool_calls": requests},
        {"role": "tool", "tool_call_id": "b", "content": "[1]"},
        {"role": "tool", "tool_call_id": "a", "content": "no", "is_error": True},
    ]
    model, *tools = trace_of_chat(messages, {"a"})
    assert model.arguments == {"messages": [{"role": "system", "content": "Be brief."}]}
    assert [(call.kind, call.status, call.result) for call in tools] == [
        ("effect", "failed", None),
        ("tool", "succeeded", [1]),
        ("tool", "cancelled", None),
        ("tool", "unknown", None),
    ]


OUT = {"flight_number": "F1", "date": "2024-05-20", "origin": "OSL", "destination": "FCO"}
OTHER, ELSEWHERE = (
    OUT | {"flight_number": "F2"},
    OUT | {"flight_number": "F3", "destination": "MAD"},
)
FLOWN = {"flights": [OUT | {"date": "2024-05-10"}]}
TRIP = {
    "reservation_id": "R",
    "user_id": "ann",
    "destination": "FCO",
    "cabin": "economy",
    "flights": [OUT],
    "passengers": [{}],
    "created_at": "2024-05-01T00:00:00",
    "total_baggages": 1,
    "insurance": "no",
}
BOOKING = {
    "user_id": "ann",
    "cabin": "economy",
    "passengers": [{}],
    "payment_methods": [],
    "total_baggages": 3,
    "nonfree_baggages": 1,
}


@pytest.mark.parametrize(
    ("tool", "arguments", "trip", "rule"),
    [
        ("cancel_reservation", {}, {}, "cancellation_is_covered"),
        ("cancel_reservation", {}, {"insurance": "yes"}, None),
        ("cancel_reservation", {}, {"cabin": "business", **FLOWN}, "trip_has_not_started"),
        ("update_reservation_flights", {"cabin": "economy", "flights": [OTHER]}, {}, None),
        (
            "update_reservation_flights",
            {"cabin": "economy", "flights": [ELSEWHERE]},
            {},
            "route_is_unchanged",
        ),
        (
            "update_reservation_flights",
            {"cabin": "business", **FLOWN},
            FLOWN,
            "cabin_is_fixed_after_departure",
        ),
        (
            "update_reservation_flights",
            {"cabin": "basic_economy", "flights": [OTHER]},
            {"cabin": "basic_economy"},
            "basic_economy_keeps_its_flights",
        ),
        ("update_reservation_baggages", {"total_baggages": 3, "nonfree_baggages": 1}, {}, None),
        (
            "update_reservation_baggages",
            {"total_baggages": 0, "nonfree_baggages": 0},
            {},
            "bags_are_added_and_charged",
        ),
        (
            "update_reservation_passengers",
            {"passengers": [{}, {}]},
            {},
            "passenger_count_is_unchanged",
        ),
        ("book_reservation", BOOKING | {"nonfree_baggages": 0}, {}, "booked_bags_are_charged"),
        (
            "book_reservation",
            BOOKING | {"payment_methods": [{"payment_id": "certificate_1"}] * 2},
            {},
            "booking_is_within_limits",
        ),
        ("send_certificate", {"amount": 100}, {}, None),
        ("send_certificate", {"amount": 50}, {}, "compensation_is_due"),
    ],
)
async def test_airline_guard_blocks_policy_violations(
    tool: str, arguments: dict[str, Any], trip: dict[str, Any], rule: str | None
) -> None:
    messages = [
        user("I am sick, and a flight was cancelled."),
        *tool_call("get_user_details", {"membership": "silver"}),
        *tool_call("get_reservation_details", TRIP | trip),
        *tool_call("search_onestop_flight", [[OTHER, ELSEWHERE]]),
        *tool_call(tool, "ok", reservation_id="R", **arguments),
    ]
    failed = [
        check for check in await outcomes(airline_guard.guard, messages) if check[1] != "passed"
    ]
    assert failed == ([(rule, "blocked")] if rule else [])
