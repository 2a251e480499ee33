"""Runs whose provider is away for a while: they wait, continue by themselves, and pay once each.

    python -m examples.provider_outage                          # 30 runs in this process, 30 seconds without a provider
    python -m examples.provider_outage --away 5 --cluster

The provider is a small server on this machine. Its port refuses connections until it is back.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
import threading
import time
import urllib.request
from collections import Counter
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from agentraft_ray import Pipeline, RulesVerifier, Step, StepContext, Task, wrap

_CALL_S = 30.0


class Provider(ThreadingHTTPServer):
    """Answers questions for money, from `open` on. `paid` = calls by run."""

    request_queue_size = 128

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler, bind_and_activate=False)
        self.server_bind()
        self.paid: Counter[str] = Counter()
        self._thread = threading.Thread(target=self.serve_forever, daemon=True)

    @property
    def url(self) -> str:
        """Where to ask."""
        return f"http://127.0.0.1:{self.server_port}/"

    def open(self) -> None:
        """It is back."""
        self.server_activate()
        self._thread.start()

    def close(self) -> None:
        """It is gone for good."""
        if self._thread.is_alive():
            self.shutdown()
        self.server_close()


class _Handler(BaseHTTPRequestHandler):
    server: Provider

    def do_POST(self) -> None:
        question = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.server.paid[question["run"]] += 1
        answer = f"An answer to {question['goal']}.".encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(answer)))
        self.end_headers()
        self.wfile.write(answer)

    def log_message(self, *_: object) -> None:
        pass


def ask(ctx: StepContext) -> str:
    """Ask the provider. There is no word about outages here."""
    question = json.dumps({"run": ctx.run_id, "goal": ctx.task.goal}).encode()
    with urllib.request.urlopen(ctx.task.inputs["provider"], question, timeout=_CALL_S) as answer:  # noqa: S310 - our own address
        return str(answer.read().decode())


PIPELINE = Pipeline([Step("ask", ask)], name="questions")


async def measure(runs: int, away_s: float, cluster: Any = None) -> dict[str, Any]:
    """How the runs ended, what was paid for them, and for how long the last one took after the
    provider was back.
    """
    provider = Provider()
    timer = threading.Timer(away_s, provider.open)
    timer.start()
    began = time.monotonic()
    try:
        async with wrap(
            PIPELINE,
            verifier=RulesVerifier(),
            **({"store": "memory"} if cluster is None else {"cluster": cluster}),
        ) as coordinator:
            tasks = [
                Task(f"question {number}", {"provider": provider.url}) for number in range(runs)
            ]
            results = await asyncio.gather(*(coordinator.run(task) for task in tasks))
        seconds = time.monotonic() - began
    finally:
        timer.cancel()
        provider.close()
    return {
        "ends": dict(Counter(result.status for result in results)),
        "paid": provider.paid.total(),
        "most_paid_by_a_run": max(provider.paid.values(), default=0),
        "seconds_after_it_was_back": round(seconds - away_s, 1),
    }


def main(arguments: list[str] | None = None) -> int:
    """The command line; 0 where all runs succeeded and none has paid twice."""
    parser = argparse.ArgumentParser(
        prog="python -m examples.provider_outage",
        description=__doc__.splitlines()[0] if __doc__ else "",
    )
    parser.add_argument("--runs", type=int, default=30)
    parser.add_argument("--away", type=float, default=30.0, help="seconds without a provider")
    parser.add_argument(
        "--cluster",
        action="store_true",
        help="on a Ray cluster, which is launched where there is none",
    )
    options = parser.parse_args(arguments)
    if options.cluster:
        from agentraft_ray.cluster import Cluster  # noqa: PLC0415 - Ray only where it is wanted

        with Cluster.auto() as cluster:
            found = asyncio.run(measure(options.runs, options.away, cluster))
    else:
        found = asyncio.run(measure(options.runs, options.away))
    print(f"{options.runs} runs, their provider was away for {options.away:g} s")
    print(
        "  ended          "
        f"{', '.join(f'{count} {status}' for status, count in found['ends'].items())}"
    )
    print(f"  paid calls     {found['paid']}, at most {found['most_paid_by_a_run']} by one run")
    print(f"  the last ended {found['seconds_after_it_was_back']} s after the provider was back")
    return (
        0 if found["ends"] == {"succeeded": options.runs} and found["paid"] == options.runs else 1
    )


if __name__ == "__main__":
    sys.exit(main())
