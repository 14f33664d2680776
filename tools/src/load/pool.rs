//! The connections of a load. As with etcd's client, requests go to all endpoints in turn.

use std::cell::{Cell, RefCell};

use futures_util::future::join_all;
use trilith_proto::etcdserverpb::MemberListRequest;

use crate::client::{Client, Config, status_failure};
use crate::exit::Failure;
use crate::terminal::print_err;

/// The same number of connections to each of at least one endpoint.
pub(crate) struct Pool {
    config: Config,
    connections: usize,
    endpoints: RefCell<Vec<(String, Vec<Client>)>>,
    requests: Cell<usize>,
}

impl Pool {
    /// Connects to each endpoint. Warns about those that cannot be reached.
    ///
    /// # Errors
    /// No endpoint can be reached.
    pub(crate) async fn open(config: &Config, connections: usize) -> Result<Pool, Failure> {
        let (endpoints, requests) = Default::default();
        let pool = Pool { config: config.clone(), connections: connections.max(1), endpoints, requests };
        pool.use_endpoints(&config.endpoints).await?;
        Ok(pool)
    }

    /// The connection for a client's next request.
    pub(crate) fn get(&self, client: usize) -> Client {
        let request = self.requests.replace(self.requests.get().wrapping_add(1));
        let endpoints = self.endpoints.borrow();
        endpoints[request % endpoints.len()].1[client % self.connections].clone()
    }

    /// Replaces the endpoints with the client URLs of the voting members.
    ///
    /// # Errors
    /// The members cannot be listed or reached. The pool is then unchanged.
    pub(crate) async fn sync(&self) -> Result<(), Failure> {
        let list = self.get(0).cluster().member_list(MemberListRequest { linearizable: true }).await;
        let members = list.map_err(status_failure)?.into_inner().members;
        let voters = members.into_iter().filter(|member| !member.is_learner);
        self.use_endpoints(&voters.flat_map(|member| member.client_ur_ls).collect::<Vec<_>>()).await
    }

    async fn use_endpoints(&self, endpoints: &[String]) -> Result<(), Failure> {
        let outcomes = join_all(endpoints.iter().map(|endpoint| self.connect(endpoint))).await;
        let (mut reached, mut failed) = (Vec::new(), Vec::new());
        for (endpoint, outcome) in endpoints.iter().zip(outcomes) {
            match outcome {
                Ok(clients) => reached.push((endpoint.clone(), clients)),
                Err(failure) => failed.push((endpoint, failure)),
            }
        }
        if reached.is_empty() {
            return Err(failed.pop().map_or(Failure::error("no endpoints given"), |(_, failure)| failure));
        }
        for (endpoint, failure) in failed {
            print_err(format_args!("warning: sending no load to {endpoint:?}: {}", failure.text));
        }
        self.endpoints.replace(reached);
        Ok(())
    }

    async fn connect(&self, endpoint: &str) -> Result<Vec<Client>, Failure> {
        if let Some((_, clients)) = self.endpoints.borrow().iter().find(|(known, _)| known == endpoint) {
            return Ok(clients.clone());
        }
        let (config, mut clients) = (self.config.only(endpoint), Vec::new());
        for _ in 0..self.connections {
            clients.push(config.connect(config.deadline()).await?);
        }
        Ok(clients)
    }
}
