"""Turns a seed into a deployment and a sequence of steps. Nothing here depends on what the members do."""

import random
from dataclasses import dataclass, replace

from programs import RESTORE_TOOLS, TRILITH

# Stands for Trilith's `backup restore` among the restore tools.
BACKUP_TOOL = "backup"
# Each action with its weight and its variants. `Operator` has a method of the same name.
ACTIONS = {
    "start": (4, ["one by one", "at once"]),
    "stop": (3, ["gracefully", "killed"]),
    "wipe": (4, ["stopped", "before the others start", "running", "only the data", "only the log"]),
    "unmount": (4, ["stopped", "stopped", "running"]),
    "remount": (4, ["stopped", "stopped", "running"]),
    "save": (2, ["a snapshot", "a point in the backup"]),
    "restore": (4, ["stopped", "running", "repeated", "interrupted", "beside the old log", "the others empty"]),
    "restore_all": (
        4,
        ["together", "repeated", "host by host", "a host twice", "an old member boots", "an old member runs"],
    ),
    "join": (2, ["by itself", "repeated", "after member add", "as a learner"]),
    "learner": (2, ["promoted", "all restart", "in a snapshot"]),
    "migrate": (3, ["to etcd", "to etcd, tidied", "to Trilith"]),
    "replace": (1, ["lost", "running", "restarting"]),
    "recover": (2, ["as documented"]),
}


@dataclass(frozen=True)
class Deployment:
    # "statefulset" has the flags of the shipped manifest. In "grown", m1 founds alone and the others join it.
    # "static" has only etcd's flags. "existing" adds --initial-cluster-state=existing after the first start.
    flags: str
    members: int = 3
    backup: bool = False
    wal_dir: bool = False
    io_threads: int = 1
    tls: bool = False
    auth: bool = False
    # This many hosts run etcd at first. They start first, so a majority of them has the leader.
    etcd_founders: int = 0
    # Whether m1 is emptied once more before the first election.
    founds_twice: bool = False


@dataclass(frozen=True)
class Step:
    action: str
    variant: str
    # All hosts. An action that affects only some takes the first `count`.
    order: list[int]
    count: int
    # Whether the affected members are started afterwards.
    boot: bool
    # Whether a restore raises the revision.
    bump: bool
    # From 0 to 1: scales the time until an interruption, and until the next step.
    delay: float
    # The restore tool of each host, from m1 on.
    tools: list[str]

    def __str__(self) -> str:
        hosts = " ".join(f"m{n}" if i < self.count else f"(m{n})" for i, n in enumerate(self.order))
        restore = f", with {' '.join(self.tools)}{', bump' * self.bump}" * self.action.startswith("restore")
        return f"{self.action}, {self.variant}: {hosts}{restore}{', boot' * self.boot}"

    def is_safe_with_etcd(self) -> bool:
        """Whether the step suits a mixed cluster. After a mistake, etcd's members may spoil the data of all."""
        if self.action in ("save", "join"):
            return self.variant in ("a snapshot", "after member add", "as a learner")
        return self.action in ("start", "stop", "learner", "migrate", "recover")


def draw_deployment(rng: random.Random) -> Deployment:
    flags = rng.choice(["statefulset", "grown", "static", "existing"])
    members = rng.choice([3, 3, 5])
    is_mixed = flags in ("static", "existing") and rng.random() < 0.3
    return Deployment(
        flags,
        members,
        backup=not is_mixed and rng.random() < 0.5,
        wal_dir=rng.random() < 0.4,
        io_threads=rng.choice([1, 4]),
        tls=rng.random() < 0.3,
        auth=rng.random() < 0.3,
        etcd_founders=rng.randint(1, members) * is_mixed,
        founds_twice=not is_mixed and flags != "grown" and rng.random() < 0.25,
    )


def draw_step(rng: random.Random, members: int, has_backup_point: bool) -> Step:
    [action] = rng.choices(list(ACTIONS), [weight for weight, _ in ACTIONS.values()])
    variant = rng.choice(ACTIONS[action][1])
    order = rng.sample(range(1, members + 1), members)
    count = rng.choice([1, *range(1, members + 1)])

    tools = [TRILITH] * members
    if action.startswith("restore"):
        choices = [TRILITH] * 3 + [BACKUP_TOOL] * 4 * has_backup_point
        # etcd's tools promise nothing after these two mistakes.
        choices += RESTORE_TOOLS * (variant not in ("interrupted", "beside the old log"))
        tools = rng.choices(choices, k=members) if rng.random() < 0.4 else [rng.choice(choices)] * members

    bump = rng.random() < 0.7 and "3.4" not in tools
    return Step(action, variant, order, count, rng.random() < 0.75, bump, rng.random(), tools)


def generate(seed: int, length: int) -> tuple[Deployment, list[Step]]:
    """A shorter sequence is a prefix of a longer one."""
    rng = random.Random(seed)
    deployment = draw_deployment(rng)

    steps: list[Step] = []
    unmounted: set[int] = set()
    on_etcd = set(range(1, deployment.etcd_founders + 1))
    has_backup_point = deployment.backup
    while len(steps) < length:
        step = draw_step(rng, deployment.members, has_backup_point)
        if step.action in ("start", "recover", "save") and not steps:
            continue
        if step.action == "remount" and step.order[0] not in unmounted:
            continue
        if step.variant == "a point in the backup" and not deployment.backup:
            continue
        if step.variant == "to Trilith" and step.order[0] not in on_etcd:
            continue
        if on_etcd and not step.is_safe_with_etcd():
            if rng.random() < 0.5:
                continue
            step = replace(step, action="migrate", variant="to Trilith", count=deployment.members)

        affected = set(step.order[: step.count])
        if step.action == "unmount":
            unmounted |= affected
        elif step.action == "migrate":
            on_etcd = on_etcd - affected if step.variant == "to Trilith" else on_etcd | affected
        elif step.action == "save" or step.variant == "in a snapshot":
            has_backup_point = step.variant == "a point in the backup"
        steps.append(step)
    return deployment, steps
