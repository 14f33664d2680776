"""Saves a cluster's state, and restores it into the directory of one host."""

import re
import time
from dataclasses import dataclass

from cluster import Cluster
from host import DEADLINE_SECONDS, Host
from oracle import Keys, Violation
from plan import BACKUP_TOOL
from programs import TRILITH


@dataclass(frozen=True)
class Snapshot:
    path: str
    keys: Keys
    # The arguments with which `backup restore` gives the same state, if the file comes from the backup.
    backup_point: tuple[str, ...] = ()


@dataclass(frozen=True)
class Method:
    """How the operator restores one host."""

    tool: str
    bump: bool = False
    # Whether the bump starts at the backup's highest revision.
    from_backup: bool = False
    # As in `plan.Step`.
    variant: str = ""
    delay: float = 0


def try_save(cluster: Cluster, host: Host) -> Snapshot | None:
    keys = host.read()
    path = f"{cluster.root}/{next(cluster.numbers)}.db"
    if keys is None or cluster.run_tool("etcdctl", "snapshot", "save", path, f"--endpoints={host.client_url}"):
        return None
    return Snapshot(path, keys & cluster.oracle.acknowledged)


def save(cluster: Cluster, host: Host) -> Snapshot:
    return cluster.wait("a snapshot is saved", lambda: try_save(cluster, host))


def save_from_backup(cluster: Cluster) -> Snapshot:
    """Notes the present state of a whole cluster as a point in its backup."""
    host = cluster.hosts[0]

    def backup_revision() -> float:
        metrics = "".join(member.request(2381, "/metrics")[1] for member in cluster.hosts)
        return max(map(float, re.findall(r"\ntrilith_backup_revision (\S+)", metrics)), default=0)

    def attempt() -> Snapshot | None:
        pieces = cluster.backup_pieces()
        # The upload of this write shows which chain is in use.
        cluster.observe()
        if (keys := host.read()) is None:
            return None
        revision = host.revision
        cluster.wait("the backup has the latest write", lambda: backup_revision() >= revision)
        chains = [chain for chain, now in cluster.backup_pieces().items() if now != pieces.get(chain)]
        if len(chains) != 1:
            return None

        point = (str(cluster.backup), f"--to-revision={revision}", f"--chain={chains[0]}")
        path = f"{cluster.root}/{next(cluster.numbers)}.db"
        # The chain's first base may be unfinished, or newer than this revision.
        if cluster.run_tool("etcdutl", "backup", "restore", *point, f"--snapshot={path}"):
            return None
        return Snapshot(path, keys & cluster.oracle.acknowledged, point)

    return cluster.wait("the backup can restore the present state", attempt)


def restore(cluster: Cluster, host: Host, snapshot: Snapshot, method: Method) -> None:
    release = TRILITH if method.tool == BACKUP_TOOL else method.tool
    keeps_log = method.variant == "beside the old log" and any(host.wal_dir.glob("*"))
    # Trilith moves the log of its own tool into an empty --wal-dir by itself.
    names_wal_dir = cluster.deployment.wal_dir and not keeps_log and (method.delay > 0.5 or release != TRILITH)
    command = restore_command(cluster, host, snapshot, method) + [f"--wal-dir={host.wal_dir}"] * names_wal_dir

    host.erase(host.data_dir if keeps_log else host.mount)
    cluster.new_volume(host, snapshot.keys)
    host.volume.intact = not keeps_log and method.variant != "interrupted"
    host.volume.source = (snapshot.path, method.bump, method.from_backup and cluster.backup_pieces())

    if method.variant in ("interrupted", "repeated"):
        process, _ = cluster.spawn_tool(*command, release=release)
        # Progress is measured in files, so that the interruption does not depend on the machine's speed.
        end = time.monotonic() + DEADLINE_SECONDS
        while process.poll() is None and time.monotonic() < end and host.count_files() < 1 + 6 * method.delay:
            time.sleep(0.002)
        process.kill()
        process.wait()
        if method.variant == "interrupted":
            return
        if release != TRILITH:
            host.erase(host.mount)

    error = run_as_advised(cluster, command, release)
    # The interruption may have come too late. Then the directory is complete, and the member must serve it.
    if error and not (method.variant == "repeated" and re.search("not empty|exists", error)):
        raise Violation(f"the restore of {host.name} failed:\n{error}")


def restore_command(cluster: Cluster, host: Host, snapshot: Snapshot, method: Method) -> list[str]:
    if method.tool == BACKUP_TOOL:
        source = ["backup", "restore", *snapshot.backup_point, *["--bump-from-highest"] * method.from_backup]
    else:
        source = ["snapshot", "restore", snapshot.path, *[f"--bump-from-backup={cluster.backup}"] * method.from_backup]
    return [
        *["etcdutl", *source, f"--name={host.name}", f"--data-dir={host.data_dir}"],
        *[f"--initial-cluster={cluster.initial_cluster}", f"--initial-advertise-peer-urls={host.peer_url}"],
        *["--bump-revision=1000000000", "--mark-compacted"] * method.bump,
    ]


def run_as_advised(cluster: Cluster, command: list[str], release: str) -> str | None:
    """Runs a restore, and follows the advice in its errors. Returns the output if it still fails."""
    error = cluster.run_tool(*command, release=release)

    # The first hosts may still be writing their base. If they were stopped before that, it never arrives.
    end = time.monotonic() + DEADLINE_SECONDS / 3
    while error and "repeat this command once" in error and time.monotonic() < end:
        time.sleep(1)
        error = cluster.run_tool(*command)

    if advice := re.search(r"omit --bump-from-\w+, and give --bump-revision (\d+)", error or ""):
        command = [word for word in command if not word.startswith("--bump-")]
        error = cluster.run_tool(*command, f"--bump-revision={advice[1]}")
    return error
