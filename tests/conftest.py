"""Settings for every test: how Hypothesis searches, and what runs when and where. Most fixtures
live beside the tests that use them.
"""

from __future__ import annotations

import fcntl
import gc
import os
import secrets
import shutil
import signal
import sys
from collections.abc import Iterator

import pytest
from hypothesis import HealthCheck, Phase, settings

from tests.s3_server import BUCKET, running_s3

# print_blob: a failing random test prints the line that repeats it. HYPOTHESIS_PROFILE=thorough for
# a long search by hand.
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

# So a shell starts what runs in its background, and all that comes of it.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# At Ray's 15, its workers get a thirtieth of a core that another test wants too. At 0, they hold up
# the start of other nodes.
os.environ.setdefault("RAY_worker_niceness", "5")

# Tests that start Ray are the longest: `make test` begins with them, in two of its processes. More
# at a time would starve all others.
RAY_GROUPS = {
    "tests/ray/test_programs.py": "own rays",
    "tests/ray/test_ray_data.py": "own rays",
    "tests/ray/test_telemetry.py": "own rays",
    "tests/ray/": "shared ray",
    "tests/hosts/": "own rays",
    "tests/cli/test_cluster_commands.py": "own rays",
    "tests/examples/test_audit_documents.py": "own rays",
}


@pytest.fixture
def fast_polling(monkeypatch: pytest.MonkeyPatch) -> None:
    """Poll the store every 10 ms."""
    monkeypatch.setattr("agentraft_ray._runtime.log_watcher._POLL_S", 0.01)


@pytest.fixture
def short_drain(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give up on a run that does not stop after half a second."""
    monkeypatch.setattr("agentraft_ray._runtime.scheduler._DRAIN_S", 0.5)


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
    """What is imported stays. Each full collection of garbage would walk through all of it, and
    hold up a test for a second.
    """
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        # At the default of 700, collecting takes 6% of the tests' CPU time.
        gc.set_threshold(10_000)
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Iterator[None]:
    """Processes take turns at each file. In a new checkout the first compiles it and what it
    imports, and the others find that cached.
    """
    if not isinstance(collector, pytest.Module) or "PYTEST_XDIST_WORKER" not in os.environ:
        return (yield)
    with collector.path.open() as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        return (yield)


def _uses_shared_deployment(item: pytest.Item) -> bool:
    return "cluster" in getattr(item, "fixturenames", ())


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """In one process, tests on Ray come last. In several, the tests of a file stay together, so
    that its fixtures are built once.
    """

    def ray_group(item: pytest.Item) -> str | None:
        return next(
            (name for start, name in RAY_GROUPS.items() if item.nodeid.startswith(start)), None
        )

    # The deployment that tests share costs CPU while it idles: it starts when the other tests of
    # its folder are done.
    places = [place for place, item in enumerate(items) if item.nodeid.startswith("tests/ray/")]
    for place, item in zip(
        places, sorted((items[place] for place in places), key=_uses_shared_deployment), strict=True
    ):
        items[place] = item
    if "PYTEST_XDIST_WORKER" not in os.environ:
        items.sort(key=lambda item: item.get_closest_marker("ray") is not None)
        return
    items.sort(key=lambda item: ray_group(item) is None)
    for item in items:
        item.add_marker(pytest.mark.xdist_group(ray_group(item) or item.nodeid.partition("::")[0]))


internal_errors: list[str] = []


@pytest.hookimpl(trylast=True)
def pytest_internalerror(excrepr: object) -> None:
    """Repeat the first error after later ones: xdist stumbles over the test of a broken process;
    logs are read from their end.
    """
    internal_errors.append(str(excrepr))
    if len(internal_errors) > 1:
        sys.stderr.write(
            "\n".join(
                ["", "The first internal error was:", *internal_errors[0].splitlines()[-15:], ""]
            )
        )
