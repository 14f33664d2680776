//! The connection that a caller supplies, since the server and etcdctl each have their own flags for it.

use prost::Message;
use trilith_net::http::client::RequestError;

/// Why the next step is not possible.
#[derive(Debug)]
pub enum Obstacle {
    /// A later round may succeed.
    Temporary(String),
    /// Only the operator can help.
    Final(String),
}

impl Obstacle {
    /// Says what a temporary obstacle prevents.
    #[must_use]
    pub fn context(self, what: &str) -> Obstacle {
        match self {
            Obstacle::Temporary(reason) => Obstacle::Temporary(format!("{what}: {reason}")),
            other => other,
        }
    }
}

impl From<RequestError> for Obstacle {
    fn from(error: RequestError) -> Obstacle {
        Obstacle::Temporary(error.to_string())
    }
}

/// A client that connects on demand, and fails over between its endpoints.
pub trait Client {
    /// URLs, or `host:port`.
    fn endpoints(&self) -> &[String];

    /// A client with the same credentials and other endpoints.
    #[must_use]
    fn with_endpoints(&self, endpoints: Vec<String>) -> Self;

    /// The certificates, and whether endpoints without a scheme use them.
    fn tls(&self) -> (trilith_tls::Settings, bool);

    /// Makes a unary call within a time limit. It may repeat the call: a cluster rejects a change that it has made.
    /// After a timeout, the next call begins at another endpoint.
    fn call<R: Message + Default>(
        &mut self,
        path: &str,
        request: &impl Message,
    ) -> impl Future<Output = Result<R, Obstacle>>;
}
