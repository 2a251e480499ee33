"""The full adapter conformance campaign. Run it with `make conformance`."""

from __future__ import annotations

import argparse
import asyncio
import functools
import gc
import logging
import sys
import time
from concurrent.futures import ProcessPoolExecutor

from agentraft_ray.testing.adapter_conformance import (
    AgentSpec,
    ConformanceReport,
    check_agent,
    generate_agents,
)
from tests.agents.drivers import FRAMEWORKS, driver_for


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description="Compare generated agents in their bare framework and as interrupted steps."
    )
    parser.add_argument(
        "frameworks", nargs="*", default=FRAMEWORKS, help=f"default: {' '.join(FRAMEWORKS)}"
    )
    parser.add_argument("--agents", type=int, default=300, help="agents per framework")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument(
        "--only",
        type=int,
        nargs="+",
        help="run only the agents with these numbers, and show the log",
    )
    parser.add_argument(
        "--max-failures",
        type=int,
        default=5,
        help="stop testing a framework after this many failures",
    )
    parser.add_argument(
        "--timeout", type=float, default=120.0, help="seconds after which a run counts as hung"
    )
    return parser.parse_args()


def check_framework(framework: str, specs: list[AgentSpec], arguments: argparse.Namespace) -> bool:
    """Print the report for one framework, and return whether all agents passed."""
    if not arguments.only:
        logging.disable(logging.ERROR)  # Every injected timeout and failing tool is logged.
    driver, total = driver_for(framework), ConformanceReport()
    gc.freeze()  # Otherwise every full collection walks through the framework's modules.
    gc.set_threshold(10_000)
    started = time.process_time()
    for number in arguments.only or range(len(specs)):
        report = asyncio.run(check_agent(driver, specs[number], timeout_s=arguments.timeout))
        for spec, problem in report.failures:
            print(f"FAILED {framework} agent {number}: {problem}\n{spec!r}\n", flush=True)
        total += report
        if len(total.failures) >= arguments.max_failures:
            break
    print(
        f"{framework} (seed {arguments.seed}, {time.process_time() - started:.0f} s of CPU): "
        f"{total}",
        flush=True,
    )
    return not total.failures


def main() -> int:
    arguments = parse_arguments()
    check = functools.partial(
        check_framework,
        specs=generate_agents(arguments.agents, arguments.seed),
        arguments=arguments,
    )
    with ProcessPoolExecutor(len(arguments.frameworks)) as pool:
        passed = list(pool.map(check, arguments.frameworks))
    return 0 if all(passed) else 1


if __name__ == "__main__":
    sys.exit(main())
