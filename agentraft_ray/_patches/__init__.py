"""All changes to the code of other libraries, apart from those to agent frameworks.

A step's threads and HTTP calls must be metered and recorded, and these libraries have no hook for
that. The wrappers replace methods of classes, so they also cover existing clients. Outside steps,
checks and effects, they only call the original method. `docs/concepts/process.md` lists them.
"""

import threading
from collections.abc import Callable
from importlib import import_module
from types import ModuleType

__all__ = ["install"]

_installing = threading.Lock()
_installed = threading.Event()


def install() -> None:
    """Wrap the libraries that this process has imported or will import. This is never undone."""
    if _installed.is_set():
        return
    with _installing:
        if not _installed.is_set():
            _install()
            _installed.set()


def _install() -> None:
    # The command line imports this package for `garbage`, and must start quickly.
    from agentraft_ray._patches import (  # noqa: PLC0415
        aiohttp_client,
        httpx_client,
        mcp_requests,
        signatures,
        task_waits,
        threads,
        urllib3_client,
        write_requests,
    )

    threads.hook()
    task_waits.hook()
    _after_import("httpx", httpx_client.hook)
    _after_import("httpx2", httpx_client.hook)
    _after_import("aiohttp", aiohttp_client.hook)
    _after_import("urllib3", urllib3_client.hook)
    _after_import("botocore.endpoint", urllib3_client.hook_botocore)
    _after_import("botocore.auth", signatures.hook)
    _after_import("mcp.client.session", mcp_requests.hook)
    for name in write_requests.LIBRARIES:
        _after_import(name, write_requests.hook)


def _after_import(name: str, hook: Callable[[ModuleType], None]) -> None:
    """Call `hook` with a module: now if it is imported, or else when the program imports it."""
    from wrapt import register_post_import_hook  # noqa: PLC0415 - slow import

    # `import_module` waits if another thread is still running the module's code.
    register_post_import_hook(lambda _: hook(import_module(name)), name)
