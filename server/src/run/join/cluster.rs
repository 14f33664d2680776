//! The membership calls of a joining member, with errors that tell whether waiting can help.

use prost::Message;
use trilith_member::apply::members::Member;
use trilith_member::config::Join;
use trilith_member::status::{self, Code, Status};
use trilith_net::grpc::client::failover::Client;
use trilith_proto::etcdserverpb as pb;

use crate::config::discovery::Service;
use crate::discovery;

/// Why the member cannot take its next step.
#[derive(Debug)]
pub(super) enum Obstacle {
    Temporary(String),
    /// Only other flags can help.
    Final(String),
}

impl From<crate::peer::PeerError> for Obstacle {
    fn from(error: crate::peer::PeerError) -> Obstacle {
        Obstacle::Temporary(error.to_string())
    }
}

/// The client ports of `--trilith-join`.
pub(super) struct Cluster(Client);

impl Cluster {
    /// Skips this member's own client URLs, where a call would wait for its timeout.
    pub(super) fn new(service: &Service, own_urls: &[String]) -> Cluster {
        let mut others = service.clone();
        others
            .endpoints
            .retain(|endpoint| !service.url(endpoint).is_ok_and(|url| own_urls.contains(&url.to_string())));
        Cluster(discovery::client(if others.endpoints.is_empty() { service } else { &others }))
    }

    /// Fails if a TLS file is unusable, or a member rejects the password.
    pub(super) async fn check_credentials(&mut self) -> Result<(), String> {
        match self.0.sign_in().await {
            Err(error) if error.code == Code::Unknown || is_about_credentials(&error) => {
                Err(credentials_hint(&error))
            }
            _ => Ok(()),
        }
    }

    /// The cluster's id and its members, as a quorum confirms them.
    pub(super) async fn members(&mut self) -> Result<(u64, Vec<Member>), Obstacle> {
        let request = pb::MemberListRequest { linearizable: true };
        let what = "no member at --trilith-join answers with a quorum";
        let response: pb::MemberListResponse = self.call("MemberList", &request, what).await?;
        Ok((response.header.unwrap_or_default().cluster_id, from_proto(response.members)))
    }

    /// Returns the ids for the new learner, and all members.
    pub(super) async fn add_learner(&mut self, urls: &[String]) -> Result<(Join, Vec<Member>), Obstacle> {
        let request = pb::MemberAddRequest { peer_ur_ls: urls.to_vec(), is_learner: true };
        let what = "the cluster does not add this member yet";
        let response: pb::MemberAddResponse = self.call("MemberAdd", &request, what).await?;

        let cluster_id = response.header.unwrap_or_default().cluster_id;
        match response.member.map_or(0, |member| member.id) {
            0 => Err(Obstacle::Temporary(format!("{what}: its response has no member id"))),
            member_id => Ok((Join { cluster_id, member_id }, from_proto(response.members))),
        }
    }

    pub(super) async fn remove(&mut self, id: u64) -> Result<(), Obstacle> {
        let what = format!("the cluster does not remove member {id:x} yet");
        self.call("MemberRemove", &pb::MemberRemoveRequest { id }, &what).await
    }

    pub(super) async fn promote(&mut self, id: u64) -> Result<(), Obstacle> {
        let what = "the cluster does not promote this member yet";
        self.call("MemberPromote", &pb::MemberPromoteRequest { id }, what).await
    }

    /// The client may repeat a call. That is harmless: the cluster rejects a change that it has made already.
    async fn call<R: Message + Default>(
        &mut self,
        method: &str,
        request: &impl Message,
        what: &str,
    ) -> Result<R, Obstacle> {
        let response = self.0.call(&format!("/etcdserverpb.Cluster/{method}"), request).await;
        response.map_err(|error| match is_about_credentials(&error) {
            true => Obstacle::Final(credentials_hint(&error)),
            false => Obstacle::Temporary(format!("{what}: {}", error.message)),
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

fn from_proto(members: Vec<pb::Member>) -> Vec<Member> {
    let convert = |member: pb::Member| Member {
        id: member.id,
        name: member.name,
        peer_urls: member.peer_ur_ls,
        client_urls: member.client_ur_ls,
        is_learner: member.is_learner,
    };
    members.into_iter().map(convert).collect()
}
