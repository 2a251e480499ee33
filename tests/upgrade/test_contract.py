"""Tests that new fields, counters and options leave stored data and identities valid."""

from __future__ import annotations

import json
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest
from msgspec import msgpack

from agentraft_ray import Pipeline, RulesVerifier, Step, TieredVerifier, Vote, llm, wrap
from agentraft_ray._worker import versions
from agentraft_ray.checkpoint._batches.table import Entry, Head
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.pipeline import ErrorBound
from tests.upgrade import contract
from tests.upgrade.v0_4 import shop
from tests.upgrade.v0_5_bound import insurer

RELEASED = Path(shop.__file__).parent

# These fields are stored by name, so the decoder skips them.
REMOVED = {
    "Policies": {"max_rollback_depth=0", "rollback_on_exhaustion=False"},
    "RunSettings": {"max_rollback_depth=", "rollback_on_exhaustion="},
}


@pytest.mark.parametrize(("release", "removed"), [("v0_4", REMOVED), ("v0_5", {}), ("v0_6", {})])
def test_stored_types_only_gain_fields_with_defaults(
    release: str, removed: dict[str, set[str]]
) -> None:
    present, folder = contract.layouts(), RELEASED.with_name(release)
    for name, fields in json.loads((folder / "layouts.json").read_text()).items():
        assert {*fields} - {*present[name]} == removed.get(name, set()), (
            f"a field of {name} was moved or changed"
        )
        assert all("=" in field for field in {*present[name]} - {*fields}), name


@pytest.fixture
def _with_released_judge(monkeypatch: pytest.MonkeyPatch) -> None:
    """Restore the version of a judge's prompt, which is meant to change its step's version."""
    monkeypatch.setattr("agentraft_ray.verifier.llm._verifier.PROMPT_VERSION", "4")


@pytest.mark.usefixtures("_with_token_limit", "_with_released_judge")
def test_identities_of_0_4_are_unchanged() -> None:
    assert contract.identities() == json.loads((RELEASED / "identities.json").read_text())


@pytest.mark.usefixtures("_with_released_judge")
def test_identities_of_0_5_are_unchanged() -> None:
    stored = RELEASED.with_name("v0_5") / "identities.json"
    assert contract.identities() == json.loads(stored.read_text())


def test_identities_of_0_6_are_unchanged() -> None:
    stored = RELEASED.with_name("v0_6") / "identities.json"
    assert contract.identities() == json.loads(stored.read_text())


def test_new_counters_start_at_zero() -> None:
    older = {"salt": b"", "created_at": 0, "counts": {"failed": 2}, "outcomes": {"failed": 2}}
    head = msgpack.decode(msgpack.encode(older), type=Head)
    head.count(Entry(0, None, "", b"", status="cancelled", blocked=1), 1)
    assert (head.counts["cancelled"], head.outcomes["cancelled"], head.blocked_rows) == (1, 1, 1)
    assert head.counts["failed"] == head.outcomes["failed"] == 2


def test_new_option_changes_the_version_only_if_it_is_set() -> None:
    def version(**options: object) -> str:
        prompt = llm("Read {text}", model="openai:small")
        prompt.settings.update(options)
        return wrap(Step("read", prompt), verifier=RulesVerifier(), store="memory").compiled.version

    assert version() == version(seed=None) != version(seed=0)


@dataclass(frozen=True, kw_only=True)
class LaterBound(ErrorBound):
    languages: tuple[str, ...] = ()


def test_bound_with_a_new_field_is_read_exactly_or_rejected(tmp_path: Path) -> None:
    later, file = LaterBound.load(RELEASED / "bound.json"), tmp_path / "bound.json"
    later.save(file)
    assert ErrorBound.load(file) == ErrorBound.load(RELEASED / "bound.json")
    replace(later, languages=("de",)).save(file)
    with pytest.raises(InvalidConfig, match="newer release"):
        ErrorBound.load(file)


@pytest.mark.usefixtures("_with_token_limit")
def test_bound_that_depends_on_an_unknown_setting_is_void() -> None:
    bound = ErrorBound.load(RELEASED / "bound.json")
    shop.coordinator("memory", replace(bound, digests=bound.digests | {"seed": ""}))
    with pytest.raises(InvalidConfig, match="have changed: seed"):
        shop.coordinator("memory", replace(bound, digests=bound.digests | {"seed": "1a"}))


@pytest.mark.usefixtures("_with_token_limit")
def test_threshold_of_an_earlier_release_is_void() -> None:
    bound = replace(ErrorBound.load(RELEASED / "bound.json"), threshold=0.1)
    with pytest.raises(InvalidConfig, match="definition of the score"):
        shop.coordinator("memory", bound)


@pytest.mark.parametrize("place", ["step", "list", "pipeline", "ancestor", "child"])
@pytest.mark.parametrize(
    "lowest", [insurer.is_positive, RulesVerifier()], ids=["function", "rules"]
)
def test_earlier_bound_is_void_if_a_score_can_now_escalate(
    place: str, lowest: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    tiers = {place: TieredVerifier(l1=lowest, l2=insurer.is_positive)}
    prompt = llm("Read {text}", model="openai:small")
    child = Step("child", prompt, verifier=tiers.get("child"))
    first = Step("first", lambda ctx: 1, verifier=tiers.get("ancestor"), children=[child])
    own = [insurer.is_positive, tiers["list"]] if place == "list" else tiers.get("step")

    def digests(bound: ErrorBound | None = None) -> dict[str, str]:
        vote = Vote(insurer.VOTERS, calibration=bound)
        read = Step("read", prompt, verifier=own, vote=vote)
        general = tiers.get("pipeline", RulesVerifier())
        coordinator = wrap(Pipeline([first, read]), verifier=general, store="memory")
        return coordinator.compiled.bound_digests(read)

    released = ErrorBound.load(Path(insurer.__file__).with_name("bound.json"))
    with monkeypatch.context() as as_in_release:
        as_in_release.setattr(versions, "escalates_by_score", lambda _: False, raising=False)
        earlier = replace(released, digests=digests())

    assert digests(replace(released, digests=digests()))
    if lowest is insurer.is_positive:
        with pytest.raises(InvalidConfig, match="have changed: AgentRaft's rule for escalating"):
            digests(earlier)
    else:
        assert digests(earlier)
