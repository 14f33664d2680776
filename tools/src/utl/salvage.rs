//! `salvage`: writes a snapshot from all that is intact in a damaged data directory, and lists what is lost.
//!
//! It only reads the data directory. The list is streamed, since it can be as long as the store.

use std::path::{Path, PathBuf};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::json;
use trilith_backup::{Losses, REPLACED_LEASE_TTL_SECONDS, Salvage, Salvaged, UnprovenKeys};
use trilith_engine::bolt::{Kind, kind_of};
use trilith_engine::{KeySpan, Options, TreeId};
use trilith_gocompat::pflag::FlagSet;
use trilith_gocompat::quote;
use trilith_member::error::Fatal;
use trilith_member::history::{self, Pairing};
use trilith_state::apply::auth::AuthStatus;

use super::data_dir::DataDir;
use super::files::{MEMORY_BYTES, disk, save_root_as_bolt, store_options};
use super::print::wants_json;
use super::unnamed::ScratchDir;
use crate::exit::Failure;
use crate::terminal::print_out;

pub(super) fn salvage(dir: &Path, flags: &FlagSet) -> Result<(), Failure> {
    let json = wants_json(flags)?;
    let mut dir = DataDir::open(dir, flags)?;
    let output = output_path(flags, &dir)?;
    if kind_of(&*disk(), &dir.db).is_ok_and(|kind| kind == Kind::Bolt) {
        return Err(Failure::error(format_args!(
            "{} is a database of etcd, which has no checksums to tell what is intact; try 'etcdutl snapshot restore \
             --skip-hash-check' on that file",
            dir.db.display()
        )));
    }
    match history::check(&*disk(), &dir.path, &dir.wal) {
        Err(Fatal::Start(refusal)) => return Err(Failure::error(refusal)),
        Ok(Pairing::AdoptsRestoredLog) => dir.wal = dir.path.join("member/wal"),
        // The salvage reports files that cannot be read.
        Ok(Pairing::SameHistory) | Err(_) => {}
    }

    super::quarantine::warn(&dir.db);

    let scratch = ScratchDir::new()?;
    let salvage = Salvage {
        store: store_options(disk(), &dir.db),
        log_dir: dir.wal.clone(),
        scratch: Options {
            cache_bytes: MEMORY_BYTES / 8,
            dirty_bytes_max: MEMORY_BYTES / 32,
            ..store_options(disk(), &scratch.path("db"))
        },
        disables_auth: flags.bool("disable-auth"),
    };
    let unproven = if flags.bool("keep-unproven") { UnprovenKeys::Keep } else { UnprovenKeys::Remove };
    let salvaged = salvage.run_with(unproven).map_err(Failure::error)?.ok_or_else(|| {
        Failure::error(format_args!(
            "{} is missing, and {} has no log from the cluster's beginning; check --wal-dir, or restore a backup",
            dir.db.display(),
            dir.wal.display()
        ))
    })?;

    save_root_as_bolt(salvaged.root.clone(), &output)?;
    let has_auth = AuthStatus::read(salvaged.root.view())?.enabled;
    let mut warnings = warnings(&salvaged.losses, has_auth);
    if salvaged.unproven_key_count > 0 {
        warnings.push(unproven_keys_warning(salvaged.unproven_key_count, unproven));
    }
    if json {
        print_json(&salvaged, &output, has_auth, &warnings)
    } else {
        print_simple(&salvaged, &output, &warnings)
    }
}

fn output_path(flags: &FlagSet, dir: &DataDir) -> Result<PathBuf, Failure> {
    let path = PathBuf::from(flags.string("output"));
    let sources = [dir.path.join("member"), dir.wal.clone()].map(|source| source.canonicalize());
    let is_usable = |parent: PathBuf| !sources.iter().flatten().any(|source| parent.starts_with(source));
    let is_new = path.symlink_metadata().is_err() && path.file_name().is_some();
    if is_new && path.with_file_name(".").canonicalize().is_ok_and(is_usable) {
        return Ok(path);
    }
    Err(Failure::error(format_args!(
        "--output {path:?} must be a new file in an existing directory, outside the member's own"
    )))
}

fn next_command(output: &Path) -> String {
    let file = output.display().to_string().replace('\'', r"'\''");
    format!(
        "etcdutl snapshot restore '{file}' --data-dir NEW-DIR --bump-revision 1000000000 --mark-compacted"
    )
}

fn warnings(losses: &Losses, has_auth: bool) -> Vec<String> {
    let mut all = Vec::new();
    if let Some((_, revision)) = losses.unproven_after {
        let cause =
            if losses.entries.is_empty() { "The meta pages are lost" } else { "Log entries are lost" };
        all.push(format!(
            "{cause}, so changes after revision {revision} may be missing. NO KEY IS PROVEN CURRENT: any key, lease \
             or user may be outdated, missing, or back after its deletion."
        ));
    }
    if losses.unproven_after.is_some() || losses.trees.iter().any(|tree| *tree != TreeId::Lease) {
        all.push(String::from(match has_auth {
            true => "Authentication is ENABLED in the snapshot, but its data may be incomplete. If root cannot log \
                     in, salvage again with --disable-auth, and then set it up again.",
            false => "Authentication is DISABLED in the snapshot, and its data may be incomplete. If the cluster \
                      used it, set it up again before clients can connect.",
        }));
    }
    if losses.trees.contains(&TreeId::Lease) {
        all.push(format!("Lost leases that have keys get a TTL of {REPLACED_LEASE_TTL_SECONDS} seconds."));
    }
    if let Some(revision) = losses.renumbered_after {
        all.push(format!("Revisions after {revision} may have other numbers than clients have seen."));
    }
    if losses.history {
        all.push("The history is incomplete, so the snapshot is compacted to its last revision.".to_owned());
    }
    all
}

fn unproven_keys_warning(count: u64, unproven: UnprovenKeys) -> String {
    match unproven {
        UnprovenKeys::Remove => format!(
            "For {count} of the lost keys a value is intact, but it may be outdated or deleted. To keep such values, \
             salvage again with --keep-unproven."
        ),
        UnprovenKeys::Keep => format!(
            "The snapshot has an UNPROVEN value for {count} of the lost keys. Each may be outdated, or back after \
             its deletion."
        ),
    }
}

fn print_simple(salvaged: &Salvaged, output: &Path, warnings: &[String]) -> Result<(), Failure> {
    let (losses, line) = (&salvaged.losses, |text: String| print_out((text + "\n").as_bytes()));
    for key in salvaged.lost_keys() {
        line(format!("lost key {}", quote(&key?)))?;
    }
    for KeySpan { from, to } in &losses.ranges {
        let from = from.as_deref().map_or("the first key".into(), quote);
        line(format!("lost range from {from} up to {}", to.as_deref().map_or("the end".into(), quote)))?;
    }
    for tree in &losses.trees {
        line(format!("lost records of bucket {}", tree.name()))?;
    }
    for (first, last) in &losses.entries {
        line(format!(
            "lost log entries {first} to {}",
            last.map_or("the end".into(), |last| last.to_string())
        ))?;
    }
    salvaged.log_damage.iter().try_for_each(|damage| line(format!("log: {damage}")))?;
    warnings.iter().try_for_each(|warning| line(format!("Warning: {warning}")))?;

    let (keys, revision) = (salvaged.key_count, salvaged.root.view().revision());
    let verdict = match salvaged.is_complete() {
        true => "It is complete.".to_owned(),
        false => format!(
            "It is INCOMPLETE; lost keys: {}, lost ranges: {}.",
            losses.key_count,
            losses.ranges.len()
        ),
    };
    line(format!(
        "Snapshot saved at {}, with {keys} keys at revision {revision}. {verdict}",
        output.display()
    ))?;
    line(format!(
        "Keep the damaged directory. Restore with the member's name and URLs:\n  {}",
        next_command(output)
    ))
}

fn print_json(
    salvaged: &Salvaged,
    output: &Path,
    has_auth: bool,
    warnings: &[String],
) -> Result<(), Failure> {
    print_out(b"{\"lostKeys\":[")?;
    for (i, key) in salvaged.lost_keys().enumerate() {
        print_out(
            format!("{}\"{}\"", if i == 0 { "" } else { "," }, BASE64_STANDARD.encode(key?)).as_bytes(),
        )?;
    }

    let losses = &salvaged.losses;
    let bound = |key: &Option<Vec<u8>>| key.as_ref().map(|key| BASE64_STANDARD.encode(key));
    let ranges = losses.ranges.iter().map(|span| json!({"from": bound(&span.from), "to": bound(&span.to)}));
    let entries = losses.entries.iter().map(|(first, last)| json!({"first": first, "last": last}));
    let rest = json!({
        "lostRanges": Vec::from_iter(ranges),
        "lostEntries": Vec::from_iter(entries),
        "damagedBuckets": Vec::from_iter(losses.trees.iter().map(|tree| tree.name())),
        "unprovenAfterRevision": losses.unproven_after.map(|(_, revision)| revision),
        "logDamage": salvaged.log_damage,
        "warnings": warnings,
        "authEnabled": has_auth,
        "complete": salvaged.is_complete(),
        "keys": salvaged.key_count,
        "revision": salvaged.root.view().revision(),
        "nextCommand": next_command(output),
    });
    print_out(format!("],{}\n", &rest.to_string()[1..]).as_bytes())
}
