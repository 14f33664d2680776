"""What the operator does: the actions of a plan, and the manual's way back to a whole cluster."""

import re
import time

from cluster import ELECTION_SECONDS, Cluster
from host import DEADLINE_SECONDS, REMOVED, Host
from oracle import History, Keys, Violation, Volume
from plan import Step

EARLIER_BACKUP = "the backup holds earlier data"


class Operator:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.hosts = cluster.hosts
        # The history of the first start, or of the last intended restore.
        self.intended: History | None = None
        self.snapshot = ""
        self.snapshot_keys: Keys = frozenset()
        self.checked_histories = 1

    def run(self, steps: list[Step]) -> None:
        cluster = self.cluster
        for host in self.hosts:
            cluster.start(host)
        cluster.wait_until_whole("the first start")
        self.intended = self.hosts[0].volume.history
        cluster.wait("a snapshot is saved", lambda: self.save_from(self.hosts[0]))
        if cluster.deployment.backup:
            cluster.wait("the backup has a write", self.backup_has_data)

        for number, step in enumerate(steps, 1):
            cluster.trace(f"step {number}: {step}")
            getattr(self, step.action)(step, [self.hosts[n - 1] for n in step.order[: step.count]])
            cluster.watch(1 + 5 * step.delay)
            cluster.check_refusals()
            self.check_backup_warning()
        cluster.trace("the end: recover")
        self.make_whole()
        if exits := [report for host in self.hosts for report in sorted(host.unexplained_exits)]:
            raise Violation("\n".join(exits))

    def backup_has_data(self) -> bool:
        metrics = "".join(host.request(2381, "/metrics")[1] for host in self.hosts)
        return any(float(revision) > 1 for revision in re.findall(r"\ntrilith_backup_revision (\S+)", metrics))

    def check_backup_warning(self) -> None:
        """An empty cluster that --trilith-bootstrap has just founded must mention the data in its backup."""
        cluster = self.cluster
        founded = [history for history in cluster.oracle.histories[self.checked_histories :] if not history.origin]
        self.checked_histories = len(cluster.oracle.histories)

        def has_warned() -> bool:
            members = [host for host in cluster.serving if host.volume.history in founded]
            return not members or any(host.has_logged(EARLIER_BACKUP) for host in self.hosts)

        if founded and cluster.deployment.backup and cluster.deployment.flags != "static":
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

    def unmount(self, step: Step, hosts: list[Host]) -> None:
        self.before_change(step, hosts)
        for host in hosts:
            self.detach(host)
        self.after_change(step, hosts)

    def remount(self, step: Step, hosts: list[Host]) -> None:
        hosts = [host for host in hosts if host.unmounted]
        self.before_change(step, hosts)
        for host in hosts:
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

    def save(self, _: Step, hosts: list[Host]) -> None:
        self.save_from(hosts[0])

    def save_from(self, host: Host) -> bool:
        cluster, keys = self.cluster, host.read()
        if keys is None or host.volume.history is not self.intended:
            return False
        path = f"{cluster.root}/{next(cluster.numbers)}.db"
        if cluster.run_tool("etcdctl", "snapshot", "save", path, f"--endpoints={host.client_url}") is not None:
            return False
        self.snapshot, self.snapshot_keys = path, keys & cluster.oracle.acknowledged
        # A later write tells the snapshot from its source.
        history = host.volume.history
        cluster.wait("a write follows the snapshot", lambda: history and history.keys != self.snapshot_keys)
        return True

    def restore_host(self, host: Host, bump: bool, variant: str = "", delay: float = 0) -> None:
        cluster = self.cluster
        keeps_log = variant == "beside the old log" and any(host.wal_dir.glob("*"))
        command = [
            *["etcdutl", "snapshot", "restore", self.snapshot, f"--name={host.name}", f"--data-dir={host.data_dir}"],
            *[f"--initial-cluster={cluster.initial_cluster}", f"--initial-advertise-peer-urls={host.peer_url}"],
            *["--bump-revision=1000000000", "--mark-compacted"] * bump,
            *[f"--bump-from-backup={cluster.backup}"] * (bump and cluster.deployment.backup),
            *[f"--wal-dir={host.wal_dir}"] * (cluster.deployment.wal_dir and not keeps_log and delay > 0.5),
        ]
        host.erase(host.data_dir if keeps_log else host.mount)
        cluster.new_volume(host, self.snapshot_keys)
        host.volume.intact = not keeps_log and variant != "interrupted"

        if variant in ("interrupted", "repeated"):
            process, _ = cluster.spawn_tool(*command)
            # Progress is measured in files, so that the interruption does not depend on the machine's speed.
            end = time.monotonic() + DEADLINE_SECONDS
            while process.poll() is None and time.monotonic() < end and host.count_files() < 1 + 6 * delay:
                time.sleep(0.002)
            process.kill()
            process.wait()
            if variant == "interrupted":
                return

        error = cluster.run_tool(*command)
        if error and variant == "repeated" and re.search("not empty|exists", error):
            host.erase(host.mount)
            error = cluster.run_tool(*command)
        # The first hosts may still be writing their base. If they were stopped before that, it never arrives.
        end = time.monotonic() + DEADLINE_SECONDS / 3
        while error and "repeat this command once" in error and time.monotonic() < end:
            time.sleep(1)
            error = cluster.run_tool(*command)
        if advice := re.search(r"omit --bump-from-backup, and give --bump-revision (\d+)", error or ""):
            command = [word for word in command if not word.startswith("--bump-")]
            error = cluster.run_tool(*command, f"--bump-revision={advice[1]}")
        if error is not None:
            raise Violation(f"the restore of {host.name} failed:\n{error}")

    def restore(self, step: Step, hosts: list[Host]) -> None:
        """Restores some hosts in turn, whatever the others do."""
        emptied = [host for host in self.hosts if host not in hosts and step.variant == "the others empty"]
        if emptied:
            self.cluster.stop(self.hosts)
        for host in emptied:
            self.cluster.wipe(host)
        for host in hosts:
            self.before_change(step, [host])
            self.restore_host(host, step.bump, step.variant, step.delay)
            self.after_change(step, [*emptied, host] if host is hosts[0] else [host])
            self.cluster.watch(2)

    def restore_all(self, step: Step, _: list[Host]) -> None:
        """An intended restore. It must give a whole cluster without further help."""
        cluster, hosts = self.cluster, [self.hosts[n - 1] for n in step.order]
        last = hosts[-1]
        is_old = last.volume.intact and last.volume.history and last.volume.history.all_have_met
        keeps_running = is_old and last.has_served and step.variant == "an old member runs"
        cluster.stop(hosts[:-1] if keeps_running else hosts)
        pieces = {chain: set(chain.rglob("*")) for chain in cluster.backup.glob("chain-*")}

        for host in hosts:
            if not keeps_running:
                cluster.stop([host])
            self.restore_host(host, step.bump, step.variant, step.delay)
            self.expect_exit(host)
            if is_old and step.variant == "an old member boots" and host is hosts[0]:
                cluster.start(last)
            if step.variant not in ("together", "repeated"):
                cluster.start(host)
                cluster.watch(4)

        # The tool warns that an old member's uploads change the bump, and advises to begin again.
        has_uploaded = any(set(chain.rglob("*")) != before for chain, before in pieces.items())
        if step.bump and step.variant.startswith("an old member") and has_uploaded:
            self.restore_together()
        else:
            self.finish_restore(hosts)

    def restore_together(self) -> None:
        self.cluster.stop(self.hosts)
        for host in self.hosts:
            self.restore_host(host, bump=True)
        self.finish_restore(self.hosts)

    def finish_restore(self, hosts: list[Host]) -> None:
        for host in hosts:
            self.cluster.start(host)
        self.cluster.wait_until_whole("a restore of all")
        self.intended = hosts[0].volume.history

    # Membership

    def join(self, step: Step, hosts: list[Host]) -> None:
        cluster, host = self.cluster, hosts[0]
        if step.variant == "after member add":
            self.make_whole()
        old_id = host.volume.member_id
        cluster.stop([host])
        self.detach(host)

        if step.variant == "after member add":
            self.change_members("not found", "remove", f"{old_id:x}")
            self.change_members("already exists", "add", host.name, f"--peer-urls={host.peer_url}")
            cluster.start(host, cluster.join_flag)
            cluster.wait_until_whole("member add")
            return

        cluster.start(host, cluster.join_flag)
        end = time.monotonic() + 40 * ELECTION_SECONDS
        cluster.wait("time has passed", lambda: host.members() or not cluster.serving or time.monotonic() > end)
        if step.variant == "repeated":
            cluster.stop([host], kill=True)
            cluster.start(host, cluster.join_flag)

    def change_members(self, error_if_done: str, *arguments: str) -> None:
        def attempt() -> bool:
            error = self.cluster.run_tool("etcdctl", "member", *arguments, f"--endpoints={self.cluster.endpoints}")
            return error is None or error_if_done in error

        self.cluster.wait(f"member {arguments[0]} succeeds", attempt)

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
            volumes = [v for v in [host.volume, *dict(host.unmounted)] if v.intact and v.history is self.intended]
            newest = max(volumes, key=lambda volume: len(volume.served), default=None)
            if newest is not host.volume:
                self.cluster.stop([host])
                if newest:
                    self.attach(host, newest)
            if newest:
                right.append(host)
        return right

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
