//! The client of `--trilith-join`, with errors that tell whether waiting can help.

use prost::Message;
use trilith_membership::{Client, Obstacle};
use trilith_net::grpc::client::failover;
use trilith_rpc::status::{self, Code, Status};

use crate::config::discovery::Service;
use crate::discovery;

pub(super) struct JoinClient {
    service: Service,
    client: failover::Client,
}

impl JoinClient {
    /// Skips this member's own client URLs, where a call would wait for its timeout.
    pub(super) fn new(service: &Service, own_urls: &[String]) -> JoinClient {
        let mut others = service.clone();
        others
            .endpoints
            .retain(|endpoint| !service.url(endpoint).is_ok_and(|url| own_urls.contains(&url.to_string())));
        JoinClient::of(if others.endpoints.is_empty() { service.clone() } else { others })
    }

    fn of(service: Service) -> JoinClient {
        JoinClient { client: discovery::client(&service), service }
    }

    /// Fails if a TLS file is unusable, or a member rejects the password.
    pub(super) async fn check_credentials(&mut self) -> Result<(), String> {
        match self.client.sign_in().await {
            Err(error) if error.code == Code::Unknown || is_about_credentials(&error) => {
                Err(credentials_hint(&error))
            }
            _ => Ok(()),
        }
    }
}

impl Client for JoinClient {
    fn endpoints(&self) -> &[String] {
        &self.service.endpoints
    }

    fn with_endpoints(&self, endpoints: Vec<String>) -> JoinClient {
        JoinClient::of(Service { endpoints, ..self.service.clone() })
    }

    fn tls(&self) -> (trilith_tls::Settings, bool) {
        (self.service.tls.clone(), self.service.secure)
    }

    async fn call<R: Message + Default>(
        &mut self,
        path: &str,
        request: &impl Message,
    ) -> Result<R, Obstacle> {
        self.client.call(path, request).await.map_err(|error| match is_about_credentials(&error) {
            true => Obstacle::Final(credentials_hint(&error)),
            false => Obstacle::Temporary(error.message.to_string()),
        })
    }
}

fn is_about_credentials(error: &Status) -> bool {
    [status::AUTH_FAILED, status::USER_EMPTY, status::PERMISSION_DENIED].contains(error)
}

fn credentials_hint(error: &Status) -> String {
    format!(
        "{}; check --discovery-cacert, --discovery-cert, --discovery-key, --discovery-user and \
         --discovery-password; the user needs the role root",
        error.message
    )
}
