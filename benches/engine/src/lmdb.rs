//! LMDB, with syncs only on request.

use std::path::Path;

use heed::types::Bytes;
use heed::{CommitOrAbort, Database, Env, EnvFlags, EnvOpenOptions};

use crate::{Engine, Outcome, index_key, index_value, pair, parse_index_value, revision_key};

pub struct Lmdb {
    env: Env,
    pairs: Database<'static, Bytes, Bytes>,
    index: Database<'static, Bytes, Bytes>,
    main: u64,
    pair: Vec<u8>,
}

impl Engine for Lmdb {
    const NAME: &'static str = "lmdb";

    #[allow(unsafe_code)]
    fn create(dir: &Path) -> Outcome<Lmdb> {
        // SAFETY: the file is in a new directory of this process, and nothing else opens or changes it.
        let env = unsafe {
            EnvOpenOptions::new()
                .map_size(16 << 30)
                .max_dbs(2)
                .flags(EnvFlags::NO_SYNC | EnvFlags::NO_READ_AHEAD)
                .open(dir)?
        };
        let created = env.create_databases_and_commit(env.write_txn()?, |opener, txn| {
            let pairs = opener.create_database(txn, Some("key"))?;
            let index = opener.create_database(txn, Some("index"))?;
            heed::Result::Ok(CommitOrAbort::<_, ()>::Commit((pairs, index)))
        })?;
        let (pairs, index) = created.unwrap_commit();
        Ok(Lmdb { env, pairs, index, main: 1, pair: Vec::new() })
    }

    fn put(&mut self, keys: &[[u8; 8]], value: &[u8]) -> Outcome<()> {
        let mut txn = self.env.write_txn()?;
        for key in keys {
            self.main += 1;
            let newest = self.index.get_lower_than(&txn, &index_key(key, u64::MAX))?;
            let (version, created) = match newest {
                Some((entry, of)) if entry[..8] == key[..] => parse_index_value(of),
                _ => (0, self.main),
            };
            pair(&mut self.pair, key, value, self.main, version + 1, created);
            self.pairs.put(&mut txn, &revision_key(self.main, 0), &self.pair)?;
            self.index.put(&mut txn, &index_key(key, self.main), &index_value(version + 1, created))?;
        }
        Ok(txn.commit()?)
    }

    fn sync(&mut self) -> Outcome<()> {
        Ok(self.env.force_sync()?)
    }

    fn get(&self, keys: &[[u8; 8]], each: &mut dyn FnMut(&[u8])) -> Outcome<()> {
        let txn = self.env.read_txn()?;
        for key in keys {
            let newest = self.index.get_lower_than(&txn, &index_key(key, u64::MAX))?;
            let (entry, _) = newest.filter(|(entry, _)| entry[..8] == key[..]).ok_or("no such key")?;
            let main = u64::from_be_bytes(entry[8..16].try_into()?);
            each(self.pairs.get(&txn, &revision_key(main, 0))?.ok_or("no such revision")?);
        }
        Ok(())
    }

    fn scan(&self, count: usize, each: &mut dyn FnMut(&[u8])) -> Outcome<()> {
        let txn = self.env.read_txn()?;
        for found in self.pairs.iter(&txn)?.take(count) {
            each(found?.1);
        }
        Ok(())
    }
}
