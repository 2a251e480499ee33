"""Tests of batches that a named deployment drives."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from agentraft_ray import Pipeline, Step, wrap
from agentraft_ray._cli.batch import run
from agentraft_ray.batch import Batch, BatchStatus, _input_queue
from agentraft_ray.cluster import Cluster
from agentraft_ray.errors import InvalidConfig
from tests.drills.nodes import until
from tests.ray.conftest import drill, named
from tests.ray.payments import PAYMENTS, pay, rows_in

pytestmark = pytest.mark.ray

NAME = "driven"
SUBMITTER = f"""
import sys, time
from agentraft_ray import Pipeline, Step, wrap
from agentraft_ray.cluster import Cluster
from tests.ray.payments import pay, rows_in

def endless():
    yield from rows_in(folder, 256)
    time.sleep(600)

name, folder, kind = sys.argv[1:]
# This pipeline has no import path.
coordinator = wrap(Pipeline([Step("pay", pay)]), cluster=Cluster.connect(name={NAME!r}))
rows = endless() if kind == "endless" else iter(rows_in(folder, 600))
coordinator.batch(rows, name=name, id_column="id", max_concurrency=20).run()
"""


@pytest.fixture(scope="module")
def deployment(nodes: object, module_directory: Path) -> Iterator[Cluster]:
    with named(name=NAME, directory=module_directory, workers=1, lease_ttl_s=4) as cluster:
        yield cluster


class Shop:
    """A batch whose rows pay, and then wait until `allow` covers their id."""

    def __init__(self, cluster: Cluster, folder: Path) -> None:
        self.cluster, self.folder, self.name = cluster, folder, uuid.uuid4().hex
        (folder / "paid").touch()
        self.allow(0)

    def batch(self, rows: Any = None, pipeline: Pipeline = PAYMENTS) -> Batch:
        rows = rows_in(self.folder, rows) if isinstance(rows, int) else rows
        coordinator = wrap(pipeline, cluster=self.cluster)
        return coordinator.batch(rows, name=self.name, id_column="id", max_concurrency=20)

    def allow(self, rows: int) -> None:
        (self.folder / "allowed").write_text(str(rows))

    def paid(self) -> list[int]:
        return sorted(map(int, (self.folder / "paid").read_text().split()))

    def advance(self, rows: int) -> None:
        """Let some rows end, and check that exactly `max_concurrency` more have started."""
        self.allow(rows)
        until(lambda: len(self.paid()) >= rows + 20)
        assert self.paid() == list(range(rows + 20))

    def finish(self) -> BatchStatus:
        self.allow(10_000)
        until(lambda: self.handover() is None)
        until(lambda: self.batch().status().state != "running")
        return self.batch().status()

    def handover(self) -> Any:
        return self.cluster.background.run(self.batch().aio._handover.open())

    def kill(self, *roles: str) -> None:
        def pids() -> set[int]:
            found = self.cluster.stats()
            return {found[name]["pid"] for name in found if name.split("/")[1] in roles}

        for pid in (killed := pids()):
            os.kill(pid, signal.SIGKILL)
        until(lambda: len(pids() - killed) >= len(roles))

    def submit_and_kill(self, kind: str) -> None:
        command = [sys.executable, "-c", SUBMITTER, self.name, self.folder, kind]
        with subprocess.Popen(command) as program:
            try:
                self.advance(0)
                queue = _input_queue.InputQueue(self.batch().aio._client.logs, self.handover().id)
                if kind != "endless":
                    until(lambda: self.cluster.background.run(queue._state.read()).is_closed)
            finally:
                program.kill()


@pytest.fixture
def shop(deployment: Cluster, tmp_path: Path) -> Shop:
    return Shop(deployment, tmp_path)


def test_batch_survives_its_submitter_controller_and_driver(shop: Shop) -> None:
    shop.submit_and_kill("finite")
    shop.kill("controller")
    shop.advance(300)
    # Once the controller has assigned another batch, it has also recovered this pipeline.
    echo = wrap(Pipeline([Step("echo", lambda ctx: "echo")]), cluster=shop.cluster)
    assert echo.batch(["echo"], name="echo").run().succeeded == 1
    shop.kill("driver")
    shop.advance(400)
    status = shop.finish()
    assert (status.state, status.succeeded) == ("finished", 600)
    assert [row.output for row in shop.batch().rows()] == shop.paid() == list(range(600))


@drill
def test_unread_input_is_reported(shop: Shop) -> None:
    shop.submit_and_kill("endless")
    status = shop.finish()
    assert (status.state, status.total) == ("interrupted", None)
    assert f"not read to its end, and the batch has only {len(shop.paid())} rows" in status.reason
    assert shop.batch(300).run().state == "finished"
    assert shop.paid() == list(range(300))


@drill
def test_only_import_paths_survive_the_loss_of_both_actors(shop: Shop, tmp_path: Path) -> None:
    (tmp_path / "other").mkdir()
    other = Shop(shop.cluster, tmp_path / "other")
    shop.batch(30).run(detach=True)
    other.batch(30, Pipeline([Step("pay", pay)])).run(detach=True)
    shop.advance(0)
    other.advance(0)
    shop.kill("controller", "driver")
    assert shop.finish().succeeded == 30
    status = other.finish()
    assert status.state == "interrupted"
    assert "no import path" in status.reason


def test_other_commands_join_replace_or_are_rejected(shop: Shop) -> None:
    assert shop.batch(300).run(detach=True).state == "running"
    shop.advance(0)
    for command in (shop.batch(300).retry, lambda: shop.batch(5).run(allow="partial_input")):
        with pytest.raises(InvalidConfig, match="is running on deployment 'driven'"):
            command()
    corrected = rows_in(shop.folder, 300)
    corrected[100]["amount"], corrected[299]["amount"] = -100, -299
    shop.batch(corrected).run(detach=True)
    assert shop.batch().cancel(ids=[200]) == 1
    status = shop.batch().retry(ids=[200], progress=lambda _: shop.allow(10_000))
    assert (status.state, status.succeeded) == ("finished", 300)
    assert shop.paid() == sorted(row["amount"] for row in corrected)


def test_pause_stops_a_detached_command(shop: Shop, module_directory: Path) -> None:
    file = shop.folder / "rows.jsonl"
    file.write_text("\n".join(map(json.dumps, rows_in(shop.folder, 30))))
    words = f"tests.ray.payments:PAYMENTS {file} --name {shop.name} --id-column id --concurrency 20"
    variables = {"AGENTRAFT_NAME": NAME, "AGENTRAFT_DIRECTORY": str(module_directory)}
    result = CliRunner().invoke(run, f"{words} --detach", env=variables, standalone_mode=False)
    assert result.return_value == 0, result.exception
    shop.advance(0)
    shop.batch().pause()
    assert shop.finish().state == "paused"
    assert shop.batch(file).run().succeeded == 30
    assert shop.paid() == list(range(30))


def test_input_larger_than_the_queue(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_input_queue, "_MAX_BYTES", 1)
    monkeypatch.setattr(_input_queue, "_MAX_CHUNK_BYTES", 1)
    shop.allow(3)
    assert shop.batch(3).run().succeeded == 3


def test_error_of_the_input_stops_the_batch(shop: Shop) -> None:
    def rows() -> Iterator[object]:
        yield from rows_in(shop.folder, 256)
        raise LookupError

    with pytest.raises(LookupError):
        shop.batch(rows()).run()
    assert shop.finish().state == "interrupted"


def test_approval_continues_a_row(shop: Shop) -> None:
    batch = shop.batch(2, Pipeline([Step("pay", pay, needs_approval=True)]))
    shop.allow(1)
    batch.run(detach=True)
    until(lambda: batch.status(refresh=False).waiting)
    assert batch.approve() == 1
    until(lambda: batch.status(refresh=False).succeeded)
    assert shop.finish().state == "waiting"


@drill
def test_batch_survives_ctrl_c_and_moves_after_shutdown(
    nodes: object, short_directory: Path, tmp_path: Path
) -> None:
    file = tmp_path / "rows.jsonl"
    file.write_text("\n".join(map(json.dumps, rows_in(tmp_path, 30))))
    env = os.environ | {"AGENTRAFT_NAME": "old", "AGENTRAFT_DIRECTORY": str(short_directory)}
    with named(name="new", directory=short_directory) as cluster:
        shop = Shop(cluster, tmp_path)
        words = f"-m agentraft_ray batch run tests.ray.payments:PAYMENTS {file} --name {shop.name}"
        command = [sys.executable, *words.split(), "--id-column=id", "--concurrency=20"]
        with named(name="old", directory=short_directory):
            with subprocess.Popen(command, env=env, stderr=subprocess.PIPE, text=True) as program:
                shop.advance(0)
                program.send_signal(signal.SIGINT)
                assert "The batch continues" in program.communicate()[1]
            shop.advance(5)
            with pytest.raises(InvalidConfig, match="is running on deployment 'old'"):
                shop.batch(file).run()
        until(lambda: "was shut down" in shop.batch().status().reason)
        shop.allow(30)
        assert shop.batch(file).run().succeeded == 30


@drill
def test_saturated_driver_shares_its_batch(
    nodes: object, short_directory: Path, tmp_path: Path
) -> None:
    sizes = {"workers": 1, "verifiers": 1, "coordinators": 1}
    setup = "tests.ray.payments:saturate"
    with named(name="busy", directory=short_directory, telemetry=setup, **sizes) as cluster:
        shop = Shop(cluster, tmp_path)
        batch = wrap(PAYMENTS, cluster=cluster).batch(rows_in(tmp_path, 600), name=shop.name)
        batch.run(detach=True)
        until(lambda: len(shop.paid()) >= 200)  # Each driver starts with 100 rows.
        os.kill(cluster.stats()["busy/driver/1"]["pid"], signal.SIGKILL)
        assert shop.finish().succeeded == 600
        assert [row.output for row in batch.rows()] == shop.paid() == list(range(600))
