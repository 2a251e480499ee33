"""The configuration for `ray up`."""

from __future__ import annotations

import copy
from pathlib import Path

import yaml

CONFIG = Path(__file__).resolve().parents[2] / "cluster" / "deploy" / "ray-up.yaml"


def test_config_is_valid_and_requires_a_token() -> None:
    from ray.autoscaler._private.util import prepare_config, validate_config

    config = yaml.safe_load(CONFIG.read_text())
    validate_config(prepare_config(copy.deepcopy(config)))
    commands = [*config["head_start_ray_commands"], *config["worker_start_ray_commands"]]
    assert ["RAY_AUTH_MODE=token" in line for line in commands if "ray start" in line] == [True] * 2
    assert config["provider"]["use_internal_ips"] is True
