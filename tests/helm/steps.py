"""What an operator does to a release, and the checks after each step.

To repair a release, the operator uses only correct values, the commands in Helm's output, and one from the manual.
"""

import os
import re
import threading
from dataclasses import replace
from pathlib import Path

from release import Release, Result, Values, require, wait_until

# A repair may take an upgrade that is refused, one that is not, and the deletion of claims.
REPAIR_UPGRADES_MAX = 4
WRITE_INTERVAL_SECONDS = 0.5


def commands(output: str, part: str) -> list[str]:
    """The indented commands that contain the text `part`. A line that ends with && or || continues."""
    indented = re.findall(r"^    (kubectl (?:.*(?:&&|\|\|)\n)*.*)", output, re.MULTILINE)
    return [command for command in indented if part in command]


class Operator:
    def __init__(self, release: Release) -> None:
        self.release = release
        # The values of each of Helm's revisions.
        self.history: dict[int, Values] = {}
        # The numbers of the pods that find no node.
        self.without_node: set[int] = set()
        self.acknowledged: list[str] = []
        self.finished = threading.Event()
        self.writer = threading.Thread(target=self.write_continuously)

    def write(self, key: str) -> bool:
        ready = list(self.release.ready_pods())
        if not ready or not self.release.etcdctl(ready, "put", key, "value").succeeded:
            return False
        self.acknowledged.append(key)
        return True

    def write_continuously(self) -> None:
        while not self.finished.wait(WRITE_INTERVAL_SECONDS):
            self.write(f"key-{len(self.acknowledged)}-{os.urandom(4).hex()}")

    def serves(self) -> bool:
        return bool(self.release.ready_pods())

    def is_healthy(self) -> bool:
        return self.release.is_rolled_out() and not self.release.values().mistake

    def record(self, values: Values) -> None:
        """A refusal by a template adds no revision, and one that is deleted frees its number."""
        revisions = self.release.revisions()
        self.history = {revision: self.history.get(revision, values) for revision in revisions}

    def install(self, values: Values) -> Result:
        can_serve = not values.mistake and len(self.release.voters) <= values.members
        result = self.release.apply("install", values, hook_can_end=can_serve)
        self.history = {}
        self.record(values)
        self.release.settle()
        return result

    def reinstall(self, members: int) -> None:
        """Installs a healthy release again, on its claims."""
        values = replace(self.release.values(), members=members)
        earlier_members = len(self.release.voters)
        self.uninstall()
        result = self.install(values)

        if members < earlier_members:
            notes = self.release.run("helm", "get", "notes", self.release.helm_name).output
            require("with the earlier number of members" in notes, "the notes omit that members are missing")
            self.uninstall()
            result = self.install(replace(values, members=earlier_members))
        require(result.succeeded and self.serves(), "a release does not serve on the claims of its predecessor")

    def uninstall(self) -> None:
        self.release.run("helm", "uninstall", self.release.helm_name)
        # Helm leaves the jobs of hooks that have not succeeded.
        jobs = ["auth", *(f"rollback-needs-healthy-member-{number}" for number in range(4))]
        self.release.kubectl("delete", "job", *(f"{self.release.name}-{job}" for job in jobs), "--ignore-not-found")
        wait_until("the pods are gone", lambda: not self.release.pods())

    def change(self, values: Values, revision: int | None = None) -> Result:
        """Upgrades to these values, or rolls back to a revision that has them. That must stop no further member."""
        release = self.release
        before = release.values()
        ready_before = release.ready_pods()

        hook_can_end = values.mistake != "image"
        if revision is None:
            # A sole member stops with a wrong flag, and the job for the password then waits for it.
            hook_can_end &= not (values.mistake and values.members == 1 and before.members == 1)
            result = release.apply("upgrade", values, hook_can_end)
        else:
            # A rollback to one member has no check, so its other job waits for that member.
            hook_can_end &= values.members > 1 or 0 in ready_before
            result = release.helm("rollback", release.helm_name, str(revision), hook_can_end=hook_can_end)
            if not result.succeeded:
                self.forget_refused_rollback()
        self.record(values)
        after = release.values()
        if after.members < before.members:
            # A sole member restarts at once, before it can report the removals.
            release.voters &= set(range(after.members))
            self.return_nodes(first=after.members)
        release.settle()

        require(after == values or (after == before and not result.succeeded), f"the values are now {after}")
        if self.without_node:
            kept = {number: pod.uid for number, pod in release.pods().items()}
            for number, pod in ready_before.items():
                require(kept.get(number, pod.uid) == pod.uid, f"pod {number} was stopped while another had no node")
        if ready_before and not (after.members == 1 and after.mistake):
            require(self.serves(), "Helm has taken the cluster down")
        return result

    def upgrade(self, values: Values) -> Result:
        was_healthy = self.is_healthy()
        before = self.release.values()
        result = self.change(values)
        require(result.succeeded or not commands(result.output, "delete"), "a refusal prints an unchecked deletion")

        # The refusal asks for a cluster that serves, and that no longer has the members of these claims.
        old_claims = re.search(r"these claims exist: (.*)\.", result.output)
        if old_claims and self.serves() and max(self.release.voters) < before.members:
            self.release.kubectl("delete", "pvc", *old_claims[1].split())
            result = self.change(values)

        if not values.mistake:
            harmless = was_healthy or values == before
            require(result.succeeded or not harmless, "Helm has refused a harmless upgrade")
            way_out = "restore the quorum|Wait until the cluster serves|pause rollouts"
            require(result.succeeded or re.search(way_out, result.output), "a refusal names no way out")
            require(not was_healthy or self.is_healthy(), "an upgrade of a healthy cluster has not finished")
        return result

    def rollback(self, revision: int) -> Result:
        values = self.history[revision]
        ready = self.release.ready_pods()
        harmless = values.mistake != "image" and 0 in ready and set(range(values.members - 1)) <= ready.keys()
        voters = set(self.release.voters)
        result = self.change(values, revision)

        require(result.succeeded or not harmless, "Helm has refused a harmless rollback")
        require(not result.succeeded or values.members - 2 <= max(voters, default=0), "a rollback has revived members")
        return result

    def forget_refused_rollback(self) -> None:
        manual = Path(os.environ["REPOSITORY"], "docs/helm.md").read_text()
        [command] = commands(manual, "pending-rollback")
        self.release.paste(command.replace("name=db", f"name={self.release.helm_name}"))

    def lose_pod(self, number: int) -> None:
        self.release.kubectl("delete", "pod", f"{self.release.name}-{number}")
        self.release.settle()

    def lose_node(self, number: int) -> None:
        self.without_node.add(number)
        Path(f"no-node-{self.release.name}-{number}").touch()
        self.lose_pod(number)

    def return_nodes(self, first: int = 0) -> None:
        """Lets the pods from this number on find a node again."""
        for number in [number for number in self.without_node if number >= first]:
            Path(f"no-node-{self.release.name}-{number}").unlink()
            self.without_node.remove(number)

    def lose_volume(self, number: int) -> None:
        pod = f"{self.release.name}-{number}"
        self.release.kubectl("delete", "--ignore-not-found", f"pvc/data-{pod}", f"pvc/log-{pod}", f"pod/{pod}")
        self.release.settle()
        require(self.is_healthy(), "a member that has lost its volume does not join again")

    def repair(self) -> None:
        """Upgrades with correct values, and follows Helm's output until the cluster is healthy."""
        release = self.release
        self.return_nodes()
        wait_until("all pods have a node", lambda: all(p.reason != "Unschedulable" for p in release.pods().values()))
        release.settle()

        values = replace(release.values(), mistake=None)
        for _ in range(REPAIR_UPGRADES_MAX):
            result = self.change(values)
            if self.follow(result):
                self.check_cluster()
                return
        require(False, "Helm's output does not lead to a healthy cluster")

    def follow(self, result: Result) -> bool:
        """Pastes the commands of a refusal or of the notes, and returns whether the cluster is healthy then."""
        release = self.release
        if not result.succeeded:
            pauses = commands(result.output, "OnDelete")
            require(pauses and release.paste(pauses[0]).succeeded, "a refusal names no way out")
            return False

        # The checks of the logs need the pods that the deletions bring.
        for part in " delete pod ", " delete pvc/":
            if pasted := commands(result.output, part):
                release.paste("\n".join(pasted))
                release.settle()

        if len(release.ready_pods()) < release.values().members:
            return False
        for command in commands(result.output, " patch "):
            require(release.paste(command).succeeded, "rollouts cannot be resumed")
            release.settle()
        return self.is_healthy()

    def check_cluster(self) -> None:
        """Exactly the pods are the voters, each has all acknowledged writes, and a password is enforced."""
        release = self.release
        numbers = list(range(release.values().members))
        require(release.voters == set(numbers) and not release.learners, f"the voters are {release.voters}")
        wait_until("a write succeeds", lambda: self.write(f"key-{os.urandom(4).hex()}"))

        acknowledged = set(self.acknowledged)
        for number in numbers:
            lost = acknowledged - self.keys(number)
            require(not lost, f"member {number} lacks acknowledged writes: {sorted(lost)}")

        if release.has_password:
            wait_until(
                "a client needs the password",
                lambda: "user name is empty" in release.etcdctl(numbers, "get", "key", login=False).output,
            )

    def keys(self, number: int) -> set[str]:
        keys: set[str] = set()

        def read() -> bool:
            result = self.release.etcdctl([number], "get", "--prefix", "key-", "--keys-only")
            if result.succeeded:
                keys.update(result.output.split())
            return result.succeeded

        wait_until(f"member {number} serves a read", read)
        return keys

    def clean_up(self) -> None:
        self.finished.set()
        self.return_nodes()
        self.uninstall()
        self.release.run("kubectl", "delete", "pvc", *self.release.claims())
