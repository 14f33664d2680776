//! Flags for the audit log.

use std::path::PathBuf;

use trilith_process::logging::{self, AuditOptions, Output, Rotation};

use super::flags::Flags;

/// Parses the flags; None without a path.
pub(super) fn read(flags: &Flags) -> Result<Option<AuditOptions>, String> {
    let (path, reads) = (PathBuf::from(flags.string("trilith-audit-log")), flags.bool("trilith-audit-reads"));
    if path.as_os_str().is_empty() {
        return if reads {
            Err("--trilith-audit-reads needs --trilith-audit-log".to_owned())
        } else {
            Ok(None)
        };
    }

    if logging::read_outputs(flags.items("log-outputs"))?.contains(&Output::File(path.clone())) {
        return Err("--trilith-audit-log is also one of --log-outputs; give it a file of its own".to_owned());
    }
    Ok(Some(AuditOptions {
        path,
        reads,
        rotation: Rotation::parse(flags.string("log-rotation-config-json"))?,
    }))
}
