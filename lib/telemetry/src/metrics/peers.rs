//! Metrics of the traffic with other members, by member.

use prometheus::{Histogram, HistogramVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec};

use super::table::Factory;
use super::{InFlight, Metrics};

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
    in_flight: IntGaugeVec,
    arrived: IntCounterVec,
    failed: IntCounterVec,
    times: HistogramVec,
}

impl Transfers {
    /// `direction` is the direction in the metrics' names: `send` or `receive`.
    fn new(factory: &Factory<'_>, direction: &str) -> Transfers {
        let name = |what: &str| format!("etcd_network_snapshot_{direction}_{what}");
        Transfers {
            in_flight: factory.gauges(&name("inflights_total")),
            arrived: factory.counters(&name("success")),
            failed: factory.counters(&name("failures")),
            times: factory.histograms(&name("total_duration_seconds")),
        }
    }

    /// Counts the start of a transfer to or from this member.
    fn begin(&self, id: u64) -> Transfer {
        let id = format!("{id:x}");
        Transfer {
            _in_flight: InFlight::begin(
                &self.in_flight.with_label_values(&[&id]),
                &self.times.with_label_values(&[&id]),
            ),
            outcome: self.failed.with_label_values(&[&id]),
            success: self.arrived.with_label_values(&[&id]),
        }
    }
}

impl Peers {
    pub(super) fn new(factory: &Factory<'_>) -> Peers {
        Peers {
            active: factory.gauges("etcd_network_active_peers"),
            disconnected: factory.counters("etcd_network_disconnected_peers_total"),
            received_bytes: factory.counters("etcd_network_peer_received_bytes_total"),
            received_failures: factory.counters("etcd_network_peer_received_failures_total"),
            sent_bytes: factory.counters("etcd_network_peer_sent_bytes_total"),
            sent_failures: factory.counters("etcd_network_peer_sent_failures_total"),
            round_trips: factory.histograms("etcd_network_peer_round_trip_time_seconds"),
            sending: Transfers::new(factory, "send"),
            receiving: Transfers::new(factory, "receive"),
        }
    }
}

/// The metrics of one other member.
#[derive(Debug)]
pub struct PeerMetrics {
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
    pub fn for_peer(&self, own: u64, id: u64) -> PeerMetrics {
        let (own, id) = (format!("{own:x}"), format!("{id:x}"));
        let peers = &self.peers;
        PeerMetrics {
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
    _in_flight: InFlight,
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
