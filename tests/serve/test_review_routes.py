"""Tests of the review inbox in the HTTP API."""

from __future__ import annotations

from typing import Any

from agentraft_ray import Pipeline, Step, Vote
from agentraft_ray.serve._auth import new_token
from tests.serve.batches import reviewed, run_orders
from tests.serve.served import HERE, Served, served

votes = Pipeline(
    [Step("city", lambda ctx: ctx.voter, vote=Vote(voters=["Oslo", "Rome"]))], name="votes"
)
PIPELINES = {"big": f"{HERE}:big", "votes": f"{__name__}:votes"}


async def waiting(server: Served, run_id: str, other_than: str = "") -> str:
    run = await server.until(
        run_id, lambda run: run["waits"] and run["waits"][0]["id"] not in other_than
    )
    return f"/v1/review/{run_id}/{run['waits'][0]['id']}"


async def test_reviewers_claim_and_decide_within_their_permissions() -> None:
    (ann, first), (bob, second) = new_token("ann"), new_token("bob")
    eve, third = new_token("eve", ["read"])
    async with served(
        pipelines=PIPELINES, tokens=f"{first};{second} votes;{third}", token=ann
    ) as server:

        async def post(token: str, path: str, **body: Any) -> Any:
            return await server.client.post(
                path, json=body, headers={"Authorization": f"Bearer {token}"}
            )

        big, vote = [
            await waiting(server, await server.submit(name, run_id=name)) for name in PIPELINES
        ]
        page = (await server.client.get("/v1/review?cause=approval")).json()
        assert (len(page["entries"]), page["counts"]) == (1, {"approval": 1})
        item = (await post(bob, "/v1/review/claim")).json()["item"]
        assert item == (await server.client.get(vote)).json()
        assert (await post(ann, f"{vote}/claim")).json() == {"is_held": False}
        for token in (bob, eve):
            assert (await post(token, big, kind="accept")).status_code == 403
            assert (await post(token, f"{big}/claim")).status_code == 403
        assert (
            await post(bob, vote, kind="accept", candidate=item["candidates"][1]["id"])
        ).is_success
        assert (await post(ann, vote, kind="reject")).json()["type"] == "urn:agentraft:wait-ended"
        assert (await post(ann, big, kind="accept", value="Better")).json()["next_step"] == ""
        for name, editor in (("big", "ann"), ("votes", None)):
            run = await server.until(name, lambda run: run["status"] == "succeeded")
            assert run["steps_shown"][0]["edited_by"] == editor


async def test_edit_cannot_bypass_the_approvers_rule() -> None:
    async with served(pipelines=PIPELINES, approvers=2) as server:
        first = await waiting(server, await server.submit("votes", run_id="r"))
        await server.client.post(first, json={"kind": "accept", "value": "Bern"})
        second = await waiting(server, "r", other_than=first)
        assert (await server.client.post(second, json={"kind": "accept"})).json()["missing"] == 1
        alias = await server.client.post(second, json={"kind": "accept", "reviewer": "bob"})
        assert alias.status_code == 422


async def test_reused_idempotency_key_does_not_confirm_another_edit() -> None:
    async with served(pipelines=PIPELINES) as server:
        path = await waiting(server, await server.submit("votes", run_id="r"))
        for value, status in (("Bern", 202), ("Bern", 202), ("Riga", 409)):
            response = await server.client.post(
                path, json={"kind": "accept", "value": value}, headers={"Idempotency-Key": "k"}
            )
            assert response.status_code == status


async def test_batch_filter_reveals_nothing_about_other_pipelines() -> None:
    token, line = new_token("bob")
    async with served(drives=False, tokens=f"{line} votes", token=token) as server:
        await run_orders(server.services.client, reviewed, 4)
        await run_orders(server.services.client, votes, 3, "own")
        other, absent, own = [
            (await server.client.get(f"/v1/review?limit=1&batch={name}")).json()
            for name in ("orders", "absent", "own")
        ]
    assert other == absent
    assert (len(own["entries"]), own["counts"]["disagreement"]) == (1, 2)
