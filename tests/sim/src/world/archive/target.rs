//! The target of the continuous backup, and its faults.

use std::collections::BTreeMap;
use std::io::{self, BufRead, Read};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::{Buf, Bytes};
use trilith_objects::{BackupTarget, Listing, Object};

/// What happens to the requests of a job.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Fault {
    #[default]
    None,
    /// All requests fail.
    Outage,
    /// A put fails although it is stored, and a deletion fails halfway.
    Broken,
    /// A put fails, and is stored later.
    Late,
}

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) objects: BTreeMap<String, Bytes>,
    pub(super) late: Vec<(String, Bytes)>,
    pub(super) fault: Fault,
    listings: u64,
}

/// Objects in memory. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct SimTarget(Arc<Mutex<State>>);

impl SimTarget {
    /// The number of listings so far.
    pub fn listings(&self) -> u64 {
        self.state().listings
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("no holder of this lock panics")
    }

    fn reach(&self) -> io::Result<MutexGuard<'_, State>> {
        Some(self.state()).filter(|state| state.fault != Fault::Outage).ok_or(io::ErrorKind::TimedOut.into())
    }
}

impl BackupTarget for SimTarget {
    fn put(&self, name: &str, content: &mut dyn BufRead) -> io::Result<()> {
        let mut bytes = Vec::new();
        content.read_to_end(&mut bytes)?;
        let (mut state, object) = (self.reach()?, (name.to_owned(), bytes.into()));
        match state.fault {
            Fault::Late => state.late.push(object),
            _ => state.objects.extend([object]),
        }
        if state.fault == Fault::None { Ok(()) } else { Err(io::ErrorKind::ConnectionReset.into()) }
    }

    fn exists(&self, name: &str) -> io::Result<bool> {
        Ok(self.reach()?.objects.contains_key(name))
    }

    fn get(&self, name: &str) -> io::Result<Box<dyn Read + Send>> {
        Ok(Box::new(self.reach()?.objects.get(name).ok_or(io::ErrorKind::NotFound)?.clone().reader()))
    }

    fn list(&self, folder: &str) -> io::Result<Listing> {
        let prefix = if folder.is_empty() { String::new() } else { format!("{folder}/") };
        let mut listing = Listing::default();
        self.state().listings += 1;
        for (name, content) in &self.reach()?.objects {
            let Some(name) = name.strip_prefix(&prefix) else { continue };
            match name.split_once('/') {
                Some((folder, _)) => listing.folders.push(folder.to_owned()),
                None => listing.objects.push(Object { name: name.to_owned(), bytes: content.len() as u64 }),
            }
        }
        listing.folders.dedup();
        Ok(listing)
    }

    fn delete(&self, names: &[String]) -> io::Result<()> {
        let mut state = self.reach()?;
        let breaks = state.fault == Fault::Broken;
        for name in names.iter().step_by(if breaks { 2 } else { 1 }) {
            state.objects.remove(name);
        }
        if breaks { Err(io::ErrorKind::ConnectionReset.into()) } else { Ok(()) }
    }
}
