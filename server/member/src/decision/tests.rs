//! Runs the table on every combination of mode, directories and answers, for one to five founders.
//!
//! The expectations come from enumerating majorities, not from the quorum rule's arithmetic.

use std::collections::BTreeSet;
use std::sync::Arc;

use trilith_disk::sim::SimDisk;
use trilith_rpc::runtime::Inline;
use trilith_state::apply::members::Member;

use super::*;
use crate::config::{Config, Join, Peer};
use crate::error::{HistoryMismatch, StartError};
use crate::incarnation::{Greeting, Origin};
use crate::quarantine::{Cause, Quarantine};

const MODES: [Mode; 4] = [Mode::New, Mode::Existing, Mode::Join, Mode::FoundOrJoin];
const EMPTY: Local = Local::Empty { has_store: false };

/// What another founder is, and what it knows of the member under test.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Other {
    Silent,
    Empty,
    /// It lists the member as an unstarted founder.
    Awaits,
    /// It was restored, and lists the member as an unstarted founder.
    Restored,
    /// It lists the member as `member add` leaves it.
    Reserves,
    HasRemoved,
    /// The rest know a start of the member. This one runs etcd, so the end of its log is unknown.
    Etcd,
    Lags,
    Complete,
    /// It is complete, and has served a linearizable read.
    Serves,
}
use Other::*;

const OTHERS: [Other; 10] =
    [Silent, Empty, Awaits, Restored, Reserves, HasRemoved, Etcd, Lags, Complete, Serves];

fn knows_start(other: &Other) -> bool {
    matches!(other, Etcd | Lags | Complete | Serves)
}

fn founder(number: usize) -> Peer {
    Peer { name: format!("m{number}"), peer_urls: vec![format!("http://m{number}:2380")] }
}

/// The flags of m0.
fn flags(mode: Mode, others: usize) -> Flags {
    let config = Config {
        name: founder(0).name,
        initial_cluster: (0..=others).rev().map(founder).collect(),
        ..Config::new("data".into(), Arc::new(SimDisk::new()), &Inline)
    };
    Flags::new(&config, mode, founder(0).peer_urls)
}

fn answer(own: Join, other: Other, others: usize) -> Answer {
    let started = |number| {
        let Peer { name, peer_urls } = founder(number);
        Member { id: number as u64, name, client_urls: peer_urls.clone(), peer_urls, is_learner: false }
    };
    let mut members: Vec<Member> = (1..=others).map(started).collect();
    let listed = Member { id: own.member_id, ..started(0) };
    match other {
        Silent => return Answer::Unreachable("refused".to_owned()),
        Empty => return Answer::Empty,
        HasRemoved => {}
        Awaits | Restored => members.push(Member { client_urls: Vec::new(), ..listed }),
        Reserves => members.push(Member { client_urls: Vec::new(), name: String::new(), ..listed }),
        Etcd | Lags | Complete | Serves => members.push(listed),
    }

    let last_index = if other == Serves { Complete } else { other } as u64;
    let mut greeting = Greeting { log_end: Some((2, last_index)), ..Greeting::default() };
    greeting.identity.origin = (other == Restored).then_some(Origin::Restored(5, 77));
    Answer::of_open_member(
        PeerView { cluster_id: own.cluster_id, members },
        (other != Etcd).then_some(greeting),
    )
}

fn peers(flags: &Flags, others: &[Other]) -> Peers {
    let mut peers = Peers::default();
    for (number, &other) in (1..).zip(others) {
        peers.answers.push((founder(number), answer(flags.founder.unwrap(), other, others.len())));
        peers.up_to_date.extend((other == Serves).then_some(number as u64));
    }
    peers.cluster = peers.first_view();
    peers.outage = (!others.contains(&Serves)).then(|| "no quorum".to_owned());
    peers
}

fn combinations(count: usize) -> impl Iterator<Item = Vec<Other>> {
    let base = OTHERS.len();
    (0..base.pow(count as u32))
        .map(move |n| (0..count).map(|at| OTHERS[n / base.pow(at as u32) % base]).collect())
}

/// Whether the member forms a majority with a suspect voter and others that are suspect or empty.
fn has_majority_with(others: &[Other], is_suspect: impl Fn(Other) -> bool) -> bool {
    (0..1u32 << others.len()).any(|subset| {
        let group: Vec<Other> =
            (0..others.len()).filter(|at| subset >> at & 1 == 1).map(|at| others[at]).collect();
        let is_majority = 2 * (group.len() + 1) > others.len() + 1;
        let with_data: Vec<Other> = group.into_iter().filter(|other| *other != Empty).collect();
        is_majority && !with_data.is_empty() && with_data.into_iter().all(&is_suspect)
    })
}

/// The case of an empty member.
fn expected(mode: Mode, has_store: bool, others: &[Other]) -> Case {
    let first_list = others.iter().find(|other| !matches!(other, Silent | Empty));
    let objector = others.iter().find(|other| knows_start(other) || matches!(other, Restored | HasRemoved));
    let has_started = others.iter().any(knows_start);
    let may_have_run = has_majority_with(others, |other| matches!(other, Silent | HasRemoved));

    let empty_as_silent: Vec<Other> =
        others.iter().map(|&it| if it == Empty { Silent } else { it }).collect();
    let may_be_forgotten = has_majority_with(&empty_as_silent, |other| matches!(other, Silent | HasRemoved));

    let logs: Vec<Other> = others
        .iter()
        .filter(|other| !matches!(other, Empty | Silent))
        .map(|&it| if it == Serves { Complete } else { it })
        .collect();
    let are_level = logs.len() == 1 || logs.iter().all(|log| *log == logs[0] && *log != Etcd);
    let may_lag = |other| other == Silent || (!are_level && other != Serves);

    match (mode, objector) {
        (Mode::New, None) => Case::FirstStart,
        (Mode::New, Some(Restored)) => Case::MissedRestore,
        (Mode::New, Some(HasRemoved)) => Case::RemovedFounder,
        (Mode::New, _) if has_store => Case::LostLog,
        (Mode::New, _) => Case::LostVolume,

        (Mode::Existing, _) if first_list.is_none() => Case::NoCluster,
        (Mode::Existing, _) if first_list == Some(&HasRemoved) => Case::WrongMemberList,
        (Mode::Existing, _) if !has_started => Case::Added,
        (Mode::Existing, _) if has_majority_with(others, may_lag) => Case::UnsafeRefill,
        (Mode::Existing, _) => Case::Refill,

        (Mode::FoundOrJoin, None) if !may_have_run => Case::FirstStart,
        _ if first_list == Some(&Reserves) && !has_started && !may_be_forgotten => Case::Added,
        _ if others.contains(&Serves) => Case::NewMember,
        _ => Case::NoQuorum,
    }
}

/// Each state of the directories with data, and its case without and with --force-new-cluster.
fn with_data(ids: Join) -> Vec<(Local, [Case; 2])> {
    let quarantine = |cause| Quarantine::impose(&SimDisk::new(), "snap".as_ref(), cause, "a test").into();
    let damaged =
        |has_peers, bare_ids| Local::Damaged { error: quarantine(Cause::LostEntries), has_peers, bare_ids };
    let mismatch = HistoryMismatch::NewDataDir;
    let foreign = StartError::OtherHistory { data_dir: "data".into(), log_dir: "log".into(), mismatch };
    vec![
        (Local::Intact, [Case::Intact; 2]),
        (Local::Unreached(ids), [Case::Intact; 2]),
        (damaged(true, None), [Case::Damaged, Case::DamagedAlone]),
        (damaged(true, Some(ids)), [Case::Damaged, Case::DamagedAlone]),
        (damaged(false, None), [Case::DamagedAlone; 2]),
        (damaged(false, Some(ids)), [Case::DamagedAlone; 2]),
        (Local::Unusable(quarantine(Cause::Diverged)), [Case::Diverged; 2]),
        (Local::Unusable(foreign.into()), [Case::ForeignLog; 2]),
        (Local::Unusable(StartError::Removed.into()), [Case::Removed; 2]),
        (Local::Unusable(StartError::InterruptedRestore("data".into()).into()), [Case::Unusable; 2]),
    ]
}

/// The case of a member that may give up an id under which it has no entries, if it does.
fn expected_departure(local: &Local, others: &[Other]) -> Option<Case> {
    let first_list = others.iter().find(|other| !matches!(other, Silent | Empty))?;
    match local {
        Local::Unreached(_) if *first_list == HasRemoved => Some(Case::WrongPeerUrl),
        Local::Damaged { bare_ids: Some(_), .. } if !others.iter().any(knows_start) => {
            Some(Case::LostCatchUp)
        }
        _ => None,
    }
}

fn verb(action: &Action) -> &'static str {
    match action {
        Action::Found => "founds",
        Action::Join(_) => "joins",
        Action::Resume => "resumes",
        Action::Repair => "repairs",
        Action::Wait(_) => "waits",
        Action::Refuse(_) => "refuses",
    }
}

/// The name and the verb of each row in the manual's tables of cases.
fn rows_of_the_manual() -> BTreeSet<(String, &'static str)> {
    let page = include_str!("../../../../docs/starting.md");
    let section = page.split("\n## ").find(|section| section.starts_with("The cases")).unwrap();
    let rows = section.lines().filter(|line| line.starts_with("| `")).map(|line| line.split(" | ").collect());
    rows.map(|cells: Vec<&str>| (cells[0].trim_matches(['|', ' ', '`']).to_owned(), cells[2])).collect()
}

#[test]
fn every_situation_has_the_case_that_the_manual_gives() {
    let mut met = BTreeSet::new();
    for count in 0..=4 {
        let mut flags = flags(Mode::New, count);
        let locals = with_data(flags.founder.unwrap());
        for others in combinations(count) {
            let peers = peers(&flags, &others);
            let mut check = |flags: &Flags, local: &Local, expected| {
                let Decision { case, action } = decide(flags, local, &peers);
                assert_eq!(case, expected, "{:?}, {local:?}, {others:?}", flags.mode);
                met.insert((case, verb(&action)));
            };

            for (mode, is_forced) in MODES.into_iter().flat_map(|mode| [(mode, false), (mode, true)]) {
                flags.mode = mode;
                flags.force_new_cluster = is_forced;
                for has_store in [false, true] {
                    check(&flags, &Local::Empty { has_store }, expected(mode, has_store, &others));
                }
                for (local, cases) in &locals {
                    let departure = expected_departure(local, &others)
                        .filter(|_| mode.changes_membership() && !is_forced);
                    let is_bare = matches!(local, Local::Damaged { bare_ids: Some(_), .. });
                    let refill =
                        (is_bare && mode == Mode::Existing && !is_forced).then_some(Case::EarlyRefill);
                    check(&flags, local, departure.or(refill).unwrap_or(cases[usize::from(is_forced)]));
                }
            }
        }
    }

    let met: BTreeSet<_> = met.into_iter().map(|(case, verb)| (format!("{case:?}"), verb)).collect();
    assert_eq!(met, rows_of_the_manual());
}

#[test]
fn peer_j1_the_other_members_are_sorted_by_url() {
    assert_eq!(flags(Mode::Existing, 2).other_founders(), [founder(1), founder(2)]);
}

#[test]
fn peer_j5_too_many_learners_are_refused() {
    let flags = flags(Mode::Existing, 2);
    let mut peers = peers(&flags, &[Reserves, Reserves]);
    peers.cluster.as_mut().unwrap().members[0].is_learner = true;
    assert_eq!(decide(&flags, &EMPTY, &peers).case, Case::Added);

    let action = decide(&Flags { max_learners: 0, ..flags }, &EMPTY, &peers).action;
    assert!(
        matches!(&action, Action::Refuse(reason) if reason.contains("too many learner members")),
        "{action:?}"
    );
}

#[test]
fn peer_j7_a_member_with_client_urls_is_already_bootstrapped() {
    let flags = flags(Mode::New, 2);
    let expected = format!("member {:x} has already been bootstrapped", flags.founder.unwrap().member_id);
    let action = decide(&flags, &EMPTY, &peers(&flags, &[Silent, Etcd])).action;
    assert!(matches!(&action, Action::Refuse(reason) if reason.starts_with(&expected)), "{action:?}");
}

#[test]
fn a_later_member_keeps_empty_founders_from_founding() {
    let flags = flags(Mode::FoundOrJoin, 2);
    let peers = Peers { later_member: Some("m3 dials".to_owned()), ..peers(&flags, &[Empty, Empty]) };
    assert_eq!(decide(&flags, &EMPTY, &peers).case, Case::NoQuorum);
}

#[test]
fn a_learner_is_refilled_without_a_quorum() {
    let flags = flags(Mode::Existing, 2);
    let mut peers = peers(&flags, &[Lags, Silent]);
    peers.cluster.as_mut().unwrap().members[2].is_learner = true;
    assert_eq!(decide(&flags, &EMPTY, &peers).case, Case::UnsafeRefill, "a peer knows of a promotion");

    peers.answers[0].1 = Answer::Etcd(peers.cluster.clone().unwrap());
    assert_eq!(decide(&flags, &EMPTY, &peers).case, Case::Refill);
}

#[test]
fn a_restored_peer_of_another_cluster_does_not_object() {
    let flags = flags(Mode::New, 2);
    let foreign = answer(Join { cluster_id: 7, member_id: 8 }, Restored, 2);
    let peers = Peers { answers: vec![(founder(1), foreign)], ..Peers::default() };
    assert_eq!(decide(&flags, &EMPTY, &peers).case, Case::FirstStart);
}

#[test]
fn a_joiner_that_waits_does_not_call_itself_removed() {
    let flags = flags(Mode::FoundOrJoin, 2);
    let action = decide(&flags, &EMPTY, &peers(&flags, &[HasRemoved, Silent])).action;
    let reason = "no quorum; it does not create a cluster either: m1 has the data of an existing one";
    assert_eq!(action, Action::Wait(reason.to_owned()));
}

#[test]
fn a_voter_waits_for_its_volume_if_only_a_learner_has_data() {
    let flags = flags(Mode::Existing, 3);
    let mut peers = peers(&flags, &[Complete, Empty, Empty]);
    peers.cluster.as_mut().unwrap().members[0].is_learner = true;
    assert_eq!(decide(&flags, &EMPTY, &peers).case, Case::UnsafeRefill);
}

#[test]
fn a_peer_that_replays_its_log_does_not_show_that_an_added_member_is_new() {
    let flags = flags(Mode::Join, 2);
    let mut peers = peers(&flags, &[Reserves, Reserves]);
    let mut case_after = |change: &dyn Fn(&mut Greeting)| {
        let Answer::Trilith(_, greeting) = &mut peers.answers[1].1 else { unreachable!() };
        change(greeting);
        decide(&flags, &EMPTY, &peers).case
    };
    assert_eq!(case_after(&|greeting| greeting.is_replaying = true), Case::NoQuorum);
    assert_eq!(case_after(&|greeting| greeting.is_replaying = false), Case::Added);

    let started = [(flags.founder.unwrap().member_id, true)];
    assert_eq!(case_after(&|greeting| greeting.started = Some(started.into())), Case::NoQuorum);
}
