"""One Ray for the whole folder, and one deployment on it that most tests share."""

from __future__ import annotations

import os
import shutil
import signal
import tempfile
import uuid
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import ray
from ray._private import ray_constants
from ray._private.node import Node
from ray._raylet import Config
from ray.cluster_utils import Cluster as Nodes

from agentraft_ray.checkpoint.embedded import EmbeddedServer
from agentraft_ray.cluster import Cluster
from tests.lean_ray import lean_ray

CPUS = 8  # as far as Ray is concerned; the machine may have fewer
# Of one phase of a test, on a machine that has much else to do; before faulthandler_timeout.
DEADLINE_S = 280


TOKEN = uuid.uuid4().hex * 2  # one for all Rays of this process, which reads it once
# Seconds for each worker that its suite kills.
PYDANTIC_AI = ("pydantic_ai.models.openai", "openai.resources.chat")

_shared: dict[str, Any] = {}
_open = ExitStack()


def _for_the_folder(
    request: pytest.FixtureRequest, make: Callable[[], AbstractContextManager[Any]]
) -> Any:
    """The value of a fixture that ends with the last test of this folder: other tests would stumble
    over Ray's threads and variables.
    """
    name = str(request.fixturename)
    if name not in _shared:
        _shared[name] = _open.enter_context(make())
        _open.callback(_shared.pop, name)
        request.node.parent.addfinalizer(_open.close)
    return _shared[name]


@pytest.fixture(scope="module")
def nodes(request: pytest.FixtureRequest) -> Any:
    """The Ray of this folder: a head node, to which tests may add others of this machine."""
    # That file comes first.
    preload = PYDANTIC_AI if request.node.name == "test_agent_frameworks.py" else ()
    return _for_the_folder(request, lambda: running_ray(lean_ray(preload=preload)))


@pytest.fixture(scope="module")
def nodes_with_metrics() -> Iterator[Any]:
    """A Ray for one file, instead of `nodes`. Its metrics keep all its processes busy."""
    _open.close()  # a process uses one Ray at a time
    with running_ray(
        {**lean_ray("dashboard_agent"), "RAY_metrics_report_interval_ms": "2000"}
    ) as found:
        yield found


@pytest.fixture(scope="module")
def two_cpus() -> Iterator[Any]:
    """A small Ray for one file, instead of `nodes`. Its workers have Ray Data imported."""
    _open.close()
    with running_ray(
        lean_ray(preload=("pandas", "ray.data", "agentraft_ray.cluster._ray_data")), num_cpus=2
    ) as found:
        yield found


@contextmanager
def running_ray(variables: dict[str, str], **resources: int) -> Iterator[Any]:
    place = tempfile.mkdtemp(prefix="ar", dir="/tmp")  # short: unix sockets live below it
    before = dict(os.environ)
    os.environ |= {"RAY_TMPDIR": place, "RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": TOKEN}
    os.environ["RAY_ENABLE_UV_RUN_RUNTIME_ENV"] = "0"
    os.environ |= variables
    is_cluster = ray_constants.ENABLE_RAY_CLUSTER
    ray_constants.ENABLE_RAY_CLUSTER = False  # else Ray listens to everybody, not on loopback alone
    Config.initialize("")  # which has read the environment when ray was imported
    found = None
    try:
        head = {
            "num_cpus": CPUS,
            "node_ip_address": "127.0.0.1",
            "object_store_memory": 100_000_000,
            **resources,
        }
        # No dashboard.
        with mock.patch.object(
            Node, "start_api_server", lambda node, **_: setattr(node, "_webui_url", "")
        ):
            found = Nodes(
                initialize_head=True,
                head_node_args={**head, "include_log_monitor": False, "no_monitor": True},
            )
        ray.init(
            address=found.address, log_to_driver=False, logging_level="error", namespace="agentraft"
        )
        # Further nodes and other Rays have few workers.
        os.environ |= {"RAY_ADDRESS": found.address, "LEAN_RAY_PRELOAD": ""}
        yield found
    finally:
        ray.shutdown()
        if found is not None:
            found.shutdown()
        os.environ.clear()
        os.environ.update(before)
        ray_constants.ENABLE_RAY_CLUSTER = is_cluster
        Config.initialize("")
        shutil.rmtree(place, ignore_errors=True)


@pytest.fixture
def short_directory() -> Iterator[Path]:
    """A data directory for one test."""
    place = Path(tempfile.mkdtemp(prefix="arx", dir="/tmp"))
    yield place
    _remove(place)


@pytest.fixture(scope="module")
def module_directory() -> Iterator[Path]:
    """The same for the tests of one file."""
    place = Path(tempfile.mkdtemp(prefix="arm", dir="/tmp"))
    yield place
    _remove(place)


def _remove(place: Path) -> None:
    """With its server, which coordinators of this program use until it ends."""
    server = EmbeddedServer(place).pid
    if server is not None:
        os.kill(server, signal.SIGTERM)
    shutil.rmtree(place, ignore_errors=True)


@pytest.fixture
def environment(nodes: Any) -> dict[str, str]:
    """What a program needs to find the package, these tests and the Ray of this session."""
    return {**os.environ, "PYTHONWARNINGS": "error::RuntimeWarning"}


@pytest.fixture(scope="module")
def cluster(request: pytest.FixtureRequest, nodes: Any) -> Any:
    """The deployment that tests share which leave it as it is."""
    return _for_the_folder(request, _deployment)


@contextmanager
def _deployment() -> Iterator[Cluster]:
    place = Path(tempfile.mkdtemp(prefix="ars", dir="/tmp"))  # short, for the store's unix socket
    try:
        with Cluster.launch(
            directory=place, workers=2, worker_cpus=0.25, coordinators=2, num_cpus=None
        ) as found:
            yield found
    finally:
        _remove(place)


@contextmanager
def _deadline() -> Iterator[None]:
    """What waits for what never comes fails, instead of holding up the folder."""

    def ring(*_: Any) -> None:
        raise AssertionError(f"not done within {DEADLINE_S} s")

    before = signal.signal(signal.SIGALRM, ring)
    signal.alarm(DEADLINE_S)
    try:
        yield
    finally:
        signal.alarm(0)
        signal.signal(signal.SIGALRM, before)


# Each phase by itself: between phases nobody would catch the error, and the process that runs the
# tests would end.
@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup() -> Iterator[None]:
    with _deadline():
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call() -> Iterator[None]:
    with _deadline():
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown() -> Iterator[None]:
    with _deadline():
        return (yield)
