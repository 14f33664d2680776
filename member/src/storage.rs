//! The disk of the store, with the times that its syncs take: slow ones mean a slow disk, long before anybody waits.

use std::io;
use std::path::Path;

use prometheus::Histogram;
use trilith_disk::{File, Layer};

/// Syncs are timed.
#[derive(Debug)]
pub(crate) struct Timed(pub(crate) Histogram);

impl Layer for Timed {
    type Kept = Histogram;

    fn opened(&self, _: &Path) -> Histogram {
        self.0.clone()
    }

    fn sync_data(syncs: &Histogram, file: &dyn File) -> io::Result<()> {
        syncs.observe_closure_duration(|| file.sync_data())
    }
}
