"""A run of some hundred dependent steps on a real cluster whose coordinator is killed on the way:
every move is right.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from benchmarks.million.command import Game, play, shortfalls
from benchmarks.million.work import Rates

pytestmark = pytest.mark.ray


def test_a_game_survives_the_death_of_its_coordinator_without_a_wrong_move(
    nodes: Any, short_directory: Path
) -> None:
    game = Game(9, Rates(wrong=0.02, burst_share=0.0), k=2)
    found = play(game, short_directory, workers=1, kill_at=0.2, look_s=0.05)
    assert shortfalls(found) == []
    assert (found.audit.commits, found.audit.wrong_moves, found.audit.claims) == (511, 0, 2)
    assert found.killed_at is not None
    assert found.killed_at < 511
