"""Public names that were changed still work in their old spelling."""

from __future__ import annotations

import json
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from agentraft_ray.cli.main import main
from agentraft_ray.cluster.client import ClusterClient
from agentraft_ray.cluster.deployment import coordinator_settings
from agentraft_ray.cluster.settings import ClusterSettings, LayeredSettings, explain, made, settings_of
from agentraft_ray.serve.settings import ServeSettings

RENAMED = pytest.mark.parametrize(
    ("settings", "old", "new"), [(ClusterSettings, "shards", "coordinators"), (ServeSettings, "patience_s", "client_timeout_s")]
)


@pytest.fixture(autouse=True)
def _in_an_empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("AGENTRAFT_CONFIG", raising=False)


def output_of(capsys: pytest.CaptureFixture[str], *words: str) -> str:
    with pytest.raises(SystemExit) as ended:
        main(list(words))
    assert not ended.value.code
    return capsys.readouterr().out


@RENAMED
def test_an_old_setting_works_in_every_place_with_the_priority_of_that_place(
    settings: type[LayeredSettings], old: str, new: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def found(**arguments: Any) -> tuple[Any, str]:
        return next((one.value, one.source) for one in explain(settings, **arguments) if one.name == new)

    prefix, table = settings.model_config["env_prefix"], f"[{settings.table}]\n" if settings.table else ""
    old_variable, new_variable = f"{prefix}{old}".upper(), f"{prefix}{new}".upper()
    Path("agentraft.toml").write_text(f"{table}{old} = 2\n")
    assert found() == (2, "agentraft.toml")
    monkeypatch.setenv(old_variable, "3")
    assert found() == (3, f"environment {old_variable}")
    monkeypatch.setenv(new_variable, "4")
    assert found() == (4, f"environment {new_variable}")
    assert found(**{old: 5}) == (5, "argument")
    assert found(**{new: 6, old: 5}) == (6, "argument")


@RENAMED
def test_an_old_setting_is_an_attribute(settings: type[LayeredSettings], old: str, new: str) -> None:
    assert getattr(made(settings, **{new: 7}), old) == 7


def test_config_show_has_the_old_keys_in_json_only(capsys: pytest.CaptureFixture[str]) -> None:
    Path("agentraft.toml").write_text("coordinators = 2\n[serve]\nclient_timeout_s = 3\n")
    document = json.loads(output_of(capsys, "config", "show", "--json"))
    assert (document["cluster"]["shards"], document["serve"]["patience_s"]) == (2, 3)
    assert "shards" not in output_of(capsys, "config", "show")


def test_shards_is_an_attribute_of_a_cluster_and_the_name_on_the_wire() -> None:
    spec = coordinator_settings(settings_of(coordinators=3, store="redis://localhost:1/0"))
    assert msgspec.to_builtins(spec)["shards"] == 3
    client = ClusterClient(spec)
    try:
        assert (client.coordinators, client.shards) == (3, 3)
    finally:
        client.background.stop()


@pytest.mark.parametrize("flag", ["--coordinators", "--shards"])
def test_cluster_up_takes_the_old_flag_and_prints_the_old_key(
    flag: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("agentraft_ray.cluster.Cluster.launch", lambda **given: nullcontext(SimpleNamespace(name="default", **given)))
    monkeypatch.setattr("agentraft_ray.cluster.ray_session.address", lambda: "nowhere")
    monkeypatch.setattr("agentraft_ray.cluster.ray_session.auth_mode", lambda: "")
    monkeypatch.setattr("agentraft_ray.cli.cluster.wait_for_stop_signal", lambda: None)
    monkeypatch.setenv("PYTHONPATH", "")  # the command changes both paths
    monkeypatch.syspath_prepend(Path.cwd())
    document = json.loads(output_of(capsys, "cluster", "up", flag, "3", "--json"))
    assert (document["coordinators"], document["shards"]) == (3, 3)
    assert "--shards" not in output_of(capsys, "cluster", "up", "--help")
