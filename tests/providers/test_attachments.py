"""The pages that a model receives, and their form in each provider's request."""

from __future__ import annotations

import base64
import io
import json
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from PIL import Image
from pydantic import TypeAdapter

from agentraft_ray import File, Pipeline, Step, Task, llm, wrap
from agentraft_ray._providers.base import OFFICIAL_HOSTS
from agentraft_ray._providers.estimates import tokens_in
from agentraft_ray._providers.pages import attachments_of
from agentraft_ray.testing.model_server import ModelServer, Reply
from tests.documents import form, picture


def pages(data: bytes) -> list[Any]:
    found = attachments_of(File(data), 10, accepts_pdf=False)
    return [Image.open(io.BytesIO(page.data)).convert("L") for page in found]


async def ask(server: ModelServer, model: str, **inputs: Any) -> Any:
    prompt = " ".join(f"{{{name}}}" for name in inputs)
    read = llm(prompt, model=model, base_url=server.base_url(model.partition(":")[0]))
    async with wrap(Pipeline([Step("read", read)]), store="memory") as coordinator:
        return await coordinator.run(Task("Read", inputs))


@pytest.fixture(autouse=True)
def _credentials(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.setenv(name, "test")


@pytest.mark.parametrize("kind", ["PDF", "TIFF", "GIF", "PNG", "WEBP"])
def test_every_page_is_sent_in_order(kind: str) -> None:
    found = pages(picture("black", "gray", "white", kind=kind))
    assert [page.getpixel((9, 9)) for page in found] == pytest.approx([0, 128, 255], abs=3)


def test_form_fields_are_rendered_from_any_thread() -> None:
    with ThreadPoolExecutor(8) as threads:
        found = list(threads.map(pages, [form("12.50"), form("")] * 8))
    assert [page.getextrema()[0] < 100 for (page,) in found] == [True, False] * 8


@pytest.mark.parametrize("kind", ["JPEG", "TIFF"])
def test_photo_is_upright(kind: str) -> None:
    exif = Image.Exif()
    exif[0x0112] = 6
    assert pages(picture("red", kind=kind, exif=exif))[0].size == (40, 60)


def test_transparent_and_16_bit_images_stay_legible() -> None:
    assert pages(picture((0, 0, 0, 0), mode="RGBA"))[0].getextrema() == (255, 255)
    scan = Image.frombytes("I;16", (16, 16), b"\x10" * 256 + b"\xff" * 256)
    scan.save(data := io.BytesIO(), "TIFF")
    assert pages(data.getvalue())[0].getextrema() == pytest.approx((16, 255), abs=3)


@pytest.mark.slow
@pytest.mark.parametrize("model", ["openai:a", "anthropic:a", "gemini:a", "bedrock:claude"])
async def test_native_requests_match_the_sdk_types(
    model: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    from anthropic.types import DocumentBlockParam, ImageBlockParam
    from openai.types.chat import ChatCompletionContentPartParam

    for provider in OFFICIAL_HOSTS:
        monkeypatch.setitem(OFFICIAL_HOSTS, provider, "127.0.0.1")
    files = {"pdf": form("12"), "image": picture("red")}
    async with ModelServer(lambda _: Reply(text="twelve")) as server:
        (await ask(server, model, **files)).raise_for_error()
    body = server.requests[0].body
    encode = base64.urlsafe_b64encode if model == "gemini:a" else base64.b64encode
    assert all(encode(data).decode() in json.dumps(body) for data in files.values())
    # boto3 and Google's SDK validate a request before they send it.
    kinds: dict[str, Any] = {
        "openai:a": ChatCompletionContentPartParam,
        "anthropic:a": DocumentBlockParam | ImageBlockParam,
    }
    for part in body["messages"][0]["content"] if model in kinds else ():
        assert TypeAdapter(kinds[model]).validate_python(part) == part


async def test_nested_files_are_attached_and_estimated_as_images() -> None:
    async with ModelServer(lambda _: Reply(text="twelve")) as server:
        await ask(server, "openai:a", scans=[form("1"), File(form("2"))])
    content = server.requests[0].body["messages"][0]["content"]
    assert [part["type"] for part in content] == ["text", "image_url"] * 2
    assert 3_000 < tokens_in(content) < 3_100


async def test_provider_limit_applies_before_the_request() -> None:
    async with ModelServer() as server:
        result = await ask(server, "bedrock:llama", file=picture(*["red"] * 21, kind="PDF"))
    assert "at most 20 images" in result.error
    assert not server.requests


@pytest.mark.parametrize("context", [2_048, 8_192])
async def test_pages_beyond_the_context_are_detected(context: int) -> None:
    def reply(request: Any) -> Reply:
        sent = json.dumps(request.body)
        tokens = 1_024 * sent.count("data:image") + sent.count(" example")
        return Reply(text="twelve", tokens=(min(tokens, context), 1))

    async with ModelServer(reply) as server:
        result = await ask(server, "openai:a", file=picture(*["red"] * 3, kind="PDF"))
    assert result.success if context > 3_072 else "truncated" in result.error
