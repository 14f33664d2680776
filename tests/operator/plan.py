"""Turns a seed into a deployment and a sequence of steps. Nothing here depends on what the members do."""

import random
from dataclasses import dataclass

# Each action with its weight and its variants. `Operator` has a method of the same name.
ACTIONS = {
    "start": (4, ["one by one", "at once"]),
    "stop": (3, ["gracefully", "killed"]),
    "wipe": (4, ["stopped", "stopped", "running", "only the data", "only the log"]),
    "unmount": (4, ["stopped", "stopped", "running"]),
    "remount": (4, ["stopped", "stopped", "running"]),
    "save": (1, ["a snapshot"]),
    "restore": (4, ["stopped", "running", "repeated", "interrupted", "beside the old log", "the others empty"]),
    "restore_all": (3, ["together", "repeated", "host by host", "an old member boots", "an old member runs"]),
    "join": (2, ["by itself", "repeated", "after member add"]),
    "replace": (1, ["lost", "running", "restarting"]),
    "recover": (2, ["as documented"]),
}


@dataclass(frozen=True)
class Deployment:
    # "statefulset" has the flags of the shipped manifest. In "grown", m1 founds alone and the others join it.
    # "static" has only etcd's flags.
    flags: str
    backup: bool
    wal_dir: bool
    io_threads: int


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

    def __str__(self) -> str:
        hosts = " ".join(f"m{n}" if i < self.count else f"(m{n})" for i, n in enumerate(self.order))
        bump = self.bump and self.action.startswith("restore")
        return f"{self.action}, {self.variant}: {hosts}{', bump' * bump}{', boot' * self.boot}"


def generate(seed: int, length: int) -> tuple[Deployment, list[Step]]:
    """A shorter sequence is a prefix of a longer one."""
    rng = random.Random(seed)
    flags = rng.choice(["statefulset", "statefulset", "grown", "static"])
    deployment = Deployment(flags, rng.random() < 0.5, rng.random() < 0.4, rng.choice([1, 4]))

    steps: list[Step] = []
    unmounted: set[int] = set()
    while len(steps) < length:
        [action] = rng.choices(list(ACTIONS), [weight for weight, _ in ACTIONS.values()])
        variant = rng.choice(ACTIONS[action][1])
        order, count = rng.sample([1, 2, 3], 3), rng.choice([1, 1, 2, 3])
        if action in ("start", "recover", "save") and not steps:
            continue
        if action == "remount" and order[0] not in unmounted:
            continue
        if action == "unmount":
            unmounted.update(order[:count])
        steps.append(Step(action, variant, order, count, rng.random() < 0.75, rng.random() < 0.7, rng.random()))
    return deployment, steps
