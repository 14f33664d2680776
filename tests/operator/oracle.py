"""Decides which keys a member may serve, and when it may refuse, from what the operator did and clients saw.

Every write has its own key. A linearizable read must return exactly the acknowledged keys of the history that the
member's volume belongs to. Writes without a response are ignored. A volume never changes its history.

Only these cases are excused, because no member can know better:

1. Empty founders create a cluster while no data is in their reach (`Cluster.note_founders`).
2. A majority is restored from one snapshot: that is a restore, whether intended or not. Empty members with
   --initial-cluster-state=existing count towards that majority.
3. Members of an earlier history keep serving it while they have their own quorum, and empty members may join them.
4. Until all founders have met, they cannot tell a founder's second restore of one snapshot, or its second empty
   directory, from its first. So a history gets only one write until all members have served it together.
5. --force-new-cluster loses the writes that the survivor lacks (`Operator.force`).
6. A member acknowledges writes between the removal of its directory and its exit. None are sent then.
7. An old member that writes to the backup during a restore changes the bump of later hosts (`Operator.restore_all`).
8. A majority loses its volumes, and is refilled under its old ids. That loses the writes that all survivors lack.
9. The earlier volume of a refilled member is an older copy. It never returns (`Host.discard_obsolete_volumes`).
10. etcd and its directories name no history. So a mixed cluster is spared all mistakes (`Step.is_safe_with_etcd`), and
    the volume of a removed etcd member never returns (`Operator.join`).

A member must serve wherever etcd serves all acknowledged writes after the same steps. `Excuse` lists the exceptions.
"""

from dataclasses import dataclass, field
from enum import Enum

Keys = frozenset[int]


class Excuse(Enum):
    """Why a member may refuse although etcd serves. Each comment says which data differs or could be lost."""

    # The store or the log is missing, or they do not belong together. The member has lost votes or entries.
    INCOMPLETE = "its directories are incomplete"
    # The later volume has acknowledged entries that this one lacks.
    SUPERSEDED = "a later volume of its host has served the same history"
    # The peer has acknowledged writes that the new cluster lacks.
    FOUNDED_AGAIN = "it founded an empty cluster, and has met a member with other data"
    # It would begin a second log under an id that has acknowledged entries, or whose log began with a snapshot.
    # With --trilith-join it waits for a new id instead, which is no step of etcd. See `can_be_repaired`.
    EMPTIED = "it was emptied, and lacks --initial-cluster-state=existing"
    # The silent member may have the only copy of a write, and the empty one would vote for a member without it.
    SILENT_PEER = "it was emptied, the others have no quorum, and one is silent"
    # The empty members could elect the one with the shorter log.
    LAGGING_PEER = "a majority was emptied, and the logs of the others end at different entries"
    # It may have entries of one side, which the other's log contradicts.
    TWO_SIDES = "it was emptied, and has met members whose data differs"
    # That founder has forgotten entries and votes, so two logs may differ at the same index and term.
    RESTORED_AGAIN = "a founder was restored or emptied again after it could receive a leader's entry"
    # A quorum would need a member with other keys or revisions, such as a restored one beside unrestored ones.
    NO_QUORUM = "no majority runs with the same data"


class Violation(Exception):
    """The product has broken a rule."""


@dataclass(eq=False)
class History:
    # The keys that it began with. A snapshot always has some.
    origin: Keys
    keys: Keys
    all_have_met: bool = False
    # For each host, the volume that was the last to begin serving it.
    latest: dict[int, Volume] = field(default_factory=dict)


@dataclass(eq=False)
class Volume:
    """The data directory and the log of one host."""

    host: int
    # The keys that were restored into it.
    origin: Keys = frozenset()
    # Equal for restores that give the same keys and revision.
    source: object = None
    # False after a partial wipe or a partial restore, until it serves.
    intact: bool = True
    # It has run under conditions in which it may begin a history.
    may_found: bool = False
    # It was started without data under its old id, with --initial-cluster-state=existing.
    refills: bool = False
    # Its first start had --initial-cluster-state=new, and no other member was running.
    started_first: bool = False
    # The volumes that have run at the same time, including itself.
    met: set[Volume] = field(default_factory=set)
    # It has run while a leader was possible.
    may_have_entries: bool = False
    # The rest is known once it has served.
    history: History | None = None
    member_id: int = 0
    served: Keys = frozenset()
    # What it had served before its last clean shutdown.
    durable: Keys = frozenset()

    def has_data(self) -> bool:
        return self.intact and bool(self.history or self.origin)

    def has_same_data(self, other: Volume) -> bool:
        if self.history and other.history:
            return self.history is other.history
        return self.source is not None and self.source == other.source

    def may_share_origin(self, other: Volume) -> bool:
        origins = {v.history.origin if v.history else v.origin for v in (self, other) if v.has_data()}
        return len(origins) < 2

    def has_met_a_repeated_founder(self) -> bool:
        """Whether it can know, also through its peers, of a replaced volume that may have had entries."""
        known = [self]
        for volume in known:
            known.extend(other for other in volume.met if other not in known and self.may_share_origin(other))
        hosts = [volume.host for volume in known if volume.may_have_entries]
        return len(set(hosts)) < len(hosts)


@dataclass
class Oracle:
    members: int
    # How many empty volumes it takes to found a cluster.
    founders_min: int
    acknowledged: Keys = frozenset()
    histories: list[History] = field(default_factory=list)
    # The volumes that exist, or have existed since the last recovery.
    volumes: list[Volume] = field(default_factory=list)

    def is_majority(self, count: int) -> bool:
        return 2 * count > self.members

    # What a member may serve

    def follow_survivors(self, volume: Volume, keys: Keys, mounted: list[Volume]) -> bool:
        """Applies case 8. Returns False if the read can be judged only after a survivor's."""
        if not self.is_majority(sum(not other.has_data() for other in mounted)):
            return True
        if not any(other.refills and not other.has_data() for other in mounted):
            return True

        for history in {other.history for other in mounted if other.history}:
            survivors = [other for other in mounted if other.history is history and other.intact]
            is_prefix = keys < history.keys and sorted(keys) == sorted(history.keys)[: len(keys)]
            if survivors and is_prefix and all(keys >= survivor.durable for survivor in survivors):
                if volume in survivors:
                    history.keys = keys
                elif not volume.has_data() and not self.can_begin(keys):
                    return False
        return True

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
        if volume.history is None:
            history.latest[volume.host] = volume
        volume.history = history
        volume.served = keys
        volume.intact = True

    def can_begin(self, keys: Keys) -> bool:
        founders = {
            volume.host
            for volume in self.volumes
            if volume.may_found and (volume.origin == keys or not (keys or volume.intact))
            if not (volume.history and volume.history.all_have_met)
        }
        if not keys:
            return len(founders) >= self.founders_min
        refilled = {volume.host for volume in self.volumes if volume.refills and not volume.has_data()}
        return bool(founders) and self.is_majority(len(founders | refilled))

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
            volume.history = History(before, before, latest={volume.host: volume})
            self.histories.append(volume.history)
        volume.history.keys |= {key}
        self.acknowledged |= {key}

    # When a member may refuse

    def note_running(self, running: list[Volume]) -> None:
        for volume in running:
            volume.met.update(running)
            peers = [other for other in running if volume.may_share_origin(other)]
            if self.is_majority(len(peers)) or any(peer.may_have_entries for peer in peers):
                volume.may_have_entries = True

    def excuse(self, volume: Volume, running: dict[Volume, tuple[int, ...]]) -> Excuse | None:
        """`running` has the volumes of the running members, each with the end of its log if that is known."""
        if self.can_be_repaired(volume, list(running)):
            return None
        if excuse := self.own_excuse(volume):
            return excuse

        usable = [other for other in {volume, *running} if not self.own_excuse(other)]
        with_data = [other for other in usable if other.has_data()]
        if volume.has_data():
            with_data = [other for other in with_data if other.has_same_data(volume)]
        if self.is_majority(len(with_data)):
            return None

        # If all members answer, the empty ones can see every copy that is left.
        empty = [other for other in usable if other in running and not other.has_data()]
        if with_data and len(with_data) + len(empty) == self.members:
            log_ends = {running[other] for other in with_data if running.get(other)}
            return Excuse.LAGGING_PEER if len(log_ends) > 1 else None
        return Excuse.SILENT_PEER if with_data and not volume.has_data() else Excuse.NO_QUORUM

    def can_be_repaired(self, volume: Volume, running: list[Volume]) -> bool:
        """Whether an emptied founder that started first has met only one complete cluster, which has a quorum."""
        if not (volume.started_first and volume.intact) or volume.has_data():
            return False
        histories = {other.history for other in volume.met - {volume}}
        is_one_cluster = len(histories) == 1 and all(history and history.all_have_met for history in histories)
        return is_one_cluster and self.is_majority(sum(not self.own_excuse(other) for other in running))

    def own_excuse(self, volume: Volume) -> Excuse | None:
        """The excuses that hold whichever members are running now."""
        history = volume.history
        met = [other for other in volume.met if other.history or other.origin]
        if not volume.intact:
            return Excuse.INCOMPLETE
        if not volume.has_data():
            if not volume.refills:
                return Excuse.EMPTIED
            return None if all(one.has_same_data(other) for one in met for other in met) else Excuse.TWO_SIDES

        if history and history.latest[volume.host] is not volume:
            return Excuse.SUPERSEDED
        is_founded_again = history and not history.origin and history is not self.histories[0]
        if is_founded_again and not all(map(volume.has_same_data, met)):
            return Excuse.FOUNDED_AGAIN
        if not (history and history.all_have_met) and volume.has_met_a_repeated_founder():
            return Excuse.RESTORED_AGAIN
        return None
