"""The state of a fleet, in the key-value store of Ray's head node.

It survives the restart of any actor. Versions are pickled, so they must not be kept in the
checkpoint store, whose writers may not run code. Every call blocks.
"""

import contextlib
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from typing import Any

import ray
from ray.exceptions import RayError
from ray.experimental.internal_kv import (
    _internal_kv_del,
    _internal_kv_get,
    _internal_kv_list,
    _internal_kv_put,
)

from agentraft_ray._serving.vllm.isolation import ServerExit
from agentraft_ray._util.tracebacks import brief
from agentraft_ray.actors.fleet.table import FleetTable, ShadowResults
from agentraft_ray.actors.rpc import ray_calls
from agentraft_ray.actors.rpc.messages import decode, encode
from agentraft_ray.actors.rpc.peer import PeerLost

NAMESPACE = "agentraft-fleet"

_MAX_EXITS = 100


@contextlib.contextmanager
def _on_head_node() -> Iterator[None]:
    try:
        yield
    except RayError as error:
        raise PeerLost(f"Ray's head node is unavailable: {brief(error)}") from error


@dataclass(frozen=True)
class Registry:
    """The table, the shadow results and the servers' exits of one fleet.

    Attributes:
        id: The id of the fleet's owner actor. A later deployment of the same name has another id.
    """

    id: str

    @classmethod
    def of(cls, owner: str) -> Registry:
        """Return the registry that belongs to a named actor, or raise `PeerLost`."""
        return cls(ray_calls.find(owner)._actor_id.hex())

    @_on_head_node()
    def is_orphan(self) -> bool:
        """Return whether the owner has ended for good."""
        from ray._private.state import actors  # noqa: PLC0415 - the public API needs the dashboard

        return bool(actors(self.id).get("State", "DEAD") == "DEAD")

    @_on_head_node()
    def manager(self) -> Any:
        """Return the handle of the `FleetManager`, or None if the fleet has not been used."""
        with contextlib.suppress(ValueError):
            return ray.get_actor(self.id, namespace=NAMESPACE)
        return None

    def read(self, known: FleetTable | None = None) -> FleetTable:
        """Return the current table, which is `known` itself if nothing has changed."""
        while keys := self._keys("table/"):
            if known is not None and max(keys) == self._table_key(known.revision):
                return known
            if data := self._get(max(keys)):  # The entry is emptied when the next one is added.
                table: FleetTable = decode(data, FleetTable)
                return table
        return FleetTable()

    @_on_head_node()
    def update(self, change: Callable[[FleetTable], object]) -> None:
        """Change the table atomically. `change` is called again after a concurrent change."""
        is_taken = True
        while is_taken:
            table = self.read()
            change(table)
            table.revision += 1
            is_taken = _internal_kv_put(
                self._table_key(table.revision),
                encode(table),
                overwrite=False,
                namespace=NAMESPACE,
            )
        # The key remains, so that a slow writer cannot create this revision again.
        _internal_kv_put(self._table_key(table.revision - 1), b"", namespace=NAMESPACE)

    @_on_head_node()
    def report(self, rollout: str, member: str, results: bytes) -> None:
        """Store the encoded `ShadowResults` of one verifier actor."""
        _internal_kv_put(f"{self.id}/shadow/{rollout}/{member}", results, namespace=NAMESPACE)

    def results(self, rollout: str) -> ShadowResults:
        """Return the sum of the results that the verifier actors have reported."""
        total = ShadowResults()
        for data in filter(None, map(self._get, self._keys(f"shadow/{rollout}/"))):
            part: ShadowResults = decode(data, ShadowResults)
            total.add(part.counts, part.disagreements)
        return total

    @_on_head_node()
    def add_exit(self, server: str, ended: ServerExit) -> None:
        """Store the exit of a server with this key, and delete its oldest exits."""
        key = f"{self.id}/exits/{server}/{ended.at_s:020.6f}"
        _internal_kv_put(key, encode(ended), namespace=NAMESPACE)
        for old in sorted(self._keys(f"exits/{server}/"))[:-_MAX_EXITS]:
            _internal_kv_del(old, namespace=NAMESPACE)

    def exits(self, server: str, known: Collection[bytes]) -> dict[bytes, ServerExit]:
        """Return the exits of the servers with this key by id, oldest first, except known ids."""
        keys = sorted(key for key in self._keys(f"exits/{server}/") if key not in known)
        return {key: decode(data, ServerExit) for key in keys if (data := self._get(key))}

    @_on_head_node()
    def clear(self) -> None:
        """Delete the table and all results."""
        _internal_kv_del(f"{self.id}/", del_by_prefix=True, namespace=NAMESPACE)

    def _table_key(self, revision: int) -> bytes:
        return f"{self.id}/table/{revision:012d}".encode()

    @_on_head_node()
    def _keys(self, prefix: str) -> list[bytes]:
        return list(_internal_kv_list(f"{self.id}/{prefix}", namespace=NAMESPACE))

    @_on_head_node()
    def _get(self, key: bytes) -> bytes:
        return _internal_kv_get(key, namespace=NAMESPACE) or b""
