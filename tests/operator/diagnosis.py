"""Runs `etcdctl doctor` at one member, and checks that it overlooks no voter that fails reads or writes."""

import json

from cluster import Cluster
from host import Host, encode
from oracle import Violation

# The findings that explain why a member does not serve. Others, such as `versions`, prove nothing.
EXPLANATIONS = {"quorum", "cut-off", "not-serving", "member-down", "endpoint", "incomplete", "stall", "corruption"}
EXIT_CODES = {"none": 0, "warning": 7, "critical": 8}
# A member may serve just while it is examined, so only a repeated contradiction counts.
ATTEMPTS = 3


def check(cluster: Cluster, step: int) -> None:
    candidates = [host for host in cluster.hosts if host.is_running()] or cluster.hosts
    endpoint = candidates[step % len(candidates)]
    for _ in range(ATTEMPTS):
        before = not_serving(cluster, endpoint)
        if examine(cluster, endpoint) & EXPLANATIONS:
            return
        overlooked = before & not_serving(cluster, endpoint)
        if not overlooked:
            return
    raise Violation(f"doctor at {endpoint.name} does not notice that {', '.join(sorted(overlooked))} do not serve")


def not_serving(cluster: Cluster, endpoint: Host) -> set[str]:
    """The names of the endpoint and of its cluster's voters, as far as they fail a read or a logged request."""
    voter_urls = {url for member in endpoint.members() if not member.get("isLearner") for url in member["peerURLs"]}
    hosts = [host for host in cluster.hosts if host is endpoint or host.peer_url in voter_urls]
    return {host.name for host in hosts if not serves(host)}


def serves(host: Host) -> bool:
    # The list of alarms goes through the log like a write, but changes nothing that the oracle tracks.
    has_read = host.call("kv/range", {"key": encode("none")}) is not None
    return has_read and host.call("maintenance/alarm", {"action": "GET"}) is not None


def examine(cluster: Cluster, endpoint: Host) -> set[str]:
    """Returns the checks of the findings."""
    flags = [f"--endpoints={endpoint.client_url}", "--command-timeout=1s", "--write-out=json"]
    process, output = cluster.spawn_tool("etcdctl", "doctor", *flags)
    code = process.wait(cluster.deadline_seconds)

    # The file also has the warnings of standard error.
    documents = [line for line in output.read_text().splitlines() if line.startswith('{"findings"')]
    if not documents:
        raise Violation(f"doctor has failed with exit code {code}: {output.read_text()}")
    findings = json.loads(documents[0])["findings"]
    if code != EXIT_CODES[findings[0]["severity"] if findings else "none"]:
        raise Violation(f"the exit code {code} does not fit the findings: {documents[0]}")

    checks = {finding["check"] for finding in findings}
    cluster.trace(f"  doctor at {endpoint.name}: {', '.join(sorted(checks)) or 'no findings'}")
    return checks
