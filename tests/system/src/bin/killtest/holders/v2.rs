//! Thousands of clients of the v2 API wait for one key.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use trilith_system::Result;

use super::serve;
use super::target::{Target, login_request};

/// Nearly as many as the member admits.
const WAITERS_PER_MIB: u64 = 26;
const VALUE_BYTES: usize = 100_000;

/// Sends a request, and reads the head of its response.
async fn request(target: &Target, method_and_path: &str, form: &str) -> Result<BufReader<TcpStream>> {
    let login = login_request("root");
    let credentials = BASE64_STANDARD.encode(format!("{}:{}", login.name, login.password));
    let request = format!(
        "{method_and_path} HTTP/1.1\r\nHost: x\r\nAuthorization: Basic {credentials}\r\n\
         Content-Type: application/x-www-form-urlencoded\r\nContent-Length: {}\r\n\r\n{form}",
        form.len()
    );
    let mut socket = BufReader::new(target.dialer.socket_and_token().await?.0);
    socket.write_all(request.as_bytes()).await?;

    let mut head = String::new();
    while socket.read_line(&mut head).await? > "\r\n".len() {}
    match head.starts_with("HTTP/1.1 20") {
        true => Ok(socket),
        false => Err(format!("{method_and_path}: {head}").into()),
    }
}

/// One large write wakes all waiters, and each must get all of it.
pub(super) async fn wake_waiters(target: &Target, memory_mib: u64) -> Result<()> {
    let mut waiters = JoinSet::new();
    for _ in 0..memory_mib * WAITERS_PER_MIB {
        let mut socket = request(target, "GET /v2/keys/key?wait=true", "").await?;
        waiters.spawn(async move {
            let mut event = Vec::new();
            socket.read_until(b'}', &mut event).await.is_ok_and(|bytes| bytes > VALUE_BYTES)
        });
    }

    request(target, "PUT /v2/keys/key", &format!("value={}", "v".repeat(VALUE_BYTES))).await?;
    if waiters.join_all().await.contains(&false) {
        return Err("a waiter did not get its event".into());
    }
    serve(target.dialer.connect(false).await?).await
}
