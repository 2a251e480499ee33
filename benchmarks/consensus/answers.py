"""The vote keys of the task sets. No key reads a label or an expected answer."""

import ast
import contextlib
import functools
import json
import re
import subprocess
import sys
import threading
from pathlib import Path

from agentraft_ray import Task, keys
from agentraft_ray._folders.running.sandbox import (
    find_sandbox_problem,
    sandbox_command,
    visible_paths,
)
from agentraft_ray.errors import InvalidConfig

_TIMEOUT_S = 120
_SANDBOXES = threading.Semaphore(2)  # Each may use 1 GiB.


def _stated(output: str) -> str | None:
    """Return the last "answer" field of a reply that may be invalid JSON, or a boxed value."""
    *before, rest = re.split(r'"answer"\s*:\s*', output)
    if not before:
        return next(reversed(re.findall(r"\\boxed\{([^{}]*)\}", output)), None)
    with contextlib.suppress(ValueError):
        value, end = json.JSONDecoder(strict=False).raw_decode(rest)
        if re.match(r"\s*([,}]|$)", rest[end:]):
            return str(value)
    return rest.partition("\n")[0].strip().removeprefix('"').removesuffix('"')


def number(output: str, _task: Task) -> object:
    """Return the stated number, or a formula without its spaces."""
    answer = _stated(output) or ""
    value = keys.number(answer)
    return ("".join(answer.split()) or None) if value is None else value


def literal(output: str, _task: Task) -> str | None:
    """Return the stated Python value as text. Quotes around a string are optional."""
    value: object = _stated(output)
    if value is None:
        return None
    with contextlib.suppress(ValueError, SyntaxError, TypeError):
        while isinstance(value, str):
            value = ast.literal_eval(value)
    if isinstance(value, dict):
        value = dict(sorted(value.items(), key=repr))
    return value.strip("'\"") if isinstance(value, str) else repr(value)


def behavior(output: str, task: Task) -> str | None:
    """Return a digest of a program's results on probes, or None if it fails a visible test."""
    job = json.dumps([output, task.inputs["visible_tests"], task.inputs["entry_point"]])
    with _SANDBOXES:
        return _in_sandbox(job)


def check_sandbox() -> None:
    """Raise InvalidConfig unless a correct program runs in the sandbox."""
    problem = find_sandbox_problem()
    if problem or not _in_sandbox(json.dumps(["", [], ""])):
        raise InvalidConfig(
            "The set 'code' runs generated programs, which requires a sandbox, but "
            f"{problem or 'Python does not start in it'}. Select other sets with --set."
        )


@functools.cache
def _in_sandbox(job: str) -> str | None:
    """Run the probe without a network, an environment or the user's files."""
    python, probe = Path(sys.executable).resolve(), Path(__file__).with_name("probe.py")
    mounts = visible_paths([python.parents[1] / "lib", python, probe])
    ended = subprocess.run(  # noqa: S603
        [*sandbox_command(mounts, Path("/")), python, "-BS", probe],
        env={"PYTHONHASHSEED": "0"},
        start_new_session=True,
        input=job,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        text=True,
        timeout=_TIMEOUT_S,
        check=False,
    )
    return None if ended.returncode else ended.stdout or None
