"""An actor shows its figures as metrics and sets its process up once; what the user's setup raises
does not keep it from working.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator

import pytest

from agentraft_ray.actors.control import ControlledActor, Figures, Observer, Observing
from agentraft_ray.actors.rpc.messages import encode
from agentraft_ray.telemetry import JsonFormatter
from agentraft_ray.telemetry.metrics import Meter, collecting, stop_collecting

CALLED: list[str] = []


def set_up() -> None:
    CALLED.append("set up")


def fails() -> None:
    raise RuntimeError("no collector there")


@pytest.fixture(autouse=True)
def _clean() -> Iterator[None]:
    root = logging.getLogger()
    before = list(root.handlers), root.level, [handler.formatter for handler in root.handlers]
    yield
    stop_collecting()
    CALLED.clear()
    root.handlers, root.level = before[0], before[1]
    for handler, formatter in zip(before[0], before[2], strict=True):
        handler.setFormatter(formatter)


def observer(figures: Figures, **words: object) -> Observer:
    what = Observing(
        **{"deployment": "d", "role": "coordinator", "name": "d/coordinator/0"} | words
    )  # type: ignore[arg-type]
    return Observer(encode(what), lambda: figures, lambda deployment: Meter())


def test_figures_become_gauges_and_counters_of_the_role() -> None:
    figures: Figures = {"runs": 3, "waiting": 1, "lag_s": 0.5, "incarnation": "abc"}
    made = observer(figures)
    made.begin()
    made.report()
    meter = collecting()
    assert meter is not None
    assert "agentraft_runs_live 3\n" in meter.text()
    assert "agentraft_coordinator_lag_seconds 0.5\n" in meter.text()
    assert "worker" not in meter.text()
    figures["runs"] = 2
    made.report()
    assert "agentraft_runs_live 2\n" in meter.text()


def test_a_process_is_set_up_once(caplog: pytest.LogCaptureFixture) -> None:
    made = observer({}, setup=f"{__name__}:set_up", metrics=False)
    made.begin()
    made.begin()
    made.report()
    assert CALLED == ["set up"]
    assert collecting() is None


@pytest.mark.parametrize("path", ["fails", "is_not_there"])
def test_a_setup_that_fails_is_logged_and_the_rest_continues(
    path: str, caplog: pytest.LogCaptureFixture
) -> None:
    made = observer({"runs": 1}, setup=f"{__name__}:{path}")
    made.begin()
    made.report()
    assert "failed in actor d/coordinator/0" in caplog.text
    assert collecting() is not None


def test_json_logs_name_the_actor() -> None:
    handler = logging.StreamHandler()
    logging.getLogger().addHandler(handler)
    observer({}, json_logs=True, metrics=False).begin()
    assert isinstance(handler.formatter, JsonFormatter)
    line = handler.formatter.format(
        logging.LogRecord("x", logging.INFO, __file__, 1, "hello", (), None)
    )
    assert '"actor": "d/coordinator/0"' in line


async def test_an_actor_begins_on_its_work_loop_and_reports_with_its_heartbeat(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("agentraft_ray.actors.control.RayMeter", lambda deployment: Meter())
    monkeypatch.setattr("agentraft_ray.actors.control._HEARTBEAT_S", 0.002)

    class Actor(ControlledActor):
        def _figures(self) -> Figures:
            return {"queued": 7}

    Actor(encode(Observing("d", "worker", "d/worker/0")))
    async with asyncio.timeout(10):
        while (meter := collecting()) is None or "agentraft_worker_queued 7\n" not in meter.text():
            await asyncio.sleep(0.002)
