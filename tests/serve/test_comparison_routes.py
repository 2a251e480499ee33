"""Tests for the routes that compare two batches."""

import csv
import io
from pathlib import Path

from agentraft_ray import File, NonRetryableError, Step, StepContext, wrap
from agentraft_ray.serve._auth import new_token
from tests.batch.quality.test_compare_edits import Chain, sign_drafts
from tests.serve.batches import plain, run_orders
from tests.serve.served import BOSS, READER, TOKENS, served
from tests.serve.versions import BROKEN, REPAIRED, right_intent, run_versions


def bearer(token: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {token}"}


async def test_comparison_has_a_verdict_and_pages_of_the_rows_that_differ() -> None:
    async with served(drives=False) as server:
        get = server.client.get
        name = await run_versions(server.services.client, has_answers=True)
        assert [it["name"] for it in (await get("/v1/batches/june/experiments")).json()] == [name]
        path = f"/v1/batches/june/comparisons/{name}"
        view = (await get(path, params={"change": "broken"})).json()
        assert (view["verdict"], view["changes"]) == ("better", {"repaired": 26, "broken": 2})
        assert {int(row["id"]) for row in view["differences"]} == {*BROKEN}
        assert {(row["old_grade"], row["new_grade"]) for row in view["differences"]} == {
            ("right", "wrong")
        }

        pages = [(await get(path, params={"start": at, "limit": 20})).json() for at in (0, 20)]
        listed = [row["id"] for page in pages for row in page["differences"]]
        exported = csv.DictReader(io.StringIO((await get(f"{path}/export")).text))
        assert listed == [row["id"] for row in exported]
        assert len(listed) == 28

        wrong = (await get("/v1/batches/june/rows?wrong=true")).json()["rows"]
        assert [row["position"] for row in wrong] == [*REPAIRED]

        await run_orders(server.services.client, plain, 3)
        assert (await get("/v1/batches/june/comparisons/orders")).status_code == 422
        assert (await get("/v1/batches/june/comparisons/july")).status_code == 404


async def test_labels_hide_the_origin_and_need_the_right_to_correct() -> None:
    operator, operator_line = new_token("olga", ["read", "operate"])
    outsider, outsider_line = new_token("otto", ["read", "operate", "overrule"])
    tokens = ";".join([TOKENS, operator_line, f"{outsider_line} orders"])
    async with served(drives=False, tokens=tokens, token=BOSS) as server:
        client = server.client
        name = await run_versions(server.services.client)
        path = f"/v1/batches/june/comparisons/{name}"
        assert (await client.get(f"{path}/draw")).json()["size"] == 0
        assert (await client.post(f"{path}/draw?size=5")).status_code == 200
        assert (await client.post(f"{path}/draw?size=6")).status_code == 422

        response = await client.get(f"{path}/draw")
        assert name not in response.text
        assert "Sorted" not in response.text
        item = response.json()["next"]
        other = (await client.get(f"{path}/draw?session=2")).json()["next"]
        assert other["row_id"] != item["row_id"]

        shown = [output["value"]["parts"][0]["text"] for output in item["outputs"]]
        choice = ["first", "second"][shown.index(right_intent(int(item["row_id"])))]
        label = {"row_id": item["row_id"], "choice": choice}
        for token in (READER, operator, outsider):
            for target in ("draw?again=true", "draw/labels"):
                refused = await client.post(f"{path}/{target}", json=label, headers=bearer(token))
                assert refused.status_code == 403
        assert (await client.get(path, headers=bearer(outsider))).status_code == 403

        assert (await client.post(f"{path}/draw/labels", json=label)).json()["next"]
        view = (await client.get(path, headers=bearer(READER))).json()
        assert (view["labels"], view["unlabelled"], view["draw_size"]) == (1, 4, 5)


async def test_label_of_an_earlier_step_never_judges_the_results() -> None:
    chain = Chain(1)
    chain.text = "Please ask the {} team about this."
    async with served(drives=False, tokens=TOKENS, token=BOSS) as server:
        chain.store = server.services.client.store
        await sign_drafts(chain, chain.version("a"), "week")
        found = await chain.batch(chain.version("b", misroutes={0})).experiment()
        client, path = server.client, f"/v1/batches/week/comparisons/{found.new.name}"
        await client.post(f"{path}/draw")
        label = {"row_id": "0", "choice": "both", "step": "sort"}
        for _ in range(2):
            view = (await client.post(f"{path}/draw/labels", json=label)).json()
            assert view["next"]["step"] is None
        await client.post(f"{path}/draw/labels", json=label | {"choice": "neither", "step": None})
        assert (await client.get(path)).json()["unlabelled"] == 0


async def test_row_with_a_document_is_labelled_although_one_side_has_failed(tmp_path: Path) -> None:
    (receipt := tmp_path / "receipt.txt").write_text("Total: 12 EUR")

    def read(ctx: StepContext) -> int:
        return 12

    def fail(ctx: StepContext) -> int:
        raise NonRetryableError("The total is unreadable")

    async with served(drives=False) as server:
        rows = [{"id": "a", "receipt": File(receipt)}]
        for name, function in {"june": fail, "july": read}.items():
            async with wrap(Step("read", function), store=server.services.client.store) as shop:
                await shop.batch(rows, name=name, id_column="id", goal="Read").aio.run()
        path = "/v1/batches/june/comparisons/july"
        await server.client.post(f"{path}/draw?size=1")
        item = (await server.client.get(f"{path}/draw")).json()["next"]
        assert [it["name"] for it in item["form"]["documents"]] == ["receipt.txt"]
        shown = [output["value"] and output["value"]["text"] for output in item["outputs"]]
        assert {*shown} == {None, "12"}

        label = {"row_id": "a", "choice": ["first", "second"][shown.index("12")]}
        assert (await server.client.post(f"{path}/draw/labels", json=label)).json()["next"] is None
        [row] = (await server.client.get(path)).json()["differences"]
        assert (row["change"], row["old_grade"]) == ("repaired", "not shipped")
        assert row["inputs"]["receipt"].endswith("receipt.txt")
