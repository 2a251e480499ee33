"""A text dump of a Redis server: one command per line, as a Python literal."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from typing import Any


def dump(client: Any) -> str:
    """Return the commands that restore all keys. They set no expiry, so the data does not age."""
    keys = sorted(client.scan_iter())
    return "".join(f"{command!r}\n" for key in keys for command in _commands(client, key))


def restore(client: Any, text: str) -> None:
    pipeline = client.pipeline()
    for line in text.splitlines():
        pipeline.execute_command(*ast.literal_eval(line))
    pipeline.execute()


def _commands(client: Any, key: bytes) -> Iterator[tuple[object, ...]]:
    match client.type(key):
        case b"string":
            yield "SET", key, client.get(key)
        case b"hash":
            yield from (("HSET", key, *pair) for pair in sorted(client.hgetall(key).items()))
        case b"list":
            yield from (("RPUSH", key, item) for item in client.lrange(key, 0, -1))
        case b"set":
            yield "SADD", key, *sorted(client.smembers(key))
        case b"zset":
            for member, score in client.zrange(key, 0, -1, withscores=True):
                yield "ZADD", key, score, member
        case other:
            raise NotImplementedError(f"{key!r} is a {other!r}")
