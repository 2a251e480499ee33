"""The passwords, tokens and keys of a cluster."""

import base64
import hashlib
import secrets

from agentraft_ray.cluster.kubernetes._objects import (
    VALKEY_PORT,
    Manifest,
    encryption_key,
    manifest,
    name_of,
    ray_token_key,
)
from agentraft_ray.cluster.kubernetes._ray_tls import generate_authority
from agentraft_ray.cluster.kubernetes._resources import AgentRaftCluster


def generate_secrets(cluster: AgentRaftCluster) -> list[Manifest]:
    """Return the Secrets of a cluster, with new random values on every call.

    Create each Secret only if it does not exist, and never replace one. Values that must match
    are in the same Secret, so any subset can be created. The Secrets are immutable, so that an
    accidental `kubectl apply` cannot replace the encryption key.
    """
    key = encryption_key(cluster)
    token = ray_token_key(cluster)
    gcs_password = _password()
    certificate, authority_key = generate_authority()
    values = {
        key.name: {key.key: base64.b64encode(secrets.token_bytes(32)).decode()},
        token.name: {token.key: _password()},
        name_of(cluster, "ray-tls"): {"ca.crt": certificate, "ca.key": authority_key},
        name_of(cluster, "gcs"): {
            "users.acl": f"user default on #{_sha256(gcs_password)} ~* &* +@all\n",
            "password": gcs_password,
        },
    }
    if cluster.spec.store.external is None:
        values[name_of(cluster, "log")] = _log_store_values(cluster)
    if cluster.spec.api is not None:
        api_token = "art_" + secrets.token_urlsafe(32)
        values[name_of(cluster, "api")] = {
            "token": api_token,
            "tokens": f"admin read,submit,operate,overrule sha256:{_sha256(api_token)}",
        }
    return [
        manifest(cluster, "v1", "Secret", name, "secrets", immutable=True, stringData=data)
        for name, data in values.items()
    ]


def _log_store_values(cluster: AgentRaftCluster) -> dict[str, str]:
    password = _password()
    admin_password = _password()
    # Unauthenticated clients, such as the probes, can only ping. `admin` is for backups.
    users = (
        "user default on nopass resetkeys resetchannels -@all +ping\n"
        f"user agentraft on #{_sha256(password)} ~agentraft:* resetchannels +@all -@admin "
        "-@dangerous -scan -randomkey -dbsize -function -script|flush -script|kill +config|get "
        "+info\n"
        f"user admin on #{_sha256(admin_password)} ~* &* +@all\n"
    )
    host = f"{name_of(cluster, 'log')}.{cluster.namespace}.svc"
    return {
        "url": f"redis://agentraft:{password}@{host}:{VALKEY_PORT}/0",
        "users.acl": users,
        "admin-password": admin_password,
    }


def _password() -> str:
    return secrets.token_hex(32)


def _sha256(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()
