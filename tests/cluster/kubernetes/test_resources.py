"""Validation of the custom resources in Python, and the files that are generated from them."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import kubernetes_validate
import pytest
import yaml

from agentraft_ray.cluster.kubernetes._resources import AgentRaftBatch, AgentRaftCluster
from agentraft_ray.errors import InvalidConfig
from tests.cluster.kubernetes.crds import render_crds
from tests.cluster.kubernetes.invalid_resources import INVALID
from tests.cluster.kubernetes.rendered import DEPLOY, ROOT, batch_document


@pytest.mark.parametrize(("document", "message"), INVALID.values(), ids=INVALID)
def test_invalid_resource_is_rejected(document: dict[str, Any], message: str) -> None:
    resource = AgentRaftBatch if document["kind"] == "AgentRaftBatch" else AgentRaftCluster
    with pytest.raises(InvalidConfig, match=message):
        resource.parse(document)


def test_fields_added_by_the_api_server_are_ignored() -> None:
    document = batch_document() | {"status": {"unknown": 1}}
    document["metadata"] |= {"uid": "1234", "generation": 2, "labels": {"a": "b"}}
    assert AgentRaftBatch.parse(document).metadata.uid == "1234"


def test_chart_has_the_current_crds() -> None:
    committed = list(yaml.safe_load_all((DEPLOY / "helm/crds/agentraft.yaml").read_text()))
    assert committed == render_crds(), "Run: make crds"


def test_crds_match_the_kubernetes_schema() -> None:
    for crd in render_crds():
        kubernetes_validate.validate(crd, "1.34", strict=True)


def _rows(schema: dict[str, Any], path: str = "") -> Iterator[str]:
    for name, field in schema["properties"].items():
        default = field.get("default")
        shown = f"`{json.dumps(default)}`" if isinstance(default, str | int | float) else ""
        shown = "required" if name in schema.get("required", ()) else shown
        yield f"| `{path}{name}` | {field['type']} | {shown} | {field['description']} |"
        inner = field.get("items", field)
        # `api` repeats the pod settings of the cluster.
        if "properties" in inner and path != "api." and name != "conditions":
            yield from _rows(inner, f"{path}{name}{'[]' if 'items' in field else ''}.")


def reference_tables() -> Iterator[str]:
    """Yield the tables of the spec and status of each resource."""
    for crd in render_crds():
        parts = crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]
        for part in ("spec", "status"):
            header = ["| Field | Type | Default | Description |", "|---|---|---|---|"]
            yield "\n".join([*header, *_rows(parts[part])])


def test_reference_lists_every_field() -> None:
    page = (ROOT / "docs/reference/kubernetes.md").read_text()
    for table in reference_tables():
        assert table in page, f"Put this table in the reference:\n{table}"
