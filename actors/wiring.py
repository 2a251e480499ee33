"""How a process of a cluster reaches the others over Ray; separate from the actors, so that those
work without it.
"""

from __future__ import annotations

from agentraft_ray.actors.checkpoint_store import ClusterStore, StoreSpec
from agentraft_ray.actors.rpc import names
from agentraft_ray.actors.rpc.ray_calls import RayPeer
from agentraft_ray.checkpoint.encryption import EncryptingCipher

__all__ = ["cluster_store"]


def cluster_store(spec: StoreSpec, deployment: str, encryption_key: str) -> ClusterStore:
    """The store of a deployment: its server, and its store actor. Nothing is connected before the
    first call.
    """
    store = ClusterStore(spec, RayPeer(names.store(deployment)))
    store.own_cipher = EncryptingCipher(encryption_key) if encryption_key else None
    return store
