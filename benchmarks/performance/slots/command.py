"""The slots of a scripted vLLM server that a batch with default settings keeps busy."""

import contextlib
import itertools
import json
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import click

from agentraft_ray import Step, llm, wrap
from agentraft_ray.cluster import Cluster
from agentraft_ray.verifier import RulesVerifier, VLLMVerifier
from agentraft_ray.verifier.vllm import EngineOptions
from benchmarks.harness import options
from benchmarks.harness.benchmark import benchmark
from benchmarks.harness.results import Results
from benchmarks.performance.slots import server

_MIN_BUSY = 160
_ROLES, _ROUTES = ("generator", "judge"), ("fleet", "base_url")


@benchmark(quick={"rows": 300, "call_s": 1.0})
@click.option("--role", type=click.Choice(_ROLES), help="Measure only this role.")
@click.option("--route", type=click.Choice(_ROUTES), help="Measure only this route.")
@click.option("--rows", type=options.COUNT, default=2_000, help="Rows of each batch.")
@click.option("--call-s", default=5.0, help="The duration of a request, in seconds.")
def main(role: str | None, route: str | None, rows: int, call_s: float) -> Results:
    """Measure the mean number of busy slots while the second half of a batch's requests start.

    A quick run ends during the ramp-up.
    """
    busy: dict[str, float] = {}
    with Cluster.launch() as cluster, tempfile.TemporaryDirectory() as root:
        for case in itertools.product([role] if role else _ROLES, [route] if route else _ROUTES):
            name = "-".join(case)
            folder = _model(Path(root, name))
            with (
                _step(*case, folder, call_s) as step,
                wrap(step, verifier=RulesVerifier(), cluster=cluster) as coordinator,
            ):
                batch = coordinator.batch(
                    [{"n": n} for n in range(rows)], name=f"{Path(root).name}-{name}"
                )
                batch.run()
                if (status := batch.status()).succeeded != rows:
                    raise RuntimeError(f"Every row of {name} must succeed, got {status}.")
            busy[name] = _busy_slots(folder, call_s)
            print(f"{name}: {busy[name]:.0f} of {server.SLOTS} slots busy", flush=True)
    shortfalls = [
        f"{name} kept {slots:.0f} slots busy" for name, slots in busy.items() if slots < _MIN_BUSY
    ]
    return Results({"busy_slots": busy}, shortfalls)


def _model(folder: Path) -> Path:
    """Write the files of an instruct model without weights."""
    folder.mkdir()
    (folder / "config.json").write_text(json.dumps({"architectures": ["LlamaForCausalLM"]}))
    (folder / "tokenizer.json").write_text("{}")
    (folder / "chat_template.jinja").write_text("{{ messages }}")
    (folder / "model.safetensors").write_bytes((2).to_bytes(8, "little") + b"{}")
    return folder


@contextlib.contextmanager
def _step(role: str, route: str, folder: Path, call_s: float) -> Iterator[Step]:
    command = [sys.executable, "-I", server.__file__, str(call_s)]
    engine: EngineOptions = {"command": command, "gpus": 0}
    with contextlib.nullcontext() if route == "fleet" else _own_server(command, folder) as url:
        if role == "judge":
            judge = VLLMVerifier(folder, base_url=url, **engine)
            yield Step("answer", lambda _: "The answer.", "Answer.", verifier=judge)
        elif url:
            yield Step("answer", llm("Answer {n}.", model="openai:scripted", base_url=url))
        else:
            yield Step("answer", llm("Answer {n}.", model=f"vllm:{folder}", engine=engine))


@contextlib.contextmanager
def _own_server(command: list[str], folder: Path) -> Iterator[str]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        arguments = [*command, "serve", str(folder), "--fd", str(listener.fileno())]
        with subprocess.Popen(arguments, pass_fds=[listener.fileno()]) as process:  # noqa: S603
            try:
                yield f"http://127.0.0.1:{listener.getsockname()[1]}/v1"
            finally:
                process.kill()


def _busy_slots(folder: Path, call_s: float) -> float:
    starts = sorted(map(float, (folder / "starts").read_text().split()))
    first, last = starts[len(starts) // 2], starts[-1]
    busy_s = sum(max(0.0, min(start + call_s, last) - max(start, first)) for start in starts)
    return busy_s / (last - first)
