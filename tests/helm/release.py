"""A Helm release of the chart: the commands that change it, and what its pods and members do then."""

import json
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Literal, TextIO

from api import api

# The limit of each wait. Only a failure reaches it, even on a slow machine.
WAIT_SECONDS_MAX = 180
POLL_SECONDS = 0.25
PASSWORD = "secret"
# The reasons that kubelet.py gives for a pod whose member does not run.
STOPPED = {"Unschedulable", "ErrImagePull", "CrashLoopBackOff"}

type Mistake = Literal["image", "flag"] | None


class Violation(Exception):
    """The chart has broken one of its promises."""


def require(condition: object, violation: str) -> None:
    if not condition:
        raise Violation(violation)


def wait_until(what: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while not condition():
        require(time.monotonic() < deadline, f"waited in vain until {what}")
        time.sleep(POLL_SECONDS)


@dataclass(frozen=True)
class Values:
    members: int = 3
    # Keeps the pods from starting.
    mistake: Mistake = None
    # An annotation of the pods, which stands for any change that restarts them.
    edition: int = 0


@dataclass(frozen=True)
class Pod:
    uid: str
    revision: str
    # `Ready`, or why the pod is not.
    reason: str


@dataclass(frozen=True)
class Result:
    succeeded: bool
    output: str


class Release:
    def __init__(self, chart: str, slot: int, has_password: bool, has_log: bool, trace: TextIO) -> None:
        self.chart = chart
        self.helm_name = f"s{slot}"
        self.name = f"s{slot}-store"
        self.has_password = has_password
        self.has_log = has_log
        self.trace = trace
        # The numbers of the pods in the latest member list. Without a quorum, no list can be read or changed.
        self.voters: set[int] = set()
        self.learners: set[int] = set()

    def run(self, *command: str, stdin: str | None = None) -> Result:
        """Runs a command, and adds it to the trace with its output."""
        print(time.strftime("%T $"), *command, stdin or "", file=self.trace, flush=True)
        done = subprocess.run(
            command, input=stdin, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False
        )
        print(done.stdout, file=self.trace, flush=True)
        return Result(done.returncode == 0, done.stdout)

    def kubectl(self, *arguments: str) -> None:
        require(self.run("kubectl", *arguments).succeeded, f"kubectl {' '.join(arguments)} has failed")

    def paste(self, command: str) -> Result:
        """Runs a command of Helm's output in a shell. No kubelet serves logs, so these come from their files."""
        logs = 'kubectl() { if [ "$3" = logs ]; then tail -n "${5#*=}" "pod-$4.log"; else command kubectl "$@"; fi; }'
        return self.run("bash", stdin=f"{logs}\n{command}")

    def helm(self, *arguments: str, hook_can_end: bool) -> Result:
        """Helm waits for its hooks. If one cannot end, a short timeout has the same result as the default."""
        result = self.run("helm", *arguments, f"--timeout={WAIT_SECONDS_MAX if hook_can_end else 2}s")
        if not hook_can_end:
            # The job's deadline is before the default timeout.
            self.kubectl("delete", "job", f"{self.name}-retire", "--ignore-not-found", "--cascade=foreground")
        return result

    def apply(self, verb: str, values: Values, hook_can_end: bool) -> Result:
        # The election timeout also sets the wait for a lost member.
        flags = ["--heartbeat-interval=50", "--election-timeout=400", "--bcrypt-cost=4"]
        settings = {
            "nameOverride": "store",
            "members": values.members,
            "image": {"repository": "misspelt/trilith" if values.mistake == "image" else "localhost/trilith"},
            "extraArgs": [*flags, "--misspelt"] if values.mistake == "flag" else flags,
            "podAnnotations": {"edition": str(values.edition)},
            "auth": {"rootPassword": PASSWORD if self.has_password else ""},
            "storage": {"log": {"enabled": self.has_log}},
        }
        arguments = [f"--set-json={key}={json.dumps(value)}" for key, value in settings.items()]
        return self.helm(verb, self.helm_name, self.chart, *arguments, hook_can_end=hook_can_end)

    def upgrade(self, *flags: str) -> Result:
        """Upgrades with the values of the last revision, and these flags."""
        return self.run("helm", "upgrade", self.helm_name, self.chart, "--reuse-values", *flags)

    def revisions(self) -> list[int]:
        history = subprocess.check_output(["helm", "history", self.helm_name, "--output=json"])
        return [entry["revision"] for entry in json.loads(history)]

    def stateful_set(self) -> Any:
        return api(f"statefulsets/{self.name}", group="apis/apps/v1")

    def values(self) -> Values:
        """The values in effect. A command that has failed may have applied its own."""
        spec = self.stateful_set()["spec"]
        container = spec["template"]["spec"]["containers"][0]
        mistake: Mistake = None
        if container["image"].startswith("misspelt/"):
            mistake = "image"
        elif "--misspelt" in container["command"]:
            mistake = "flag"
        return Values(spec["replicas"], mistake, int(spec["template"]["metadata"]["annotations"]["edition"]))

    def pods(self) -> dict[int, Pod]:
        pods = {}
        for pod in api(f"pods?labelSelector=app={self.name}")["items"]:
            metadata = pod["metadata"]
            conditions = pod["status"].get("conditions", [{"reason": "New"}])
            number = int(metadata["name"].rpartition("-")[2])
            pods[number] = Pod(
                metadata["uid"], metadata["labels"]["controller-revision-hash"], conditions[0]["reason"]
            )
        return pods

    def ready_pods(self) -> dict[int, Pod]:
        return {number: pod for number, pod in self.pods().items() if pod.reason == "Ready"}

    def claims(self) -> list[str]:
        claims = api(f"persistentvolumeclaims?labelSelector=app={self.name}")["items"]
        return [claim["metadata"]["name"] for claim in claims]

    def etcdctl(self, numbers: list[int], *arguments: str, login: bool = True) -> Result:
        endpoints = ",".join(f"{self.name}-{number}.{self.name}.test.svc:2379" for number in numbers)
        command = ["etcdctl", f"--endpoints={endpoints}", "--command-timeout=2s", *arguments]
        if self.has_password and login:
            command.append(f"--user=root:{PASSWORD}")
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        return Result(done.returncode == 0, done.stdout if done.returncode == 0 else done.stderr)

    def read_members(self, ready: list[int]) -> bool:
        listing = self.etcdctl(ready, "member", "list", "--write-out=json")
        if listing.succeeded:
            self.voters = set()
            self.learners = set()
            for member in json.loads(listing.output)["members"]:
                number = int(member["peerURLs"][0].partition(".")[0].rpartition("-")[2])
                (self.learners if member.get("isLearner") else self.voters).add(number)
        return listing.succeeded

    def is_rolled_out(self) -> bool:
        status = self.stateful_set()["status"]
        return all(pod.revision == status["updateRevision"] and pod.reason == "Ready" for pod in self.pods().values())

    def is_settled(self) -> bool:
        """Whether neither the controller nor the members can make further progress."""
        stateful_set = self.stateful_set()
        pods = self.pods()
        if not is_controller_idle(stateful_set, pods):
            return False

        ready = [number for number, pod in pods.items() if pod.reason == "Ready"]
        if ready and not self.read_members(ready):
            return False
        if not set(ready) <= self.voters or any(pod.reason == "New" for pod in pods.values()):
            return False

        running = {number for number, pod in pods.items() if pod.reason not in STOPPED}
        waiting = running - set(ready)
        if not self.voters:
            # The first start needs all members.
            return len(running) < len(pods)
        if len(running & self.voters) <= len(self.voters) // 2:
            return not ready
        # No member can join while another is down.
        return not waiting or (not waiting & self.voters and not self.voters | self.learners <= running)

    def settle(self) -> None:
        try:
            wait_until("the pods have settled", self.is_settled)
        finally:
            reasons = {number: pod.reason for number, pod in self.pods().items()}
            print(time.strftime("%T"), f"pods: {reasons}, voters: {self.voters}", file=self.trace, flush=True)


def is_controller_idle(stateful_set: Any, pods: dict[int, Pod]) -> bool:
    spec = stateful_set["spec"]
    status = stateful_set["status"]
    if status.get("observedGeneration") != stateful_set["metadata"]["generation"]:
        return False
    if pods.keys() != set(range(spec["replicas"])):
        return False
    if spec["updateStrategy"]["type"] == "OnDelete":
        return True

    for number in sorted(pods, reverse=True):
        if pods[number].revision != status["updateRevision"]:
            return False
        if pods[number].reason != "Ready":
            break
    return True
