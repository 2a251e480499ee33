"""The log's server as the manifest sets it up, on a real one: it keeps the promise that the store
checks, for the user that we get.
"""

from __future__ import annotations

import json
import re
import secrets
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest
import redis
import yaml

from agentraft_ray import Pipeline, Step, Task, wrap
from agentraft_ray.checkpoint.base import RunStore
from agentraft_ray.checkpoint.embedded import find_server
from agentraft_ray.checkpoint.redis import RedisCheckpointStore
from agentraft_ray.testing.store_conformance import StoreConformance, create_run
from tests.checkpoint.servers import binaries, running

pytestmark = pytest.mark.server

MANIFESTS = Path(__file__).resolve().parents[2] / "cluster" / "deploy" / "kubernetes"


class Server(NamedTuple):
    """A server with the configuration and the users of the manifests."""

    url: str
    """That of the secret, at this server."""
    admin: str
    anybody: str


def manifest(file: str, kind: str, name: str) -> dict:  # type: ignore[type-arg]
    (found,) = (
        one
        for one in yaml.safe_load_all((MANIFESTS / file).read_text())
        if (one["kind"], one["metadata"]["name"]) == (kind, name)
    )
    return found


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    place = tmp_path_factory.mktemp("log")
    made = subprocess.run(
        [sys.executable, MANIFESTS / "make-secrets"], capture_output=True, check=True
    ).stdout
    secret = {one["metadata"]["name"]: one["stringData"] for one in json.loads(made)["items"]}
    (place / "users.acl").write_text(secret["agentraft-log"]["users.acl"])
    text = manifest("log-store.yaml", "ConfigMap", "agentraft-log")["data"]["valkey.conf"]
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    ours = {
        "dir /data": f"dir {place}\nbusy-reply-threshold 100",
        "port 6379": f"port {port}\nbind 127.0.0.1",
    }
    ours |= {"aclfile /etc/valkey-acl/users.acl": f"aclfile {place / 'users.acl'}"}
    for theirs, here in ours.items():
        assert theirs in text
        text = text.replace(theirs, here)
    (place / "valkey.conf").write_text(text)
    process = subprocess.Popen(
        [find_server().path, place / "valkey.conf"],
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )
    try:
        anybody = f"redis://127.0.0.1:{port}"
        deadline = time.monotonic() + 10
        while not _answers(anybody):
            assert process.poll() is None, "the server does not take its configuration"
            assert time.monotonic() < deadline
            time.sleep(0.02)
        url = secret["agentraft-store"]["url"].replace("agentraft-log:6379", f"127.0.0.1:{port}")
        yield Server(
            url,
            f"redis://admin:{secret['agentraft-log']['admin-password']}@127.0.0.1:{port}",
            anybody,
        )
    finally:
        process.kill()
        process.wait()


@pytest.fixture
def url(server: Server) -> str:
    return server.url


def _answers(url: str) -> bool:
    try:
        with redis.Redis.from_url(url) as client:
            return bool(client.ping())
    except redis.ConnectionError:
        return False


async def test_the_store_finds_its_promise_kept_and_runs_pipelines(url: str) -> None:
    async with wrap(
        Pipeline([Step("a", lambda ctx: "done"), Step("b", lambda ctx: "x" * 100_000)]), store=url
    ) as coordinator:
        assert (await coordinator.run(Task("goal", id="r"))).success
        assert (await coordinator.resume(await coordinator.fork("r", "b"))).success
        assert [event.type.value async for event in coordinator.events("r")][-1] == "run_success"


def test_nobody_else_gets_in_and_our_user_may_do_nothing_to_the_server(server: Server) -> None:
    reading = (
        ("GET", "agentraft:x"),
        ("SCAN", "0"),
        ("EVAL", "return 1", "0"),
        ("INFO",),
        ("SUBSCRIBE", "x"),
    )
    with redis.Redis.from_url(server.anybody) as stranger:
        for words in reading:
            with pytest.raises(redis.exceptions.NoPermissionError):
                stranger.execute_command(*words)
    beyond = (
        "FLUSHALL|CONFIG SET save 1|SHUTDOWN|ACL LIST|SCRIPT FLUSH|FUNCTION FLUSH|KEYS *|SCAN "
        "0|RANDOMKEY|GET other|PUBLISH x y"
    )
    with redis.Redis.from_url(server.url) as ours:
        for command in beyond.split("|"):
            with pytest.raises(redis.exceptions.NoPermissionError):
                ours.execute_command(*command.split())
    with redis.Redis.from_url(server.admin) as admin:
        assert admin.execute_command("BGREWRITEAOF")


def test_a_script_that_never_ends_is_seen_by_the_probe(server: Server) -> None:
    """Kubernetes then starts the server again. A step has the store's password, and could send one."""
    containers = manifest("log-store.yaml", "StatefulSet", "agentraft-log")["spec"]["template"][
        "spec"
    ]["containers"]
    command = containers[0]["livenessProbe"]["exec"]["command"][-1]
    alive = re.fullmatch(r"valkey-cli ping \| grep -qE '(.+)'", command)
    assert alive

    def probe() -> str:
        with socket.create_connection(
            ("127.0.0.1", int(server.anybody.rpartition(":")[2])), timeout=5
        ) as connection:
            connection.sendall(b"PING\r\n")
            return connection.recv(1000).decode()

    assert re.search(alive[1], probe())
    with redis.Redis.from_url(server.url) as ours, redis.Redis.from_url(server.admin) as admin:
        ours.connection_pool.get_connection().send_command("EVAL", "while true do end", 0)
        deadline = time.monotonic() + 10
        while re.search(alive[1], answer := probe()):
            assert time.monotonic() < deadline
        assert answer.startswith("-BUSY")
        admin.script_kill()
        while not re.search(alive[1], probe()):
            assert time.monotonic() < deadline


class TestOurUserMayDoAllThatTheStoreNeeds(StoreConformance):
    """The published suite for stores, as that user."""

    @pytest.fixture(autouse=True)
    def _at(self, server: Server) -> None:
        self.url, self.admin = server.url, server.admin
        self.prefix = f"agentraft:{secrets.token_hex(4)}"  # the user may touch no other keys

    async def make_store(self) -> RunStore:
        return RedisCheckpointStore(self.url, prefix=self.prefix)

    async def foreign_keys(self, store: RunStore) -> list[str]:
        with redis.Redis.from_url(self.admin) as client:
            return [key.decode() for key in client.scan_iter() if not key.startswith(b"agentraft:")]


async def test_server_restarts_after_a_torn_write() -> None:
    config = manifest("log-store.yaml", "ConfigMap", "agentraft-log")["data"]["valkey.conf"]
    settings = dict(
        line.split(maxsplit=1)
        for line in config.splitlines()
        if line.startswith(("aof-", "append"))
    )
    with running(binaries()["bundled"], **settings) as log_server:
        store = RedisCheckpointStore(log_server.url)
        pen = await create_run(store)
        await pen.write(b"acknowledged")
        await pen.write(b"torn")
        log_server.kill()
        aof = next(log_server.directory.glob("appendonlydir/*.incr.aof"))
        # Between the two commands of the last append.
        aof.write_bytes(aof.read_bytes().rpartition(b"HSET")[0])
        log_server.start()
        assert (await store.read(pen.run_id))[2:] == [b"acknowledged"]
        assert (await store.meta(pen.run_id)).index == 3
        await store.close()
