//! `/v2/members` and `/v2/machines`: the Cluster service in the JSON of the v2 API.

use bytes::Bytes;
use http::request::Parts;
use http::{Method, Response, StatusCode};
use serde::Deserialize;
use serde_json::{Value, json};
use trilith_net::http::client::Payload;
use trilith_net::http::text::{PLAIN, with_type};
use trilith_proto::etcdserverpb as pb;
use trilith_rpc::status::{self, Status};
use trilith_rpc::url::Url;

use crate::error::{INSUFFICIENT_CREDENTIALS, is_unauthorized};
use crate::request::media_type;
use crate::response::{self, small};
use crate::session::Session;

/// Limits the JSON of a member. Errors quote it.
const BODY_BYTES_MAX: usize = 16 << 10;

/// A failed request: its status and its message.
#[derive(Debug)]
pub(crate) struct Failure(pub(crate) StatusCode, pub(crate) String);

impl From<Status> for Failure {
    fn from(status: Status) -> Failure {
        let (code, message) = match status {
            _ if is_unauthorized(&status) => (StatusCode::UNAUTHORIZED, INSUFFICIENT_CREDENTIALS),
            _ if status == status::PEER_URL_EXIST => (StatusCode::CONFLICT, "membership: peerURL exists"),
            _ if status == status::MEMBER_EXIST => (StatusCode::CONFLICT, "membership: ID exists"),
            _ => (StatusCode::INTERNAL_SERVER_ERROR, &*status.message),
        };
        Failure(code, message.to_owned())
    }
}

/// The members, sorted by id. `client_url` replaces the client URLs of those that have any.
pub(crate) async fn list(session: &mut Session, client_url: Option<&str>) -> Result<Vec<pb::Member>, Status> {
    let request = pb::MemberListRequest { linearizable: false };
    let pb::MemberListResponse { mut members, .. } =
        session.call("/etcdserverpb.Cluster/MemberList", &request).await?;
    members.sort_by_key(|member| member.id);
    if let Some(url) = client_url {
        for member in members.iter_mut().filter(|member| !member.client_ur_ls.is_empty()) {
            member.client_ur_ls = vec![url.to_owned()];
        }
    }
    Ok(members)
}

pub(crate) async fn status(session: &mut Session) -> Result<pb::StatusResponse, Status> {
    session.call("/etcdserverpb.Maintenance/Status", &pb::StatusRequest {}).await
}

pub(crate) async fn machines(
    session: &mut Session,
    client_url: Option<&str>,
) -> Result<Response<Payload>, Failure> {
    let mut urls: Vec<String> =
        list(session, client_url).await?.into_iter().flat_map(|member| member.client_ur_ls).collect();
    urls.sort();
    urls.dedup();
    Ok(with_type(PLAIN, urls.join(", ")).map(small))
}

/// `rest` is the path after `/v2/members/`.
pub(crate) async fn read(
    session: &mut Session,
    rest: &str,
    client_url: Option<&str>,
) -> Result<Response<Payload>, Failure> {
    let found = match rest {
        "" => json!({ "members": list(session, client_url).await?.iter().map(to_json).collect::<Value>() }),
        "leader" => {
            let leader = status(session).await?.leader;
            let member = list(session, client_url).await?.into_iter().find(|member| member.id == leader);
            to_json(
                &member
                    .ok_or_else(|| Failure(StatusCode::SERVICE_UNAVAILABLE, "During election".to_owned()))?,
            )
        }
        _ => return Err(Failure(StatusCode::NOT_FOUND, "Not found".to_owned())),
    };
    Ok(response::json(StatusCode::OK, small(format!("{found}\n"))))
}

/// Adds, updates or removes a member. `rest` is the path after `/v2/members/`.
pub(crate) async fn change(
    session: &mut Session,
    head: &Parts,
    rest: &str,
    body: Result<Bytes, Status>,
) -> Result<Response<Payload>, Failure> {
    if head.method == Method::POST {
        let request = pb::MemberAddRequest { peer_ur_ls: peer_urls(head, body)?, is_learner: false };
        let added: pb::MemberAddResponse = session.call("/etcdserverpb.Cluster/MemberAdd", &request).await?;
        let member = to_json(&added.member.unwrap_or_default());
        return Ok(response::json(StatusCode::CREATED, small(format!("{member}\n"))));
    }
    if rest.is_empty() {
        return Ok(response::plain_error(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed"));
    }

    let missing = || Failure(StatusCode::NOT_FOUND, format!("No such member: {rest}"));
    let id = trilith_gocompat::parse_uint(rest, 16).map_err(|_| missing())?;
    let outcome: Result<(), Status> = if head.method == Method::PUT {
        let request = pb::MemberUpdateRequest { id, peer_ur_ls: peer_urls(head, body)? };
        session.call("/etcdserverpb.Cluster/MemberUpdate", &request).await
    } else {
        session.call("/etcdserverpb.Cluster/MemberRemove", &pb::MemberRemoveRequest { id }).await
    };
    outcome.map_err(|status| if status == status::MEMBER_NOT_FOUND { missing() } else { status.into() })?;

    let mut response = Response::new(small(String::new()));
    *response.status_mut() = StatusCode::NO_CONTENT;
    Ok(response)
}

fn to_json(member: &pb::Member) -> Value {
    let id = format!("{:x}", member.id);
    json!({ "id": id, "name": member.name, "peerURLs": member.peer_ur_ls, "clientURLs": member.client_ur_ls })
}

/// Reads and checks the URLs of a request. Invalid ones would crash members of etcd.
fn peer_urls(head: &Parts, body: Result<Bytes, Status>) -> Result<Vec<String>, Failure> {
    #[derive(Deserialize)]
    struct Member {
        #[serde(rename = "peerURLs", alias = "peerUrls", alias = "PeerURLs", alias = "peerurls", default)]
        peer_urls: Option<Vec<String>>,
    }

    if !media_type(head).eq_ignore_ascii_case("application/json") {
        let message = format!("Bad Content-Type {}, accept application/json", media_type(head));
        return Err(Failure(StatusCode::UNSUPPORTED_MEDIA_TYPE, message));
    }
    let invalid = |message: String| Failure(StatusCode::BAD_REQUEST, message);
    let body = body.map_err(|status| invalid(status.to_string()))?;
    if body.len() > BODY_BYTES_MAX {
        return Err(invalid(format!("a member has at most {BODY_BYTES_MAX} bytes")));
    }
    let member: Member = serde_json::from_slice(&body).map_err(|error| invalid(error.to_string()))?;

    let urls = member
        .peer_urls
        .filter(|urls| !urls.is_empty())
        .ok_or_else(|| invalid("no valid URLs given".to_owned()))?;
    urls.iter().map(|url| Url::parse(url).map(|url| url.to_string()).map_err(invalid)).collect()
}
