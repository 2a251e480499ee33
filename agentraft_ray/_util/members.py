"""The short ids of verifiers."""

from agentraft_ray._util.identity import digest


def id_of(identity: str) -> str:
    """Return the short id of the verifier with this identity."""
    return digest(ascii(identity).encode()).hex()[:16]
