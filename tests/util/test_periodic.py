"""Tests for `repeat`."""

from __future__ import annotations

from unittest.mock import AsyncMock, call, patch

import pytest

from agentraft_ray._util.periodic import repeat


@pytest.mark.parametrize(("wait_first", "delays"), [(False, 2), (True, 3)])
async def test_only_unexpected_error_ends_the_loop(
    wait_first: bool, delays: int, caplog: pytest.LogCaptureFixture
) -> None:
    work = AsyncMock(side_effect=[None, OSError("disk full"), KeyError()])
    with patch("asyncio.sleep") as sleep, pytest.raises(KeyError):
        await repeat(work, every_s=5, name="save", retry_on=OSError, wait_first=wait_first)
    assert sleep.await_args_list == [call(5)] * delays
    assert caplog.messages == ["Could not save; retrying in 5 s: disk full"]
