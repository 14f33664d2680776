//! The encrypted backup: members that cannot read it still continue it, tell it from other histories, and expire it.

use std::io::Read;

use trilith_backup::writer::Policy;
use trilith_backup::{Goal, Identities, Recipients};
use trilith_member::config::Config;
use trilith_objects::BackupTarget;
use trilith_sim::{Crash, SimTarget, World, small_config};

use crate::backup::{KEEP_ALL, SECOND, assert_seamless, metrics, only_chain, write, writers};

/// A public key and its secret key.
type Key = (&'static str, &'static str);
const FIRST: Key = (
    "age1rw2t3en7u7tc9tkg7k722lfstrv2m4nel3ahr42p68vc5mh7nvvsq70k8j",
    "AGE-SECRET-KEY-1Q6RK75A4RJYDDMA932D3ZP49KG7P38EE579LTCH9XWGLT2Y6AMASUY4G99",
);
const ADDED: Key = (
    "age1dru5aanywkcdm3f3a5v2ud9mq28h7gfr6pz6vjml5v2pm22m6dfs8s30s0",
    "AGE-SECRET-KEY-1F2SWJRGM9ZCVUXUN8DK4T0EF7GFYNKY9JLZE7TXP8DJR9ULV6NPQVKLH27",
);

/// Members that start from now on encrypt to all `keys`. Restores have only the last.
fn use_keys(world: &mut World, keys: &[Key]) {
    world.archive.recipients = Recipients::parse(&Vec::from_iter(keys.iter().map(|key| key.0))).ok();
    if let Some((_, secret)) = keys.last() {
        world.archive.identities = Identities::default();
        world.archive.identities.add(secret.as_bytes()).unwrap();
    }
}

fn start(mut world: World, seed: u64, members: u64, policy: Policy, keys: &[Key]) -> World {
    use_keys(&mut world, keys);
    world.enable_backup(policy);
    for number in 1..=members {
        world.add(number, Config { max_wals: 0, ..small_config(number, members, seed) });
    }
    world.elect();
    world.run_for(3 * SECOND);
    world
}

fn cluster(members: u64, policy: Policy, keys: &[Key]) -> World {
    start(World::empty(1, false), 1, members, policy, keys)
}

fn restart(world: &mut World, number: u64, keys: &[Key]) {
    use_keys(world, keys);
    world.stop(number);
    world.start(number);
}

fn read(target: &SimTarget, name: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    target.get(name).unwrap().read_to_end(&mut bytes).unwrap();
    bytes
}

#[test]
fn new_leaders_and_substitutes_continue_without_a_key() {
    let mut world = cluster(3, KEEP_ALL, &[FIRST]);
    for _ in 0..3 {
        write(&mut world, 2);
        let leader = world.elect();
        world.crash(leader, Crash::Killed);
        write(&mut world, 1);
        world.start(leader);
    }
    assert_seamless(&mut world);

    world.archive.cut_off = vec![world.elect()];
    write(&mut world, 26);
    assert_eq!(writers(&world).len(), 2);
    world.complete_backup();
    write(&mut world, 8);
    let chain = only_chain(&world);
    assert_eq!((chain.bases.len(), chain.spans().len()), (1, 1));
    for name in chain.segments.iter().map(ToString::to_string).chain([chain.bases[0].to_string()]) {
        assert!(read(&world.archive.target, &name).starts_with(b"age-encryption.org/v1\n"), "{name}");
    }
}

#[test]
fn another_history_with_the_same_ids_gets_its_own_chain() {
    for seconds in [1, 2, 3] {
        let mut first = cluster(1, KEEP_ALL, &[FIRST]);
        write(&mut first, 2);
        first.complete_backup();

        let mut world = World::empty(2, false);
        (world.now, world.archive.target) = (1000 * SECOND, first.archive.target.clone());
        world.archive.cut_off = vec![1];
        let old = only_chain(&first);
        let mut world = start(world, 2, 1, KEEP_ALL, &[FIRST]);
        write(&mut world, seconds);
        world.archive.cut_off.clear();
        world.run_for(10 * SECOND);
        let [kept, new] = world.chains().try_into().unwrap();
        assert_eq!((new.id.cluster, kept), (old.id.cluster, old));
        assert_eq!(world.restore(&new, Goal::Newest), 1 + 5 * i64::from(seconds));
    }
}

#[test]
fn an_added_recipient_gets_a_base_from_which_it_restores_alone() {
    let mut world = cluster(1, KEEP_ALL, &[FIRST]);
    write(&mut world, 2);
    for (keys, bases) in [(&[FIRST][..], 1), (&[FIRST, ADDED], 2), (&[ADDED, FIRST], 2)] {
        restart(&mut world, 1, keys);
        write(&mut world, 3);
        world.run_for(2 * SECOND);
        let chain = only_chain(&world);
        assert_eq!((chain.bases.len(), chain.spans().len()), (bases, 1));
        world.restore(&chain, Goal::Newest);
    }
}

#[test]
fn a_segment_of_a_member_with_other_recipients_is_followed_by_a_base() {
    let mut world = cluster(1, KEEP_ALL, &[FIRST]);
    write(&mut world, 1);
    restart(&mut world, 1, &[ADDED]);
    write(&mut world, 3);

    // It is as if that member had stopped before its own base was complete.
    world.stop(1);
    world.archive.target.delete(&[only_chain(&world).bases[1].to_string()]).unwrap();
    use_keys(&mut world, &[FIRST]);
    world.start(1);
    write(&mut world, 3);
    world.run_for(2 * SECOND);
    assert_eq!(world.restore(&only_chain(&world), Goal::Newest), 36);
}

#[test]
fn retention_checks_a_base_without_a_key_before_it_deletes_older_ones() {
    let mut world = cluster(1, Policy { base_interval: 10 * SECOND, max_bases: 1, ..KEEP_ALL }, &[FIRST]);
    write(&mut world, 1);
    while only_chain(&world).bases.len() < 2 {
        assert!(world.now < 20 * SECOND);
        world.run_for(SECOND / 20);
    }
    let (target, name) = (world.archive.target.clone(), only_chain(&world).bases[1].to_string());
    let mut base = read(&target, &name);
    *base.last_mut().unwrap() ^= 1;
    target.put(&name, &mut &base[..]).unwrap();

    for _ in 0..20 {
        world.run_for(SECOND / 10);
        assert_eq!(world.restore(&only_chain(&world), Goal::Newest), 6);
    }
    let chain = only_chain(&world);
    assert_eq!((chain.bases.len(), metrics(&world, 1).bases.get()), (1, 3));
    assert_eq!(target.list(&chain.id.to_string()).unwrap().objects.len(), 2, "the base and its checksum");
}

#[test]
fn encryption_begins_a_chain_and_a_member_without_recipients_then_writes_nothing() {
    let policy = Policy { max_age: 100 * SECOND, ..KEEP_ALL };
    let mut world = cluster(1, policy, &[]);
    write(&mut world, 2);
    restart(&mut world, 1, &[FIRST]);
    write(&mut world, 3);
    let [plain, encrypted] = world.chains().try_into().unwrap();
    assert!(!plain.id.is_encrypted && encrypted.id.is_encrypted);
    assert_eq!(metrics(&world, 1).failures.get(), 0);

    restart(&mut world, 1, &[]);
    let before = world.chains();
    write(&mut world, 30);
    assert!(world.chains() == before && metrics(&world, 1).failures.get() > 0);

    // The unencrypted chain expires like any earlier one.
    world.run_for(policy.max_age);
    restart(&mut world, 1, &[FIRST]);
    world.run_for(5 * SECOND);
    assert!(world.chains().iter().all(|chain| chain.id.is_encrypted));
    world.complete_backup();
}

#[test]
fn a_member_that_writes_unencrypted_pieces_is_reported() {
    let mut world = cluster(1, KEEP_ALL, &[FIRST]);
    let own = only_chain(&world);

    // A release without encryption does not see the chain, and begins another.
    let mut base = own.bases[0];
    (base.chain.is_encrypted, base.point.micros) = (false, world.now.as_micros() as u64);
    base.chain.id = base.point.micros;
    world.archive.target.put(&base.to_string(), &mut &b"plain"[..]).unwrap();
    restart(&mut world, 1, &[FIRST]);
    write(&mut world, 65);
    assert_eq!(metrics(&world, 1).failures.get(), 1);
    assert_eq!((world.chains().len(), world.chains()[0].spans().len()), (2, 1));
}
