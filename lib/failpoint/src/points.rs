//! The registry of failpoints: their names, current terms and hit counts.

use std::collections::BTreeMap;
use std::collections::hash_map::RandomState;
use std::hash::BuildHasher;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::term::{Action, Terms};

/// All failpoints, sorted. They have etcd's names where etcd has an equivalent. Names that begin with `bug` are
/// planted bugs.
pub(crate) const NAMES: [&str; 70] = [
    "afterCommit",
    "afterWritebackBuf",
    "applyAfterOpenSnapshot",
    "applyBeforeOpenSnapshot",
    "beforeApplyOneConfChange",
    "beforeApplyOneEntryNormal",
    "beforeCheckpointInLeaseRenew",
    "beforeCommit",
    "beforeLookupWhenForwardLeaseTimeToLive",
    "beforeLookupWhenLeaseTimeToLive",
    "beforeProgressIfSync",
    "beforePublishing",
    "beforeRangeStreamChunk",
    "beforeSendWatchResponse",
    "beforeServeHTTPLeaseRenew",
    "beforeSyncWatchers",
    "beforeWritebackBuf",
    "bugAckBeforeSync",
    "bugApplyTwice",
    "bugBackupIgnoresGap",
    "bugCheckpointAheadOfLog",
    "bugCompactElsewhere",
    "bugCutDurableTail",
    "bugDropEvent",
    "bugExpireEarly",
    "bugForgetVote",
    "bugHalfSnapshot",
    "bugLoseConfChange",
    "bugNoticeBeforeSync",
    "bugReadIgnoresNotices",
    "bugRepeatReadContext",
    "bugReusePagesEarly",
    "bugSkipDamagedEntry",
    "bugSkipOnReplay",
    "bugSkipReadIndex",
    "bugStaleLeaseRead",
    "bugSwallowFailedSync",
    "bugTruncateAtDamage",
    "bugTrustReadContext",
    "commitAfterPreCommitHook",
    "commitBeforePreCommitHook",
    "compactAfterAcquiredBatchTxLock",
    "compactAfterCommitBatch",
    "compactAfterCommitScheduledCompact",
    "compactAfterSetFinishedCompact",
    "compactBeforeCommitBatch",
    "compactBeforeCommitScheduledCompact",
    "compactBeforeSetFinishedCompact",
    "defragBeforeCopy",
    "defragBeforeRename",
    "defragOpenFileError",
    "defragdbFail",
    "raftAfterApplySnap",
    "raftAfterSave",
    "raftAfterSaveSnap",
    "raftAfterWALRelease",
    "raftBeforeAdvance",
    "raftBeforeApplySnap",
    "raftBeforeFollowerSend",
    "raftBeforeLeaderSend",
    "raftBeforeSave",
    "raftBeforeSaveSnap",
    "raftBeforeWALSaveSnaphot",
    "raftDropHeartbeat",
    "snapDBDirSyncError",
    "snapDBRenameBeforeDirSync",
    "trilithBeforeAnswers",
    "trilithBeforeMeta",
    "walAfterSync",
    "walBeforeSync",
];

struct State {
    terms: BTreeMap<&'static str, Terms>,
    /// How often each failpoint has triggered since it was set.
    counts: BTreeMap<&'static str, u64>,
}

/// The number of failpoints that are set. It is usually zero, which lets `hit` skip the lock.
static SET_COUNT: AtomicUsize = AtomicUsize::new(0);
static STATE: Mutex<State> = Mutex::new(State { terms: BTreeMap::new(), counts: BTreeMap::new() });

fn state() -> MutexGuard<'static, State> {
    STATE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Evaluates a failpoint. Returns the argument of a `return` action, which the caller uses as an error or a switch.
#[inline]
pub fn hit(name: &'static str) -> Option<String> {
    debug_assert!(NAMES.contains(&name), "the failpoint {name} is missing from NAMES");
    if SET_COUNT.load(Ordering::Relaxed) == 0 { None } else { act(name) }
}

/// Whether the failpoint is set, in which case `hit` may block.
#[inline]
pub fn is_set(name: &'static str) -> bool {
    SET_COUNT.load(Ordering::Relaxed) != 0 && state().terms.contains_key(name)
}

#[cold]
fn act(name: &'static str) -> Option<String> {
    let action = {
        let mut state = state();
        let action = state.terms.get_mut(name)?.next(RandomState::new().hash_one(name) % 1_000_000);
        if action != Action::Off {
            *state.counts.entry(name).or_default() += 1;
        }
        action
    };

    match action {
        Action::Off => {}
        Action::Print => eprintln!("failpoint print: {name}"),
        Action::Sleep(time) => std::thread::sleep(time),
        Action::Return(text) => return Some(text),
        Action::Panic(text) => {
            // Exit like a Go process that panics, without unwinding or flushing.
            eprintln!("failpoint panic: {name} {text}");
            std::process::exit(2);
        }
    }
    None
}

/// Finds a name in [`NAMES`].
pub(crate) fn lookup(name: &str) -> Option<&'static str> {
    NAMES.iter().copied().find(|known| *known == name)
}

pub(crate) fn set(name: &'static str, text: &str) -> Result<(), String> {
    let terms = Terms::parse(text)?;
    let mut state = state();
    state.terms.insert(name, terms);
    state.counts.insert(name, 0);
    SET_COUNT.store(state.terms.len(), Ordering::Relaxed);
    Ok(())
}

pub(crate) fn unset(name: &str) {
    let mut state = state();
    state.terms.remove(name);
    SET_COUNT.store(state.terms.len(), Ordering::Relaxed);
}

/// Returns a failpoint's terms, empty if it is not set, and how often it has triggered.
pub(crate) fn status(name: &str) -> (String, u64) {
    let state = state();
    let text = state.terms.get(name).map_or_else(String::new, |terms| terms.text.clone());
    (text, state.counts.get(name).copied().unwrap_or(0))
}

/// Sets several failpoints from `a=term;b=term`.
pub(crate) fn set_all(text: &str) -> Result<(), String> {
    for part in text.split(';').map(str::trim).filter(|part| !part.is_empty()) {
        let (name, term) = part.split_once('=').ok_or_else(|| format!("failpoint: bad format {part:?}"))?;
        let name = lookup(name).ok_or_else(|| format!("failpoint: {name} does not exist"))?;
        set(name, term)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failpoint_is_set_counted_and_cleared() {
        assert!(NAMES.is_sorted());
        assert_eq!(hit(NAMES[0]), None);
        set_all(&format!("{}=2*return(\"x\");{}=print", NAMES[0], NAMES[1])).unwrap();
        assert_eq!([(); 3].map(|()| hit(NAMES[0])), [Some("x".to_owned()), Some("x".to_owned()), None]);
        assert_eq!(status(NAMES[0]), ("2*return(\"x\")".to_owned(), 2));
        unset(NAMES[0]);
        unset(NAMES[1]);
        assert_eq!((hit(NAMES[0]), status(NAMES[0]).0), (None, String::new()));
        for bad in ["nope=print", "print", &format!("{}=nope", NAMES[0])] {
            assert!(set_all(bad).is_err(), "{bad}");
        }
    }
}
