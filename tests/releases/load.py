"""Writes to a cluster whose members come and go, and checks that no acknowledged write is lost.

load.py write               puts keys through 127.0.0.1 to 127.0.0.9 in turn, and prints each with its revision
load.py check ENDPOINT...   fails unless each member has all keys on standard input, at their revisions
"""

import base64
import http.client
import itertools
import json
import os
import sys
import time
import uuid
from typing import Any

PUTS_PER_TURN = 5
PAUSE_SECONDS = 0.01


class Client:
    """A connection to a member's JSON gateway, as the user in ETCDCTL_USER."""

    def __init__(self, endpoint: str, timeout_seconds: int) -> None:
        self.connection = http.client.HTTPConnection(endpoint, timeout=timeout_seconds)
        self.headers: dict[str, str] = {}
        if user := os.environ.get("ETCDCTL_USER"):
            name, password = user.split(":")
            self.headers["Authorization"] = self.call("auth/authenticate", name=name, password=password)["token"]

    def call(self, path: str, **request: str) -> Any:
        self.connection.request("POST", f"/v3/{path}", json.dumps(request), self.headers)
        response = self.connection.getresponse()
        body = response.read()
        if response.status != 200:
            raise http.client.HTTPException(body)
        return json.loads(body)


def encode(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def write() -> None:
    for host in itertools.cycle(range(1, 10)):
        try:
            client = Client(f"127.0.0.{host}:2379", timeout_seconds=2)
            for _ in range(PUTS_PER_TURN):
                key = encode(f"load/{uuid.uuid4()}")
                print(key, client.call("kv/put", key=key, value=key)["header"]["revision"], flush=True)
                time.sleep(PAUSE_SECONDS)
        except (OSError, http.client.HTTPException):
            time.sleep(PAUSE_SECONDS)


def check(endpoints: list[str]) -> None:
    acknowledged = {tuple(line.split()) for line in sys.stdin if line.endswith("\n")}
    for endpoint in endpoints:
        found = Client(endpoint, timeout_seconds=30).call("kv/range", key=encode("load/"), range_end=encode("load0"))
        lost = acknowledged - {(kv["value"], kv["mod_revision"]) for kv in found.get("kvs", [])}
        if lost:
            sys.exit(f"{endpoint} lacks {len(lost)} of {len(acknowledged)} acknowledged writes")


if sys.argv[1] == "write":
    write()
else:
    check(sys.argv[2:])
