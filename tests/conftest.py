"""Hypothesis profiles, test tiers, test order and shared fixtures."""

import atexit
import contextlib
import fcntl
import gc
import logging
import os
import secrets
import shutil
import signal
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, Phase, settings

from tests.support import loopback
from tests.support.s3_server import BUCKET, running_s3

# Use HYPOTHESIS_PROFILE=thorough for a long search.
settings.register_profile(
    "quick",
    deadline=None,
    max_examples=50,
    print_blob=True,
    suppress_health_check=[HealthCheck.too_slow],
)
settings.register_profile(
    "thorough", settings.get_profile("quick"), max_examples=2_000, phases=list(Phase)
)
settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "quick"))

# Shells start background jobs with SIGINT ignored, and the tests of Ctrl-C would inherit that.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# At Ray's default of 15, parallel tests starve its workers. At 0, workers delay starting nodes.
os.environ.setdefault("RAY_worker_niceness", "5")

# The default store is in the user's state directory. This keeps it out of the developer's home,
# also for environments that are copied at import. Each module and each test gets another one.
_STATES = tempfile.TemporaryDirectory(prefix="states-", ignore_cleanup_errors=True)
atexit.register(_STATES.cleanup)
os.environ["XDG_STATE_HOME"] = _STATES.name

# Tests that start Ray take longest, so they run first. They use two processes, because more would
# starve the other tests.
RAY_GROUPS = {
    "tests/project/docs/test_graph_tutorial.py": "own rays",
    "tests/project/docs/test_readme.py": "own rays",
    "tests/system/ray/test_cheaper_batch.py": "own rays",
    "tests/system/ray/test_programs.py": "own rays",
    "tests/system/ray/test_ray_data.py": "own rays",
    "tests/system/ray/test_telemetry.py": "own rays",
    "tests/system/ray/test_ticket_batch.py": "own rays",
    "tests/system/ray/test_unequal_cluster.py": "own rays",
    "tests/system/ray/": "shared ray",
    "tests/system/hosts/": "own rays",
    "tests/examples/test_addresses.py": "own rays",
    "tests/examples/test_audit_documents.py": "own rays",
}

# The subjects of `make test`. Elsewhere, it runs only the tests that are marked `smoke`.
FAST_PATHS = (
    "tests/batch/",
    "tests/breaker/",
    "tests/checkpoint/",
    "tests/client/",
    "tests/coordinator/",
    "tests/core/",
    "tests/files/",
    "tests/guard/",
    "tests/patches/",
    "tests/util/",
    "tests/values/",
    "tests/verifier/",
)

# `make test-long` runs these, to keep `.ci/run` under 50 minutes. Each is a long scenario whose
# parts have shorter tests, or a test of the simulators themselves.
LONG_TESTS = (
    "tests/agents/service/test_refund_service.py::test_bank_is_right_and_nobody_is_asked_twice",
    "tests/batch/diagnosis/test_diagnose.py::test_diagnosis_continues_after_a_kill",
    "tests/benchmarks/versions/test_verdicts.py::test_sample_of_the_histories",
    "tests/examples/test_addresses.py::test_blame_escalates_to_the_next_model",
    "tests/folders/running/test_real_tools.py",
    "tests/project/docs/test_graph_tutorial.py",
    "tests/system/browser/test_inbox.py::test_two_reviewers_clear_a_mixed_batch_by_keyboard",
    "tests/system/browser/test_service.py",
    "tests/system/hosts/test_hosts.py",
    "tests/system/operations/test_operations.py::test_generated_sequences_with_sealed_pages",
    "tests/system/ray/test_agent_frameworks.py::test_agent_survives_killed_workers[pydantic_ai]",
    "tests/system/ray/test_agent_frameworks.py::test_agent_survives_killed_workers[strands]",
    "tests/system/ray/test_cheaper_batch.py",
    "tests/system/ray/test_checked_nodes.py::test_waiting_run_continues_under_a_release",
    "tests/system/ray/test_diagnosis.py",
    "tests/system/ray/test_fleet.py",
    "tests/system/ray/test_checked_nodes.py::test_generated_graph_agrees_with_langgraph",
    "tests/system/ray/test_million.py::test_long_game_survives_coordinator_crash",
    "tests/system/ray/test_monitor.py",
    "tests/system/ray/test_nodes.py",
    "tests/system/ray/test_programs.py::test_signal_suspends_runs_for_another_cluster",
    "tests/system/ray/test_seven_nights.py",
    "tests/system/ray/test_ticket_batch.py",
    "tests/system/ray/test_unequal_cluster.py",
    "tests/system/simulator/replay/test_replay_simulation.py::test_planted_bug_is_caught",
    "tests/system/simulator/test_planted_bugs.py",
)

# These tests need environments of their own, so they run only if they are named. See the Makefile.
SEPARATE_PATHS = (
    "tests/agents/apart",
    "tests/system/aibrix",
    "tests/cli/test_cluster_commands.py",
    "tests/cluster/kubernetes/live",
    "tests/evaluation/training/with_torch",
    "tests/examples/dojo",
    "tests/system/model_servers",
    "tests/project/release",
    "tests/system/vllm",
)

# These tests download models or packages. All others run without a network.
NETWORK_PATHS = (
    "tests/evaluation/training/with_torch",
    "tests/system/model_servers",
    "tests/project/release",
    "tests/system/vllm",
)


@pytest.fixture
def fast_polling(monkeypatch: pytest.MonkeyPatch) -> None:
    """Poll the store every 10 ms."""
    monkeypatch.setattr("agentraft_ray._core.log.log_watcher._POLL_S", 0.01)


@pytest.fixture
def short_drain(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give up on a run that does not stop after half a second."""
    monkeypatch.setattr("agentraft_ray._core.engine.scheduler._DRAIN_S", 0.5)


@pytest.fixture(scope="session")
def s3_server() -> Iterator[dict[str, str]]:
    """Start an S3 server, and return the environment variables of its clients."""
    program = shutil.which("weed")
    if program is None:
        pytest.skip("no `weed` is on the PATH; conda-forge has it as seaweedfs")
    with running_s3(program) as variables:
        yield variables


@pytest.fixture
def s3(s3_server: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> str:
    """Return the URL of an empty S3 prefix, and point boto3 and pyarrow at its server."""
    for name in ("AWS_PROFILE", "AWS_SESSION_TOKEN", "AWS_ENDPOINT_URL_S3"):
        monkeypatch.delenv(name, raising=False)
    for name, value in s3_server.items():
        monkeypatch.setenv(name, value)
    # AWS credentials would select Bedrock.
    monkeypatch.setenv("AGENTRAFT_VERIFIER_PROVIDER", "none")
    return f"s3://{BUCKET}/{secrets.token_hex(8)}"


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Iterator[None]:
    """Freeze imported objects, so that a full garbage collection does not stall a test."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        # At the default of 700, collecting takes 6% of the tests' CPU time.
        gc.set_threshold(10_000)
        gc.enable()


@contextlib.contextmanager
def _private_state() -> Iterator[None]:
    """Give a block its own state directory, which is created only if a store is opened there."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", f"{_STATES.name}/{secrets.token_hex(6)}")
        yield


@pytest.fixture(autouse=True, scope="module")
def _state_of_module() -> Iterator[None]:
    with _private_state():
        yield


@pytest.fixture(autouse=True)
def _state_of_test() -> Iterator[None]:
    with _private_state():
        yield


@pytest.fixture(autouse=True, scope="module")
def _freeze_survivors() -> Iterator[None]:
    """Also freeze what a file's tests have imported or cached, after collecting their garbage."""
    yield
    gc.collect()
    gc.freeze()


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Iterator[None]:
    """Collect each file in one process at a time, so that it is compiled only once."""
    if not isinstance(collector, pytest.Module) or "PYTEST_XDIST_WORKER" not in os.environ:
        return (yield)
    with collector.path.open() as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        return (yield)


def pytest_report_header() -> str:
    """Show whether the tests can reach other machines."""
    return f"network: {'only loopback' if loopback.has_only_loopback() else 'not isolated'}"


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    """Leave the network, and select the fast tier if neither paths nor markers are given."""
    paths = [(config.invocation_params.dir / name).resolve() for name in config.args]
    folders = [config.rootpath / name for name in NETWORK_PATHS]
    if not any(path.is_relative_to(folder) for path in paths for folder in folders):
        loopback.isolate()
    if config.args_source is pytest.Config.ArgsSource.TESTPATHS and not config.option.markexpr:
        config.option.markexpr = "not slow"


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Skip the separate paths. In the fast tier, also skip the files that have only slow tests."""
    path = collection_path.relative_to(config.rootpath).as_posix()
    if path in SEPARATE_PATHS:
        return True
    is_fast_tier = config.option.markexpr == "not slow"
    if is_fast_tier and collection_path.match("test_*.py") and not path.startswith(FAST_PATHS):
        return "mark.smoke" not in collection_path.read_text() or None
    return None


def pytest_itemcollected(item: pytest.Item) -> None:
    """Mark the tests of other subjects, and those that need Ray or S3, as slow."""
    marks = {mark.name for mark in item.iter_markers()}
    is_fast = item.nodeid.startswith(FAST_PATHS) and "ray" not in marks
    needs_s3 = "s3_server" in getattr(item, "fixturenames", ())
    if needs_s3 or not (is_fast or "smoke" in marks):
        item.add_marker(pytest.mark.slow)
        if item.nodeid.startswith(LONG_TESTS):
            item.add_marker(pytest.mark.long)


def _uses_shared_deployment(item: pytest.Item) -> bool:
    return "cluster" in getattr(item, "fixturenames", ())


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Run Ray tests last in a single process. With xdist, keep each file in one process."""

    def ray_group(item: pytest.Item) -> str | None:
        return next(
            (name for start, name in RAY_GROUPS.items() if item.nodeid.startswith(start)), None
        )

    # The shared deployment uses CPU while idle, so its tests come last in their folder.
    positions = [
        position
        for position, item in enumerate(items)
        if item.nodeid.startswith("tests/system/ray/")
    ]
    for position, item in zip(
        positions,
        sorted((items[position] for position in positions), key=_uses_shared_deployment),
        strict=True,
    ):
        items[position] = item
    if "PYTEST_XDIST_WORKER" not in os.environ:
        items.sort(key=lambda item: item.get_closest_marker("ray") is not None)
        return
    items.sort(key=lambda item: ray_group(item) is None)
    for item in items:
        item.add_marker(pytest.mark.xdist_group(ray_group(item) or item.nodeid.partition("::")[0]))


internal_errors: list[str] = []


@pytest.hookimpl(trylast=True)
def pytest_internalerror(excrepr: object) -> None:
    """Repeat the first internal error, which xdist's follow-up errors would hide."""
    internal_errors.append(str(excrepr))
    if len(internal_errors) > 1:
        sys.stderr.write(
            "\n".join(
                ["", "The first internal error was:", *internal_errors[0].splitlines()[-15:], ""]
            )
        )


@pytest.fixture(autouse=True)
def _suspend_background_runs() -> Iterator[None]:
    """Keep the submitted runs of an unclosed coordinator from continuing during later tests."""
    yield
    if handover := sys.modules.get("agentraft_ray.coordinator._handover"):
        handover.close_all()


@pytest.fixture(autouse=True)
def _restore_log_level() -> Iterator[None]:
    """Keep a command or actor that a test runs in this process from affecting later tests."""
    logger = logging.getLogger("agentraft_ray")
    level = logger.level
    yield
    logger.setLevel(level)
