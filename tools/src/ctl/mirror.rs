//! `make-mirror`: copies the keys of one revision to another cluster, then applies every later change in order.
//!
//! Memory holds one page of keys or one watch response. A slow destination holds back the source by flow control.

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use trilith_gocompat::pflag::Kind::{Bool, Int, Str, Uint};
use trilith_gocompat::pflag::{Flag, flag};
use trilith_proto::etcdserverpb as pb;
use trilith_proto::etcdserverpb::request_op::Request as Op;
use trilith_proto::mvccpb::Event;
use trilith_proto::mvccpb::event::EventType;

use super::Session;
use crate::client::{Client, Config, Watcher, cancel_text, status_failure};
use crate::exit::Failure;
use crate::key_range::prefix_range;
use crate::login::Login;
use crate::terminal::{print_err, print_out};
use crate::transport::Tls;

pub(super) const FLAGS: &[Flag] = &[
    flag("dest-cacert", Str, "", "CA bundle that verifies the destination's certificate"),
    flag("dest-cert", Str, "", "Client certificate file for the destination"),
    flag("dest-insecure-transport", Bool, "true", "Connect to the destination without TLS"),
    flag("dest-key", Str, "", "Key file of --dest-cert"),
    flag("dest-password", Str, "", "Password at the destination; --dest-user is then only the name"),
    flag("dest-prefix", Str, "", "Prefix that replaces --prefix at the destination"),
    flag("dest-user", Str, "", "username[:password] at the destination; prompts for a missing password"),
    flag("max-txn-ops", Uint, "128", "Split the changes of a revision into transactions of this size"),
    flag("no-dest-prefix", Bool, "false", "Remove --prefix from the keys at the destination"),
    flag("prefix", Str, "", "Mirror only the keys with this prefix"),
    flag("rev", Int, "0", "Skip the initial copy and mirror the changes from this revision on"),
];

/// The number of keys that one read of the initial copy returns.
const PAGE_KEYS: i64 = 256;
/// How often the number of mirrored changes is printed.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

pub(super) async fn make_mirror(session: &Session) -> Result<(), Failure> {
    let flags = &session.flags;
    let [endpoint] = session.exactly("make-mirror takes one destination argument")?;
    let destination_prefix = match (flags.string("dest-prefix"), flags.bool("no-dest-prefix")) {
        ("", false) => flags.string("prefix"),
        ("", true) => "",
        (prefix, false) => prefix,
        (_, true) => {
            let text = "`--dest-prefix` and `--no-dest-prefix` cannot be set at the same time, choose one";
            return Err(Failure::bad_args(text));
        }
    };

    let destination = Config {
        endpoints: vec![endpoint],
        tls: Tls::from_prefixed_flags(flags, "dest-")?,
        login: Login::user(
            flags.string("dest-user"),
            flags.string("dest-password"),
            &mut std::io::stdout(),
            "Destination Password: ",
        )?,
        ..session.config.clone()
    };

    let mirror = Mirror {
        destination: destination.connect(destination.deadline()).await?.retry_forever(),
        source: session.config.connect(session.config.deadline()).await?.retry_forever(),
        prefix: Bytes::from(flags.string("prefix").to_owned()),
        destination_prefix: destination_prefix.as_bytes(),
        max_txn_ops: Some(flags.size("max-txn-ops")).filter(|max| *max > 0).unwrap_or(usize::MAX),
        mirrored: Cell::new(0),
        resume_revision: Cell::new(None),
    };

    let outcome = tokio::select! {
        outcome = mirror.run(flags.int("rev")) => outcome,
        outcome = mirror.report() => outcome,
    };
    if let Some(revision) = mirror.resume_revision.get() {
        print_err(format_args!("To resume, run make-mirror again with --rev={revision}"));
    }
    outcome
}

struct Mirror<'a> {
    source: Client,
    destination: Client,
    prefix: Bytes,
    destination_prefix: &'a [u8],
    max_txn_ops: usize,
    /// The number of puts and deletions so far.
    mirrored: Cell<usize>,
    /// The first revision that may be incomplete at the destination. None if only a new copy can complete it.
    resume_revision: Cell<Option<i64>>,
}

impl Mirror<'_> {
    async fn report(&self) -> Result<(), Failure> {
        loop {
            tokio::time::sleep(REPORT_INTERVAL).await;
            print_out(format!("{}\n", self.mirrored.get()).as_bytes())?;
        }
    }

    async fn run(&self, from: i64) -> Result<(), Failure> {
        // Revision 1 is the empty store. As in etcd, it asks for the initial copy.
        let start_revision = if from > 1 { from } else { self.copy().await?.saturating_add(1) };
        self.resume_revision.set(Some(start_revision));

        let (key, range_end) = prefix_range(self.prefix.clone());
        let mut watcher = Watcher::new(self.source.clone());
        watcher.add(pb::WatchCreateRequest { key, range_end, start_revision, ..Default::default() });
        let revision = |event: &Event| event.kv.as_ref().map(|kv| kv.mod_revision);

        loop {
            let (answer, _) = watcher.next().await.map_err(status_failure)?;
            if answer.compact_revision != 0 {
                self.resume_revision.set(None);
            }
            if answer.canceled {
                return Err(Failure::error(cancel_text(&answer)));
            }

            // The changes of one revision stay in one transaction, unless they exceed --max-txn-ops.
            let revisions = answer.events.chunk_by(|one, next| revision(one) == revision(next));
            for events in revisions.flat_map(|events| events.chunks(self.max_txn_ops)) {
                self.resume_revision.set(events.first().and_then(revision));
                let success = events.iter().filter_map(|event| self.operation(event)).collect();
                let txn = pb::TxnRequest { success, ..Default::default() };
                self.destination.check_size(&txn)?;
                self.destination.kv().txn(txn).await.map_err(status_failure)?;
                self.mirrored.set(self.mirrored.get() + events.len());
            }

            if let Some(last) = answer.events.last().and_then(revision) {
                self.resume_revision.set(Some(last.saturating_add(1)));
            }
        }
    }

    /// Copies the keys of the current revision, and returns that revision.
    async fn copy(&self) -> Result<i64, Failure> {
        let (key, range_end) = prefix_range(self.prefix.clone());
        let mut request = pb::RangeRequest { key, range_end, limit: PAGE_KEYS, ..Default::default() };
        loop {
            let page = self.source.kv().range(request.clone()).await.map_err(status_failure)?.into_inner();
            // The first page fixes the revision, so that all pages belong to one state.
            if request.revision == 0 {
                request.revision = page.header.map_or(0, |header| header.revision);
            }

            for kv in &page.kvs {
                let put = pb::PutRequest {
                    key: self.rename(&kv.key),
                    value: kv.value.clone(),
                    ..Default::default()
                };
                self.destination.check_size(&put)?;
                self.destination.kv().put(put).await.map_err(status_failure)?;
                self.mirrored.set(self.mirrored.get() + 1);
            }

            match page.kvs.last() {
                Some(last) if page.more => request.key = [&last.key[..], b"\0"].concat().into(),
                _ => return Ok(request.revision),
            }
        }
    }

    fn operation(&self, event: &Event) -> Option<pb::RequestOp> {
        let kv = event.kv.as_ref()?;
        let key = self.rename(&kv.key);
        let request = match event.r#type() {
            EventType::Put => {
                Op::RequestPut(pb::PutRequest { key, value: kv.value.clone(), ..Default::default() })
            }
            EventType::Delete => Op::RequestDeleteRange(pb::DeleteRangeRequest { key, ..Default::default() }),
        };
        Some(pb::RequestOp { request: Some(request) })
    }

    fn rename(&self, key: &[u8]) -> Bytes {
        [self.destination_prefix, key.strip_prefix(&self.prefix[..]).unwrap_or(key)].concat().into()
    }
}
