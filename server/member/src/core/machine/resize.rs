//! Adapts a running member to a changed memory limit.

use super::Core;
use crate::config::MemorySizes;
use crate::storage;

impl Core {
    pub(super) fn resize(&mut self, sizes: MemorySizes) {
        // A store that a snapshot installs later takes its sizes from the configuration.
        self.config.set_memory_sizes(sizes);
        self.store.resize(&storage::store_options(&self.config, &self.config.store_path()));
        self.node.set_tail_bytes(sizes.raft_tail_bytes);
        self.upkeep.memory.set_budget(sizes.memory_budget);
        self.upkeep.checkpoints.set_replay_limit(sizes.checkpoint_log_bytes);
        self.forwarded.set_budget(sizes.memory_budget);
    }
}
