//! `top`, `slow` and `watchers`: ask each endpoint about its own clients, and merge the answers.
//!
//! An endpoint that fails does not hide the others. The command prints their answers, and then fails.

mod slow;
mod top;
mod watchers;

use futures_util::future::join_all;
use tonic::{Response, Status};
use trilith_gocompat::pflag::Kind::Bool;
use trilith_gocompat::pflag::{Flag, flag};
use trilith_proto::etcdserverpb::{MemberListRequest, ResponseHeader};
use trilith_proto::trilithpb::Caller;

pub(super) use self::slow::{SLOW_FLAGS, slow};
pub(super) use self::top::{TOP_FLAGS, top};
pub(super) use self::watchers::{WATCHERS_FLAGS, watchers};
use super::Session;
use super::inspect::ask;
use super::inspect::output::{Output, printable};
use crate::client::Client;
use crate::exit::Failure;
use crate::key_range::prefix_range;
use crate::terminal::print_err;

const CLUSTER_FLAG: Flag = flag("cluster", Bool, "false", "Use all endpoints from the cluster member list");

/// The endpoints of a command, each with its connection once it has one.
struct Members<'s> {
    session: &'s Session,
    command: &'static str,
    endpoints: Vec<(String, Option<Client>)>,
}

/// The result of one call to all endpoints.
struct Answers<T> {
    /// The endpoints that have answered. A member with several endpoints appears once.
    found: Vec<(String, T)>,
    /// A line for each endpoint that has failed.
    errors: Vec<String>,
}

impl<'s> Members<'s> {
    async fn of(session: &'s Session, command: &'static str) -> Result<Members<'s>, Failure> {
        let [] = session.exactly(&format!("{command} command takes no arguments"))?;

        let mut endpoints = session.config.endpoints.clone();
        if session.flags.bool("cluster") {
            // This list needs no quorum.
            let (client, request) = (session.connect().await?, MemberListRequest { linearizable: false });
            let list = client.call(client.cluster().member_list(request)).await.map_err(Failure::error)?;
            endpoints = list.members.into_iter().flat_map(|member| member.client_ur_ls).collect();
        }
        Ok(Members {
            session,
            command,
            endpoints: endpoints.into_iter().map(|endpoint| (endpoint, None)).collect(),
        })
    }

    /// Calls all endpoints at once. Fails if none answers.
    async fn ask_all<T>(
        &mut self,
        call: impl AsyncFn(&Client) -> Result<Response<T>, Status>,
        header: fn(&T) -> Option<ResponseHeader>,
    ) -> Result<Answers<T>, Failure> {
        let (session, command, call) = (self.session, self.command, &call);
        let calls = self.endpoints.iter_mut().map(|(endpoint, connection)| async move {
            let client = match connection {
                Some(client) => client,
                None => {
                    connection.insert(session.config.only(endpoint).connect(session.config.deadline()).await?)
                }
            };
            ask(session, client, command, call(client)).await
        });
        let outcomes: Vec<Result<T, Failure>> = join_all(calls).await;
        if outcomes.iter().all(Result::is_err) {
            let first = outcomes.into_iter().find_map(Result::err);
            return Err(first.unwrap_or_else(|| Failure::error("no member has a client URL")));
        }

        let mut answers = Answers { found: Vec::new(), errors: Vec::new() };
        let member = |answer: &T| header(answer).map(|header| (header.cluster_id, header.member_id));
        for ((endpoint, _), outcome) in self.endpoints.iter().zip(outcomes) {
            match outcome {
                Ok(answer) if answers.found.iter().any(|(_, other)| member(other) == member(&answer)) => {}
                Ok(answer) => answers.found.push((endpoint.clone(), answer)),
                Err(failure) => {
                    answers.errors.push(text(&format!("Endpoint {endpoint} is left out ({})", failure.text)))
                }
            }
        }
        Ok(answers)
    }
}

impl<T: prost::Message> Answers<T> {
    /// Prints a list with an object for each endpoint. `name` is the full name of the message.
    fn print_json(&self, name: &str) -> Result<(), Failure> {
        let objects = self.found.iter().map(|(endpoint, answer)| {
            let mut object = Output::json(name, answer);
            object["endpoint"] = endpoint.as_str().into();
            object
        });
        Output::print_json(&objects.collect())
    }

    /// Reports the endpoints that have failed.
    fn finish(self) -> Result<(), Failure> {
        self.errors.iter().for_each(|error| print_err(format_args!("{error}")));
        if self.errors.is_empty() { Ok(()) } else { Err(Failure::silent(1)) }
    }
}

fn text(text: &str) -> String {
    printable(text.as_bytes())
}

/// The parts of a caller that are known, as in `alice 10.0.0.7:4711 grpc-go/1.71.1`.
fn caller_text(caller: Option<&Caller>) -> String {
    let Some(Caller { user, common_name, address, agent }) = caller else { return String::new() };
    let address = if address.is_empty() { "(unix socket)" } else { address };
    let parts = [if user.is_empty() { common_name } else { user }, address, agent];
    text(&Vec::from_iter(parts.into_iter().filter(|part| !part.is_empty())).join(" "))
}

/// A key, a prefix with a star, or an interval.
fn range_text(key: &[u8], range_end: &[u8]) -> String {
    match range_end {
        [] => printable(key),
        [0] if key == [0] => "*".to_owned(),
        [0] => format!("[{}, end)", printable(key)),
        _ if prefix_range(key.to_vec().into()).1 == range_end => format!("{}*", printable(key)),
        _ => format!("[{}, {})", printable(key), printable(range_end)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn callers_and_ranges_are_text() {
        let caller = Caller { common_name: "cn".into(), agent: "a\x1b[2J".into(), ..Caller::default() };
        assert_eq!(caller_text(Some(&caller)), r"cn (unix socket) a\x1b[2J");
        let ranges = [("a\n", ""), ("a/", "a0"), ("a", "c"), ("a", "\0"), ("\0", "\0")];
        let shown = ranges.map(|(key, end)| range_text(key.as_bytes(), end.as_bytes()));
        assert_eq!(shown, [r"a\n", "a/*", "[a, c)", "[a, end)", "*"]);
    }
}
