//! Merges the backlog of a stream, so that each watcher gets many revisions in one response.
//!
//! A response costs etcd's Go client several times as much as a small event in it. The changes of each watcher keep
//! their order, and none passes a progress response. As in etcd, there is no order between watchers that are behind.

use std::collections::HashMap;

use trilith_rpc::allowance;
use trilith_rpc::pool::Pool;

use super::delivery::{Delivery, Payload};

/// Fewer deliveries are no backlog. Each revision then has its own response, as for a synced watcher of etcd.
const BACKLOG_DELIVERIES_MIN: usize = 16;
/// About a hundred small events, and far below the receive limit of any client.
const MERGED_BYTES_MAX: usize = 32 << 10;

/// The deliveries that a stream sends in one turn.
#[derive(Debug)]
pub struct Batch {
    /// The deliveries, in the order in which to send them.
    pub deliveries: Vec<Delivery>,
    /// The estimated memory that they take, in bytes.
    pub bytes: usize,
    /// The number of watchers that they are for. 0 if they are no backlog.
    pub watchers: usize,
}

impl Batch {
    /// Merges deliveries if they are a backlog.
    pub fn new(queued: Vec<Delivery>, budget: &Pool) -> Batch {
        if queued.len() < BACKLOG_DELIVERIES_MIN {
            return Batch {
                bytes: queued.iter().map(Delivery::bytes).sum(),
                deliveries: queued,
                watchers: 0,
            };
        }

        // A larger delivery might have to be read again from the store.
        let bytes_max = MERGED_BYTES_MAX.min(allowance::stalled(budget) / 2);
        // The index and the size of each watcher's last delivery. Those before `first_open` take no more changes.
        let mut last: HashMap<i64, (usize, usize)> = HashMap::new();
        let (mut deliveries, mut bytes, mut first_open) = (Vec::<Delivery>::new(), 0, 0);
        for mut delivery in queued {
            let more_bytes = delivery.bytes();
            bytes += more_bytes;
            let Payload::Changes { revision: later, changes: more } = &mut delivery.payload else {
                deliveries.push(delivery);
                first_open = deliveries.len();
                continue;
            };

            if let Some((index, merged_bytes)) = last.get_mut(&delivery.watch_id)
                && *index >= first_open
                && *merged_bytes + more_bytes <= bytes_max
                && let Payload::Changes { revision, changes } = &mut deliveries[*index].payload
            {
                changes.append(more);
                (*revision, *merged_bytes) = (*later, *merged_bytes + more_bytes);
            } else {
                last.insert(delivery.watch_id, (deliveries.len(), more_bytes));
                deliveries.push(delivery);
            }
        }
        Batch { deliveries, bytes, watchers: last.len() }
    }
}
