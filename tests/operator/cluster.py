"""Starts members and tools, and shows the oracle what clients see. Every wait keeps reading and writing."""

import itertools
import os
import re
import subprocess
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from pathlib import Path
from typing import TypeVar

from host import ADVICE, DEADLINE_SECONDS, Host
from oracle import Keys, Oracle, Violation, Volume
from plan import Deployment
from programs import TRILITH, Programs
from security import Security

# Half the default, because replacing a member takes 30 election timeouts.
ELECTION_SECONDS = 0.5
POLL_SECONDS = 0.4
EXISTING = "--initial-cluster-state=existing"

Result = TypeVar("Result")


class Cluster:
    # The release of the servers and tools, unless a step chooses another one.
    release = TRILITH
    deadline_seconds = DEADLINE_SECONDS

    def __init__(self, deployment: Deployment, programs: Programs, root: Path, subnet: str) -> None:
        root.mkdir(exist_ok=True)
        self.deployment = deployment
        self.programs = programs
        self.root = root
        addresses = [f"{subnet}.{number}" for number in range(1, deployment.members + 2)]
        self.security = Security(deployment.tls, deployment.auth, root, addresses)
        hosts = [Host(n, address, root, self.security, self.release) for n, address in enumerate(addresses, 1)]
        self.hosts = hosts[:-1]
        # Runs only within a step: as a learner, or while a member is moved.
        self.spare = hosts[-1]
        self.is_founded = False
        self.initial_cluster = ",".join(f"{host.name}={host.peer_url}" for host in self.hosts)
        self.endpoints = ",".join(host.client_url for host in self.hosts)
        self.join_flag = f"--trilith-join={self.endpoints}"
        self.backup = root / "backup"
        self.majority = deployment.members // 2 + 1
        founders_min = 1 if deployment.flags == "grown" else self.majority
        self.oracle = Oracle(deployment.members, founders_min, volumes=[host.volume for host in self.hosts])
        self.serving: list[Host] = []
        self.numbers = itertools.count(1)
        self.tools: list[subprocess.Popen[bytes]] = []

    def close(self) -> None:
        for process in [host.process for host in [*self.hosts, self.spare] if host.process] + self.tools:
            process.kill()
            process.wait()

    def trace(self, line: str) -> None:
        with (self.root / "trace").open("a") as file:
            print(f"{datetime.now(UTC):%T.%f}"[:-3], line, file=file)

    def usual_flags(self, host: Host) -> list[str]:
        if self.deployment.flags == "existing" and self.is_founded:
            return [f"--initial-cluster={self.initial_cluster}", EXISTING]
        if self.deployment.flags in ("static", "existing") or host.server != TRILITH:
            return [f"--initial-cluster={self.initial_cluster}"]
        if self.deployment.flags == "statefulset":
            return [f"--initial-cluster={self.initial_cluster}", self.join_flag, "--trilith-bootstrap"]
        if host.number == 1:
            return [f"--initial-cluster=m1={host.peer_url}", self.join_flag, "--trilith-bootstrap"]
        return [self.join_flag]

    def start(self, host: Host, *extra: str, usual: bool = True, wait: bool = True) -> None:
        if host.is_running():
            return
        self.trace(f"  start {host.name} ({host.server}) {' '.join(flag.split('=')[0] for flag in extra)}")
        flags = list(dict.fromkeys([*self.usual_flags(host) * usual, *extra]))
        if host.server == TRILITH:
            flags += [f"--trilith-io-threads={self.deployment.io_threads}"]
            flags += [f"--trilith-backup-url={self.backup}"] * self.deployment.backup
            flags += self.security.join_flags * (self.join_flag in flags)

        if usual and EXISTING in flags and self.join_flag not in flags and not host.volume.has_data():
            host.volume.refills = True
        if usual and wait and self.deployment.flags == "static" and not (extra or self.running() or host.volume.met):
            host.volume.started_first = True
        self.note_founders([host])
        self.oracle.note_running([other.volume for other in [*self.running(), host]])
        host.spawn(
            [
                str(self.programs.path(host.server, "etcd")),
                f"--name={host.name}",
                f"--data-dir={host.data_dir}",
                f"--listen-client-urls={host.client_url}",
                f"--advertise-client-urls={host.client_url}",
                f"--listen-peer-urls={host.peer_url}",
                f"--initial-advertise-peer-urls={host.peer_url}",
                f"--listen-metrics-urls=http://{host.address}:2381",
                f"--election-timeout={ELECTION_SECONDS * 1000:.0f}",
                *[f"--wal-dir={host.wal_dir}"] * self.deployment.wal_dir,
                *self.security.server_flags,
                *flags,
            ]
        )
        # The order of starts should not depend on the machine's speed. The oracle does not rely on it.
        end = time.monotonic() + 10
        while wait and host.is_running() and time.monotonic() < end and not host.request(2380, "/members")[0]:
            time.sleep(0.1)

    def stop(self, hosts: list[Host], kill: bool = False) -> None:
        for host in hosts:
            if host.is_running():
                self.trace(f"  {'kill' if kill else 'stop'} {host.name}")
            host.stop(kill)
            self.note_founders(self.running())

    def running(self) -> list[Host]:
        return [host for host in [*self.hosts, self.spare] if host.is_running()]

    def new_volume(self, host: Host, origin: Keys = frozenset()) -> None:
        host.volume = Volume(host.number, origin)
        self.oracle.volumes.append(host.volume)

    def wipe(self, host: Host) -> None:
        self.trace(f"  wipe {host.name}")
        host.erase(host.mount)
        self.new_volume(host)

    def note_founders(self, hosts: list[Host]) -> None:
        """Marks the volumes that may begin a history: restored ones, and empty ones with no data in reach."""
        with_data = [host for host in self.hosts if host.volume.has_data()]
        for host in hosts:
            volume = host.volume
            if volume.history or volume.may_found:
                continue
            if volume.origin:
                volume.may_found = True
            elif self.deployment.flags == "existing":
                volume.may_found = not self.is_founded
            elif self.deployment.flags == "statefulset":
                # These founders wait for each other, so even a stopped member's data is in reach.
                volume.may_found = not with_data
            elif self.deployment.flags == "static" or host.number == 1:
                volume.may_found = not any(other.lists(host) for other in with_data)

    def backup_pieces(self) -> dict[str, set[str]]:
        """The names of the files in each chain."""
        chains = self.backup.glob("chain-*")
        return {chain.name: {name for _, _, names in os.walk(chain) for name in names} for chain in chains}

    def spawn_tool(self, program: str, *arguments: str, release: str = "") -> tuple[subprocess.Popen[bytes], Path]:
        output = self.root / f"{program}-{len(self.tools)}.log"
        self.trace(f"  {program} {' '.join(arguments[:4])} >{output.name}".replace(f"{self.root}/", ""))
        command = [str(self.programs.path(release or self.release, program)), *arguments]
        command += self.security.client_flags * (program == "etcdctl")
        with output.open("w") as file:
            self.tools.append(subprocess.Popen(command, stdout=file, stderr=file, env={}))
        return self.tools[-1], output

    def run_tool(self, program: str, *arguments: str, release: str = "") -> str | None:
        """Returns the output if the tool fails."""
        process, output = self.spawn_tool(program, *arguments, release=release)
        code = process.wait(self.deadline_seconds)
        return f"exit code {code}: {output.read_text()}" if code else None

    def change(self, error_if_done: str | None, *arguments: str) -> None:
        """Repeats an etcdctl command until it succeeds, or its error shows that an earlier attempt has."""

        def attempt() -> bool:
            endpoints = ",".join(host.client_url for host in self.serving) or self.endpoints
            error = self.run_tool("etcdctl", *arguments, f"--endpoints={endpoints}")
            return error is None or bool(error_if_done and re.search(error_if_done, error))

        self.wait(f"{' '.join(arguments[:2])} succeeds", attempt)

    def check_read(self, host: Host, keys: Keys) -> bool:
        """Returns whether the member counts as serving."""
        if not self.oracle.follow_survivors(host.volume, keys, [other.volume for other in self.hosts]):
            return False
        self.oracle.check_read(host.volume, keys)
        return True

    def observe(self) -> None:
        """Checks a read at every member, and then writes to each history that is served."""
        running = self.running()
        with ThreadPoolExecutor() as pool:
            responses = zip(running, pool.map(Host.read, running), strict=True)
            reads = {host: keys & self.oracle.acknowledged for host, keys in responses if keys is not None}

        self.note_founders(running)
        reads = {host: keys for host, keys in reads.items() if self.check_read(host, keys)}
        if list(reads) != self.serving:
            self.trace(f"  serving: {', '.join(f'{h.name} {len(keys)} keys' for h, keys in reads.items()) or 'none'}")
        self.serving = list(reads)
        for host in [*self.hosts, self.spare]:
            host.check_exit()

        for keys in set(reads.values()):
            group, key = [host for host in reads if reads[host] == keys], next(self.numbers)
            host = group[key % len(group)]
            history = host.volume.history
            if history and all(other in group and other.volume.history is history for other in self.hosts):
                history.all_have_met = True
            if (history is None or history.all_have_met) and host.write(key):
                self.oracle.record_write(host.volume, keys, key)

    def wait(self, what: str, is_done: Callable[[], Result | None], observe: bool = True) -> Result:
        end = time.monotonic() + self.deadline_seconds
        while True:
            if observe:
                self.observe()
            if result := is_done():
                return result
            if time.monotonic() > end:
                raise Violation(f"waited in vain until {what}")
            time.sleep(POLL_SECONDS)

    def watch(self, seconds: float) -> None:
        """Gives the members time to go wrong. A slow machine may hide a fault here, but cannot cause an alarm."""
        end = time.monotonic() + seconds
        self.wait("time has passed", lambda: self.serving == self.running() or time.monotonic() > end)

    def is_whole(self) -> bool:
        history = self.hosts[0].volume.history
        if self.serving != self.hosts or not history or not history.all_have_met:
            return False
        ids = {host.volume.member_id for host in self.hosts}
        return all(host.volume.history is history and host.voters() == ids for host in self.hosts)

    def wait_until_whole(self, after: str) -> None:
        self.wait(f"all members serve after {after}", lambda: self.is_whole() or self.running() != self.hosts)
        for host in self.hosts:
            host.expect_running(after)

    def check_refusals(self) -> None:
        """A member may silently lack a quorum only while another is stopped, or says what to do."""

        def is_explained() -> bool:
            refusing = [host for host in self.hosts if host not in self.serving]
            is_joining = self.serving and any(host.has_logged("waiting to join") for host in refusing)
            return not refusing or bool(is_joining) or any(host.has_logged(ADVICE) for host in refusing)

        if all(host.process for host in self.hosts) and not is_explained():
            self.wait("the members serve or name the way out", is_explained)
