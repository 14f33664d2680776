//! Decides which changes of membership are safe beside faulty voters. The server and the commands share these rules.
//!
//! etcd's member exits at a full disk or a damaged store, so etcd only has to count connections. Ours stays connected.
//!
//! The rules assume that the cluster commits now, which the caller must prove. Faulty voters can keep a leader in
//! office that commits nothing. A change would wait in its log, and take effect when other voters have recovered.

/// What a member reports about its own storage.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Faults {
    /// Its disk is full. It votes while its log has room.
    pub is_full: bool,
    /// Its store has damage that is not repaired yet.
    pub is_damaged: bool,
    /// A full or hanging disk keeps it from writing or applying entries.
    pub is_halted: bool,
}

impl Faults {
    /// Whether there is a fault.
    pub fn any(self) -> bool {
        self != Faults::default()
    }
}

/// A voter, as the caller sees it.
#[derive(Debug, Clone, Copy)]
pub struct Voter {
    /// The member's id.
    pub id: u64,
    /// Whether it takes part in the cluster.
    pub is_connected: bool,
    /// Its last report.
    pub faults: Faults,
}

pub(super) fn quorum(voters: usize) -> usize {
    voters / 2 + 1
}

/// Whether the faults allow a further voter that does not run yet.
pub(super) fn allow_growth(voters: &[Voter]) -> bool {
    !comes_to_need_fault(voters, voters, voters.len() + 1)
}

/// Whether the faults allow the removal of a voter.
pub fn allow_removal(voters: &[Voter], id: u64) -> bool {
    let Some(leaving) = voters.iter().find(|voter| voter.id == id) else { return true };
    let staying: Vec<Voter> = voters.iter().filter(|voter| voter.id != id).copied().collect();

    if !leaving.is_connected {
        return true;
    }
    if staying.iter().filter(|voter| !voter.faults.is_halted).count() < quorum(staying.len()) {
        return false;
    }

    // Damaged members repair each other too, unless they have lost the same pages.
    let leaves_only_damage = staying.iter().all(|voter| voter.faults.is_damaged);
    let has_last_space = !leaving.faults.is_full && staying.iter().all(|voter| voter.faults.is_full);
    !leaves_only_damage && !has_last_space && !comes_to_need_fault(voters, &staying, staying.len())
}

/// Whether the quorum can do without some kind of fault before a change, but not after it.
fn comes_to_need_fault(voters: &[Voter], staying: &[Voter], count_after: usize) -> bool {
    // A quorum that already needs a faulty voter may still work, so it must not come to need a worse one. Either of a
    // full and a damaged voter may be the first to stop.
    let kinds: [fn(Faults) -> bool; 4] = [
        Faults::any,
        |faults| faults.is_halted || faults.is_damaged,
        |faults| faults.is_halted || faults.is_full,
        |faults| faults.is_halted,
    ];

    kinds.into_iter().any(|has_fault| {
        // A voter that refuses snapshots is connected only now and then.
        let occurs = voters.iter().any(|voter| has_fault(voter.faults));
        let sound =
            |all: &[Voter]| all.iter().filter(|voter| voter.is_connected && !has_fault(voter.faults)).count();
        occurs && sound(voters) >= quorum(voters.len()) && sound(staying) < quorum(count_after)
    })
}
