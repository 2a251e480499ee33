"""Ray-specific wiring, kept separate so that the actor classes work without Ray."""

from agentraft_ray.actors.checkpoint_store import ClusterStore, StoreSpec
from agentraft_ray.actors.rpc import names
from agentraft_ray.actors.rpc.ray_calls import RayPeer
from agentraft_ray.checkpoint._encryption import cipher_from_key


def cluster_store(spec: StoreSpec, deployment: str, encryption_key: str) -> ClusterStore:
    """Create the store client for a deployment. It connects on first use."""
    store = ClusterStore(spec, RayPeer(names.store(deployment)))
    store.use_cipher(cipher_from_key(encryption_key or None))
    return store
