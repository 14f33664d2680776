//! Flags for the continuous backup.

use trilith_backup::Recipients;
use trilith_backup::writer::Policy;
use trilith_objects::Location;

use super::flags::Flags;

/// The settings of the flags that begin with `--trilith-backup-`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Options {
    /// The directory or bucket that receives the backup.
    pub location: Location,
    /// When bases are written and deleted.
    pub policy: Policy,
    /// The public keys to which each piece is encrypted. None for an unencrypted backup.
    pub recipients: Option<Recipients>,
}

/// Parses the flags; None without a URL. No error repeats the URL, which may contain a password.
pub(super) fn read(flags: &Flags) -> Result<Option<Options>, String> {
    let url = flags.string("trilith-backup-url");
    if url.is_empty() {
        return Ok(None);
    }

    let location = url.parse().map_err(|error| format!("--trilith-backup-url is invalid: {error}"))?;
    let policy = Policy {
        base_interval: flags.duration("trilith-backup-base-interval"),
        max_age: flags.non_negative_duration("trilith-backup-max-age")?,
        max_bases: flags.uint("trilith-backup-max-bases")?,
    };

    if policy.base_interval.as_secs() == 0 {
        return Err("--trilith-backup-base-interval must be at least 1s".to_owned());
    }

    // An empty value is refused: it may come from an unset variable, and must not turn encryption off.
    let name = "trilith-backup-recipient";
    let recipients = flags.is_set(name).then(|| Recipients::read(&flags.items(name))).transpose();
    let recipients = recipients.map_err(|error| format!("--{name} is invalid: {error}"))?;
    Ok(Some(Options { location, policy, recipients }))
}
