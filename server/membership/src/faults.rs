//! Combines what the members report about their own and their peers' storage.

use std::collections::HashMap;
use std::time::Duration;

use trilith_member::service::faults::Faults;
use trilith_proto::trilithpb::{ListFaultsResponse, MemberFaults};

/// A member that has just received its data reports a full disk within about this time.
pub const FAULT_DELAY: Duration = Duration::from_secs(1);

/// The last known faults of each member. Only a newer report ends one: the command may have removed its reporter.
#[derive(Default)]
pub(crate) struct KnownFaults(HashMap<u64, Faults>);

impl KnownFaults {
    /// Takes the responses of one poll. A member's own report decides, then those of connected peers, then the others.
    /// Among equals, any fault counts.
    pub(crate) fn update(&mut self, responses: &[ListFaultsResponse]) {
        let mut own = HashMap::new();
        let mut by_peers = HashMap::new();
        let mut outdated = HashMap::new();
        for response in responses {
            let reporter = response.header.unwrap_or_default().member_id;
            for report in &response.members {
                let reports = if report.id == reporter {
                    &mut own
                } else if report.disconnected {
                    &mut outdated
                } else {
                    &mut by_peers
                };
                add(reports.entry(report.id).or_default(), report);
            }
        }

        self.0.extend(outdated);
        self.0.extend(by_peers);
        self.0.extend(own);
    }

    /// `status_error` is from the member's Status, the only place where older releases report a fault.
    pub(crate) fn of(&self, id: u64, status_error: Option<&str>) -> Faults {
        let known = self.0.get(&id).copied().unwrap_or_default();
        match status_error {
            Some(error) if error.contains("damaged") => Faults { is_damaged: true, ..known },
            Some(_) => Faults { is_full: true, ..known },
            None => known,
        }
    }
}

fn add(faults: &mut Faults, report: &MemberFaults) {
    faults.is_full |= report.full;
    faults.is_damaged |= report.damaged;
    faults.is_halted |= report.halted;
}

/// Names one of the faults, if there are any.
pub(crate) fn describe(faults: Faults) -> Option<&'static str> {
    match faults {
        Faults { is_full: true, .. } => Some("a full disk"),
        Faults { is_halted: true, .. } => Some("a hanging disk"),
        Faults { is_damaged: true, .. } => Some("a damaged database file"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use trilith_proto::etcdserverpb::ResponseHeader;

    use super::*;

    fn about_third(member_id: u64, full: bool) -> ListFaultsResponse {
        ListFaultsResponse {
            header: Some(ResponseHeader { member_id, ..Default::default() }),
            members: vec![MemberFaults { id: 3, full, ..Default::default() }],
        }
    }

    #[test]
    fn a_fault_counts_until_the_member_or_all_its_peers_deny_it() {
        for denial in
            [[about_third(3, false), about_third(1, true)], [about_third(1, false), about_third(2, false)]]
        {
            let mut known = KnownFaults::default();
            known.update(&[about_third(1, true), about_third(2, false)]);
            known.update(&[]);
            assert!(known.of(3, None).is_full);

            known.update(&denial);
            assert!(!known.of(3, None).any());
        }
    }

    #[test]
    fn a_connected_peer_knows_better() {
        let mut outdated = about_third(1, true);
        outdated.members[0].disconnected = true;

        let mut known = KnownFaults::default();
        known.update(std::slice::from_ref(&outdated));
        assert!(known.of(3, None).is_full);
        known.update(&[about_third(2, false), outdated]);
        assert!(!known.of(3, None).any());
    }
}
