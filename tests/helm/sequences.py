"""Drives the real StatefulSet controller through installs, upgrades, rollbacks, scaling and lost pods.

After each step the cluster serves, or Helm has refused, or Helm's output leads back to a healthy cluster that has all
acknowledged writes. A seed fixes the random choices, but not the timing. tests/helm/run starts this script.
"""

import argparse
import queue
import random
import sys
import time
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from release import Mistake, Release, Values, require, wait_until
from steps import Operator, commands

# The number of releases that run at once. platform.sh gives each its addresses.
SLOTS = 4
SIZES = [1, 3, 3, 5]
MISTAKES: list[Mistake] = [None, None, None, None, "image", "flag"]
MEMBER_DOWN = "would stop another member"
PAUSE = '{"spec": {"updateStrategy": {"type": "OnDelete", "rollingUpdate": null}}}'


@dataclass(frozen=True)
class Sequence:
    name: str
    steps: Callable[[Operator], None]
    has_password: bool = False
    has_log: bool = False


def member_down(operator: Operator) -> None:
    operator.install(Values())
    operator.upgrade(Values(mistake="flag"))
    require(operator.rollback(1).succeeded, "a failed rollout cannot be rolled back")

    operator.lose_node(0)
    operator.upgrade(Values())
    refusal = operator.upgrade(Values(edition=1))
    require(not refusal.succeeded, "an upgrade is accepted while a member is down")
    require(not operator.rollback(2).succeeded, "a rollback is accepted while a member is down")

    operator.follow(refusal)
    require(operator.upgrade(Values(edition=1)).succeeded, "an upgrade is refused although rollouts are paused")


def cured_by_rollout(operator: Operator) -> None:
    """The notes are written before the rollout, which may cure the pods that they name."""
    release = operator.release
    operator.install(Values())
    operator.upgrade(Values(mistake="image"))
    notes = operator.upgrade(Values())
    require(commands(notes.output, " delete pod "), "the notes name no pod")

    ready = release.ready_pods()
    operator.follow(notes)
    require(release.ready_pods() == ready, "the notes have deleted a ready pod")


def never_ready(operator: Operator) -> None:
    operator.install(Values(mistake="image"))
    refusal = operator.upgrade(Values(members=1))
    require(not refusal.succeeded, "a cluster without a quorum is shrunk")
    require("--no-hooks" not in refusal.output, "the refusal advises to shrink all the same")

    release = operator.release
    release.kubectl("patch", "statefulset", release.name, "--patch", PAUSE)
    shrunk = release.upgrade("--set=members=1", "--no-hooks")
    require("needs a quorum" in shrunk.output, "a cluster without a quorum is shrunk while rollouts are paused")


def rollback_after_shrinking(operator: Operator) -> None:
    operator.install(Values())
    operator.upgrade(Values(members=1))
    require(not operator.rollback(1).succeeded, "a rollback has revived members")

    # The revisions of earlier charts have no check either.
    operator.release.run("helm", "rollback", operator.release.helm_name, "1", "--no-hooks")
    operator.record(Values())


def reinstall_with_fewer(operator: Operator) -> None:
    operator.install(Values())
    operator.reinstall(1)


def changed_by_kubectl(operator: Operator) -> None:
    """The check for a member that is down must see what runs, which is not always what Helm has applied."""
    release = operator.release
    operator.install(Values())
    operator.upgrade(Values(mistake="image"))
    release.kubectl("rollout", "undo", f"statefulset/{release.name}")
    release.settle()
    operator.lose_node(0)
    require(MEMBER_DOWN in release.upgrade("--dry-run=server").output, "an upgrade repeats an undone rollout")

    release.kubectl("delete", "statefulset", release.name, "--cascade=orphan")
    require(MEMBER_DOWN in release.upgrade().output, "an upgrade restarts orphaned pods while one is down")

    ready = release.ready_pods()
    require(release.apply("upgrade", Values(), hook_can_end=True).succeeded, "orphaned pods get no StatefulSet")
    release.settle()
    require(release.ready_pods() == ready, "a new StatefulSet has restarted its pods")


def post_rendered(operator: Operator) -> None:
    """A post-renderer makes the same change in each upgrade. A restart is an edit, which Helm may undo."""
    release = operator.release
    operator.install(Values())
    require(release.upgrade("--post-renderer=mirror", "--set=podAnnotations.a=b").succeeded, "no post-renderer")
    release.settle()

    operator.lose_node(0)
    ready = release.ready_pods()
    require(release.upgrade("--post-renderer=mirror").succeeded, "an upgrade that changes no pod is refused")
    release.settle()
    require(release.ready_pods() == ready, "the same post-renderer has restarted pods")

    operator.return_nodes()
    wait_until("all pods are ready", release.is_rolled_out)
    release.kubectl("rollout", "restart", f"statefulset/{release.name}")
    release.settle()
    operator.lose_node(0)
    require(MEMBER_DOWN in release.upgrade("--post-renderer=mirror").output, "an upgrade may undo a restart")

    release.kubectl("delete", "statefulset", release.name, "--cascade=orphan")
    refusal = release.upgrade("--post-renderer=mirror")
    require(MEMBER_DOWN in refusal.output, "a new StatefulSet restarts pods that kubectl has restarted")
    require("delete all pods" in refusal.output, "a refusal names no way out")
    release.kubectl("delete", "pod", *(f"{release.name}-{number}" for number in range(3)))
    require(release.upgrade().succeeded, "the refusal's way out is refused")


def edited_by_kubectl(operator: Operator) -> None:
    """Helm puts back a field that was removed, although no value has changed."""
    release = operator.release
    operator.install(Values())
    removal = '[{"op": "remove", "path": "/spec/template/spec/containers/0/resources/limits"}]'
    release.kubectl("patch", "statefulset", release.name, "--type=json", "--patch", removal)
    release.settle()
    operator.lose_node(0)
    require(MEMBER_DOWN in release.upgrade().output, "an upgrade undoes an edit while a member is down")

    release.kubectl("delete", "statefulset", release.name, "--cascade=orphan")
    require(MEMBER_DOWN in release.upgrade().output, "a new StatefulSet undoes an edit while a member is down")
    operator.return_nodes()
    wait_until("all pods are ready", lambda: len(release.ready_pods()) == 3)
    require(release.upgrade().succeeded, "healthy pods get no StatefulSet")


def grow_during_restart(operator: Operator) -> None:
    operator.install(Values())
    operator.upgrade(Values(members=1))
    operator.lose_node(0)
    require(not operator.upgrade(Values()).succeeded, "an upgrade has revived members")


def rollback_without_space(operator: Operator) -> None:
    release = operator.release
    operator.install(Values())
    release.upgrade("--set=extraEnv[0].name=ETCD_QUOTA_BACKEND_BYTES", "--set-string=extraEnv[0].value=1")
    operator.record(Values())
    release.settle()
    wait_until("the alarm is raised", lambda: "NOSPACE" in release.etcdctl([0], "alarm", "list").output)

    operator.rollback(1)
    wait_until("the alarm is disarmed", lambda: release.etcdctl([0], "alarm", "disarm").succeeded)


KNOWN_SEQUENCES = [
    Sequence("member-down", member_down),
    Sequence("rollback-after-shrinking", rollback_after_shrinking, has_log=True),
    Sequence("cured-by-rollout", cured_by_rollout),
    Sequence("never-ready", never_ready, has_password=True),
    Sequence("reinstall-with-fewer", reinstall_with_fewer),
    Sequence("changed-by-kubectl", changed_by_kubectl),
    Sequence("edited-by-kubectl", edited_by_kubectl),
    Sequence("post-rendered", post_rendered),
]
# The short run leaves these out.
FURTHER_SEQUENCES = [
    Sequence("grow-during-restart", grow_during_restart),
    Sequence("rollback-without-space", rollback_without_space),
]


def random_step(operator: Operator, choices: random.Random) -> None:
    values = operator.release.values()
    number = choices.randrange(values.members)
    members = choices.choice(SIZES)
    changed = replace(values, edition=values.edition + 1, mistake=choices.choice(MISTAKES))
    revision = choices.choice(list(operator.history))

    steps: list[tuple[int, Callable[[], object]]] = [
        (4, partial(operator.upgrade, changed)),
        (1, partial(operator.upgrade, values)),
        (3, partial(operator.upgrade, replace(values, members=members))),
        (1, partial(operator.upgrade, replace(changed, members=members))),
        (4, partial(operator.rollback, revision)),
        (2, partial(operator.lose_pod, number)),
        (3, partial(operator.lose_node, number)),
    ]
    if not operator.is_healthy():
        steps.append((3, operator.repair))
    elif not operator.without_node:
        steps.append((2, partial(operator.reinstall, members)))
        if values.members > 1:
            steps.append((1, partial(operator.lose_volume, number)))

    [(_, step)] = choices.choices(steps, [weight for weight, _ in steps])
    step()


def random_steps(seed: int, count: int, operator: Operator) -> None:
    choices = random.Random(seed)
    operator.install(Values(choices.choice(SIZES), choices.choice(MISTAKES)))
    for _ in range(count):
        # Some operators try something else before they read the output.
        if not operator.serves() and choices.random() < 0.7:
            operator.repair()
        random_step(operator, choices)


def run(chart: str, slots: queue.Queue[int], sequence: Sequence) -> bool:
    """Returns whether the sequence has passed. A failed one prints its trace."""
    slot = slots.get()
    began = time.monotonic()
    path = Path(f"{sequence.name}.trace")
    with path.open("w") as trace:
        operator = Operator(Release(chart, slot, sequence.has_password, sequence.has_log, trace))
        operator.writer.start()
        try:
            sequence.steps(operator)
            operator.repair()
        except Exception:  # noqa: BLE001 - any failure needs the trace
            print(f"{path.read_text()}{traceback.format_exc()}FAILED: {sequence.name}", file=sys.stderr, flush=True)
            return False
        finally:
            operator.clean_up()
            slots.put(slot)

    seconds = time.monotonic() - began
    print(f"ok in {seconds:.0f} s: {sequence.name}, with {len(operator.acknowledged)} writes", flush=True)
    return True


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("chart")
    parser.add_argument("--known", action="store_true", help="also run the sequences of known faults")
    parser.add_argument("--further", action="store_true", help="also run those that the short run leaves out")
    parser.add_argument("--seeds", type=int, nargs="*", default=[])
    parser.add_argument("--steps", type=int, default=12, help="for each seed; default: 12")
    options = parser.parse_args()

    sequences = list(KNOWN_SEQUENCES) if options.known else []
    if options.further:
        sequences += FURTHER_SEQUENCES
    for seed in options.seeds:
        steps = partial(random_steps, seed, options.steps)
        sequences.append(Sequence(f"seed-{seed}", steps, has_password=seed % 2 == 1, has_log=seed % 3 == 0))

    slots: queue.Queue[int] = queue.Queue()
    for slot in range(SLOTS):
        slots.put(slot)
    with ThreadPoolExecutor(SLOTS) as pool:
        verdicts = list(pool.map(partial(run, options.chart, slots), sequences))
    sys.exit(0 if all(verdicts) else 1)


main()
