"""Tests that grounding finds an output's numbers, names and quotations in its sources."""

import asyncio
import collections
import datetime as dt
import json
import time
from decimal import Decimal
from unittest import mock

import attrs
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from agentraft_ray.errors import ErrorType
from agentraft_ray.pipeline import Step, Task
from agentraft_ray.taxonomy import VerdictKind
from agentraft_ray.verifier import GroundingVerifier, VerifyInput
from agentraft_ray.verifier.grounding import _arithmetic
from agentraft_ray.verifier.grounding._mentions import mentions

SOURCE = (
    "On 2024-05-01 Acme Corp. of New York sold 1,200 units (45% more), worth $2.5 million, to "
    "Jane Mary Smith. Version v2.3.1 was “fast, small and free”. Losses were -7 in three regions. "
    "Ned,Oslo,70,248"
)


async def verify_output(output, source=SOURCE, **settings):
    settings.setdefault("sources", [source])
    request = VerifyInput(
        Task("t", {"city": "Rome", "n": 12}), Step("s", print), output, [("first", {"total": 99})]
    )
    return await GroundingVerifier(**settings).verify(request)


@pytest.mark.parametrize(
    "output",
    [
        "They sold 1200 units, or 1200.0, or 1'200.",
        "Up by 45 %, that is 0.45 or 45 percent.",
        "Worth $2.5M, or 2,500,000.",
        "A loss of 7 in 3 regions.",
        "Sold to Jane Smith of New York by Acme Corp.",
        "Smith, Jane bought it on 2024-05-01.",
        'It was "fast, small and free".',
        'It was "fast ... and free".',
        "> fast, small\n> and free",
        "Version v2.3.1 is out.",
        "1. They sold 1,200 units\n2. They lost 7\n3. Done",
        "Nothing to look up here.",
        {"units": 1200, "share": 0.45, "buyer": "Jane Mary Smith", "done": True, "note": None},
        '{"units": 1200, "buyer": "Jane Mary Smith"}',
        {"age": 70, "id": 248},
    ],
)
async def test_output_supported_by_source_passes(output):
    verdict = await verify_output(output)
    assert verdict.passed, verdict.evidence


@pytest.mark.parametrize(
    ("output", "kind"),
    [
        ("They sold 1,201 units.", "number"),
        ("They sold 12 units.", "number"),
        ("Up by 46%.", "number"),
        ("Worth $25 million.", "number"),
        ("Worth 2.5 billion.", "number"),
        ("It rose to -1200.", "number"),
        ("On 2024-06-01 it was sold.", "number"),
        ("Version v2.3.2 is out.", "number"),
        ("It began at 12:00 sharp.", "number"),
        ('It was "fast, small and cheap".', "quotation"),
        ('It was "fast ... and cheap".', "quotation"),
        ("It was «fast and free», they say.", "quotation"),
        ("> fast and free of charge", "quotation"),
        ({"units": 1201}, "number"),
        ({"units": float("nan")}, "number"),
        ({"units": 10**500}, "number"),
        ('{"units": 1201}', "number"),
    ],
)
async def test_unsupported_value_is_a_hallucination(output, kind):
    verdict = await verify_output(output)
    assert verdict.error_type is ErrorType.HALLUCINATION
    assert any(kind in line for line in verdict.evidence)


@pytest.mark.parametrize(
    ("output", "name"),
    [
        ("They sold it to John Smith.", "John Smith"),
        ("It went to Paris quickly.", "Paris"),
        ("Jane Acme bought it.", "Jane Acme"),
        ("Sold to Ms Smyth of New York.", "Smyth"),
        ({"buyer": {"name": "Eva"}}, "Eva"),
        ("Call `sell_units` first, as `sell_parts` says.", "sell_units"),
    ],
)
async def test_unknown_name_causes_abstention(output, name):
    verdict = await verify_output(output, f"{SOURCE} def sell_parts(number): ...")
    assert verdict.kind is VerdictKind.ABSTAIN
    assert name in verdict.hint
    assert any(name in line for line in verdict.evidence)


async def test_wrong_number_is_rejected_despite_unknown_name():
    assert (
        await verify_output("They sold 1,201 units to John Smith.")
    ).error_type is ErrorType.HALLUCINATION


@pytest.mark.parametrize(
    ("source", "output", "should_pass"),
    [
        ("Alert at 02:14, solved at 02:47.", "It took 33 minutes.", True),
        ("Alert at 02:14, solved at 02:47.", "It took 43 minutes.", False),
        ("From 3 July 2025 to 10 July 2025.", "You stay for seven days.", True),
        ("From 31 February 2025 to 10 July 2025.", "You stay for seven days.", False),
        ("The fee is GBP 0.50 a week.", "It costs 50p a week.", True),
        ("Die Gebühr beträgt 50 Cent.", "Die Gebühr beträgt 0,50 €.", True),
        ("The fee is $0.50 a week.", "It costs 55 cents a week.", False),
    ],
)
async def test_derived_durations_and_cents_are_grounded(source, output, should_pass):
    assert (await verify_output(output, source)).passed is should_pass


@pytest.mark.parametrize(
    ("source", "quoted", "should_pass"),
    [
        ("Acme is unable to pay its debts.", "able to pay its debts", False),
        ("Acme is unable to pay its debts.", "unable to pay its debt", False),
        ("Acme is unable to pay its debts.", "unable to pay its debts,", True),
        ("It holds 15 units of stock.", "5 units of stock", False),
        ("Unable or able to pay? Able to pay.", "able to pay.", True),
        ("서울 시민은 물을 마신다", "서울 시민", True),
        ("请使用 Python 编程吧", "使用 Python 编程", True),
    ],
)
async def test_quotation_must_match_whole_words(source, quoted, should_pass):
    assert (
        await verify_output(f'It says "{quoted}"', source, numbers=False, names=False)
    ).passed is should_pass


@pytest.mark.parametrize("quotes", ['""', "“”", "„“", "„”", "””", "«»", "»«", "「」"])
async def test_all_quotation_mark_styles_are_recognized(quotes):
    opening, closing = quotes
    source = "We will invest next year. 明年我们将在北京投资建厂。"
    for quoted, should_pass in {
        "will invest next year": True,
        "will close next year": False,
        "明年我们将在北京投资": True,
        "明年我们将在北京裁员": False,
        "裁员": True,  # a single term is not a quotation
    }.items():
        verdict = await verify_output(
            f"The firm said: {opening}{quoted}{closing}.", source, names=False
        )
        assert verdict.passed is should_pass, quoted


async def test_inch_marks_are_not_quotation_marks():
    assert (await verify_output("A 5” by 7” print", "5 and 7")).passed


async def test_hint_names_values_and_line_numbers():
    verdict = await verify_output("All is well.\nThey sold 9,876 units\nto Xavier Quine.")
    assert verdict.hint.endswith('Not in the sources: "9,876" (line 2), "Xavier Quine" (line 3).')


async def test_default_sources_are_task_and_earlier_outputs():
    assert (await verify_output("In Rome 12 of 99 came.", sources=None)).passed
    assert not (await verify_output("In Rome 13 of 99 came.", sources=None)).passed


async def test_sources_and_allowed_values_may_be_functions():
    async def of(request):
        return [request.task.inputs, "17 cats"]

    assert (await verify_output("17 cats in Rome", sources=of)).passed
    assert (
        await verify_output(
            "29 in all", sources=of, allow=lambda request: [request.task.inputs["n"] + 17]
        )
    ).passed
    assert not (await verify_output("30 in all", sources=of, allow=[29])).passed
    assert (await verify_output("12", sources=lambda request: request.task.inputs)).passed


async def test_generator_of_sources_is_reusable_across_verdicts():
    verifier = GroundingVerifier(text for text in ["17 cats"])
    request = VerifyInput(Task("t"), Step("s", print), "17 cats")
    assert [(await verifier.verify(request)).passed for _ in range(2)] == [True, True]


async def test_source_value_in_wrong_output_field_is_rejected():
    sources = {"name": "Eva", "city": "Rome", "n": 5, "m": 6}
    slots = {"city": lambda request: "Rome", "n": lambda request: [5]}
    assert (await verify_output({"city": "Rome", "n": 5}, sources, slots=slots)).passed
    assert not (await verify_output({"city": "Eva", "n": 5}, sources, slots=slots)).passed
    assert not (await verify_output({"city": "Rome", "n": 6}, sources, slots=slots)).passed
    by_path = {"where.city": "inputs.city", "total": "history.first.total"}
    assert (
        await verify_output({"where": {"city": "Rome"}, "total": 99}, sources=None, slots=by_path)
    ).passed
    assert not (
        await verify_output({"where": {"city": "Rome"}, "total": 12}, sources=None, slots=by_path)
    ).passed


@pytest.mark.parametrize(
    ("given", "stated", "repeats"),
    [
        ("DE222", "DE222", True),
        ("DE222", "222", False),
        ("order A-222", "222", False),
        (-250, -250, True),
        (-250, 250, False),
        ("-250", "250", False),
        ("5 million", 5_000_000, True),
        ("5 million", 5, False),
        ("2024-05-12", "2024-05-12", True),
        ("2024-05-12", dt.date(2024, 5, 12), True),
        ("2024-05-12", 12, False),
        ("45%", 0.45, True),
        ("$1,000", Decimal("1000.0"), True),
        ("Ned,Oslo,70,248", 70, True),
        ("我在北京工作", "北京", True),
    ],
)
async def test_slot_must_match_the_whole_value(given, stated, repeats):
    verdict = await verify_output(
        {"to": stated}, [given, stated], slots={"to": lambda request: given}
    )
    assert verdict.passed is repeats


@pytest.mark.parametrize(
    "output",
    ['Here it is:\n{"to": "DE111"}', '{"to": "DE111",}', '{"to": "DE222", "to": "DE111"}'],
)
async def test_invalid_json_with_slots_is_a_format_error(output):
    verdict = await verify_output(output, "DE111 DE222", slots={"to": lambda request: "DE222"})
    assert verdict.error_type is ErrorType.FORMAT


async def test_slots_are_checked_inside_code_fence():
    verdict = await verify_output(
        '```json\n{"to": "DE111"}\n```', "DE111 DE222", slots={"to": lambda request: "DE222"}
    )
    assert verdict.evidence == ('value in the wrong place at to: "DE111"',)


async def test_slots_are_ignored_for_text_without_their_keys():
    assert (
        await verify_output("DE111 was paid.", "DE111", slots={"to": lambda request: "DE222"})
    ).passed
    assert not (await verify_output("DE111", "DE111", slots={"": lambda request: "DE222"})).passed


@attrs.define
class Invoice:
    vendor: str = "Acme"
    total: Decimal = Decimal("100.50")
    due: dt.date = dt.date(2024, 5, 12)


Sale = collections.namedtuple("Sale", ["vendor", "total"])


@pytest.mark.parametrize(
    "source",
    [
        "Acme, 100.5 due 2024-05-12",
        "Acme wants 100.50 by May 12, 2024",
        "Acme: 100.50, 12 may 2024",
    ],
)
async def test_fields_of_typed_outputs_are_checked(source):
    for true in (
        Invoice(),
        Invoice(due=dt.datetime(2024, 5, 12, 9, tzinfo=dt.UTC)),
        Sale("Acme", Decimal("100.5")),
    ):
        assert (await verify_output(true, source)).passed
    for invented in (
        Invoice(vendor="Evil Corp"),
        Invoice(total=Decimal("999.99")),
        Invoice(due=dt.date(2031, 5, 12)),
        Invoice(due=dt.date(2024, 6, 12)),
        Sale("Evil Corp", Decimal("100.5")),
    ):
        assert not (await verify_output({"invoice": invented}, source)).passed, invented


async def test_json_text_in_sources_is_read_as_data():
    source = json.dumps({"customer": "José García", "prices": [120, 450]}, separators=(",", ":"))
    for wrapped in (source, {"answer": source}, json.dumps({"answer": source})):
        assert (await verify_output("José García paid 120.", wrapped)).passed
        assert (await verify_output(source, wrapped)).passed
        assert not (await verify_output("It costs 120450.", wrapped)).passed


@pytest.mark.parametrize(
    ("source", "output", "should_pass"),
    [
        ("We met José there", "we met Jose\u0301 there", True),
        ("We met Jean-Luc Picard there", "we met Jean\u2011Luc Picard there", True),
        ("It runs GPT-4 for 5 cats", "it runs GPT\u20115 now", False),
        ("北京有2100万人口,面积16410平方公里", "北京人口为2100万", True),
        ("北京有2100万人口", "北京人口为2200万", False),
        ("2024年5月12日开业", "5月12日开业", True),
        ("Logged at 2024-05-12T14:30:00Z", "It began at 14:30 sharp", True),
        ("Logged at 2024-05-12T14:30:00Z", "It began at 2024-05-12T14:30:00Z", True),
        ("Logged at 2024-05-12T14:30:00Z", "It began at 15:30 sharp", False),
        ("Alice wrote 750 lines", "Dear Alice,\nthank you for 750 lines.\n\nBest Regards", True),
        ("Alice wrote 750 lines", "Hello Alice, it is __750__ or _750_", True),
        ("Alice wrote 750 lines", "Hello Bob, it is 750", False),
        ("Alice wrote 750 lines", "It is __751__ now", False),
        ("Alice wrote 750 lines", "It is _751_ now", False),
        ("Alice wrote line_751 of v2", "see line_751 and _v2_", True),
    ],
)
async def test_values_match_sources_despite_different_spelling(source, output, should_pass):
    verdict = await verify_output(output, source)
    assert verdict.passed is should_pass, verdict.evidence


def test_identity_depends_on_sources():
    def of(*sources, **settings):
        return GroundingVerifier(*sources, **settings).identity

    assert of(["a", "b"]) == of(["a", "b"])
    assert (
        len(
            {
                of(),
                of(["a"]),
                of(["b"]),
                of(["a"], allow=[5]),
                of(allow=[5]),
                of({"a": 1}),
                of({"a": 2}),
            }
        )
        == 7
    )
    assert of([{"a", "b", "c", "d"}]) == of([{"d", "c", "b", "a"}])


async def test_checks_can_be_disabled_individually():
    output = 'Paris had 77 "happy free people" there, said Eva.'
    assert (await verify_output(output, numbers=False, names=False, quotations=False)).passed
    for kind in ("numbers", "names", "quotations"):
        assert not (
            await verify_output(
                output, **{other: other == kind for other in ("numbers", "names", "quotations")}
            )
        ).passed
    assert (await verify_output({"Bob Stone": "units"})).passed
    assert not (await verify_output({"Bob Stone": "units"}, keys=True)).passed


@given(
    st.integers(-(10**12), 10**12),
    st.sampled_from(["{}", "{:,}", "{}.0", "{:_}"]),
    st.sampled_from(["{}", "{:,}", "{}.0"]),
)
@settings(max_examples=60, deadline=None)
def test_number_formats_parse_to_the_same_value(value, one, other):
    first, second = (
        next(mentions(f"see {form.format(value)} of them", decimal_mark="."))
        for form in (one, other)
    )
    assert first.values == second.values == {value}


@pytest.mark.slow
@given(st.text(max_size=300))
@settings(max_examples=80, deadline=None)
@example("Buy Zorblex\N{TRADE MARK SIGN} today.")
@example("Àa\N{KANGXI RADICAL ONE}")
def test_any_text_is_grounded_in_itself(text):
    verdict = asyncio.run(verify_output(f"Text: {text}", f"Text: {text}", arithmetic=False))
    assert verdict.passed, verdict.evidence


@pytest.mark.slow
def test_sources_are_indexed_in_linear_time() -> None:
    """Otherwise, the author of a web page that a step reads could stall the verifier."""
    output = 'Anna Smith paid 5 km for A-17, "so to say".'

    def seconds(source: str) -> float:
        started = time.process_time()
        asyncio.run(
            GroundingVerifier().verify(
                VerifyInput(Task("t"), Step("s", print), output, [("a", source)])
            )
        )
        return time.process_time() - started

    for pattern in ("ab", "a-", "_", '"a '):
        short, long = (
            min(seconds(f"2{pattern * (chars // len(pattern))}x") for _ in range(2))
            for chars in (10_000, 40_000)
        )
        assert long <= max(0.5, 8 * short), (
            f"{pattern!r}, repeated, takes {short:.2f} s and then {long:.2f} s at four times the "
            "length"
        )


@pytest.mark.parametrize(
    "amount",
    [
        "1" * 30 + " km",
        "5" + " million" * 2_000,
        "9" * 64 + " hours",
        "1e999999999 km",
        "0." + "1" * 60 + " kg",
    ],
)
def test_extreme_numbers_do_not_cause_a_fault(amount: str) -> None:
    """A fault could make the tiers fall back to a weaker verifier."""
    for output, source in ((amount, "The way is 5 km long."), ("The way is 7 km long.", amount)):
        request = VerifyInput(Task("t"), Step("s", print), output, [("a", source)])
        assert asyncio.run(GroundingVerifier().verify(request)).kind in {
            VerdictKind.REJECT,
            VerdictKind.PASS,
        }


async def test_output_with_many_divisions_is_searched_for_averages_once(monkeypatch):
    pattern = mock.Mock(wraps=_arithmetic._AVERAGE)
    monkeypatch.setattr(_arithmetic, "_AVERAGE", pattern)
    output = "amount / 2 " * 100
    await verify_output(output, "no numbers")
    assert pattern.search.call_args_list.count(mock.call(output)) == 1
