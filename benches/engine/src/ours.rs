//! Trilith's engine.

use std::path::Path;
use std::sync::Arc;

use trilith_disk::RealDisk;
use trilith_engine::{KeyRange, Options, Store, TreeId};

use crate::{Engine, Outcome};

pub struct Ours(Store);

impl Engine for Ours {
    const NAME: &'static str = "trilith";

    fn create(dir: &Path) -> Outcome<Ours> {
        let (path, disk) = (dir.join("db"), Arc::new(RealDisk));
        Ok(Ours(Store::open(Options {
            path,
            disk,
            cache_bytes: usize::MAX,
            os_cache_bytes: u64::MAX,
            dirty_bytes_max: usize::MAX,
            compress: true,
        })?))
    }

    fn put(&mut self, keys: &[[u8; 8]], value: &[u8]) -> Outcome<()> {
        for key in keys {
            let mut txn = self.0.txn();
            txn.put(key, value, 0)?;
            std::hint::black_box(txn.end());
        }
        self.0.publish();
        Ok(())
    }

    fn sync(&mut self) -> Outcome<()> {
        self.0.checkpoint()?;
        Ok(())
    }

    fn get(&self, keys: &[[u8; 8]], each: &mut dyn FnMut(&[u8])) -> Outcome<()> {
        let root = self.0.reader().root();
        let view = root.view();
        for key in keys {
            for found in view.keys(KeyRange { start: key, end: None }, 0)? {
                each(&view.pair(&found?)?);
            }
        }
        Ok(())
    }

    fn scan(&self, count: usize, each: &mut dyn FnMut(&[u8])) -> Outcome<()> {
        let root = self.0.reader().root();
        let mut cursor = root.view().seek(TreeId::Key, b"")?;
        for _ in 0..count {
            let Some(pair) = cursor.value()? else { break };
            each(&pair);
            cursor.next()?;
        }
        Ok(())
    }
}
