//! Runs the `etcdutl` that lies beside the server.

use std::path::Path;
use std::process::Command;

use trilith_system::Result;

/// Runs `etcdutl ARGS PATH` while the load continues. Returns its output, as an error unless the exit code is 0.
pub(crate) async fn etcdutl(server: &Path, args: &[&str], path: &Path) -> Result<String> {
    let mut command = Command::new(server.with_file_name("etcdutl"));
    command.args(args).arg(path);
    let line = format!("{command:?}");
    let output =
        tokio::task::spawn_blocking(move || command.output()).await?.map_err(|e| format!("{line}: {e}"))?;
    let (text, errors) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    if !output.status.success() {
        return Err(format!("{line} ended with {}: {errors}{text:.2000}", output.status).into());
    }
    Ok(text.into_owned())
}
