//! Which state a restore returns, and what it says if the archive does not have it.

use prost::Message;
use trilith_backup::*;
use trilith_engine::TreeId;
use trilith_proto::{etcdserverpb as pb, leasepb};
use trilith_state::apply::command::Command;
use trilith_testkit::{Rng, seed};

use crate::fixture::{CHAIN, Fixture, SETTINGS, assert_incomplete};

#[test]
fn every_revision_and_time_of_a_random_history_is_restored() {
    let seed = seed(1);
    let (mut rng, mut fixture, mut written) = (Rng::new(seed), Fixture::new(), 1);
    for index in 2..=120 {
        let (key, len) = (format!("key-{}", rng.below(6)), rng.pick(&[0, 10, 900, 20_000]));
        match rng.below(10) {
            0 => fixture.compact(fixture.newest().revision + rng.between(-3, 1)),
            1..=3 => fixture.delete(&key),
            _ => fixture.put(&key, &rng.bytes(len)),
        }
        if rng.one_in(20) {
            fixture.base();
        }
        if rng.one_in(6) || index == 120 {
            // Most segments overlap their predecessor.
            fixture.segment(written + 1 - rng.below_u64(written.min(4))..=index);
            written = index;
        }
    }
    for same_revision in fixture.log[1..].chunk_by(|a, b| a.1.point.revision == b.1.point.revision) {
        let (first, any) = (same_revision[0].1.point, rng.pick_ref(same_revision).1.point);
        assert!(
            fixture.assert_restores(Goal::Revision(first.revision), first.index).checked_revision
                >= first.revision
        );
        fixture.assert_restores(Goal::Time(any.micros + rng.pick(&[0, 9])), any.index);
    }
    fixture.assert_restores(Goal::Newest, 120);
    assert_eq!(fixture.verify().unwrap().checked_revision, fixture.newest().revision);
    for goal in [Goal::Time(9), Goal::Revision(0), Goal::Revision(fixture.newest().revision + 1)] {
        assert!(matches!(fixture.restore(goal), Err(RestoreError::Outside)), "{goal:?}");
    }
}

#[test]
fn pieces_of_several_blocks_are_restored() {
    let mut fixture = Fixture::new();
    fixture.put("large", &Rng::new(1).bytes(2_500_000));
    fixture.segment(2..=2);
    fixture.base();
    assert_eq!(fixture.verify().unwrap().checked_revision, 2);
}

#[test]
fn a_damaged_or_missing_segment_is_named_and_the_revision_before_it_offered() {
    let (fixture, chain) = Fixture::of_puts();
    let assert_lost = |text: &str| {
        assert_incomplete(fixture.verify(), &[text], Some(10));
        for goal in [Goal::Revision(11), Goal::Revision(24), Goal::Time(150), Goal::Time(240)] {
            assert_incomplete(fixture.restore(goal), &[text], Some(10));
        }
        for revision in [10, 25, 40] {
            fixture.assert_restores(Goal::Revision(revision), revision as u64);
        }
    };
    fixture.damage(chain.segments[1]);
    assert_lost(&format!("{} is damaged", chain.segments[1]));
    fixture.remove(chain.segments[1]);
    assert_lost(&format!("the segments with log entries 11 to 20 are missing, before {}", chain.segments[2]));
    let spans: Vec<_> =
        fixture.chain().spans().iter().map(|span| (span.from.revision, span.to.revision)).collect();
    assert_eq!(spans, [(1, 10), (25, 40)]);
    fixture.damage(chain.segments[3]);
    let last = chain.segments[3].to_string();
    assert_incomplete(fixture.restore(Goal::Newest), &[&last], Some(30));
    assert_incomplete(fixture.verify(), &["the segments", &last], Some(10));
}

#[test]
fn a_second_copy_replaces_a_damaged_segment_but_verify_reports_it() {
    let (fixture, chain) = Fixture::of_puts();
    fixture.segment(31..=35);
    fixture.segment(33..=40);
    fixture.damage(chain.segments[3]);
    fixture.assert_restores(Goal::Newest, 40);
    assert_incomplete(fixture.verify(), &[&chain.segments[3].to_string()], Some(40));
}

#[test]
fn two_histories_in_one_chain_are_reported() {
    let [(mut original, _), (mut copy, _)] = [Fixture::of_puts(), Fixture::of_puts()];
    original.put("key", b"original");
    original.put("key", b"original");
    copy.put("key", b"copy");
    let (own, foreign) = (original.segment(41..=42), copy.segment(41..=41));
    original.write(foreign, &copy.read(foreign));
    let text = format!("{foreign} and {own} differ at log entry 41");
    for goal in [Goal::Revision(41), Goal::Time(410), Goal::Newest] {
        assert_incomplete(original.restore(goal), &[&text], Some(40));
    }
    assert_incomplete(original.verify(), &[&text], Some(40));
    original.assert_restores(Goal::Revision(40), 40);
}

#[test]
fn a_damaged_base_is_bridged_from_the_one_before() {
    let (fixture, chain) = Fixture::of_puts();
    let [older, newer] = [0, 1].map(|n| format!("{} is damaged", chain.bases[n]));
    fixture.damage(chain.bases[1]);
    assert!(fixture.assert_restores(Goal::Newest, 40).problems[0].to_string().starts_with(&newer));
    assert_incomplete(fixture.verify(), &[&newer], Some(25));
    fixture.damage(chain.bases[0]);
    assert_incomplete(fixture.restore(Goal::Newest), &[&newer, &older], None);
    chain.bases.iter().for_each(|base| fixture.remove(base));
    assert_incomplete(fixture.restore(Goal::Newest), &["the base of chain-c1-7 is missing"], None);
}

#[test]
fn a_wrong_entry_with_valid_checksums_is_found_by_the_next_hash() {
    let (mut fixture, chain) = Fixture::of_puts();
    for index in [22, 32] {
        fixture.log[index].0 = fixture.log[2].0.clone();
    }
    fixture.segment(21..=30);
    fixture.segment(31..=40);
    let text = format!("{} does not match the history at log entry 40: it records HashKV", chain.segments[3]);
    assert_incomplete(fixture.restore(Goal::Revision(33)), &[&text], Some(30));
    assert_incomplete(fixture.verify(), &[&format!("{} does not match", chain.bases[1]), &text], Some(20));
    fixture.assert_restores(Goal::Revision(30), 30);
}

#[test]
fn entries_without_marks_are_restored_by_revision_but_not_by_time() {
    let (mut fixture, chain) = Fixture::of_puts();
    fixture.put("late", b"");
    let name = SegmentName { first: 41, last: 41, ..chain.segments[3] };
    fixture.write_segment(name, &[], [&*fixture.log[41].0]).unwrap();
    assert_eq!(fixture.assert_restores(Goal::Revision(41), 41).checked_revision, 40);
    fixture.assert_restores(Goal::Newest, 41);
    assert_eq!(fixture.assert_restores(Goal::Time(999), 40).marks, Some((name.point, None)));
}

#[test]
fn a_clock_that_is_set_back_brings_in_no_later_change() {
    let (mut fixture, _) = Fixture::of_puts();
    fixture.put("late", b"");
    fixture.log[41].1.point.micros = 345;
    fixture.segment(41..=41);
    fixture.assert_restores(Goal::Time(355), 35);
}

#[test]
fn after_a_clock_excursion_each_time_gives_its_state_or_a_clock_step() {
    const SECOND: u64 = 1_000_000;
    let true_time = |index: u64| (10_000 + index) * SECOND;

    // Segments end at multiples of 4, so some excursions show in no name.
    for wrong in [6..=6, 8..=8, 9..=9, 7..=13] {
        for offset_seconds in [-7200, 7200] {
            let mut fixture = Fixture::new();
            for index in 2..=16 {
                fixture.put("key", b"");
                let offset = if wrong.contains(&index) { offset_seconds * SECOND as i64 } else { 0 };
                fixture.log[index as usize].1.point.micros = true_time(index).saturating_add_signed(offset);
            }
            for indexes in [2..=4, 5..=8, 9..=12, 13..=16] {
                fixture.segment(indexes);
            }

            let step = trilith_backup::ClockStep::largest(&fixture.chain());
            assert_eq!(step.is_some(), wrong.contains(&8), "{wrong:?}");

            let certain =
                Vec::from_iter((2..=16).filter(|index| fixture.clock_step(true_time(*index)).is_none()));
            assert!(certain.contains(if offset_seconds > 0 { &4 } else { &14 }), "{wrong:?}: {certain:?}");
            for index in certain {
                fixture.assert_restores(Goal::Time(true_time(index)), index);
            }
        }
    }
}

#[test]
fn a_late_mark_of_an_old_entry_does_not_hide_the_oldest_base() {
    let (mut fixture, _) = Fixture::of_puts();
    fixture.log[1].1.point.micros = 999;
    fixture.segment(1..=1);
    fixture.assert_restores(Goal::Time(55), 5);
}

#[test]
fn a_late_mark_in_a_gap_does_not_hide_the_base_after_it() {
    let (mut fixture, chain) = Fixture::of_puts();
    fixture.remove(chain.segments[1]);
    fixture.log[18].1.point.micros = 999;
    fixture.segment(15..=18);
    fixture.assert_restores(Goal::Time(275), 27);
    assert_incomplete(fixture.restore(Goal::Time(245)), &["the segments"], Some(10));
}

#[test]
fn alarms_act_during_the_replay_but_are_not_restored() {
    let mut fixture = Fixture::new();
    let alarm = |action| Command::Alarm(pb::AlarmRequest { action, member_id: 1, alarm: 1 });
    fixture.request(Command::LeaseGrant(pb::LeaseGrantRequest { id: 9, ttl: 1 }));
    fixture.request(alarm(1));
    fixture.request(Command::Put(pb::PutRequest { key: "refused".into(), ..Default::default() }));
    fixture.request(alarm(2));
    fixture.put("accepted", b"");
    fixture.segment(2..=6);
    let Restored { root, checked_revision, .. } = fixture.assert_restores(Goal::Time(30), 3);
    assert_eq!((root.view().seek(TreeId::Alarm, b"").unwrap().key(), checked_revision), (None, 2));
    let lease = root.view().get(TreeId::Lease, &9_i64.to_be_bytes()).unwrap().unwrap();
    assert_eq!(leasepb::Lease::decode(&*lease).unwrap().ttl, SETTINGS.min_lease_ttl);
}

#[test]
fn a_chain_is_chosen_only_if_no_other_history_matches() {
    let chain = |cluster, id, points: [(i64, u64); 2]| {
        let id = ChainId { cluster, id, is_encrypted: false };
        let base = |(revision, micros)| BaseName {
            chain: id,
            point: Point { index: micros, revision, micros },
            recipients: 0,
        };
        Chain { id, bases: points.map(base).into(), segments: Vec::new(), groups: Vec::new(), bytes: 0 }
    };
    let encrypted = |chain: Chain| Chain { id: ChainId { is_encrypted: true, ..chain.id }, ..chain };
    let goals = [
        Goal::Newest,
        Goal::Revision(15),
        Goal::Revision(55),
        Goal::Time(150),
        Goal::Time(250),
        Goal::Time(500),
    ];
    // `?` is ambiguous, and `-` is outside.
    for (case, second, expected) in [
        ("continued", chain(CHAIN.cluster, 2, [(60, 300), (70, 400)]), "21-1-2"),
        ("wiped", chain(CHAIN.cluster, 2, [(1, 300), (20, 400)]), "??-1-2"),
        ("wiped and busy", chain(CHAIN.cluster, 2, [(1, 300), (70, 400)]), "??21-2"),
        ("a running copy", chain(CHAIN.cluster, 2, [(51, 120), (70, 400)]), "?12?22"),
        ("after a clock that was ahead", chain(CHAIN.cluster, 2, [(60, 120), (70, 140)]), "?1-???"),
        ("another cluster", chain(0xff, 2, [(51, 120), (70, 400)]), "?12???"),
        ("encrypted member by member", encrypted(chain(CHAIN.cluster, 2, [(45, 180), (70, 400)])), "212122"),
        ("wiped and encrypted", encrypted(chain(CHAIN.cluster, 2, [(1, 300), (70, 400)])), "??21-2"),
    ] {
        let chains = [chain(CHAIN.cluster, 1, [(10, 100), (50, 200)]), second];
        let chosen = goals.map(|goal| match choose(&chains, goal) {
            Ok(chain) => chain.id.id.to_string(),
            Err(RestoreError::Ambiguous(_)) => "?".to_owned(),
            Err(_) => "-".to_owned(),
        });
        assert_eq!(chosen.concat(), expected, "{case}");
    }
}

#[test]
fn a_history_has_each_change_once_and_continues_after_a_lost_segment() {
    let (fixture, chain) = Fixture::of_puts();
    let timed = |revision: i64| (revision, Some(10 * revision as u64));
    assert_eq!(fixture.history("key-3", 0), ([3, 10, 17, 24, 31, 38].map(timed).into(), 0));

    // The second base still has the changes before it, but not their times.
    let from_second = vec![(3, None), (10, None), (17, None), (24, None), timed(31), timed(38)];
    assert_eq!(fixture.history("key-3", 260), (from_second, 0));
    fixture.remove(chain.segments[1]);
    let bridged = vec![timed(3), timed(10), (17, None), (24, None), timed(31), timed(38)];
    assert_eq!(fixture.history("key-3", 0), (bridged, 1));
}

#[test]
fn a_clock_that_was_ahead_at_the_start_of_a_chain_does_not_select_another_cluster() {
    let chain = |cluster, points: [(u64, u64); 2]| {
        let id = ChainId { cluster, id: cluster, is_encrypted: false };
        let base = |(index, micros)| BaseName {
            chain: id,
            point: Point { index, revision: 1, micros },
            recipients: 0,
        };
        Chain { id, bases: points.map(base).into(), segments: Vec::new(), groups: Vec::new(), bytes: 0 }
    };
    let chains = [chain(1, [(1, 100), (2, 200)]), chain(2, [(1, 9000), (2, 400)])];
    assert_eq!(choose(&chains, Goal::Time(150)).unwrap().id.cluster, 1);
    assert!(matches!(choose(&chains, Goal::Time(500)), Err(RestoreError::Ambiguous(_))));
}
