"""A command is stopped at its limits on memory and temporary files."""

from pathlib import Path

import pytest

from agentraft_ray._folders.running import usage
from agentraft_ray.verifier import CommandVerifier
from tests.folders.running.projects import PYTHON, both_ways, command_result, write
from tests.folders.running.test_environments import outcome
from tests.support.sandbox import needs_sandbox


@pytest.fixture(autouse=True)
def _small_node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(usage, "total_memory_bytes", lambda: 200 * 1024**2)


@both_ways
async def test_memory_of_all_processes_counts(repo: Path, sandbox: bool) -> None:
    code = "import os, time; os.fork(); os.fork(); data = b'x' * 30 * 1024**2; time.sleep(60)"
    result = await command_result(repo, [PYTHON, "-c", code], sandbox=sandbox)
    assert (result.code, "limit on memory, 100 MiB" in result.output) == (137, True)


@both_ways
async def test_shared_and_reserved_memory_is_no_excess(repo: Path, sandbox: bool) -> None:
    code = (
        "import mmap, os, time; reserved = mmap.mmap(-1, 1024**3, mmap.MAP_PRIVATE); "
        "data = b'x' * 40 * 1024**2; os.fork(); os.fork(); time.sleep(0.5)"
    )
    assert (await command_result(repo, [PYTHON, "-c", code], sandbox=sandbox)).code == 0


@needs_sandbox
@pytest.mark.parametrize("place", ["/tmp", "/var/tmp", "~", "/dev/shm", "node_modules"])
async def test_temporary_files_count_together(repo: Path, place: str) -> None:
    write(repo, {"node_modules/a/i.js": ""})
    script = f"head -c 30M /dev/zero > /tmp/a; head -c 30M /dev/zero > {place}/b; sleep 60"
    result = await command_result(repo, ["sh", "-ec", script])
    assert (result.code, "limit on temporary files, 50 MiB" in result.output) == (137, True)


@needs_sandbox
async def test_files_of_the_copy_and_of_lent_packages_do_not_count(repo: Path) -> None:
    write(repo, {".gitignore": "built", "node_modules/large": "x" * 60 * 1024**2})
    script = "head -c 60M /dev/zero > built; head -c 30M /dev/zero > /tmp/a; sleep 0.5"
    assert (await command_result(repo, ["sh", "-ec", script])).code == 0


@pytest.mark.parametrize(
    ("condition", "expected"), [("True", ("waiting", 1)), ("add(2, 3) == 5", ("failed", 2))]
)
async def test_excess_uses_a_retry_only_if_the_edits_cause_it(
    repo: Path, condition: str, expected: tuple[str, int]
) -> None:
    code = f"from calc import add\nimport time\nif {condition}: a = b'x' * 2**27; time.sleep(60)"
    check = CommandVerifier([PYTHON, "-c", code], sandbox=False)
    assert (await outcome(repo, check))[:2] == expected
