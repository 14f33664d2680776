//! Metrics of the traffic with other members, by member.

use prometheus::{Histogram, HistogramVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec};

use super::table::Maker;
use super::{Metrics, UnderWay};

#[derive(Debug)]
pub(super) struct Peers {
    active: IntGaugeVec,
    disconnected: IntCounterVec,
    received_bytes: IntCounterVec,
    received_failures: IntCounterVec,
    sent_bytes: IntCounterVec,
    sent_failures: IntCounterVec,
    round_trips: HistogramVec,
    sending: Transfers,
    receiving: Transfers,
}

/// Transfers of databases in one direction.
#[derive(Debug)]
struct Transfers {
    under_way: IntGaugeVec,
    arrived: IntCounterVec,
    failed: IntCounterVec,
    times: HistogramVec,
}

impl Transfers {
    /// `way` is the direction in the metrics' names: `send` or `receive`.
    fn new(make: &Maker<'_>, way: &str) -> Transfers {
        let name = |what: &str| format!("etcd_network_snapshot_{way}_{what}");
        Transfers {
            under_way: make.gauges(&name("inflights_total")),
            arrived: make.counters(&name("success")),
            failed: make.counters(&name("failures")),
            times: make.histograms(&name("total_duration_seconds")),
        }
    }

    /// Counts the start of a transfer to or from this member.
    fn begin(&self, id: u64) -> Transfer {
        let id = format!("{id:x}");
        Transfer {
            _under_way: UnderWay::begin(
                &self.under_way.with_label_values(&[&id]),
                &self.times.with_label_values(&[&id]),
            ),
            outcome: self.failed.with_label_values(&[&id]),
            success: self.arrived.with_label_values(&[&id]),
        }
    }
}

impl Peers {
    pub(super) fn new(make: &Maker<'_>) -> Peers {
        Peers {
            active: make.gauges("etcd_network_active_peers"),
            disconnected: make.counters("etcd_network_disconnected_peers_total"),
            received_bytes: make.counters("etcd_network_peer_received_bytes_total"),
            received_failures: make.counters("etcd_network_peer_received_failures_total"),
            sent_bytes: make.counters("etcd_network_peer_sent_bytes_total"),
            sent_failures: make.counters("etcd_network_peer_sent_failures_total"),
            round_trips: make.histograms("etcd_network_peer_round_trip_time_seconds"),
            sending: Transfers::new(make, "send"),
            receiving: Transfers::new(make, "receive"),
        }
    }
}

/// The metrics of one other member.
#[derive(Debug)]
pub struct OfPeer {
    /// 1 while the member is connected.
    pub active: IntGauge,
    /// Lost connections.
    pub disconnected: IntCounter,
    /// Bytes received from the member.
    pub received_bytes: IntCounter,
    /// Messages that could not be received.
    pub received_failures: IntCounter,
    /// Bytes sent to the member.
    pub sent_bytes: IntCounter,
    /// Messages that could not be sent.
    pub sent_failures: IntCounter,
    /// Round-trip times of probes.
    pub round_trips: Histogram,
}

impl Metrics {
    /// The metrics of member `id`, as seen by member `own`.
    pub fn of_peer(&self, own: u64, id: u64) -> OfPeer {
        let (own, id) = (format!("{own:x}"), format!("{id:x}"));
        let peers = &self.peers;
        OfPeer {
            active: peers.active.with_label_values(&[&own, &id]),
            disconnected: peers.disconnected.with_label_values(&[&own, &id]),
            received_bytes: peers.received_bytes.with_label_values(&[&id]),
            received_failures: peers.received_failures.with_label_values(&[&id]),
            sent_bytes: peers.sent_bytes.with_label_values(&[&id]),
            sent_failures: peers.sent_failures.with_label_values(&[&id]),
            round_trips: peers.round_trips.with_label_values(&[&id]),
        }
    }

    /// Counts the start of sending a database to another member.
    pub fn sends_snapshot(&self, to: u64) -> Transfer {
        self.peers.sending.begin(to)
    }

    /// Counts the start of receiving a database from another member.
    pub fn receives_snapshot(&self, from: u64) -> Transfer {
        self.peers.receiving.begin(from)
    }
}

/// A running transfer of a database. It counts as failed unless `arrived` is called.
#[derive(Debug)]
pub struct Transfer {
    _under_way: UnderWay,
    /// The counter that is incremented when the transfer ends.
    outcome: IntCounter,
    success: IntCounter,
}

impl Transfer {
    /// Ends the transfer as a success.
    pub fn arrived(mut self) {
        self.outcome = self.success.clone();
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        self.outcome.inc();
    }
}
