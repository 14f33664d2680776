"""One host: its directories, its member's process, and requests to that member."""

import base64
import http.client
import json
import os
import re
import shutil
import subprocess
from pathlib import Path
from typing import Any

from oracle import Keys, Violation, Volume
from programs import TRILITH
from security import PASSWORD, Security

# The limit for anything that must happen. Only a failing run waits that long.
DEADLINE_SECONDS = 180
# A request without a response only means that the member does not serve yet.
REQUEST_SECONDS = 2
# What a refusal must mention to count as naming the way out.
ADVICE = re.compile(
    r"--trilith-join|--force-new-cluster|\baside\b|(start|restore) (it |the member )?again|replace th(e|is) member"
    r"|restore (a|the|it)\b|check --wal-dir|docs/\w+\.md",
    re.IGNORECASE,
)
REMOVED = r"removed from (the|its) cluster"
NEEDS_LOGIN = "user name is empty|permission denied|invalid auth token|revision of auth store"
OBSOLETE = "volume is obsolete"
REFUSED_PEER = "refusing a peer"


def encode(key: str) -> str:
    return base64.b64encode(key.encode()).decode()


class Host:
    def __init__(self, number: int, address: str, root: Path, security: Security, server: str) -> None:
        self.number = number
        self.name = f"m{number}"
        self.address = address
        self.security = security
        # The release that the next start runs.
        self.server = server
        self.client_url = f"{security.scheme}://{address}:2379"
        self.peer_url = f"{security.scheme}://{address}:2380"
        self.mount = root / self.name
        self.data_dir = self.mount / "data"
        self.wal_dir = self.mount / "wal"
        self.volume = Volume(number)
        self.unmounted: list[tuple[Volume, Path]] = []

        # None if the operator has stopped the member. A process that has exited by itself stays here.
        self.process: subprocess.Popen[bytes] | None = None
        self.has_served = False
        self.token = ""
        # The revision of the latest read.
        self.revision = 0
        self.log_path = root / f"{self.name}.log"
        self.log_start = 0
        # These fail the seed at its end, so that they do not hide a loss of data.
        self.unexplained_exits: set[str] = set()

    def is_running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def expect_running(self, after: str) -> None:
        if not self.is_running():
            raise Violation(f"{self.name} exited after {after}:\n{self.exit_reason()}")

    def spawn(self, command: list[str]) -> None:
        self.check_exit()
        self.wal_dir.mkdir(parents=True, exist_ok=True)
        with self.log_path.open("a") as log:
            print("===", *command, file=log, flush=True)
            self.log_start = log.tell()
            self.has_served = False
            self.token = ""
            self.process = subprocess.Popen(command, stdout=log, stderr=log, env={})

    def stop(self, kill: bool = False) -> None:
        self.check_exit()
        if self.process and self.is_running():
            (self.process.kill if kill else self.process.terminate)()
            if self.process.wait(DEADLINE_SECONDS) in (0, -15) and self.has_served:
                self.volume.durable = self.volume.served
        self.discard_obsolete_volumes()
        self.process = None

    def discard_obsolete_volumes(self) -> None:
        """Follows the manual: once a member is refilled under its old id, its earlier volumes must never return."""
        if self.volume.refills and (self.data_dir / "member/snap/db").exists():
            self.unmounted.clear()
        if self.unmounted and self.process and self.has_logged(OBSOLETE):
            self.unmounted.clear()

    def erase(self, directory: Path) -> None:
        # A running member may create a file during the first pass.
        for _ in range(2):
            shutil.rmtree(directory, ignore_errors=True)

    def count_files(self) -> int:
        return sum(len(directories) + len(files) for _, directories, files in os.walk(self.mount))

    def complaints(self) -> list[str]:
        """The warnings and errors of the latest process."""
        lines = self.log_path.read_bytes()[self.log_start :].decode(errors="replace").splitlines()
        return [line for line in lines if '"level":"info"' not in line]

    def has_logged(self, pattern: str | re.Pattern[str]) -> bool:
        return any(re.search(pattern, line) for line in self.complaints())

    def exit_reason(self) -> str:
        # Warnings about connections and requests may follow the reason.
        lines = [line for line in self.complaints() if '"level":"warn"' not in line or re.search(REMOVED, line)]
        return lines[-1] if lines else ""

    def check_exit(self) -> None:
        if self.process is None or self.is_running() or self.server != TRILITH:
            return
        last = self.exit_reason()
        if self.process.returncode < 0 or self.has_logged("panicked"):
            raise Violation(f"{self.name} crashed:\n{last}")
        if not ADVICE.search(last):
            self.unexplained_exits.add(f"{self.name} exited without naming the way out:\n{last}")

    def connect(self, port: int, seconds: float) -> http.client.HTTPConnection:
        if self.security.context and port != 2381:
            return http.client.HTTPSConnection(self.address, port, timeout=seconds, context=self.security.context)
        return http.client.HTTPConnection(self.address, port, timeout=seconds)

    def request(self, port: int, path: str, body: object = None, seconds: float = REQUEST_SECONDS) -> tuple[int, str]:
        """The status is 0 without a response."""
        connection = self.connect(port, seconds)
        headers = {"Authorization": self.token} if self.token and port == 2379 else {}
        try:
            connection.request("POST" if body else "GET", path, json.dumps(body).encode() if body else None, headers)
            response = connection.getresponse()
            return response.status, response.read().decode()
        except (OSError, http.client.HTTPException):
            return 0, ""
        finally:
            connection.close()

    def call(self, method: str, body: object, seconds: float = REQUEST_SECONDS) -> dict[str, Any] | None:
        """Calls the JSON gateway. It logs in only on demand, because a cluster that was founded again has no users."""
        status, response = self.request(2379, f"/v3/{method}", body, seconds)
        if self.security.auth and re.search(NEEDS_LOGIN, response):
            self.token = ""
            status, response = self.request(2379, "/v3/auth/authenticate", {"name": "root", "password": PASSWORD}, 10)
            if status == 200:
                self.token = json.loads(response)["token"]
                status, response = self.request(2379, f"/v3/{method}", body, seconds)
        return json.loads(response) if status == 200 else None

    def read(self) -> Keys | None:
        """All keys, from a linearizable read."""
        response = self.call("kv/range", {"key": encode("\0"), "range_end": encode("\0")})
        if response is None:
            return None
        self.has_served = True
        self.revision = int(response["header"]["revision"])
        self.volume.member_id = int(response["header"]["member_id"])
        self.discard_obsolete_volumes()
        return frozenset(int(base64.b64decode(pair["key"])) for pair in response.get("kvs", []))

    def write(self, key: int, seconds: float = 10) -> bool:
        return self.call("kv/put", {"key": encode(str(key))}, seconds) is not None

    def members(self) -> list[dict[str, Any]]:
        """The member's own list, which needs no quorum. It is empty unless the member has opened its data."""
        status, body = self.request(2380, "/members")
        return json.loads(body) if status == 200 else []

    def log_end(self) -> tuple[int, ...]:
        """The term and index of the last entry, as the member tells them to its peers. Empty if they are unknown."""
        connection = self.connect(2380, REQUEST_SECONDS)
        try:
            connection.request("GET", "/members")
            greeting = json.loads(connection.getresponse().getheader("x-trilith-history", "{}"))
            return tuple(greeting.get("log_end") or ())
        except (OSError, http.client.HTTPException):
            return ()
        finally:
            connection.close()

    def voters(self) -> set[int]:
        return {member["id"] for member in self.members() if not member.get("isLearner")}

    def lists(self, other: Host) -> bool:
        return any(other.peer_url in member["peerURLs"] for member in self.members())
