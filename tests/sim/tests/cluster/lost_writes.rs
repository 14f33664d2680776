//! A member whose disk loses or misdirects one write, of its store or its log, repairs itself.

use std::time::Duration;

use prost::Message;
use trilith_disk::sim::{Survivors, WriteFault};
use trilith_engine::{KeyRange, StoreError};
use trilith_member::service;
use trilith_proto::mvccpb::KeyValue;
use trilith_sim::World;
use trilith_testkit::{Rng, seed};

use crate::messages::put;
use crate::startup_repair::{assert_equal_hashes, comes_up};

const PUTS: usize = 24;
const SECOND: Duration = Duration::from_secs(1);

fn value(n: usize) -> String {
    Rng::new(n as u64).bytes(100 + 40 * n).iter().map(|byte| char::from(b'!' + byte % 90)).collect()
}

fn values(world: &World, number: u64) -> Result<Vec<String>, StoreError> {
    let root = world.handle(number).root();
    let keys = root.view().keys(KeyRange { start: b"", end: Some(b"") }, 0)?;
    let decode = |pair: &[u8]| String::from_utf8(KeyValue::decode(pair).unwrap().value.to_vec()).unwrap();
    keys.map(|meta| Ok(decode(&root.view().pair(&meta?)?))).collect()
}

/// Spoils a member's write with this number, and cuts its power. Returns false if the run has fewer writes.
fn survives(write: usize, fault: WriteFault, rng: &mut Rng) -> bool {
    let mut world = World::new(3, rng.next());
    let leader = world.elect();
    world.agree();
    let number = if rng.one_in(2) { leader } else { leader % 3 + 1 };
    let member = world.members.get_mut(&number).unwrap();
    member.damaged = true;
    let disk = member.disk.clone();
    disk.spoil_write(write, fault);

    // An early cut finds the write in the tail of the log, or in the newest checkpoint.
    let mut puts_after_fault = rng.pick(&[0, 2, 7]);
    let mut expected = Vec::new();
    for n in 0..PUTS {
        let leader = world.elect();
        let handle = world.handle(leader);
        world.run(service::kv::put(&handle, put(&format!("k{n:02}"), &value(n)))).unwrap();
        expected.push(value(n));
        world.run_for(if n % 8 == 7 { 2 * SECOND } else { SECOND / 100 });

        if !disk.will_spoil_write() {
            if puts_after_fault == 0 {
                break;
            }
            puts_after_fault -= 1;
        }
    }
    if disk.will_spoil_write() {
        return false;
    }

    println!("write {write} of member {number}: {fault:?}");
    world.crash(number, Survivors::None);
    assert!(comes_up(&mut world, number));
    for seconds in 0.. {
        match world.is_up(number).then(|| values(&world, number)) {
            Some(Ok(found)) if found == expected => break,
            Some(Ok(found)) => assert!(expected.starts_with(&found)),
            Some(Err(error)) => assert!(error.damaged_page().is_some(), "{error}"),
            None => world.start(number),
        }
        assert!(seconds < 30, "the member repairs itself");
        world.run_for(SECOND);
    }
    assert_equal_hashes(&mut world);
    true
}

#[test]
fn any_write_may_be_lost() {
    let mut rng = Rng::new(seed(1));
    let writes = (0..).take_while(|write| survives(*write, WriteFault::Lost, &mut rng)).count();
    assert!(writes > PUTS);
}

#[test]
fn any_write_may_be_misdirected() {
    let mut rng = Rng::new(seed(2));
    let misdirect = |write: &usize| {
        let fault = WriteFault::Misdirected(rng.pick(&[-8, -2, -1, 1, 2, 8]) * 4096);
        survives(*write, fault, &mut rng)
    };
    assert!((0..).take_while(misdirect).count() > PUTS);
}
