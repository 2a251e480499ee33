"""Tests that new fields and options leave stored data and identities valid."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.upgrade import contract

pytestmark = pytest.mark.smoke

RELEASED = Path(__file__).with_name("v0_7")


def test_stored_types_only_gain_fields_with_defaults() -> None:
    present = contract.layouts()
    for name, fields in json.loads((RELEASED / "layouts.json").read_text()).items():
        assert {*fields} <= {*present[name]}, f"a field of {name} was moved or changed"
        assert all("=" in field for field in {*present[name]} - {*fields}), name


def test_identities_are_unchanged() -> None:
    assert contract.identities() == json.loads((RELEASED / "identities.json").read_text())
