"""Tests that a worker group's name encodes its resource requirements."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from agentraft_ray.actors.rpc.names import Demands, demands_of, group_of

_AMOUNTS = st.one_of(
    st.integers(1, 1_000_000_000),
    st.integers(1, 100_000).map(lambda tenthousandths: tenthousandths / 10_000),
)
_NAMES = st.text(min_size=1).filter(lambda name: name not in {"CPU", "GPU", "isolate"})


def test_different_requirements_get_different_groups() -> None:
    demands = [
        Demands(0, 0, {"node1": 1}, None),
        Demands(0, 0, {"node": 11}, None),
        Demands(0, 1, {}, None),
        Demands(0, 0, {"gpu": 1}, None),
    ]
    assert len({group_of(*demand) for demand in demands}) == len(demands)
    assert group_of(None, None, None, None) == group_of(0, 0, {}, None) == ""


@given(
    st.one_of(st.just(0), _AMOUNTS),
    st.one_of(st.just(0), _AMOUNTS),
    st.dictionaries(_NAMES, _AMOUNTS),
    st.sampled_from([None, "process"]),
)
def test_group_name_round_trips_requirements(
    num_cpus: float, num_gpus: float, resources: dict[str, float], isolate: str | None
) -> None:
    assert demands_of(group_of(num_cpus, num_gpus, resources, isolate)) == (
        num_cpus,
        num_gpus,
        resources,
        isolate,
    )
