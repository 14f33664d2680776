//! The outputs of the log (`--log-outputs`), with etcd's rules for which ones can be combined.

use std::path::PathBuf;

/// One of `--log-outputs`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Output {
    /// `stderr`, or `default`.
    Stderr,
    /// `stdout`.
    Stdout,
    /// `systemd/journal`.
    Journal,
    /// A path.
    File(PathBuf),
}

/// Parses the items of `--log-outputs` and removes duplicates. If one of them is `/dev/null`, the result is empty.
///
/// # Errors
/// The outputs cannot be combined. The messages are etcd's.
pub fn read(mut names: Vec<&str>) -> Result<Vec<Output>, String> {
    names.sort_unstable();
    names.dedup();

    if names.len() > 1 && names.contains(&"default") {
        return Err("multi logoutput for \"default\" is not supported yet".to_owned());
    }
    if names.len() > 1 && names.contains(&"systemd/journal") {
        let quoted: Vec<String> = names.iter().map(|name| format!("{name:?}")).collect();
        return Err(format!(
            "running with systemd/journal but other '--log-outputs' values ([{}]) are configured with 'default'; \
             override 'default' value with something else",
            quoted.join(" ")
        ));
    }

    if names.contains(&"/dev/null") {
        return Ok(Vec::new());
    }
    names.into_iter().map(output).collect()
}

fn output(name: &str) -> Result<Output, String> {
    let path = match name {
        "default" | "stderr" => return Ok(Output::Stderr),
        "stdout" => return Ok(Output::Stdout),
        "systemd/journal" => return Ok(Output::Journal),
        path if path.starts_with('/') => path,
        url => match url.split_once("://") {
            Some(("file", path)) => path.strip_prefix("localhost").unwrap_or(path),
            Some((scheme, _)) => {
                return Err(format!("open sink {name:?}: no sink found for scheme {scheme:?}"));
            }
            None => url,
        },
    };
    Ok(Output::File(path.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outputs_are_read_as_etcd_does() {
        let file = |path: &str| Output::File(path.into());
        for (text, expected) in [
            ("default", vec![Output::Stderr]),
            ("stdout,stderr,stdout", vec![Output::Stderr, Output::Stdout]),
            ("systemd/journal", vec![Output::Journal]),
            ("/a/b.log,c.log,stderr", vec![file("/a/b.log"), file("c.log"), Output::Stderr]),
            ("file:///a.log,file://localhost/b.log", vec![file("/a.log"), file("/b.log")]),
            ("stderr,/dev/null", vec![]),
        ] {
            assert_eq!(read(text.split(',').collect()), Ok(expected), "{text}");
        }
        for (text, expected) in [
            ("stdout,default", "multi logoutput for \"default\" is not supported yet"),
            (
                "systemd/journal,stderr",
                "running with systemd/journal but other '--log-outputs' values ([\"stderr\" \"systemd/journal\"]) are \
                 configured with 'default'; override 'default' value with something else",
            ),
            ("http://host/", "open sink \"http://host/\": no sink found for scheme \"http\""),
        ] {
            assert_eq!(read(text.split(',').collect()).unwrap_err(), expected, "{text}");
        }
    }
}
