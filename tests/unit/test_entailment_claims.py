"""How the entailment verifier splits an output into claims and selects passages."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import pytest

from agentraft_ray.verifier import LabelledCase
from agentraft_ray.verifier.entailment import ModelName, Reading, as_given, claims, passages, spellings, worst_claim


def test_an_output_is_taken_apart_into_what_can_be_false() -> None:
    assert claims("# Report\n\n- Sales rose by 3%. Dr. Weber left.\n- Dear all,\n1. Mr. T. Hill pays 4.50 EUR.") == [
        "Sales rose by 3%.",
        "Mr. T. Hill pays 4.50 EUR.",
    ]
    assert claims('{"customer": {"first_name": "Ann"}, "lines": [{"eur": 3}, {"eur": null}]}') == ["first name: Ann", "eur: 3"]
    assert claims("Oslo") == ["Oslo"]
    assert claims("To buy:\n- gas for the cooker\n- pots\n- Also:") == ["gas for the cooker", "pots"]
    assert claims("Your booking 7741. We look forward to it.") == ["Your booking 7741.", "We look forward to it."]
    assert claims("| item | price |\n|---|---|\n| desk | 249 |") == claims("item,price\ndesk,249") == ["item: desk, price: 249"]
    assert claims("<ul><li><b>Desk</b>: 249</li></ul>") == ["Desk : 249"]
    assert claims("売上は3%増えた。社長は退任した。") == ["売上は3%増えた。", "社長は退任した。"]


@pytest.mark.parametrize(
    ("given", "claim", "spelled"),
    [
        ("Payable until July 31, 2025", "due date: 2025-07-31", "due date: July 31, 2025"),
        ("Doors 6:30 p.m., USD 250,000", "It opens at 18:30 and costs $250k.", "It opens at 6:30 p.m and costs USD 250,000."),
        ("IBAN DE89 3704 0044 0532 0130 00", "iban: DE89370400440532013000", "iban: DE89 3704 0044 0532 0130 00"),
        ("Paid 30 EUR on 3 April", "30 km on 3 April 2024", "30 km on 3 April 2024"),
        ("Payable until July 31, 2025", "Payable until August 1, 2025.", "Payable until August 1, 2025."),
    ],
)
def test_a_claim_has_equal_values_in_the_spelling_of_its_source_and_no_others(given: str, claim: str, spelled: str) -> None:
    assert as_given(claim, spellings(given)) == spelled


def test_of_long_sources_a_claim_is_shown_what_it_is_about() -> None:
    lines = [f"Room {number} is rented to firm {number * 31}." for number in range(500)]
    shown = passages("\n".join(lines), "Firm 7750 has room 250.", 400)
    assert lines[250] in shown
    assert len(shown) <= 400
    assert passages("short", "anything") == "short"


@pytest.mark.parametrize(
    ("output", "among_all", "alone", "is_doubted"),
    [
        ("Room 7 is let to firm 217.", (0.0, 0.0), (0.9, 0.0), False),
        ("Room 7 is let to firm 217.", (0.0, 0.0), (0.0, 0.0), True),
        ("Room 7 is let to firm 217.", (0.0, 0.9), (0.9, 0.0), True),
        ("Please leave room 7.", (0.0, 0.0), (0.0, 0.0), False),
        ("Please leave room 7; otherwise we will sue.", (0.0, 0.0), (0.0, 0.0), True),
    ],
)
def test_a_statement_that_no_source_tells_is_doubted_unless_the_nearest_passage_confirms_it(
    monkeypatch: pytest.MonkeyPatch, output: str, among_all: tuple[float, float], alone: tuple[float, float], is_doubted: bool
) -> None:
    rooms = "\n".join(f"Room {number} is rented to firm {number * 31}." for number in range(20))

    def read(_: ModelName, pairs: Sequence[tuple[str, str]]) -> list[Reading]:
        return [Reading(*(among_all if rooms in given else alone), np.zeros(1)) for given, _ in pairs]

    monkeypatch.setattr(ModelName, "read", read)
    found = worst_claim(ModelName("any"), LabelledCase.of(output, inputs={"rooms": rooms}).request)
    assert (found.wrong > 0.5) is is_doubted
