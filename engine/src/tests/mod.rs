//! Tests of the store as a whole, against models and on simulated disks.

mod bounds;
mod bulk;
mod cache;
mod corruption;
mod crash;
mod decompressed;
mod dictionaries;
mod durable;
mod erase;
mod fast_puts;
mod fork;
mod format;
mod full_disk;
mod fuzz;
mod fuzz_write;
mod image;
mod index_delta;
mod keys;
mod large_values;
mod leaves;
mod lost_writes;
mod memory;
mod model;
mod newest;
mod node_pool;
mod page;
mod repair;
mod repair_model;
mod scrub;
mod shrink;
mod space;
mod sums;
mod usage;
mod versions;
mod whole_leaves;

pub(crate) use model::{seed, sim_options as model_options};
