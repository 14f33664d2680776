//! Restores from the archive, and compares the result with the checker's history.

use std::sync::Arc;
use std::time::Duration;

use trilith_backup::{Chain, Decrypting, Goal, Restore, Span, chains};
use trilith_disk::sim::SimDisk;
use trilith_engine::Options;

use crate::world::World;

/// How long the backup may take to catch up once all faults have ended. It covers the longest backoff.
const MAX_CATCH_UP_TIME: Duration = Duration::from_secs(90);

impl World {
    /// All chains of the archive, oldest first.
    pub fn chains(&self) -> Vec<Chain> {
        let target = &self.archive.target;
        let listed =
            chains(target).and_then(|ids| ids.into_iter().map(|id| Chain::list(target, id)).collect());
        listed.expect("only members meet faults of the target")
    }

    /// Restores a state, and returns its revision. Panics unless it equals the history.
    pub fn restore(&mut self, chain: &Chain, goal: Goal) -> i64 {
        let scratch = Options {
            path: "restore/db".into(),
            disk: Arc::new(SimDisk::new()),
            cache_bytes: 2 << 20,
            os_cache_bytes: u64::MAX,
            dirty_bytes_max: 1 << 20,
            compress: false,
        };
        let (target, identities) = (Arc::new(self.archive.target.clone()), self.archive.identities.clone());
        let restored = Restore { target: &Decrypting { target, identities }, scratch, upcoming: &|_| () }
            .run(chain, goal);
        let root =
            restored.unwrap_or_else(|error| panic!("cannot restore {goal:?} from {chain:?}: {error}")).root;
        let revision = root.view().revision();
        match goal {
            Goal::Revision(wanted) => assert_eq!(revision, wanted, "the backup restored another revision"),
            Goal::Time(micros) => assert!(
                revision == 1 || self.checker.history.when(revision).as_micros() <= u128::from(micros),
                "the backup restored revision {revision}, which is later than {goal:?}"
            ),
            Goal::Newest => {}
        }
        self.check_restored(root.view());
        self.play.counts.points_in_time_restored += 1;
        self.trace.event(
            self.now,
            &[41, revision as u64],
            format_args!("restored {goal:?}: revision {revision}"),
        );
        revision
    }

    fn spans(&self) -> Vec<(Chain, Span)> {
        let with_chain = |chain: Chain| chain.spans().into_iter().map(move |span| (chain.clone(), span));
        self.chains().into_iter().flat_map(with_chain).collect()
    }

    /// Returns the newest restorable revision and its chain. Panics if a member reports a newer one.
    fn newest_restorable(&self) -> Option<(Chain, i64)> {
        let newest =
            self.spans().into_iter().map(|(chain, span)| (chain, span.to.revision)).max_by_key(|(_, to)| *to);
        for (number, member) in &self.members {
            let reported = member.config.metrics.backup().revision.get();
            assert!(
                reported <= newest.as_ref().map_or(0, |(_, revision)| *revision),
                "member {number} reports revision {reported}, which the backup cannot restore"
            );
        }
        newest
    }

    /// Restores a random revision or time among those that the archive lists.
    pub(super) fn check_random_restore(&mut self) {
        if self.newest_restorable().is_none() {
            return;
        }
        let (spans, random) = (self.spans(), &mut self.archive.random);
        let (chain, Span { from, to, .. }) = random.pick(&spans);
        let goal = match from.micros < to.micros && random.one_in(3) {
            true => Goal::Time(from.micros + random.below(to.micros - from.micros)),
            false => {
                Goal::Revision(from.revision + random.below(to.revision.abs_diff(from.revision) + 1) as i64)
            }
        };
        self.restore(chain, goal);
    }

    /// Ends the target's outage, waits until the backup has the newest revision, and restores it and a random one.
    pub fn complete_backup(&mut self) {
        self.archive.cut_off.clear();
        let (end, revision) = (self.now + MAX_CATCH_UP_TIME, self.checker.history.revision());
        let chain = loop {
            match self.newest_restorable() {
                Some((chain, newest)) if newest >= revision => break chain,
                _ => assert!(
                    self.now < end,
                    "the backup does not reach revision {revision}: {:?}",
                    self.chains()
                ),
            }
            self.run_for(Duration::from_millis(250));
        };
        self.restore(&chain, Goal::Revision(revision));
        self.check_random_restore();
    }
}
