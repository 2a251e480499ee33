"""Prepared requests, compared with the requests and errors of the SDKs themselves."""

import functools

import anthropic
import openai
import pytest

from agentraft_ray import _patches
from agentraft_ray._providers import ProviderConfig, generate
from agentraft_ray._providers.prepared import PreparedPost
from agentraft_ray._providers.sdk_client import SdkClient
from agentraft_ray._util.outages import outage_of
from agentraft_ray.testing.model_server import ModelServer, Reply

CLIENTS = {"openai": openai.AsyncOpenAI, "anthropic": anthropic.AsyncAnthropic}
pytestmark = pytest.mark.parametrize("provider", CLIENTS)


@pytest.fixture
def prepared(monkeypatch):
    """Return the bodies that were sent as prepared requests."""
    bodies = []
    send = PreparedPost.send

    def note(post, body, *timeouts):
        bodies.append(body)
        return send(post, body, *timeouts)

    monkeypatch.setattr(PreparedPost, "send", note)
    return bodies


async def ask(provider, url, api_key="key"):
    config = ProviderConfig(provider, "m", base_url=url, api_key=api_key)
    try:
        return (await generate(config, "Be brief.", "Grüße 👋")).text
    except Exception as error:
        return type(error), str(error), outage_of(error)


@pytest.mark.parametrize(
    "reply",
    [
        Reply(text="Hallo"),
        Reply(status=401, code="invalid_api_key", message="Wrong key."),
        Reply(status=429, message="Slow down.", headers={"retry-after": "7"}),
        Reply(status=503, body=b"<html>Bad gateway</html>"),
    ],
    ids=lambda reply: reply.status,
)
async def test_server_and_caller_see_no_difference(provider, reply, server, prepared, monkeypatch):
    server.script = lambda _: reply
    url = f"{server.base_url(provider)}?api-version=1"
    ours = await ask(provider, url)
    monkeypatch.setattr(SdkClient, "_is_observed", lambda _: True)
    assert await ask(provider, url) == ours
    assert len(prepared) == 1
    first, second = server.requests
    assert (first.path, first.body) == (second.path, second.body)
    differing = {name for name, _ in first.headers.items() ^ second.headers.items()}
    assert {name for name in differing if "timeout" not in name} <= {
        "accept-encoding",
        "connection",
    }


async def test_lost_reply_may_have_cost_money_and_a_refused_connection_has_not(provider, server):
    server.script = lambda _: Reply(text="Hallo", cut_after=10)
    assert not (await ask(provider, server.base_url(provider)))[2].is_harmless
    async with ModelServer() as closed:
        pass
    assert (await ask(provider, closed.base_url(provider)))[2].is_harmless


async def test_redirect_is_followed_and_cookie_is_returned(provider, server):
    async with ModelServer(lambda _: Reply(text="Moved")) as other:
        server.script = lambda request: Reply(
            status=307, headers={"location": other.address + request.path, "set-cookie": "a=b"}
        )
        for _ in range(2):
            assert await ask(provider, server.base_url(provider)) == "Moved"
    assert len(server.requests) == len(other.requests) == 2
    assert "authorization" not in other.requests[0].headers
    assert server.requests[-1].headers["cookie"] == "a=b"


async def test_tracer_sees_requests_from_its_installation_on(provider, server, prepared):
    traced = []
    request = CLIENTS[provider].request

    @functools.wraps(request)
    def trace(*arguments, **options):
        traced.append(arguments)
        return request(*arguments, **options)

    await ask(provider, server.base_url(provider))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(CLIENTS[provider], "request", trace)
        await ask(provider, server.base_url(provider))
    assert (len(prepared), len(traced), len(server.requests)) == (1, 1, 2)


async def test_own_hook_for_mcp_is_not_taken_for_a_tracer(provider, server, prepared):
    pytest.importorskip("mcp.client.session")
    _patches.install()
    await ask(provider, server.base_url(provider))
    assert len(prepared) == 1


async def test_proxy_is_used(provider, server, prepared, monkeypatch):
    async with ModelServer() as proxy:
        monkeypatch.setenv("http_proxy", proxy.address)
        monkeypatch.setenv("no_proxy", "")
        monkeypatch.delenv("NO_PROXY", raising=False)
        await ask(provider, server.base_url(provider))
        assert proxy.open_connections
    assert not prepared
    assert not server.requests
