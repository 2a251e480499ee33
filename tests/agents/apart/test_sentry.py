"""The threads of a step in a program that Sentry monitors."""

import subprocess
import sys

import pytest

pytest.importorskip("sentry_sdk", reason="Sentry is tested by `make test-agents`")

# Sentry wraps `Thread.start` for the rest of the process. Without a DSN, it sends nothing.
PROGRAM = """
import sys, threading
from concurrent.futures import ThreadPoolExecutor
import anyio, sentry_sdk
from agentraft_ray import RulesVerifier, Step, Task, wrap

def thread(ctx):
    found = []
    worker = threading.Thread(target=found.append, args=(40,))
    worker.start()
    worker.join()
    return sum(found)

def pool(ctx):
    with ThreadPoolExecutor() as executor:
        return executor.submit(thread, ctx).result()

async def worker_of_anyio(ctx):
    return await anyio.to_thread.run_sync(thread, ctx)

def run(fn):
    step = Step("add", fn, max_retries=0, timeout_s=60)
    return wrap(step, store="memory", verifier=RulesVerifier()).run_sync(Task("Add up")).output

if sys.argv[1] == "after":
    run(thread)
sentry_sdk.init(dsn="", auto_enabling_integrations=False)
for fn in (thread, pool, worker_of_anyio):
    assert run(fn) == 40, fn
"""


@pytest.mark.parametrize("order", ["before", "after"])
def test_threads_of_a_step_run(order: str) -> None:
    subprocess.run([sys.executable, "-c", PROGRAM, order], check=True, timeout=300)
