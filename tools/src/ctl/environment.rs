//! Sets flags from environment variables, such as `--dial-timeout` from `ETCDCTL_DIAL_TIMEOUT`.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

use trilith_gocompat::pflag::{Flag, FlagSet};

use crate::exit::Failure;
use crate::terminal::print_err;

/// Sets each flag whose variable `lookup` finds. An empty variable counts as not set.
///
/// An invalid value is ignored with a warning. etcd's tools ignore it too.
///
/// # Errors
/// Code 1: a flag is set both on the command line and in the environment.
pub(super) fn read(
    flags: &mut FlagSet,
    prefix: &str,
    lookup: impl Fn(&str) -> Option<OsString>,
) -> Result<(), Failure> {
    for Flag { name, .. } in flags.flags() {
        let variable = variable(prefix, name);
        let Some(value) = lookup(&variable).filter(|value| !value.is_empty()) else { continue };
        if flags.changed(name) {
            return Err(Failure::error(format_args!(
                "conflicting environment variable {variable:?} is shadowed by corresponding command-line flag \
                 (either unset environment variable or disable flag)"
            )));
        }

        if let Err(reason) = flags.set(name, value.as_bytes()) {
            print_err(format_args!("warning: ignoring the invalid value of {variable}: {reason}"));
        }
    }
    Ok(())
}

/// The variables of all flags with the current values, sorted as `--debug` prints them.
pub(super) fn listing(flags: &FlagSet, prefix: &str) -> Vec<(String, String)> {
    let entry = |flag: &Flag| (variable(prefix, flag.name), flags.display(flag.name));
    let mut all: Vec<_> = flags.flags().iter().map(entry).collect();
    all.sort();
    all
}

pub(super) fn variable(prefix: &str, name: &str) -> String {
    format!("{prefix}_{}", name.to_ascii_uppercase().replace('-', "_"))
}

#[cfg(test)]
mod tests {
    use trilith_gocompat::pflag::{Kind, flag};

    use super::*;

    static TABLE: &[Flag] = &[
        flag("limit", Kind::Int, "0", ""),
        flag("endpoints", Kind::List, "a,b", ""),
        flag("write-out", Kind::Str, "simple", ""),
    ];

    #[test]
    fn environment_variables_set_the_remaining_flags() {
        let lookup = |name: &str| match name {
            "T_WRITE_OUT" => Some("json".into()),
            "T_LIMIT" => Some("".into()),
            "T_ENDPOINTS" => Some("e".into()),
            _ => None,
        };
        let mut flags = FlagSet::new(&[TABLE]);
        assert_eq!(read(&mut flags, "T", lookup), Ok(()));
        assert_eq!(
            (flags.string("write-out"), flags.int("limit"), flags.list("endpoints").join(" ").as_str()),
            ("json", 0, "e")
        );

        let mut flags = FlagSet::new(&[TABLE]);
        flags.set("write-out", b"fields").unwrap();
        let failure = read(&mut flags, "T", lookup).unwrap_err();
        assert!(
            failure.text.starts_with("conflicting environment variable \"T_WRITE_OUT\" is shadowed"),
            "{failure:?}"
        );

        let mut flags = FlagSet::new(&[TABLE]);
        assert_eq!(read(&mut flags, "T", |name| (name == "T_LIMIT").then(|| "x".into())), Ok(()));
        assert!(flags.int("limit") == 0 && !flags.changed("limit"), "an invalid value is ignored");
    }
}
