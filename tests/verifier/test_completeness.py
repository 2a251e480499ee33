"""Tests for `CompletenessVerifier` on typed outputs, signed values and section formats."""

import collections
import dataclasses
from decimal import Decimal

import attrs
import msgspec
import pytest

from agentraft_ray.errors import ErrorType
from agentraft_ray.pipeline import Step, Task
from agentraft_ray.verifier import CompletenessVerifier, VerifyInput


@dataclasses.dataclass
class Plain:
    vendor: str
    total: Decimal | None


@dataclasses.dataclass(slots=True)
class Slotted:
    vendor: str
    total: Decimal | None


class Packed(msgspec.Struct):
    vendor: str
    total: Decimal | None


@attrs.define
class Attributed:
    vendor: str
    total: Decimal | None


Row = collections.namedtuple("Row", ["vendor", "total"])


async def verify_output(output, *required, **settings):
    return await CompletenessVerifier(*required, **settings).verify(
        VerifyInput(Task("t"), Step("s", print), output)
    )


@pytest.mark.parametrize("model", [Plain, Slotted, Packed, Attributed, Row])
async def test_dataclass_fields_count_as_keys(model):
    for settings in ({"required": ["vendor", "total"]}, {"keys": ["vendor", "total"]}):
        assert (await verify_output(model("Acme", Decimal(0)), **settings)).passed
        verdict = await verify_output(model("", None), **settings)
        assert verdict.error_type is ErrorType.INCOMPLETE
        assert verdict.evidence == ("key vendor", "key total")
    assert (await verify_output([model("Acme", Decimal(1))], keys=["vendor"])).passed
    assert (
        await verify_output({"invoice": model("Acme", None)}, keys=["invoice.total"])
    ).evidence == ("key invoice.total",)


async def test_required_value_must_match_sign():
    assert (await verify_output({"balance": 100}, values=[100, Decimal("100.0")])).passed
    assert (await verify_output("It takes 10-15 days", values=[10, 15])).passed
    assert (await verify_output("Dear Ms Brandt, please pay.", values=["Eva Brandt"])).passed
    assert (
        await verify_output("Northwind Paper has paid.", values=["Northwind Paper Ltd."])
    ).passed
    assert (
        await verify_output("Summary – fine.\n\n**Risks** None.", sections=["Summary", "Risks"])
    ).passed
    assert not (await verify_output("The risks – if any – are small.", sections=["Risks"])).passed
    assert not (await verify_output("Dear Ms Brand, please pay.", values=["Eva Brandt"])).passed
    assert not (await verify_output({"balance": -100}, values=[100])).passed
    assert not (await verify_output("The balance is -100.", values=[100])).passed


async def test_value_is_found_in_script_without_spaces():
    assert (await verify_output("我在北京工作", values=["北京"])).passed
    assert not (await verify_output("我在上海工作", values=["北京"])).passed


async def test_horizontal_rule_after_list_is_not_a_heading():
    assert (
        await verify_output(
            "## Summary\n- all good\n---\n## Risks\n* none\n---\n", sections=["Summary", "Risks"]
        )
    ).passed


@pytest.mark.parametrize(
    "heading", ["## 📊 Summary", "**✅ Summary**", "## 📊 1. Summary", "## ⚠️ Summary"]
)
async def test_symbols_before_section_title_are_ignored(heading):
    assert (await verify_output(f"{heading}\nAll good.", sections=["Summary"])).passed


@pytest.mark.parametrize(
    "report",
    [
        "Zusammenfassung:\nAlles gut.\n\nRisiken:\n- keine bekannt",
        "ZUSAMMENFASSUNG\n\nAlles gut.\n\nRISIKEN\n\nKeine bekannt.",
        "1. Zusammenfassung\nAlles gut.\n2. Risiken\nKeine bekannt.",
        "1) Zusammenfassung:\n1. Alles gut.\n2) Risiken:\n1. Keine bekannt.",
        "## Kurze Zusammenfassung\nAlles gut.\n## Offene Risiken\nKeine bekannt.",
        (
            "Inhalt\n- Zusammenfassung: S. 1\n- Risiken: S. 2\n\n# Zusammenfassung\nAlles gut.\n# "
            "Risiken\nKeine bekannt."
        ),
    ],
)
async def test_line_with_only_the_title_is_a_heading(report):
    assert (await verify_output(report, sections=["Zusammenfassung", "Risiken"])).passed


@pytest.mark.parametrize(
    "report",
    [
        "Inhalt\n1. Zusammenfassung\n2. Risiken",
        "Inhalt\n- Zusammenfassung ..... 1\n- Risiken ..... 2",
        "Inhalt\n* Zusammenfassung: Seite 1\n* Risiken: Seite 2",
        "Eine Zusammenfassung der Risiken folgt.",
    ],
)
async def test_table_of_contents_does_not_count_as_sections(report):
    assert (
        await verify_output(report, sections=["Zusammenfassung", "Risiken"])
    ).error_type is ErrorType.INCOMPLETE


@pytest.mark.parametrize(
    "nothing",
    [
        "n/a",
        "N/A",
        "unknown",
        "not specified",
        "TBD",
        "k. A.",
        "nicht angegeben",
        "non précisé",
        "no consta",
        "null",
    ],
)
async def test_key_with_placeholder_value_is_missing(nothing):
    assert (
        await verify_output({"vendor": nothing, "total": 0}, keys=["vendor", "total"])
    ).evidence == ("key vendor",)


async def has_sections(text):
    request = VerifyInput(Task("Report"), Step("report", str), text)
    return (await CompletenessVerifier(sections=["Plan", "Costs"]).verify(request)).passed


@pytest.mark.parametrize(
    "wrapping",
    ["```\n{}\n```", "~~~text\n{}\n~~~", "Here it is:\n\n```md\n{}\n```\nAnything else?"],
)
async def test_fence_around_the_document_is_ignored(wrapping):
    assert await has_sections(wrapping.format("# Plan\n```sh\nmake\n```\n# Costs\nLow."))
    assert not await has_sections(wrapping.format("# Plan\nShip it.\n# Costs"))


@pytest.mark.parametrize(
    "body",
    [
        "<!-- later,\nmaybe -->",
        "[//]: # (later)",
        "TODO: ask finance",
        "*(to be added)*",
        "- \n- TBD",
        "<p></p>",
        "[Insert costs]",
    ],
)
async def test_comment_or_placeholder_does_not_fill_a_section(body):
    assert not await has_sections(f"# Plan\nShip it.\n# Costs\n{body}")
    assert await has_sections(f"# Plan\nShip it.\n# Costs\n{body}\nLow.")


async def test_commented_section_or_empty_label_is_missing():
    assert not await has_sections("# Plan\nShip it.\n<!--\n# Costs\nLow.\n-->")
    assert not await has_sections("Plan: ship it\nCosts: TBD")
