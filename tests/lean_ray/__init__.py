"""A Ray that is cheap to start and to keep, for tests that start one.

Its server, its raylets and its workers are the real ones. Two things differ from a stock Ray, both
through `sitecustomize.py`:

- The helper processes that no test uses do not run: the dashboard, the agents and the monitors.
  Each costs one to four seconds of CPU.
- A node imports Ray and the actors once, and forks its workers from that process. A worker then
  costs a third of the CPU.

The test of what a Ray leaves behind (processes, files, secrets) uses a stock Ray. So do all tests
on another release of Ray, and all tests with ``STOCK_RAY=1`` in the environment.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from importlib.metadata import version
from pathlib import Path

__all__ = ["lean_ray"]

_FOLDER = Path(__file__).resolve().parent
_RELEASE = "2.60."  # whose internals this relies on; move it with constraints.txt
_SETTINGS = {
    "RAY_enable_worker_prestart": "0",  # else a node starts an idle worker for each CPU
    "RAY_prestart_worker_first_driver": "0",
    "RAY_event_stats": "0",
    "RAY_task_events_report_interval_ms": "0",
    "RAY_USAGE_STATS_ENABLED": "0",
}


def lean_ray(*keeps: str, preload: Iterable[str] = ()) -> dict[str, str]:
    """The variables with which a program starts such a Ray, and finds this repository.

    `keeps` = the helpers that run all the same: "dashboard_agent" for metrics; that and "dashboard"
    for jobs; "runtime_env_agent" for runtime environments. `preload` = further modules that a node
    imports once for all its workers.
    """
    if os.environ.get("STOCK_RAY") or not version("ray").startswith(_RELEASE):
        return {"PYTHONPATH": str(_FOLDER.parents[1]), "RAY_USAGE_STATS_ENABLED": "0"}
    metrics = {} if "dashboard_agent" in keeps else {"RAY_enable_metrics_collection": "0"}
    path = os.pathsep.join([str(_FOLDER.parents[1]), str(_FOLDER)])
    return {
        **_SETTINGS,
        **metrics,
        "PYTHONPATH": path,
        "LEAN_RAY_KEEPS": " ".join(keeps),
        "LEAN_RAY_PRELOAD": " ".join(preload),
    }
