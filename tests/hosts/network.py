"""Several hosts on one machine, made of Linux namespaces, and the network between them. Needs root,
iproute2, nftables and util-linux.

Each host has its own network, process ids, host name, /tmp and /dev/shm, so what works here needs
no shared disk and no shared process table. All of them hang on a bridge that has no way out: no
packet leaves the machine. Nothing is left behind, because the kernel removes a namespace with its
last process, and all processes end with the program that started them.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import time
from collections.abc import Iterable, Mapping
from pathlib import Path

__all__ = ["Host", "Network", "missing"]

_SUBNET = "10.77.0"
# The first process of a host has to reap the orphans of all others.
_WAIT = "while :; do sleep 100000 & wait; done"
_START_S = 20.0


def missing() -> str:
    """Why hosts cannot be made on this machine, "" if they can."""
    if os.geteuid() != 0:
        return "network namespaces need root"
    programs = [
        name
        for name in ("ip", "nft", "unshare", "nsenter", "setpriv")
        if shutil.which(name) is None
    ]
    if programs:
        return (
            f"{', '.join(programs)} not found; Debian has them in iproute2, nftables and util-linux"
        )
    tried = subprocess.run(
        ["unshare", "--net", "--mount", "--pid", "--fork", "nft", "add table bridge test"],
        capture_output=True,
        text=True,
        check=False,
    )
    return (
        f"this machine allows no network namespaces or no nftables: {tried.stderr.strip()}"
        if tried.returncode
        else ""
    )


def _run(*command: str, text: str | None = None, timeout_s: float = 60) -> str:
    done = subprocess.run(
        command, input=text, capture_output=True, text=True, timeout=timeout_s, check=False
    )
    if done.returncode:
        raise RuntimeError(
            f"{' '.join(command)} ended with {done.returncode}:\n{done.stdout}{done.stderr}"
        )
    return done.stdout


def _start(
    namespaces: Iterable[str], script: str, log: Path
) -> tuple[subprocess.Popen[bytes], int]:
    """Start a shell in new namespaces; the process that ends it, and its own process id."""
    command = [
        "setpriv",
        "--pdeathsig",
        "KILL",
        "unshare",
        *namespaces,
        "--fork",
        "--kill-child",
        "bash",
        "-c",
        script,
    ]
    with log.open("ab") as output:
        outer = subprocess.Popen(
            command, stdout=output, stderr=output, stdin=subprocess.DEVNULL, start_new_session=True
        )
    children = Path(f"/proc/{outer.pid}/task/{outer.pid}/children")
    deadline = time.monotonic() + _START_S
    while not (found := children.read_text().split()):
        if outer.poll() is not None or time.monotonic() > deadline:
            raise RuntimeError(f"no process in new namespaces, see {log}")
        time.sleep(0.01)
    return outer, int(found[0])


class Host:
    """A machine with an `address` and a `name`. `files` = its /tmp, as others see it."""

    def __init__(self, network: Network, name: str, number: int) -> None:
        self.name = name
        self.address = f"{_SUBNET}.{number}"
        self.files = network.directory / name
        self.port = f"port{number}"
        self._network = network
        self._first: subprocess.Popen[bytes] | None = None
        self._pid = 0
        self._spawned: list[subprocess.Popen[bytes]] = []

    def __repr__(self) -> str:
        return f"Host({self.name!r})"

    @property
    def is_on(self) -> bool:
        """Whether it runs."""
        return self._pid != 0

    def power_on(self) -> None:
        """Start it. Its files are as they were."""
        (self.files / "home").mkdir(parents=True, exist_ok=True)
        self._first, self._pid = _start(
            ["--net", "--mount", "--uts", "--ipc", "--pid", "--mount-proc"],
            self._boot(),
            self._network.logs / f"{self.name}.log",
        )
        self._network.plug(self._pid, self.port)
        self.take_address(self.address)
        (self.files / "plugged").touch()  # the shell waits for it
        deadline = time.monotonic() + _START_S
        while (self.files / "plugged").exists():
            if time.monotonic() > deadline:
                raise RuntimeError(f"host {self.name} does not start, see {self._network.logs}")
            time.sleep(0.01)

    def _boot(self) -> str:
        """What its first process does."""
        lines = ["set -e", "mount --make-rprivate /", f"hostname {self.name}"]
        for folder in self._network.shared:
            inside = self.files / folder.relative_to("/tmp")
            inside.mkdir(parents=True, exist_ok=True)
            lines += [f"mount --bind {folder} {inside}", f"mount -o remount,bind,ro {inside}"]
        return "\n".join(
            [
                *lines,
                f"mount --bind {self._network.directory}/hosts /etc/hosts",
                "mount -t tmpfs -o size=2g tmpfs /dev/shm",
                f"mount --rbind {self.files} /tmp",
                "while [ ! -e /tmp/plugged ]; do sleep 0.01; done",
                "rm /tmp/plugged",
                _WAIT,
            ]
        )

    def take_address(self, address: str) -> None:
        """Answer under this address from now on, as the new server does after a failover."""
        self.address = address
        self._ip("addr", "flush", "dev", "eth0")
        self._ip("addr", "add", f"{address}/24", "dev", "eth0")
        # As real hosts have one; nothing is behind it.
        self._ip("route", "replace", "default", "via", f"{_SUBNET}.254")
        for other in self._network.hosts.values():
            if other is not self and other.is_on:
                other._ip("neigh", "flush", "to", address)

    def _ip(self, *words: str) -> None:
        _run("nsenter", "-t", str(self._pid), "--net", "ip", *words)

    def power_off(self) -> None:
        """End all its processes at once, without a farewell to anybody, as when the plug is pulled."""
        if self._first is not None:
            self._network.unplug(self.port)
            self._first.kill()
            # Nsenter stops itself when its command is stopped, and does not go on with it.
            for process in self._spawned:
                process.send_signal(signal.SIGCONT)
            for process in (self._first, *self._spawned):
                process.wait()
            self._first, self._pid, self._spawned = None, 0, []

    def _inside(self, command: Iterable[str], env: Mapping[str, str] | None) -> list[str]:
        words = [
            f"{name}={value}"
            for name, value in {**self._network.env, "HOME": "/tmp/home", **(env or {})}.items()
        ]
        return [
            "nsenter",
            "-t",
            str(self._pid),
            "--all",
            "--wdns=/tmp",
            "--",
            "env",
            "-i",
            *words,
            *command,
        ]

    def run(
        self, *command: str, env: Mapping[str, str] | None = None, timeout_s: float = 120
    ) -> str:
        """What a command prints that runs there. Raises RuntimeError if it fails."""
        return _run(*self._inside(command, env), timeout_s=timeout_s)

    def spawn(self, label: str, *command: str, env: Mapping[str, str] | None = None) -> None:
        """Start a command there and leave it running. Its output goes to the network's `logs`."""
        with (self._network.logs / f"{self.name}.{label}.log").open("ab") as log:
            process = subprocess.Popen(
                self._inside(command, env),
                stdout=log,
                stderr=log,
                stdin=subprocess.DEVNULL,
                start_new_session=True,
            )
        self._spawned.append(process)

    def processes(self) -> dict[int, str]:
        """The command lines of its processes, without the first one, by their process ids on this
        machine.
        """
        found = {}
        for one in Path("/proc").glob("[0-9]*"):
            try:
                if (one / "ns/pid").readlink() == Path(
                    f"/proc/{self._pid}/ns/pid"
                ).readlink() and one.name != str(self._pid):
                    found[int(one.name)] = (
                        (one / "cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")
                    )
            except OSError:  # it has ended
                continue
        return found

    def signal(self, number: signal.Signals, word: str = "") -> int:
        """Send a signal to all processes with `word` in their command line; how many there were."""
        pids = [pid for pid, command in self.processes().items() if word in command]
        for pid in pids:
            try:
                os.kill(pid, number)
            except ProcessLookupError:
                continue
        return len(pids)


class Network:
    """Hosts by name, and the faults of the network between them. Use it with `with`.

    `shared` = folders below /tmp that every host can read; what is elsewhere on the machine, they
    all see. `env` = the environment of all commands. `directory` gets the hosts' files and `logs`.
    """

    def __init__(
        self,
        directory: Path,
        names: Iterable[str],
        *,
        shared: Iterable[Path],
        env: Mapping[str, str],
    ) -> None:
        self.directory, self.shared, self.env = directory, list(shared), env
        self.logs = directory / "logs"
        self.hosts = {name: Host(self, name, number) for number, name in enumerate(names, start=1)}
        self._bridge: subprocess.Popen[bytes] | None = None
        self._pid = 0

    def __enter__(self) -> Network:
        self.logs.mkdir(parents=True)
        known = [
            "127.0.0.1 localhost",
            *(f"{host.address} {host.name}" for host in self.hosts.values()),
        ]
        (self.directory / "hosts").write_text("\n".join(known) + "\n")
        self._bridge, self._pid = _start(["--net", "--pid"], _WAIT, self.logs / "network.log")
        for words in (
            "link set lo up",
            "link add br0 type bridge",
            "link set br0 up",
            f"addr add {_SUBNET}.254/24 dev br0",
        ):
            self._do("ip", *words.split())
        self.heal()
        return self

    def __exit__(self, *_: object) -> None:
        for host in self.hosts.values():
            host.power_off()
        if self._bridge is not None:
            self._bridge.kill()
            self._bridge.wait()

    def _do(self, *command: str, text: str | None = None) -> None:
        _run("nsenter", "-t", str(self._pid), "--net", *command, text=text)

    def plug(self, pid: int, port: str) -> None:
        """Connect the network namespace of a process to the bridge."""
        self._do(
            "ip", "link", "add", port, "type", "veth", "peer", "name", "eth0", "netns", str(pid)
        )
        self._do("ip", "link", "set", port, "master", "br0", "up")
        for device in ("lo", "eth0"):
            _run("nsenter", "-t", str(pid), "--net", "ip", "link", "set", device, "up")

    def unplug(self, port: str) -> None:
        """Remove a port, and the host's end of the cable with it."""
        self._do("ip", "link", "del", port)

    def _drop(self, rules: Iterable[str]) -> None:
        rows = [
            "type filter hook forward priority 0; policy accept;",
            *(f"{rule} drop" for rule in rules),
        ]
        chain = "\n".join(["table bridge faults {", "chain forward {", *rows, "}", "}"])
        self._do("nft", "-f", "-", text=f"flush ruleset\n{chain}\n")

    def heal(self) -> None:
        """End all faults."""
        self._drop([])

    def cut(self, host: Host, *others: Host, one_way: bool = False) -> None:
        """Lose all packets between a host and these others, or all others. `one_way`: only those
        that `host` sends.
        """
        rules = []
        for other in others or [one for one in self.hosts.values() if one is not host]:
            rules.append(f'iifname "{host.port}" oifname "{other.port}"')
            if not one_way:
                rules.append(f'iifname "{other.port}" oifname "{host.port}"')
        self._drop(rules)

    def lose(self, percent: int) -> None:
        """Lose this share of all packets."""
        self._drop([f"numgen random mod 100 < {percent}"])
