"""The factory for the FastAPI application, with its routes, error handlers and monitor."""

import json
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from agentraft_ray._util.extras import importing_extra

with importing_extra("The HTTP server", "serve"):
    from fastapi import FastAPI, Request, Response
    from fastapi.exceptions import RequestValidationError
    from fastapi.responses import FileResponse
    from fastapi.staticfiles import StaticFiles
    from starlette.exceptions import HTTPException

from agentraft_ray import __version__
from agentraft_ray._settings import create_settings, load_settings
from agentraft_ray.errors import AgentRaftError, InvalidConfig
from agentraft_ray.serve._audit_routes import audit_router
from agentraft_ray.serve._batch_routes import batch_router
from agentraft_ray.serve._comparison_routes import comparison_router
from agentraft_ray.serve._correction_routes import correction_router
from agentraft_ray.serve._documents import document_router
from agentraft_ray.serve._guard import RequestGuard
from agentraft_ray.serve._review_routes import review_router
from agentraft_ray.serve._routes import run_router, store_router, stream_router
from agentraft_ray.serve._schemas import (
    PROBLEM_JSON,
    Problem,
    Refusal,
    build_problem,
    encode_problem,
)
from agentraft_ray.serve._services import Opening, local_services
from agentraft_ray.serve.settings import ServeSettings, load_tokens, reject_settings, require_tokens

__all__ = ["from_settings"]

_log = logging.getLogger("agentraft_ray.serve")

_STATIC = Path(__file__).parent / "static"
_TEXT = """Submit, inspect and review AgentRaft runs.

Every error is an RFC 9457 problem document. Times are seconds since the epoch.
Event streams are server-sent events.
"""


def from_settings() -> FastAPI:
    """Create the application from environment variables and configuration files.

    Use it with any ASGI server, for example ``uvicorn --factory
    agentraft_ray.serve.app:from_settings``.

    Raises:
        InvalidConfig: A setting is invalid, or no tokens are configured.
    """
    settings = load_settings(ServeSettings)
    reject_settings(settings, "another ASGI server", "port")
    return create_app(settings, local_services(settings, create_settings()))


def create_app(settings: ServeSettings, opening: Opening) -> FastAPI:
    """Create the FastAPI application for the HTTP API and the monitor.

    Args:
        settings: The settings of the server.
        opening: A function that returns an async context manager for the application's services.

    Raises:
        InvalidConfig: No tokens are configured, or the tokens file cannot be read.
    """
    tokens = load_tokens(settings)
    require_tokens(settings.host, tokens)
    if settings.proxy_token and settings.proxy_token not in tokens.names:
        raise InvalidConfig(
            "proxy_token must be the name of one of this server's tokens "
            f"({', '.join(tokens.names)}), got {settings.proxy_token!r}."
        )

    @asynccontextmanager
    async def lifespan(app: FastAPI) -> AsyncIterator[None]:
        async with opening() as services, services.applying_decisions():
            app.state.services = services
            try:
                yield
            finally:
                services.closing.set()

    app = FastAPI(
        title="AgentRaft",
        version=__version__,
        description=_TEXT,
        lifespan=lifespan,
        openapi_url="/v1/openapi.json",
        docs_url=None,
        redoc_url=None,
    )
    for router in (
        run_router,
        review_router,
        document_router,
        correction_router,
        batch_router,
        audit_router,
        comparison_router,
        stream_router,
        store_router,
    ):
        app.include_router(router)
    _add_pages(app)
    _add_errors(app)
    app.add_middleware(RequestGuard, settings=settings, tokens=tokens)
    document = app.openapi

    def openapi() -> dict[str, Any]:
        generated = document()
        generated["components"].setdefault("schemas", {}).setdefault(
            "Problem", Problem.model_json_schema()
        )
        return generated

    app.openapi = openapi  # type: ignore[method-assign]
    return app


def _add_pages(app: FastAPI) -> None:
    @app.get("/", include_in_schema=False)
    async def monitor() -> Response:
        return FileResponse(_STATIC / "index.html", headers={"cache-control": "no-cache"})

    @app.get("/healthz", include_in_schema=False)
    async def healthz() -> Response:
        return Response("ok\n", media_type="text/plain")

    app.mount("/static", StaticFiles(directory=_STATIC), name="static")


def _add_errors(app: FastAPI) -> None:
    @app.exception_handler(Refusal)
    async def handle_refusal(_: Request, error: Refusal) -> Response:
        return _problem_response(error.problem, error.headers)

    @app.exception_handler(AgentRaftError)
    async def handle_agentraft_error(_: Request, error: AgentRaftError) -> Response:
        problem = build_problem(error)
        if problem.status >= 500:
            _log.warning("a request failed: %s", error)
        return _problem_response(problem, {"retry-after": "1"} if problem.status == 503 else {})

    @app.exception_handler(RequestValidationError)
    async def handle_invalid(_: Request, error: RequestValidationError) -> Response:
        if isinstance(error.body, bytes):  # The body was not parsed as JSON.
            return _problem_response(
                Refusal(
                    415,
                    "content-type",
                    "Send the body with the header Content-Type: application/json.",
                ).problem,
                {},
            )
        wrong = "; ".join(
            f"{'.'.join(map(str, item['loc']))}: {item['msg']}" for item in error.errors()
        )
        return _problem_response(Refusal(422, "invalid", wrong[:2_000]).problem, {})

    @app.exception_handler(HTTPException)
    async def handle_http_error(_: Request, error: HTTPException) -> Response:
        kind = {404: "not-found", 405: "method"}.get(error.status_code, "request")
        detail = error.detail if isinstance(error.detail, str) else json.dumps(error.detail)
        return _problem_response(
            Refusal(error.status_code, kind, detail).problem, dict(error.headers or {})
        )

    @app.exception_handler(Exception)
    async def handle_unexpected(_: Request, error: Exception) -> Response:
        _log.error("internal error in a request", exc_info=error)
        return _problem_response(
            Refusal(500, "unexpected", "internal error; the server's log has the details").problem,
            {},
        )


def _problem_response(problem: Problem, headers: dict[str, str]) -> Response:
    return Response(encode_problem(problem), problem.status, headers, PROBLEM_JSON)
