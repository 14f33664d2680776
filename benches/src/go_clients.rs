//! Builds the program of benches/clients, which sends loads with etcd's Go client, and prepares its input.

use std::path::PathBuf;
use std::process::Command;

use serde_json::{Value, json};
use trilith_system::{Result, run_tool};

use crate::zones::Deployment;

/// Builds the program beside the running one, and returns its path.
pub fn build() -> Result<PathBuf> {
    let program = std::env::current_exe()?.with_file_name("search-clients");
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/clients");
    run_tool(
        Command::new("go").args(["build", "-C", source, "-trimpath", "-buildvcs=false", "-o"]).arg(&program),
    )?;
    Ok(program)
}

/// The input that loads a data set into a cluster. With `groups` and `durationMs` added, it runs a load.
pub fn input(deployment: &Deployment, data: &Value) -> Value {
    let certificate = deployment.certificate.as_ref().map(|path| path.to_string_lossy());
    let scheme = if certificate.is_some() { "https" } else { "http" };
    let endpoints =
        Vec::from_iter(deployment.endpoints.iter().map(|address| format!("{scheme}://{address}")));
    json!({"data": data, "endpoints": endpoints, "certificate": certificate})
}
