"""Tests that frameworks find a tool's types on the wrapper that `Guard.effect` returns."""

import functools
from decimal import Decimal
from typing import get_type_hints

import pytest

from agentraft_ray import Guard


@pytest.mark.parametrize("is_replaced", [False, True])
def test_effect_keeps_annotations_that_were_assigned(is_replaced: bool) -> None:
    def refund(amount: object) -> str:
        return "paid"

    expected = {"amount": Decimal, "return": str}
    if is_replaced:
        refund.__annotations__ = dict(expected)
    else:
        refund.__annotations__["amount"] = Decimal

    effect = Guard().effect(refund)
    assert get_type_hints(effect) == expected
    assert get_type_hints(functools.wraps(effect)(lambda: None)) == expected
