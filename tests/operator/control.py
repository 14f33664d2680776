"""Runs a plan on real etcd, and records after each step which members serve all acknowledged writes.

Only a failure of the first start fails the seed. Later, a member that crashes, is slow or serves wrong keys just
counts as not serving. A step that etcd lacks becomes the closest one that it has, so that the following steps meet a
similar cluster.
"""

import subprocess
from concurrent.futures import Future
from dataclasses import replace
from pathlib import Path

import membership
from actions import Operator
from cluster import Cluster
from host import Host
from oracle import Keys, Violation
from plan import BACKUP_TOOL, Deployment, Step
from programs import ETCD, TRILITH, Programs

# The numbers of the hosts that serve after a step.
Outcome = Future[set[int]]
# How long the members have to serve after a step: several elections.
SETTLE_SECONDS = 5
# A wait within a step is given up after this time, because many steps break etcd.
GIVE_UP_SECONDS = 20


class EtcdCluster(Cluster):
    release = ETCD

    def __init__(self, deployment: Deployment, programs: Programs, root: Path, subnet: str) -> None:
        flags = {"statefulset": "static", "grown": "existing"}.get(deployment.flags, deployment.flags)
        super().__init__(replace(deployment, flags=flags, backup=False), programs, root, subnet)

    def check_read(self, host: Host, keys: Keys) -> bool:
        try:
            return super().check_read(host, keys)
        except Violation:
            return False


class EtcdOperator(Operator):
    def record(self, steps: list[Step], outcomes: list[Outcome]) -> None:
        cluster = self.cluster
        self.found()
        cluster.deadline_seconds = GIVE_UP_SECONDS

        for number, (step, outcome) in enumerate(zip(steps, outcomes, strict=True), 1):
            if not outcome.set_running_or_notify_cancel():
                return
            tools = [ETCD if tool in (TRILITH, BACKUP_TOOL) else tool for tool in step.tools]
            try:
                self.perform(number, replace(step, tools=tools))
            except (Violation, subprocess.TimeoutExpired) as error:
                cluster.trace(f"  failed: {error}")
                cluster.stop([cluster.spare], kill=True)
            cluster.watch(SETTLE_SECONDS)
            outcome.set_result({host.number for host in cluster.serving})

    def expect_exit(self, host: Host) -> None:
        """etcd does not notice that its directory is gone."""
        self.cluster.stop([host], kill=True)

    def join_by_itself(self, _: Step, host: Host) -> None:
        self.cluster.stop([host])
        self.detach(host)
        self.cluster.watch(SETTLE_SECONDS)
        if len(self.cluster.serving) == len(self.hosts) - 1:
            membership.remove(self.cluster, host)
            membership.add_and_start(self.cluster, host, learner=False)

    def replace(self, step: Step, hosts: list[Host]) -> None:
        self.join(replace(step, variant="as a learner"), hosts)

    def change_server(self, step: Step, host: Host) -> None:
        """A migration is a restart."""

    def make_whole(self) -> None:
        right = self.mount_right_volumes()
        if right == self.hosts:
            for host in right:
                self.cluster.start(host)
            self.cluster.watch(SETTLE_SECONDS)
        if not self.cluster.is_whole():
            self.restore_together()
