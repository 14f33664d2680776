//! Tells the late host of a restore from the first host of another restore.
//!
//! Both run the same command, and find the chain of a restored cluster in the backup. The late host must ignore that
//! chain, to get the state and the revision of its peers. Another restore must exceed it.
//!
//! A host is late if the chain lists its member as never started, and one of its peers runs. A cluster needs a
//! majority to write, so at most a minority can be late: no mistake here takes a cluster's revision back.

use trilith_backup::{Chain, ChainId, Goal};
use trilith_gocompat::pflag::FlagSet;
use trilith_member::restore::last_bump;
use trilith_state::apply::members;

use super::archive::Archive;
use super::revision;
use crate::exit::Failure;
use crate::terminal::print_err;
use crate::utl::destination::Destination;
use crate::utl::peers::{Poll, RunningPeer, poll_peers};
use crate::utl::restore::requested_bump;
use crate::utl::unnamed::ScratchDir;

/// How a restore relates to the earlier ones in the backup.
pub(super) enum Rerun {
    /// It begins a new history.
    New,
    /// It completes a running cluster, whose last bump led to `revision`; 0 if it had none.
    Late { chain: ChainId, revision: i64 },
    /// It could be either. The string says why, and how to complete the earlier restore.
    Unclear(String),
}

impl Rerun {
    /// Examines the restore into a data directory that `flags` describe.
    pub(super) fn detect(archive: &Archive, flags: &FlagSet) -> Result<Rerun, Failure> {
        let (cluster, is_relative) = (Destination::new(flags)?.cluster, relative_flag(flags).is_some());
        let own = archive.chains.iter().filter(|chain| chain.id.cluster == cluster.id);
        let restored = own.max_by_key(|chain| chain.id).filter(|chain| {
            let is_bumped = chain.points().all(|point| point.revision.unsigned_abs() > requested_bump(flags));
            is_bumped && archive.chains.iter().any(|other| other.id.id < chain.id.id)
        });
        if cluster.members.len() == 1 || (!is_relative && (restored.is_none() || flags.changed("chain"))) {
            return Ok(Rerun::New);
        }

        let Poll { running: peers, stalled, .. } = poll_peers(&cluster, flags)?;
        let peer = peers.first().map(|peer| peer.url.as_str());
        let rerun = match restored {
            // The backup may lag behind its cluster. One peer alone may be a leftover of the cluster before.
            _ if peer.is_some() && peers.iter().all(|peer| peer.rules_out_late_host) => Rerun::New,
            // The first hosts have exceeded this chain, and have not written their own yet.
            Some(chain) if peers.iter().any(|peer| was_restored_after(peer, chain)) => return Ok(Rerun::New),
            Some(chain) if is_relative || peer.is_some() => {
                Rerun::judge(chain.id, awaited_at(archive, chain, cluster.own), peer, is_relative)
            }
            Some(chain) if stalled > 0 && matches!(awaited_at(archive, chain, cluster.own), Ok(Some(_))) => {
                return Err(Failure::error(format_args!(
                    "cannot tell whether this completes the restore that began {}: its members have not answered in \
                     time. Repeat the command, or give --chain for a new restore",
                    chain.id
                )));
            }
            _ => Rerun::New,
        };
        if let (Rerun::New, Some(peer), true) = (&rerun, peer, is_relative) {
            print_err(format_args!(
                "Warning: this is a new restore, but {peer} runs. Unless that member has just been restored, stop \
                 all members and restore again, because each write changes the result. To add this member to a \
                 running cluster, start it empty with --trilith-join instead"
            ));
        }
        Ok(rerun)
    }

    fn judge(
        chain: ChainId,
        awaited: Result<Option<i64>, Failure>,
        peer: Option<&str>,
        is_relative: bool,
    ) -> Rerun {
        match (awaited, peer) {
            (Ok(None), _) => Rerun::New,
            (Ok(Some(0)), _) if is_relative => Rerun::New,
            (Ok(Some(revision)), Some(peer)) => {
                print_err(format_args!(
                    "Completing the restore that began {chain}: {peer} runs, and this member has never started in \
                     it. For a new restore, stop all members first"
                ));
                Rerun::Late { chain, revision }
            }
            (Ok(Some(_)), None) => Rerun::Unclear(format!(
                "this member has never started in the restored cluster of {chain}, and no other member answers.\n\
                 To complete that restore, start its members, and repeat this command where it can reach their \
                 peer URLs"
            )),
            (Err(failure), Some(peer)) if is_relative => Rerun::Unclear(format!(
                "{peer} runs, and {}.\nTo complete the restore that began {chain}, repeat this command once it can \
                 read that chain, or start this member empty with --trilith-join",
                failure.text
            )),
            (Err(failure), _) => {
                print_err(format_args!(
                    "Warning: {}. So this counts as a new restore, which all members need. To add this member to \
                     the cluster of {chain}, start it empty with --trilith-join instead",
                    failure.text
                ));
                Rerun::New
            }
        }
    }

    /// Whether the cluster that this restore completes has written a chain. Its first hosts did not see that chain.
    pub(super) fn has_written(&self, other: &Chain, flags: &FlagSet) -> bool {
        let Rerun::Late { chain, revision } = self else { return false };
        let is_beyond =
            relative_flag(flags).is_some() && other.points().all(|point| point.revision >= *revision);
        other.id == *chain || (other.id.cluster == chain.cluster && is_beyond)
    }

    /// How much to raise the `restored` revision.
    pub(super) fn bump(&self, flags: &FlagSet, chains: &[Chain], restored: i64) -> Result<u64, Failure> {
        let requested = requested_bump(flags);
        let Some(flag) = relative_flag(flags) else { return Ok(requested) };
        let past_all =
            requested.saturating_add(revision::highest(chains).saturating_sub(restored.unsigned_abs()));
        match self {
            Rerun::New => Ok(past_all),
            Rerun::Late { revision, .. } if *revision > restored => Ok(revision.abs_diff(restored)),
            Rerun::Late { chain, .. } => Err(Failure::error(format_args!(
                "the running cluster of {chain} was restored from an earlier state than this one; give the same \
                 source as on its hosts, or stop all members for a new restore"
            ))),
            Rerun::Unclear(reason) => Err(Failure::error(format_args!(
                "cannot tell whether this completes a restore or begins a new one: {reason}.\n\
                 For a new restore of all members, stop them, omit --{flag}, and give --bump-revision {past_all}"
            ))),
        }
    }
}

/// Whether a peer awaits this member in a cluster that began above a revision of this chain, and so did not write it.
fn was_restored_after(peer: &RunningPeer, chain: &Chain) -> bool {
    let is_above_chain = |origin| chain.bases.iter().any(|base| base.point.revision < origin);
    !peer.rules_out_late_host && peer.restored_revision.is_some_and(is_above_chain)
}

/// The given flag that makes the bump count from the backup's highest revision.
fn relative_flag(flags: &FlagSet) -> Option<&'static str> {
    let from_highest = flags.changed("bump-from-highest") && flags.bool("bump-from-highest");
    from_highest
        .then_some("bump-from-highest")
        .or(flags.changed("bump-from-backup").then_some("bump-from-backup"))
}

/// If a chain's cluster has a member that has never started, returns the revision of its last bump, or 0.
fn awaited_at(archive: &Archive, chain: &Chain, member_id: u64) -> Result<Option<i64>, Failure> {
    archive.check_identities(chain)?;
    let scratch = ScratchDir::new()?;
    let newest = archive.read(&scratch.path("newest"), |restore| restore.run(chain, Goal::Newest));
    let root = newest.map_err(Failure::error)?.root;

    let members = members::list(root.view()).map_err(Failure::error)?;
    if !members.iter().any(|member| member.id == member_id && !member.has_started()) {
        return Ok(None);
    }

    Ok(Some(last_bump(root.view())?))
}
