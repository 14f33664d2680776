"""Decides which keys a member may serve, from what the operator did and what clients saw.

Every write has its own key. A linearizable read must return exactly the acknowledged keys of the history that the
member's volume belongs to. Writes without a response are ignored. A volume never changes its history.

Only these cases are excused, because no member can know better:

1. Empty founders create a cluster while no data is in their reach (`Cluster.note_founders`).
2. A majority is restored from one snapshot: that is a restore, whether intended or not.
3. Members of an earlier history keep serving it while they have their own quorum, and empty members may join them.
4. Until all founders have met, they cannot tell a founder's second restore of one snapshot, or its second empty
   directory, from its first. So a history gets only one write until all members have served it together.
5. --force-new-cluster loses the writes that the survivor lacks (`Operator.force`).
6. A member acknowledges writes between the removal of its directory and its exit. None are sent then.
7. An old member that writes to the backup during a restore changes the bump of later hosts (`Operator.restore_all`).
"""

from dataclasses import dataclass, field

Keys = frozenset[int]
MAJORITY = 2


class Violation(Exception):
    """The product has broken a rule."""


@dataclass(eq=False)
class History:
    # The keys that it began with. A snapshot always has some.
    origin: Keys
    keys: Keys
    all_have_met: bool = False


@dataclass(eq=False)
class Volume:
    """The data directory and the log of one host."""

    host: int
    # The keys that were restored into it.
    origin: Keys = frozenset()
    # False after a partial wipe or a partial restore, until it serves.
    intact: bool = True
    # It has run under conditions in which it may begin a history.
    may_found: bool = False
    # The rest is known once it has served.
    history: History | None = None
    member_id: int = 0
    served: Keys = frozenset()
    # What it had served before its last clean shutdown.
    durable: Keys = frozenset()

    def has_data(self) -> bool:
        return self.intact and bool(self.history or self.origin)


@dataclass
class Oracle:
    # How many empty volumes it takes to found a cluster.
    founders_min: int
    acknowledged: Keys = frozenset()
    histories: list[History] = field(default_factory=list)
    # The volumes that exist, or have existed since the last recovery.
    volumes: list[Volume] = field(default_factory=list)

    def check_read(self, volume: Volume, keys: Keys) -> None:
        """Assigns the volume to its history, unless that is new and has no write yet."""
        history = volume.history or next((h for h in self.histories if h.keys == keys), None)
        if history is None:
            self.check_founding(volume, keys)
            return
        if keys != history.keys:
            lost, foreign = sorted(history.keys - keys), sorted(keys - history.keys)
            raise Violation(f"m{volume.host} lacks the writes {lost}, and has {foreign} from another history")

        # --force-new-cluster may have taken a history back to the keys of a snapshot.
        if volume.history is None and volume.origin == keys and self.can_begin(keys):
            return
        is_late_founder = history.origin == volume.origin and not history.all_have_met
        if volume.history is None and volume.has_data() and not is_late_founder:
            raise Violation(f"m{volume.host} was restored, but serves the writes of another history")
        volume.history, volume.served, volume.intact = history, keys, True

    def can_begin(self, keys: Keys) -> bool:
        founders = {
            volume.host
            for volume in self.volumes
            if volume.may_found and (volume.origin == keys or not (keys or volume.intact))
            if not (volume.history and volume.history.all_have_met)
        }
        return len(founders) >= (MAJORITY if keys else self.founders_min)

    def check_founding(self, volume: Volume, keys: Keys) -> None:
        if volume.has_data() and keys != volume.origin:
            raise Violation(f"m{volume.host} was restored with {sorted(volume.origin)}, but serves {sorted(keys)}")
        if self.can_begin(keys):
            return
        if keys:
            raise Violation(f"m{volume.host} serves old data, to which no majority was restored: {sorted(keys)}")
        raise Violation(f"m{volume.host} serves an empty store, although a member with data was in reach")

    def record_write(self, volume: Volume, before: Keys, key: int) -> None:
        if volume.history is None:
            volume.history = History(before, before)
            self.histories.append(volume.history)
        volume.history.keys |= {key}
        self.acknowledged |= {key}
