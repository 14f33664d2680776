"""What the operator does: the actions of a plan, and the manual's way back to a whole cluster."""

import re
import time

import membership
import snapshots
from cluster import ELECTION_SECONDS, Cluster
from host import REFUSED_PEER, REMOVED, Host
from oracle import History, Violation, Volume
from plan import BACKUP_TOOL, Step
from programs import ETCD, TRILITH
from security import PASSWORD
from snapshots import Method, Snapshot

EARLIER_BACKUP = "the backup holds earlier data"


class Operator:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.hosts = cluster.hosts
        # The history of the first start, or of the last intended restore.
        self.intended: History | None = None
        self.snapshot = Snapshot("", frozenset())
        self.checked_histories = 1

    def found(self) -> None:
        cluster = self.cluster
        deployment = cluster.deployment
        for host in self.hosts[: deployment.etcd_founders]:
            host.server = ETCD

        for host in self.hosts:
            cluster.start(host)
            if deployment.founds_twice and host.number == cluster.majority - 1:
                cluster.watch(1)
                cluster.stop(self.hosts[:1])
                cluster.wipe(self.hosts[0])
                cluster.start(self.hosts[0])
            if host.number == deployment.etcd_founders >= cluster.majority:
                cluster.wait("etcd has the leader", lambda: cluster.serving)
        cluster.wait_until_whole("the first start")
        cluster.is_founded = True
        self.intended = self.hosts[0].volume.history

        if deployment.auth:
            cluster.change("already exists", "user", "add", f"root:{PASSWORD}")
            cluster.change(None, "user", "grant-role", "root", "root")
            cluster.change(None, "auth", "enable")
        self.save_whole_cluster()

    def perform(self, number: int, step: Step) -> None:
        self.cluster.trace(f"step {number}: {step}")
        getattr(self, step.action)(step, [self.hosts[n - 1] for n in step.order[: step.count]])

    def finish(self) -> None:
        self.cluster.trace("the end: recover")
        self.make_whole()
        if exits := [report for host in self.hosts for report in sorted(host.unexplained_exits)]:
            raise Violation("\n".join(exits))

    def check_backup_warning(self) -> None:
        """An empty cluster that --trilith-bootstrap has just founded must mention the data in its backup."""
        cluster = self.cluster
        founded = [history for history in cluster.oracle.histories[self.checked_histories :] if not history.origin]
        self.checked_histories = len(cluster.oracle.histories)

        def has_warned() -> bool:
            members = [host for host in cluster.serving if host.volume.history in founded]
            return not members or any(host.has_logged(EARLIER_BACKUP) for host in self.hosts)

        if founded and cluster.deployment.backup and cluster.deployment.flags in ("statefulset", "grown"):
            cluster.wait("the empty cluster warns that its backup has data", has_warned)

    # Processes and volumes

    def start(self, step: Step, _: list[Host]) -> None:
        stopped = [self.hosts[n - 1] for n in step.order if not self.hosts[n - 1].is_running()]
        for host in stopped if step.boot else stopped[: step.count]:
            self.cluster.start(host, wait=step.variant != "at once")
            if step.variant == "one by one":
                self.cluster.watch(3)

    def stop(self, step: Step, hosts: list[Host]) -> None:
        for host in hosts:
            self.cluster.stop([host], kill=step.variant == "killed")
            self.cluster.observe()

    def before_change(self, step: Step, hosts: list[Host]) -> None:
        """Stops the members whose directories will change, unless the operator forgets that."""
        self.cluster.stop([h for h in hosts if not (step.variant == "running" and h.has_served)], step.delay < 0.3)

    def after_change(self, step: Step, hosts: list[Host]) -> None:
        for host in hosts:
            self.expect_exit(host)
        for host in hosts * step.boot:
            self.cluster.start(host)

    def expect_exit(self, host: Host) -> None:
        if host.has_served:
            what = f"{host.name} stops, whose directory was removed or replaced"
            self.cluster.wait(what, lambda: not host.is_running(), observe=False)
            self.cluster.stop([host])

    def wipe(self, step: Step, hosts: list[Host]) -> None:
        later = self.cluster.running() if step.variant == "before the others start" else []
        self.cluster.stop(later)
        self.before_change(step, hosts)
        for host in hosts:
            if self.cluster.deployment.wal_dir and step.variant.startswith("only"):
                host.erase(host.wal_dir if step.variant == "only the log" else host.data_dir)
                host.volume.intact = False
                if not any(path.is_file() for path in host.mount.rglob("*")):
                    self.cluster.new_volume(host)
            else:
                self.cluster.wipe(host)
        self.after_change(step, hosts)
        for host in later:
            self.cluster.start(host)

    def unmount(self, step: Step, hosts: list[Host]) -> None:
        self.before_change(step, hosts)
        for host in hosts:
            self.detach(host)
        self.after_change(step, hosts)

    def remount(self, step: Step, hosts: list[Host]) -> None:
        hosts = [host for host in hosts if host.unmounted]
        self.before_change(step, hosts)
        for host in hosts:
            # The stop may have shown that the earlier volumes are obsolete.
            if host.unmounted:
                self.attach(host, host.unmounted[-1][0])
        self.after_change(step, hosts)

    def detach(self, host: Host) -> None:
        """Renaming stands in for unmounting: the path leads to another directory, and open files stay usable."""
        if host.mount.exists():
            path = host.mount.rename(f"{host.mount}.{next(self.cluster.numbers)}")
            self.cluster.trace(f"  unmount {path.name}")
            host.unmounted.append((host.volume, path))
        self.cluster.new_volume(host)

    def attach(self, host: Host, volume: Volume) -> None:
        path = dict(host.unmounted)[volume]
        host.unmounted.remove((volume, path))
        self.detach(host)
        self.cluster.trace(f"  mount {path.name}")
        path.rename(host.mount)
        host.volume = volume

    # Snapshots

    def save(self, step: Step, hosts: list[Host]) -> None:
        if step.variant == "a point in the backup":
            self.make_whole()
            self.save_whole_cluster()
        elif hosts[0].volume.history is self.intended and (snapshot := snapshots.try_save(self.cluster, hosts[0])):
            self.keep(snapshot)

    def save_whole_cluster(self) -> None:
        if self.cluster.deployment.backup:
            self.keep(snapshots.save_from_backup(self.cluster))
        else:
            self.keep(snapshots.save(self.cluster, self.hosts[0]))

    def keep(self, snapshot: Snapshot) -> None:
        self.snapshot = snapshot
        # A later write tells the snapshot from its source.
        history = self.intended
        self.cluster.wait("a write follows the snapshot", lambda: history and history.keys != snapshot.keys)

    def restore_host(self, host: Host, step: Step) -> None:
        # All hosts need the same bump, and etcd's tools cannot read the backup.
        from_backup = step.bump and self.cluster.deployment.backup and set(step.tools) <= {TRILITH, BACKUP_TOOL}
        method = Method(step.tools[host.number - 1], step.bump, from_backup, step.variant, step.delay)
        snapshots.restore(self.cluster, host, self.snapshot, method)

    def restore(self, step: Step, hosts: list[Host]) -> None:
        """Restores some hosts in turn, whatever the others do."""
        emptied = [host for host in self.hosts if host not in hosts and step.variant == "the others empty"]
        if emptied:
            self.cluster.stop(self.hosts)
        for host in emptied:
            self.cluster.wipe(host)
        for host in hosts:
            self.before_change(step, [host])
            self.restore_host(host, step)
            self.after_change(step, [*emptied, host] if host is hosts[0] else [host])
            self.cluster.watch(2)

    def restore_all(self, step: Step, _: list[Host]) -> None:
        """An intended restore. It must give a whole cluster without further help."""
        cluster, hosts = self.cluster, [self.hosts[n - 1] for n in step.order]
        last = hosts[-1]
        is_old = last.volume.intact and last.volume.history and last.volume.history.all_have_met
        keeps_running = is_old and last.has_served and step.variant == "an old member runs"
        cluster.stop(hosts[:-1] if keeps_running else hosts)
        pieces = cluster.backup_pieces()

        turns = list(hosts)
        if step.variant == "a host twice":
            # No majority has run yet, so no member can have a leader's entry.
            turns.insert(cluster.majority - 1, hosts[0])
        for turn, host in enumerate(turns):
            if not keeps_running:
                cluster.stop([host])
            self.restore_host(host, step)
            if turn < cluster.majority:
                # No restored majority has run yet, so an old member has begun any new chain.
                pieces = {chain: pieces.get(chain, set()) for chain in cluster.backup_pieces()}
            self.expect_exit(host)
            if is_old and step.variant == "an old member boots" and host is hosts[0]:
                cluster.start(last)
            if step.variant not in ("together", "repeated"):
                cluster.start(host)
                cluster.watch(4)

        # The tool warns that an old member's uploads change the bump, and advises to begin again.
        has_uploaded = any(cluster.backup_pieces().get(chain) != before for chain, before in pieces.items())
        if step.bump and step.variant.startswith("an old member") and has_uploaded:
            self.restore_together()
        else:
            self.finish_restore(hosts)

    def restore_together(self) -> None:
        self.cluster.stop(self.hosts)
        method = Method(self.cluster.release, bump=True, from_backup=self.cluster.deployment.backup)
        for host in self.hosts:
            snapshots.restore(self.cluster, host, self.snapshot, method)
        self.finish_restore(self.hosts)

    def finish_restore(self, hosts: list[Host]) -> None:
        for host in hosts:
            self.cluster.start(host)
        self.cluster.wait_until_whole("a restore of all")
        self.intended = hosts[0].volume.history

    # Membership

    def join(self, step: Step, hosts: list[Host]) -> None:
        cluster = self.cluster
        host = hosts[0]
        if step.variant in ("by itself", "repeated"):
            self.join_by_itself(step, host)
            return

        self.make_whole()
        cluster.stop([host])
        if host.server == cluster.release:
            self.detach(host)
        else:
            cluster.wipe(host)
        membership.remove(cluster, host)
        if step.variant == "as a learner":
            membership.add_and_start(cluster, host, learner=True)
            membership.promote(cluster, host)
        elif host.server == TRILITH and step.boot:
            membership.add(cluster, host, learner=False)
            cluster.start(host, cluster.join_flag)
        else:
            membership.add_and_start(cluster, host, learner=False)
        cluster.wait_until_whole("member add")

    def join_by_itself(self, step: Step, host: Host) -> None:
        cluster = self.cluster
        cluster.stop([host])
        self.detach(host)
        cluster.start(host, cluster.join_flag)
        end = time.monotonic() + 40 * ELECTION_SECONDS
        cluster.wait("time has passed", lambda: host.members() or not cluster.serving or time.monotonic() > end)
        if step.variant == "repeated":
            cluster.stop([host], kill=True)
            cluster.start(host, cluster.join_flag)

    def learner(self, step: Step, _: list[Host]) -> None:
        """Adds a further member as a learner, and removes it again."""
        cluster = self.cluster
        learner = cluster.spare
        self.make_whole()
        cluster.wipe(learner)
        membership.add_and_start(cluster, learner, learner=True)
        cluster.watch(2)
        for host in self.hosts:
            host.expect_running("the start of a learner")
        if learner.has_logged(REFUSED_PEER):
            raise Violation(f"the learner {learner.name} has refused a member of the cluster that added it")

        if step.variant == "all restart":
            cluster.stop([learner, *self.hosts], kill=step.delay < 0.5)
            cluster.start(learner, usual=False)
            for number in step.order:
                cluster.start(self.hosts[number - 1])
        if step.variant == "in a snapshot":
            self.keep(snapshots.save(cluster, self.hosts[0]))
        else:
            membership.promote(cluster, learner)

        cluster.stop([learner])
        membership.remove(cluster, learner)
        cluster.wait_until_whole("the removal of a learner")

    def replace(self, step: Step, hosts: list[Host]) -> None:
        cluster, host = self.cluster, hosts[0]
        self.make_whole()
        if step.variant == "lost":
            cluster.stop([host], kill=True)
            self.move(step, host.name, host, host)
        else:
            # The member moves back, so that the usual flags stay right.
            self.move(step, host.name, host, cluster.spare)
            self.move(step, host.name, cluster.spare, host)
        cluster.wait_until_whole("member replace")

    def move(self, step: Step, name: str, old: Host, new: Host) -> None:
        """Runs `member replace`, interrupts it once, and repeats it until it succeeds."""
        cluster, old_id = self.cluster, old.volume.member_id
        others = [host for host in self.hosts if host not in (old, new)]
        endpoints = ",".join(host.client_url for host in others)
        command = ["etcdctl", "member", "replace", name, f"--peer-urls={new.peer_url}", f"--endpoints={endpoints}"]
        self.detach(new)

        began = time.monotonic()
        restarts = step.variant == "restarting" and new is cluster.spare
        if restarts:
            cluster.stop([old])
        process, output = cluster.spawn_tool(*command)
        time.sleep(4 * step.delay + 3 * restarts)
        process.kill()
        process.wait()
        if restarts:
            cluster.start(old)
        must_stay = old is not new and time.monotonic() - began < 20 * ELECTION_SECONDS

        def has_succeeded() -> bool:
            nonlocal process, output
            if process.poll():
                process, output = cluster.spawn_tool(*command)
            return process.returncode == 0

        cluster.wait("member replace prints settings", lambda: has_succeeded() or "_STATE=" in output.read_text())
        if must_stay and any(voters and old_id not in voters for voters in map(Host.voters, others)):
            raise Violation(f"member replace removed the healthy {old.name} before its successor had started")

        settings = re.findall(r'^ETCD_(\w+)="(.*)"$', output.read_text(), re.MULTILINE)
        cluster.wait("all members list the new one", lambda: all(host.lists(new) for host in others))
        cluster.start(new, *[f"--{key.lower().replace('_', '-')}={value}" for key, value in settings], usual=False)
        cluster.wait("member replace succeeds", lambda: has_succeeded() and new in cluster.serving)
        if old is not new:
            cluster.stop([old])

    # Migration

    def migrate(self, step: Step, hosts: list[Host]) -> None:
        cluster = self.cluster
        self.make_whole()
        for host in hosts:
            cluster.stop([host], kill=step.delay < 0.3)
            self.change_server(step, host)
            cluster.start(host)
            cluster.wait_until_whole(f"the migration of {host.name}")

    def change_server(self, step: Step, host: Host) -> None:
        server = TRILITH if step.variant == "to Trilith" else ETCD
        if host.server == TRILITH and server == ETCD:
            directories = [
                f"--data-dir={host.data_dir}",
                *[f"--wal-dir={host.wal_dir}"] * self.cluster.deployment.wal_dir,
            ]
            if error := self.cluster.run_tool("etcdutl", "export", "--in-place", *directories):
                raise Violation(f"the export of {host.name} failed:\n{error}")
        host.server = server

        if step.variant == "to etcd, tidied":
            for path in list(host.mount.rglob("*")):
                if path.is_file() and path.name != "db" and path.suffix not in (".wal", ".snap", ".db"):
                    self.cluster.trace(f"  delete {path.relative_to(self.cluster.root)}")
                    path.unlink()

    # The way out

    def recover(self, _: Step, __: list[Host]) -> None:
        self.make_whole()

    def make_whole(self) -> None:
        """Brings the intended history back, with the mildest of the manual's means that applies."""
        cluster = self.cluster
        right = self.mount_right_volumes()
        for host in right:
            cluster.start(host)

        def is_decided() -> bool:
            running = cluster.running()
            ids = {host.volume.member_id for host in running}
            lacks_majority = any(v and 2 * len(v & ids) <= len(v) for v in map(Host.voters, running))
            return cluster.serving == running or (lacks_majority and not cluster.serving)

        cluster.wait("the members with the right volumes serve", is_decided)
        for host in right:
            if not host.is_running() and not host.has_logged(REMOVED):
                raise Violation(f"{host.name} has the right data, but exited:\n{host.exit_reason()}")

        # A removed member takes a second to exit.
        cluster.stop([host for host in right if host.has_logged(REMOVED)])
        if survivors := cluster.running():
            if not cluster.serving:
                self.force(max(survivors, key=lambda host: len(host.volume.served)))
            for host in self.hosts:
                if not host.is_running():
                    cluster.wipe(host)
                    cluster.start(host, cluster.join_flag)
            cluster.wait_until_whole("the documented recovery")
        else:
            self.restore_together()
        cluster.oracle.volumes = [v for host in self.hosts for v in [host.volume, *dict(host.unmounted)]]

    def mount_right_volumes(self) -> list[Host]:
        """Stops all other members, and returns the hosts that have a volume of the intended history."""
        right = []
        for host in self.hosts:
            if self.right_volume(host) is not host.volume:
                self.cluster.stop([host])
            # The stop may have shown that the earlier volumes are obsolete.
            if volume := self.right_volume(host):
                if volume is not host.volume:
                    self.attach(host, volume)
                right.append(host)
        return right

    def right_volume(self, host: Host) -> Volume | None:
        volumes = [v for v in [host.volume, *dict(host.unmounted)] if v.intact and v.history is self.intended]
        return max(volumes, key=lambda volume: len(volume.served), default=None)

    def force(self, survivor: Host) -> None:
        """Continues from one member. It may lack the newest writes, but none that it had at a clean shutdown."""
        cluster, history = self.cluster, self.intended
        assert history
        cluster.stop(self.hosts)
        # The manual demands that the lost members cannot come back.
        for host in self.hosts:
            host.unmounted = [(v, path) for v, path in host.unmounted if v.history not in (history, None)]
        cluster.start(survivor, "--force-new-cluster")

        def serves() -> bool:
            if not survivor.is_running():
                raise Violation(f"{survivor.name} exited with --force-new-cluster:\n{survivor.exit_reason()}")
            if (keys := survivor.read()) is None:
                return False
            keys &= cluster.oracle.acknowledged
            if not keys >= survivor.volume.durable or sorted(keys) != sorted(history.keys)[: len(keys)]:
                raise Violation(f"--force-new-cluster left {sorted(keys)} of {sorted(history.keys)}")
            history.keys = keys
            return True

        cluster.wait(f"{survivor.name} serves with --force-new-cluster", serves, observe=False)
