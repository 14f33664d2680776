"""Runs a plan on Trilith and on etcd at once. After each step, Trilith must serve wherever etcd does."""

import threading
from collections import Counter

import diagnosis
from actions import Operator
from cluster import Cluster
from control import EtcdCluster, EtcdOperator, Outcome
from host import REMOVED, Host
from oracle import Violation
from plan import Step

BOTH_SERVE = "Trilith served too"
NOT_COMPARABLE = "not compared, because the operator had stopped, removed or replaced a member only in Trilith"


def run(cluster: Cluster, control: EtcdCluster, steps: list[Step]) -> Counter[str]:
    """Counts what Trilith did for each step and member at which etcd served."""
    outcomes = [Outcome() for _ in steps]
    thread = threading.Thread(target=run_control, args=[control, steps, outcomes], daemon=True)
    thread.start()

    operator = Operator(cluster)
    verdicts = []
    try:
        operator.found()
        for number, (step, outcome) in enumerate(zip(steps, outcomes, strict=True), 1):
            operator.perform(number, step)
            cluster.watch(1 + 5 * step.delay)
            verdicts.append({host.number: compare(cluster, host, outcome) for host in cluster.hosts})
            cluster.check_refusals()
            diagnosis.check(cluster, number)
            operator.check_backup_warning()
        operator.finish()
    except Violation:
        for outcome in outcomes:
            outcome.cancel()
        raise
    finally:
        cluster.close()
        thread.join()
    return Counter(verdict[n] for verdict, outcome in zip(verdicts, outcomes, strict=True) for n in outcome.result())


def run_control(control: EtcdCluster, steps: list[Step], outcomes: list[Outcome]) -> None:
    try:
        EtcdOperator(control).record(steps, outcomes)
    finally:
        control.close()
        for outcome in outcomes:
            if not outcome.done():
                outcome.set_exception(Violation("the run on etcd has ended early, so nothing can be compared"))


def compare(cluster: Cluster, host: Host, outcome: Outcome) -> str:
    """Waits until the member serves, unless it is excused or etcd does not serve either."""
    if verdict := judge(cluster, host):
        return verdict
    if host.number not in outcome.result():
        return "neither serves"

    # In both servers, an empty member exits if it is up before its peers. Its service manager starts it again.
    if not host.volume.has_data():
        cluster.start(host)
    return cluster.wait(f"{host.name} serves, as it does in etcd", lambda: judge(cluster, host))


def judge(cluster: Cluster, host: Host) -> str | None:
    if host in cluster.serving:
        return BOTH_SERVE
    if host.process is None or host.has_logged(REMOVED) or is_replacing_a_member(cluster):
        return NOT_COMPARABLE

    running = {other.volume: other.log_end() for other in cluster.running()}
    excuse = cluster.oracle.excuse(host.volume, running)
    return f"excused: {excuse.value}" if excuse else None


def is_replacing_a_member(cluster: Cluster) -> bool:
    """Whether --trilith-join, which etcd lacks, has left a member list incomplete or out of date."""
    lists = {(host.volume.history, frozenset(host.voters())) for host in cluster.running() if host.volume.history}
    lists = {(history, voters) for history, voters in lists if voters}
    disagree = len(lists) > len({history for history, _ in lists})
    return disagree or any(len(voters) != len(cluster.hosts) for _, voters in lists)
