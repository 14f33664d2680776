//! `wal dump`: prints the records of a log in the order in which they were written, and continues after damage.

use std::path::Path;

use prost::Message;
use trilith_disk::RealDisk;
use trilith_gocompat::pflag::FlagSet;
use trilith_proto::raftpb::{Entry, EntryType};
use trilith_wal::inspect::{self, Item};

use super::fields::{Fields, decode, plain, word};
use super::output::{Output, range};
use crate::exit::Failure;
use crate::terminal::print_err;
use crate::utl::data_dir::DataDir;

pub(in crate::utl) fn dump(dir: &Path, flags: &FlagSet) -> Result<(), Failure> {
    let mut output = Output::new(flags)?;
    let indexes = range(flags, "start-index", "end-index")?;
    let dir = DataDir::open(dir, flags)?;
    dir.require_log()?;
    let mut damaged = false;
    inspect::items(&RealDisk, &dir.wal, 0, |path, offset, item| {
        damaged |= matches!(item, Item::Damage(_));
        let (kind, mut fields) = match item {
            Item::TornTail(what) | Item::Damage(what) => {
                output.flush()?;
                print_err(format_args!("{}, offset {offset}: {what}", path.display()));
                return Ok(());
            }
            Item::Entry(entry) if indexes.as_ref().is_none_or(|range| range.contains(&entry.index())) => {
                ("entry", entry_fields(&entry))
            }
            Item::Entry(_) => return Ok(()),
            _ if indexes.is_some() => return Ok(()),
            Item::Metadata(owner) => {
                ("metadata", vec![plain("member_id", owner.node_id), plain("cluster_id", owner.cluster_id)])
            }
            Item::HardState(state) => ("hard_state", decode("raftpb.HardState", &state.encode_to_vec())),
            Item::Snapshot(marker) => ("snapshot", decode("walpb.Snapshot", &marker.encode_to_vec())),
        };
        fields.insert(0, word("record", kind));
        output.line(fields)
    })?;
    output.flush()?;
    match damaged {
        true => Err(Failure::error("the log is damaged, so the dump is incomplete; run etcdutl verify")),
        false => Ok(()),
    }
}

fn entry_fields(entry: &Entry) -> Fields {
    let message = match entry.r#type() {
        EntryType::EntryNormal => "etcdserverpb.InternalRaftRequest",
        EntryType::EntryConfChange => "raftpb.ConfChange",
        EntryType::EntryConfChangeV2 => "raftpb.ConfChangeV2",
    };
    let mut fields = vec![plain("index", entry.index()), plain("term", entry.term())];
    fields.extend(decode(message, entry.data()));
    fields
}
