//! Compares the member's account of its clients' memory with its resident set.

use trilith_system::Result;

use super::MIB;
use super::target::Target;

/// The memory that no client is charged for: the store's cache, the tail of the log, and the allocator's free blocks.
const UNCHARGED_BYTES_MAX: u64 = 40 * MIB;

pub(super) struct Audit<'t> {
    target: &'t Target,
    resident_at_start: u64,
    /// The allocator cannot return all that an evicted client has freed.
    charged_peak: u64,
}

impl Audit<'_> {
    pub(super) fn begin(target: &Target) -> Result<Audit<'_>> {
        Ok(Audit { target, resident_at_start: target.resident_bytes()?, charged_peak: 0 })
    }

    pub(super) async fn check(&mut self) -> Result<()> {
        let grown = self.target.resident_bytes()?.saturating_sub(self.resident_at_start);
        let charged = self.target.charged_bytes().await?;
        println!(
            "      the resident set has grown by {} MiB; clients are charged {}",
            grown / MIB,
            charged / MIB
        );

        self.charged_peak = self.charged_peak.max(charged);
        if grown > self.charged_peak / 8 * 9 + UNCHARGED_BYTES_MAX || charged > 2 * grown + 8 * MIB {
            return Err("the member's account does not agree with its resident set".into());
        }
        Ok(())
    }
}
