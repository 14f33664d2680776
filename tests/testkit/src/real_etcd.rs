//! Finds the real etcd 3.7.4 that some tests run beside Trilith.

use std::path::PathBuf;

/// The environment variable that names the directory with the binaries.
const VARIABLE: &str = "ETCD37";

/// The path of one of its binaries: `etcd`, `etcdctl` or `etcdutl`. The error says how to build them.
pub fn real_etcd(name: &str) -> Result<PathBuf, String> {
    let how = "run `tests/etcd37/build DIR`, which needs Go, and set ETCD37 to the absolute path of DIR; \
               `tests/real` does both";
    let directory = std::env::var_os(VARIABLE).filter(|directory| !directory.is_empty());
    let directory =
        directory.ok_or_else(|| format!("{VARIABLE} is not set, so there is no real etcd: {how}"))?;
    let path = PathBuf::from(directory).join(name);
    if path.is_file() {
        Ok(path)
    } else {
        Err(format!("there is no real {name} at {}: {how}", path.display()))
    }
}
