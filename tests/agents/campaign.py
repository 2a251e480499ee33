"""The full conformance campaign: `make conformance`, or `python -m tests.agents.campaign --help`."""

from __future__ import annotations

import argparse
import asyncio
import gc
import logging
import sys
import time

from agentraft_ray.testing.adapter_conformance import Report, check_agent, generate_agents
from tests.agents.drivers import FRAMEWORKS, driver_for


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Compare generated agents in their bare framework and as interrupted steps.")
    parser.add_argument("frameworks", nargs="*", default=FRAMEWORKS, help=f"default: {' '.join(FRAMEWORKS)}")
    parser.add_argument("--agents", type=int, default=300, help="agents per framework")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--only", type=int, nargs="+", help="run only the agents with these numbers, and show the log")
    parser.add_argument("--max-failures", type=int, default=5, help="stop testing a framework after this many failures")
    parser.add_argument("--timeout", type=float, default=120.0, help="seconds after which a run counts as hung")
    return parser.parse_args()


def main() -> int:
    arguments = parse_arguments()
    if not arguments.only:
        logging.disable(logging.ERROR)  # Every injected timeout and failing tool is logged.
    gc.set_threshold(10_000)
    specs, failures = generate_agents(arguments.agents, arguments.seed), 0
    for framework in arguments.frameworks:
        driver, total, started = driver_for(framework), Report(), time.process_time()
        gc.freeze()  # Otherwise every full collection walks through the framework's modules.
        for number in arguments.only or range(len(specs)):
            report = asyncio.run(check_agent(driver, specs[number], timeout_s=arguments.timeout))
            for spec, problem in report.failures:
                print(f"FAILED {framework} agent {number}: {problem}\n{spec!r}\n", flush=True)
            total += report
            if len(total.failures) >= arguments.max_failures:
                break
        print(f"{framework} (seed {arguments.seed}, {time.process_time() - started:.0f} s of CPU): {total}", flush=True)
        failures += len(total.failures)
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
