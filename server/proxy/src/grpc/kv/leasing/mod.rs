//! `--experimental-leasing-prefix`: answers linearizable reads of single keys without asking the cluster.
//!
//! The protocol is that of etcd's `clientv3/leasing`, so both can share a prefix. A proxy owns a key while its marker,
//! the key below the prefix, exists on the proxy's lease. A writer changes a key only in a transaction that finds no
//! marker. Otherwise it sets the marker to `REVOKE`, and the owner forgets the value and then deletes the marker. So
//! an owned key does not change, provided that all writers follow the protocol.
//!
//! The proxy revokes its own markers like those of others. So a write that is canceled or times out cannot leave a
//! stale value behind: the value was dropped before the write could succeed.

mod marker;
mod owner;
mod writer;

pub(super) use owner::Leasing;
