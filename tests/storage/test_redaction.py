"""Tests that work which derives from a run or batch keeps its redaction hook."""

from dataclasses import dataclass
from email.message import Message
from functools import partial
from pathlib import Path
from typing import Any
from urllib.error import HTTPError

import pytest
from pydantic import BaseModel

from agentraft_ray import Guard, Pipeline, Step, StepContext, Task, wrap
from agentraft_ray._worker.compiled_pipeline import RunSettings
from agentraft_ray._worker.journal.failures import unavailable_service
from agentraft_ray._worker.journal.masked_values import MaskedValues
from agentraft_ray.checkpoint import InMemoryCheckpointStore
from agentraft_ray.cluster._pipeline_references import load_reference
from agentraft_ray.errors import CallFailed, FingerprintMismatch, InvalidConfig
from agentraft_ray.evaluation import VoteAudit, evaluate
from tests.storage.scenario import CARD, PAYMENT, look_up, mask, pay


def mask_memo(name: str, arguments: dict[str, Any]) -> dict[str, Any]:
    return {**arguments, "memo": "***"}


@pytest.mark.parametrize("hook", [None, mask_memo])
async def test_writer_without_the_hook_is_rejected(hook: Any) -> None:
    other = Pipeline([pay], "payment", redact=hook)
    store, rows = InMemoryCheckpointStore(), [Task("Pay", id="a"), Task("Pay", id="b")]
    async with wrap(PAYMENT, store=store) as first, wrap(other, store=store) as second:
        await first.run(Task("Pay", id="run"))
        await first.batch(rows[:1], name="rows").aio.run()
        before = set(store.table.runs)
        for write in (
            lambda: second.fork("run", "pay"),
            lambda: second.batch(rows, name="rows").aio.run(allow=["mixed_versions"]),
            lambda: second.batch(name="rows").aio.process(rows, allow=["mixed_versions"]),
            lambda: first.batch(name="rows").aio.fork("pay", pipeline=other),
            lambda: VoteAudit(first.client, "rows").draw(second),
        ):
            with pytest.raises(FingerprintMismatch, match="redact"):
                await write()
        assert set(store.table.runs) == before
        with pytest.raises(FingerprintMismatch, match="redact"):
            await evaluate(other, runs=["run"], source=first.client, confirm=True)


async def test_child_applies_its_own_hook_and_that_of_its_parent() -> None:
    async def delegate(ctx: StepContext) -> Any:
        return await ctx.run(PAYMENT, Task("Pay"))

    store = InMemoryCheckpointStore()
    async with wrap(Pipeline([delegate], redact=mask_memo), store=store) as parent:
        await parent.run(Task("Pay", id="run"))
    [child] = set(store.table.runs) - {"run"}
    async with wrap(PAYMENT, store=store) as alone:
        [call] = await alone.client.trace(child, "pay")
        assert call.arguments == {"card": "***", "amount": 5, "memo": "***"}
        with pytest.raises(FingerprintMismatch, match="redact"):
            await alone.fork(child, "pay")


def test_stored_import_path_cannot_replace_the_hook() -> None:
    settings = RunSettings(redact=f"{__name__}:mask_memo")
    hook = load_reference("tests.storage.scenario:PAYMENT", "", settings).compiled.redact
    assert hook is not None
    assert hook("pay", {"card": CARD})["card"] == "***"


async def test_step_and_its_replay_see_the_same_error() -> None:
    seen = []

    async def step(ctx: StepContext) -> str:
        try:
            await ctx.call(look_up, CARD)
        except CallFailed as error:
            seen.append(str(error))
        return await ctx.ask("Done?")

    async with wrap(Pipeline([step], redact=mask), store="memory") as coordinator:
        await coordinator.run(Task("Look", id="run"))
        await coordinator.client.answer("run", "It is done.")
        await coordinator.resume("run")
    live, replayed = seen
    assert live == replayed
    assert "no '[redacted]'" in live


async def test_hook_is_identified_by_its_name() -> None:
    def edited(name: str, arguments: dict[str, Any]) -> dict[str, Any]:
        return {}

    def on(hook: Any) -> Any:
        return wrap(Pipeline([Step("pay", pay, needs_approval=True)], redact=hook), store=store)

    store = InMemoryCheckpointStore()
    async with on(mask) as first, on(edited) as second:
        await first.run(Task("Pay", id="run"))
        await first.client.approve("run", "pay")
        with pytest.raises(FingerprintMismatch, match="redact"):
            await second.resume("run")
    edited.__name__ = "mask"
    async with on(partial(edited)) as third:
        assert (await third.resume("run")).success


def mask_field(field: str, name: str, arguments: dict[str, Any]) -> dict[str, Any]:
    return {**arguments, field: "***"}


@dataclass
class Masker:
    field: str

    def __call__(self, name: str, arguments: dict[str, Any]) -> dict[str, Any]:
        return mask_field(self.field, name, arguments)


@pytest.mark.parametrize(
    "make",
    [
        {"card": lambda _, it: it | {"card": ""}, "memo": lambda _, it: it | {"memo": ""}}.get,
        lambda field: lambda name, arguments: mask_field(field, name, arguments),
        lambda field: partial(mask_field, field),
        Masker,
    ],
    ids=["lambda", "closure", "partial", "instance"],
)
async def test_anonymous_hook_is_identified_by_its_content(make: Any) -> None:
    def on(hook: Any) -> Any:
        return wrap(Pipeline([Step("pay", pay, needs_approval=True)], redact=hook), store=store)

    store, copy = InMemoryCheckpointStore(), make("card")
    async with on(make("card")) as first, on(make("memo")) as other, on(copy) as same:
        await first.run(Task("Pay", id="run"))
        await first.client.approve("run", "pay")
        with pytest.raises(FingerprintMismatch, match="redact"):
            await other.resume("run")
        assert (await same.resume("run")).success
        with pytest.raises(FingerprintMismatch, match="redact"):
            await other.fork("run", "pay")


def test_anonymous_hook_with_unknown_content_is_rejected() -> None:
    with pytest.raises(InvalidConfig, match="named function"):
        wrap(Pipeline([pay], redact=partial(mask_field, Path("fields"))), store="memory")


class Payment(BaseModel):
    card: str
    expiry: str


def validate(text: str) -> None:
    Payment.model_validate({"card": text})


def wrap_validation(text: str) -> None:
    try:
        validate(text)
    except ValueError as error:
        raise ValueError(f"The payment is invalid: {error}") from error


def validate_long(text: str) -> None:
    validate("A long text. " * 9 + text + " and more")


def raise_object(text: str) -> None:
    raise ValueError(Payment(card=text, expiry=""))


def raise_number(text: str) -> None:
    raise ValueError(int(text[-16:]))


def raise_part(text: str) -> None:
    raise ValueError(f"The card {text[-16:]} is blocked.")


def raise_bytes(text: str) -> None:
    raise ValueError({text: text.encode()})


def raise_in_handler(text: str) -> None:
    try:
        int(text)
    except ValueError:
        raise ValueError("The card is invalid.")  # noqa: B904


@pytest.mark.parametrize(
    "tool",
    [
        validate,
        validate_long,
        wrap_validation,
        raise_object,
        raise_number,
        raise_part,
        raise_bytes,
        raise_in_handler,
    ],
)
async def test_error_does_not_quote_a_masked_value(tool: Any) -> None:
    number, seen, store = "4111222233334444", [], InMemoryCheckpointStore()

    def hook(name: str, arguments: dict[str, Any]) -> dict[str, Any]:
        return {key: value.replace(number, "***") for key, value in arguments.items()}

    async def step(ctx: StepContext) -> None:
        try:
            await ctx.call(tool, f"Pay with {number}")
        except CallFailed as error:
            seen.append((str(error), isinstance(error.__cause__, ValueError)))
            await ctx.ask("Fail?")
        await ctx.call(tool, f"Try again with {number}")

    pipeline = Pipeline([Step("step", step, max_retries=0)], redact=hook)
    async with wrap(pipeline, store=store) as coordinator:
        await coordinator.run(Task("Pay", id="run"))
        await coordinator.client.answer("run", "Yes.")
        await coordinator.resume("run")
    assert number[-10:] not in repr(vars(store.table))
    assert set(seen) == {(seen[0][0], True)}


def raise_decoded(card: bytes) -> None:
    raise ValueError(card.decode())


def raise_keys(card: dict[str, int]) -> None:
    raise ValueError(*card)


@pytest.mark.parametrize(
    "call",
    [
        (raise_decoded, b"Ada Lovelace"),
        (raise_keys, {"Ada Lovelace": 1}),
        (raise_keys, {"Lovelace@example.org": 1}),
        (partial(look_up, card="Ada Lovelace"),),
    ],
)
async def test_error_does_not_quote_bytes_keys_or_bound_arguments(call: Any) -> None:
    async def step(ctx: StepContext) -> None:
        await ctx.call(*call)

    store = InMemoryCheckpointStore()
    async with wrap(Pipeline([step], redact=mask), store=store, max_retries=0) as coordinator:
        assert not (await coordinator.run(Task("Pay"))).success
    assert "Lovelace" not in repr(vars(store.table))


def test_masking_keeps_the_status_of_an_http_error() -> None:
    error = HTTPError("https://bank.example", 429, "Slow down", Message(), None)
    outage = unavailable_service(error)
    assert outage is not None
    assert unavailable_service(MaskedValues({"amount": 429}, {}).scrub_error(error)) == outage


@pytest.mark.parametrize("arguments", [(CARD, "many"), ([CARD], 1), (CARD,), (CARD, 1)])
async def test_invalid_effect_and_failing_rule_do_not_quote_a_masked_value(arguments: Any) -> None:
    guard, store = Guard(), InMemoryCheckpointStore()

    @guard.effect
    async def charge(card: str, amount: int) -> str:
        return "It is paid."

    @guard.before(charge)
    def is_valid(card: str) -> None:
        validate(card)

    async def step(ctx: StepContext) -> str:
        return await charge(*arguments)

    pipeline = Pipeline([Step("step", step, max_retries=0)], redact=mask)
    async with wrap(pipeline, store=store) as coordinator:
        assert not (await coordinator.run(Task("Pay"))).success
    assert CARD not in repr(vars(store.table))
