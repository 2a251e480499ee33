"""`python -m benchmarks self-check`: train, serve, generate, promote, recover and release.

The driver needs no GPU. It stops at the first stage that fails.
"""

import asyncio
import itertools
import secrets
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import contextmanager

import click
import ray

from agentraft_ray import Step, StepContext, Task, Verifier, llm, wrap
from agentraft_ray._serving.settings import EngineOptions
from agentraft_ray.actors.fleet.status import ModelStatus, ServerStatus
from agentraft_ray.cluster import Cluster
from agentraft_ray.taxonomy import VerificationResult, score_of
from agentraft_ray.verifier import FleetVerifier, LabelledCase, RulesVerifier, VLLMVerifier
from agentraft_ray.verifier.calibration._measurement import verify_cases
from benchmarks.harness import options
from benchmarks.harness.benchmark import benchmark
from benchmarks.harness.results import Results
from benchmarks.self_check import gpu_node

_NAME = "self-check"
_INSTRUCT: EngineOptions = {"gpus": 0.5, "max_prompt_tokens": 1_024, "max_lora_rank": 16}
_TOLERANCE, _TOLERANCE_WITH_16_BITS = 0.001, 0.05
_MAX_ERROR_SHARE = 0.25  # Of the largest change that training has made to a score.
_WAIT_S = 1_800  # This includes the start of a new node.
_CONCURRENT_RUNS = 4
_CONCURRENT_VERDICTS = 64


class CheckFailed(Exception):
    """A stage has given a wrong result."""


@benchmark(quick={"verdicts": 32}, is_timed=False)
@click.option("--out", required=True, help="A URL such as s3://BUCKET/PREFIX for the two models.")
@click.option("--base", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="The instruct model.")
@click.option(
    "--encoder", default="sentence-transformers/all-MiniLM-L6-v2", help="The head's base."
)
@click.option("--verdicts", type=options.COUNT, default=2_000, help="The verdicts that are timed.")
@click.option("--adapter", help="Serve this adapter instead of the trained one. That must fail.")
def main(out: str, base: str, encoder: str, verdicts: int, adapter: str | None) -> Results:
    """Check training and serving on a cluster with one free GPU. Submit it as a Ray job."""
    out, failures = f"{out.rstrip('/')}/{secrets.token_hex(4)}", []
    with Cluster.launch(workers=1, group_idle_s=10) as cluster:
        check = SelfCheck(cluster, verdicts)
        try:
            training = check.train(out, encoder, base)
            check.serve_adapter(adapter or f"{out}/lora", training.scores["lora"])
            check.serve_head(f"{out}/head", training.scores["head"])
            check.promote_and_kill()
            check.release()
        except CheckFailed as error:
            failures.append(str(error))
    device = "on a real GPU" if check.has_real_gpu else "WITHOUT a real GPU"
    print(
        f"The self-check has {'failed' if failures else 'passed'} {device}. You may delete {out}."
    )
    return Results({"has_real_gpu": check.has_real_gpu, "facts": check.facts}, failures)


def _status_of_order(_: StepContext) -> dict[str, str]:
    return {"status": "shipped"}


class SelfCheck:
    """The stages, in order. Each prints its facts, or raises `CheckFailed`."""

    def __init__(self, cluster: Cluster, verdicts: int) -> None:
        self.facts: dict[str, str] = {}
        self.has_real_gpu = False
        self._cluster, self._fleet, self._timed_verdicts = cluster, cluster.fleet, verdicts

    def train(self, out: str, encoder: str, base: str) -> gpu_node.Training:
        """Train both models in a process that then frees its GPU."""
        print("Training a head and an adapter, as soon as a GPU is free ...", flush=True)
        task = ray.remote(num_gpus=1, max_calls=1, max_retries=0)(gpu_node.train)
        with self._timed("training"):
            try:
                found: gpu_node.Training = ray.get(task.remote(out, encoder, base), timeout=_WAIT_S)
            except ray.exceptions.RayError as error:
                raise CheckFailed(f"Training has failed, or got no GPU: {error}") from None
        self.has_real_gpu = found.gpu is not None
        self._note("GPU", found.gpu or "none; Ray's GPU is only a logical resource")
        self._note("versions", ", ".join(map(" ".join, found.versions.items())))
        return found

    def serve_adapter(self, address: str, trained: Sequence[float]) -> None:
        """Serve the adapter, and generate with its base on the same server."""
        adapter = VLLMVerifier(address, pass_threshold=0, **_INSTRUCT)
        with self._timed("start of the adapter's server"):
            self._fleet.deploy(_NAME, adapter)
        error = self._compare("adapter", adapter, trained)
        base = adapter.engines()[0].model
        untrained = VLLMVerifier(base, pass_threshold=0, **_INSTRUCT)
        learned = _difference(_test_verdicts(untrained), trained)
        if learned <= 2 * _TOLERANCE:
            raise CheckFailed("The adapter's scores must differ from those of its base.")
        # With 16 bits, even the base may be within the tolerance.
        if error > _MAX_ERROR_SHARE * learned:
            raise CheckFailed(
                f"The served adapter is not the trained one: a score differs by {error:.2g}, and "
                f"those of its base by at most {learned:.2g}."
            )
        self._measure("adapter", adapter)
        self._generate(base)

    def _generate(self, base: str) -> None:
        # A JSON schema allows endless white space, so a weak model could fail a healthy server.
        choices = ["shipped", "cancelled"]
        prompt = llm(
            "What is the status? {text}",
            model=f"vllm:{base}",
            engine=_INSTRUCT,
            temperature=0.8,
            options={"top_p": 0.9, "structured_outputs": {"choice": choices}},
            max_tokens=64,
        )
        with wrap(Step("ask", prompt), verifier=RulesVerifier(), cluster=self._cluster) as runner:
            result = runner.run_sync(_task(0))
        if result.output not in choices:
            found = result.error or repr(result.output)
            raise CheckFailed(f"Generating with top_p must return one of {choices}, got {found}")
        if len(self._running()) != 1:
            raise CheckFailed(f"The generator must share its server, got {self._fleet.status()}")
        self._note("generated with top_p", repr(result.output))

    def serve_head(self, address: str, trained: Sequence[float]) -> None:
        """Serve the head beside the adapter, as its shadow version."""
        head = VLLMVerifier(address, pass_threshold=0)
        with self._timed("start of the head's server"):
            self._fleet.shadow(_NAME, head)
        self._compare("head", head, trained)
        self._measure("head", head)
        models = self._running()
        nodes = sorted({server.node for model in models for server in model.servers})
        self._note("servers", f"{sum(it.gpus for it in models):g} GPUs on {', '.join(nodes)}")

    def _compare(self, name: str, verifier: Verifier, trained: Sequence[float]) -> float:
        """Check that the served scores are the trainer's, and return the largest difference."""
        verdicts = _test_verdicts(verifier)
        engine, difference = verdicts[0].prompt.partition("@")[2], _difference(verdicts, trained)
        self.has_real_gpu &= "-cpu-" not in engine
        tolerance = _TOLERANCE if "float32" in engine else _TOLERANCE_WITH_16_BITS
        self._note(f"{name}'s scores", f"within {difference:.1g} of the trainer's, on {engine}")
        if not difference <= tolerance:
            raise CheckFailed(
                f"The served {name} is not the trained one: a score differs by {difference:.2g}."
            )
        return difference

    def _measure(self, name: str, verifier: Verifier) -> None:
        def servers() -> list[ServerStatus]:
            own = (it for it in self._running() if it.model == verifier.engines()[0].model)
            return [server for model in own for server in model.servers]

        def total(metric: str) -> float:
            return sum(server.metrics.get(f"vllm:{metric}_total", 0) for server in servers())

        def seconds_of_all() -> float:
            started = time.perf_counter()
            _verdicts(verifier, list(map(gpu_node.labelled_line, range(self._timed_verdicts))))
            return time.perf_counter() - started

        _wait_for("the server's metrics", lambda: total("prompt_tokens"))
        node, samples = {f"node:{servers()[0].node}": 0.001}, list[str]()
        query = ray.remote(num_cpus=0, resources=node)(gpu_node.gpu_usage)
        with ThreadPoolExecutor(1) as thread:
            load = thread.submit(seconds_of_all)
            while not samples or not wait([load], timeout=0.5).done:
                samples.append(ray.get(query.remote(), timeout=_WAIT_S))
        self._note(f"{name}'s verdicts per second", f"{self._timed_verdicts / load.result():.1f}")
        self._note(f"GPU utilization and memory with the {name}", samples[len(samples) // 2])
        if queried := total("prefix_cache_queries"):
            self._note(f"{name}'s cache hits", f"{total('prefix_cache_hits') / queried:.0%}")

    def promote_and_kill(self) -> None:
        """Replace the adapter by the head, and then kill the head's replica, while runs go on."""
        with self._load() as wait_for_runs:
            wait_for_runs()
            with self._timed("promotion under load"):
                self._fleet.promote(_NAME)
                wait_for_runs()
            _wait_for("the end of the adapter's server", lambda: len(self._running()) == 1)
            [model] = self._running()
            actors = ray.util.list_named_actors(all_namespaces=True)
            [replica] = [actor for actor in actors if model.application in actor["name"]]
            with self._timed("recovery from a killed replica"):
                ray.kill(ray.get_actor(**replica))
                wait_for_runs()

    @contextmanager
    def _load(self) -> Iterator[Callable[[], None]]:
        """Keep runs going. Yield a function that waits for new verdicts of the live version."""
        step, is_over = Step("status", _status_of_order), threading.Event()
        numbers, verifiers = itertools.count(), list[str]()

        def work() -> None:
            while not is_over.is_set():
                result = runner.run_sync(_task(next(numbers)))
                if result.status != "succeeded" or not (verdict := result.steps[0].verification):
                    raise CheckFailed(f"Every run must succeed, got {result}.")
                verifiers.append(verdict.verifier)

        def wait_for_runs() -> None:
            live = self._fleet.status().verifiers[_NAME].version
            first_new = len(verifiers) + _CONCURRENT_RUNS

            def has_run() -> bool:
                for worker in filter(Future.done, workers):
                    worker.result()
                return any(live in name for name in verifiers[first_new:])

            _wait_for("verdicts of the live version", has_run)

        with (
            wrap(step, verifier=FleetVerifier(_NAME), cluster=self._cluster) as runner,
            ThreadPoolExecutor(_CONCURRENT_RUNS) as threads,
        ):
            workers = [threads.submit(work) for _ in range(_CONCURRENT_RUNS)]
            try:
                yield wait_for_runs
            finally:
                is_over.set()
        for worker in workers:
            worker.result()
        self._note("runs meanwhile", f"{len(verifiers):,}, all succeeded")

    def release(self) -> None:
        """Remove the verifier, and wait until a task can have a whole GPU."""
        with self._timed("release of the GPU"):
            self._fleet.remove(_NAME)
            _wait_for(
                "the end of all replicas",
                lambda: not any(model.replicas for model in self._fleet.status().models),
            )
            usage = ray.get(ray.remote(num_gpus=1)(gpu_node.gpu_usage).remote(), timeout=_WAIT_S)
        self._note("GPU utilization and memory afterwards", usage)

    def _running(self) -> list[ModelStatus]:
        return [model for model in self._fleet.status().models if model.state == "running"]

    @contextmanager
    def _timed(self, name: str) -> Iterator[None]:
        started = time.perf_counter()
        yield
        self._note(name, f"{time.perf_counter() - started:.0f} s")

    def _note(self, name: str, value: str) -> None:
        self.facts[name] = value
        print(f"{name}: {value}", flush=True)


def _task(number: int) -> Task:
    line = gpu_node.labelled_line(number)
    return Task(line["goal"], line["inputs"])


def _test_verdicts(verifier: Verifier) -> list[VerificationResult]:
    return _verdicts(verifier, gpu_node.TEST_LINES)


def _verdicts(verifier: Verifier, lines: Sequence[object]) -> list[VerificationResult]:
    cases = list(map(LabelledCase.from_dict, lines))
    verdicts = asyncio.run(verify_cases(verifier, cases, _CONCURRENT_VERDICTS))
    if failed := [verdict for verdict in verdicts if not verdict.passed]:
        raise CheckFailed(f"{verifier.name} gave no score: {failed[0].reasoning}")
    return verdicts


def _difference(verdicts: Sequence[VerificationResult], scores: Sequence[float]) -> float:
    return max(abs(score_of(it) - score) for it, score in zip(verdicts, scores, strict=True))


def _wait_for(name: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + _WAIT_S
    while not condition():
        if time.monotonic() > deadline:
            raise CheckFailed(f"The wait for {name} took more than {_WAIT_S} s.")
        time.sleep(0.5)
