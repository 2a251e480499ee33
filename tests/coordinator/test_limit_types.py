"""Tests that the counts among the limits are integers."""

import pytest

from agentraft_ray.errors import InvalidConfig
from agentraft_ray.limits import ProviderLimits


def test_count_must_be_an_integer() -> None:
    assert ProviderLimits(cooldown_s=2.5).cooldown_s == 2.5
    with pytest.raises(InvalidConfig, match="positive integer"):
        ProviderLimits(failure_threshold=2.5)
