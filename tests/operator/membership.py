"""Changes the member list with the commands that etcd has too. Each is repeated until it has taken effect."""

from cluster import EXISTING, Cluster
from host import Host


def add(cluster: Cluster, host: Host, learner: bool) -> None:
    others = cluster.running()
    cluster.change(
        "already exists", "member", "add", host.name, f"--peer-urls={host.peer_url}", *["--learner"] * learner
    )
    cluster.wait("all members list the new one", lambda: all(other.lists(host) for other in others))


def add_and_start(cluster: Cluster, host: Host, learner: bool) -> None:
    """Returns when the new member has caught up. All other members must be running."""
    add(cluster, host, learner)
    members = ",".join(f"{member.name}={member.peer_url}" for member in [*cluster.running(), host])
    cluster.start(host, f"--initial-cluster={members}", EXISTING, usual=False)

    def has_caught_up() -> bool:
        host.expect_running("member add")
        return any(member["id"] == added and member.get("clientURLs") for member in host.members())

    added = find_id(cluster, host)
    cluster.wait(f"{host.name} has applied its own client URLs", has_caught_up)


def promote(cluster: Cluster, host: Host) -> None:
    member = find_id(cluster, host)
    cluster.change(r"can only promote a learner member$", "member", "promote", f"{member:x}")
    cluster.wait(f"{host.name} serves as a voter", lambda: member in host.voters() and host in cluster.serving)


def remove(cluster: Cluster, host: Host) -> None:
    """Removes a stopped member."""
    cluster.change("not found", "member", "remove", f"{find_id(cluster, host):x}")

    def has_applied(other: Host) -> bool:
        members = other.members()
        return bool(members) and all(host.peer_url not in member["peerURLs"] for member in members)

    cluster.wait("no member lists the removed one", lambda: all(map(has_applied, cluster.running())))


def find_id(cluster: Cluster, host: Host) -> int:
    def listed_id() -> int | None:
        members = (member for other in cluster.serving if other is not host for member in other.members())
        return next((member["id"] for member in members if host.peer_url in member["peerURLs"]), None)

    return cluster.wait(f"a member lists {host.name}", listed_id)
