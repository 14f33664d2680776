//! The tables of `etcdutl`'s commands and their flags. Commands that etcd has use its descriptions.

use trilith_gocompat::pflag::Kind::{Bool, Duration, Int, Str, Uint};
use trilith_gocompat::pflag::{Flag, FlagSet, Positional, flag};

use super::encrypted::IDENTITY_FLAG;
use super::{backup, disk, dump, one_argument, salvage, verify};
use crate::commands;
use crate::exit::Failure;
use crate::key_pattern::PREFIX_FLAG;

/// A command, with the function that runs it.
pub(super) type Command = commands::Command<fn(&Positional, &FlagSet) -> Result<(), Failure>>;

/// The groups of commands, each with its description.
pub(super) static GROUPS: &[(&str, &str)] = &[
    ("backup", "Reads continuous backups"),
    ("db", "Inspects stores, databases and snapshots"),
    ("disk", "Measures disks"),
    ("snapshot", "Manages etcd node snapshots"),
    ("wal", "Inspects write-ahead logs"),
];

pub(super) static GLOBAL_FLAGS: &[Flag] = &[
    IDENTITY_FLAG,
    flag(
        "timeout",
        Duration,
        "10s",
        "time to wait to obtain a file lock on db file, 0 to block indefinitely",
    ),
    Flag {
        short: Some('w'),
        ..flag("write-out", Str, "simple", "set the output format (fields, json, protobuf, simple, table)")
    },
];

const BUMP_REVISION: Flag =
    flag("bump-revision", Uint, "0", "How much to increase the latest revision after restore");
const NEW_DATA_DIR: Flag = flag("data-dir", Str, "", "Path to the output data directory");
const PEER_URLS: Flag = flag(
    "initial-advertise-peer-urls",
    Str,
    "http://localhost:2380",
    "List of this member's peer URLs to advertise to the rest of the cluster",
);
const CLUSTER: Flag = flag(
    "initial-cluster",
    Str,
    "default=http://localhost:2380",
    "Initial cluster configuration for restore bootstrap",
);
const CLUSTER_TOKEN: Flag = flag(
    "initial-cluster-token",
    Str,
    "etcd-cluster",
    "Initial cluster token for the etcd cluster during restore bootstrap",
);
const MAP_SIZE: Flag = flag(
    "initial-memory-map-size",
    Uint,
    "10737418240",
    "Initial memory map size of the database in bytes. It uses the default value if not defined or defined to 0",
);
const MARK_COMPACTED: Flag = flag(
    "mark-compacted",
    Bool,
    "false",
    "Mark the latest revision after restore as the point of scheduled compaction \
         (required if --bump-revision > 0, disallowed otherwise)",
);
const IF_NEEDED: Flag =
    flag("if-needed", Bool, "false", "Do nothing if the member has data, or most of --initial-cluster runs");
const NAME: Flag = flag("name", Str, "default", "Human-readable name for this member");
const PEER_CERT: Flag =
    flag("peer-cert-file", Str, "", "Certificate for asking the other members whether they run");
const PEER_KEY: Flag = flag("peer-key-file", Str, "", "Key of --peer-cert-file");
const PEER_CA: Flag =
    flag("peer-trusted-ca-file", Str, "", "CA that verifies the other members (default: no check)");
const SKIP_HASH_CHECK: Flag = flag(
    "skip-hash-check",
    Bool,
    "false",
    "Ignore snapshot integrity hash value (required if copied from data directory)",
);
const NEW_WAL_DIR: Flag =
    flag("wal-dir", Str, "", "Path to the WAL directory (use --data-dir if none given)");
pub(crate) static RESTORE_FLAGS: &[Flag] = &[
    flag(
        "bump-from-backup",
        Str,
        "",
        "Count --bump-revision from the highest revision in this continuous backup",
    ),
    BUMP_REVISION,
    NEW_DATA_DIR,
    IF_NEEDED,
    PEER_URLS,
    CLUSTER,
    CLUSTER_TOKEN,
    MAP_SIZE,
    MARK_COMPACTED,
    NAME,
    PEER_CERT,
    PEER_KEY,
    PEER_CA,
    SKIP_HASH_CHECK,
    NEW_WAL_DIR,
];

const CHAIN: Flag = flag("chain", Str, "", "Use only this history of the backup, as named by 'backup list'");
const TO_REVISION: Flag = flag("to-revision", Int, "0", "Stop at this revision (default: the newest)");
const TO_TIME: Flag =
    flag("to-time", Str, "", "Stop at this time, such as 2026-03-01T12:30:00Z or '10m ago'");
static BACKUP_RESTORE_FLAGS: &[Flag] = &[
    flag(
        "bump-from-highest",
        Bool,
        "false",
        "Count --bump-revision from the highest revision of all chains, instead of the restored one",
    ),
    BUMP_REVISION,
    CHAIN,
    NEW_DATA_DIR,
    IF_NEEDED,
    PEER_URLS,
    CLUSTER,
    CLUSTER_TOKEN,
    MAP_SIZE,
    MARK_COMPACTED,
    NAME,
    PEER_CERT,
    PEER_KEY,
    PEER_CA,
    Flag { help: "Has no effect: a backup is always checked", ..SKIP_HASH_CHECK },
    flag("snapshot", Str, "", "Write this snapshot file instead of a data directory"),
    TO_REVISION,
    TO_TIME,
    NEW_WAL_DIR,
];

static HASHKV_FLAGS: &[Flag] =
    &[flag("rev", Int, "0", "maximum revision to hash (default: latest revision)")];
static EXPORT_FLAGS: &[Flag] = &[
    flag("data-dir", Str, "", "Data directory of a member that is not running"),
    flag("in-place", Bool, "false", "Convert the data directory itself to etcd's format"),
    flag("snapshot", Str, "", "Read this snapshot instead of a data directory"),
    flag("wal-dir", Str, "", "Path to the WAL directory (use --data-dir if none given)"),
];
static DEFRAG_FLAGS: &[Flag] =
    &[flag("data-dir", Str, "", "Required. Defragments a data directory not in use by etcd.")];
static MIGRATE_FLAGS: &[Flag] = &[
    flag("data-dir", Str, "", "Path to the etcd data dir"),
    flag(
        "force",
        Bool,
        "false",
        "Ignore migration failure and forcefully override storage version. Not recommended.",
    ),
    flag(
        "target-version",
        Str,
        "",
        "Target etcd version to migrate contents of data dir. Minimal value 3.5. Format \"X.Y\" for example 3.6.",
    ),
];

const WAL_DIR: Flag =
    flag("wal-dir", Str, "", "Path to the WAL directory, if it is not in the data directory");
const KEYS_ONLY: Flag = flag("keys-only", Bool, "false", "Omit the values");
const PREFIX: Flag = flag("prefix", Str, "", "Print only records that name a key with this prefix");
static WAL_DUMP_FLAGS: &[Flag] = &[
    flag("end-index", Uint, "0", "Print only entries up to this index"),
    KEYS_ONLY,
    PREFIX,
    flag("start-index", Uint, "0", "Print only entries from this index on"),
    WAL_DIR,
];
static DB_DUMP_FLAGS: &[Flag] = &[
    flag("bucket", Str, "", "Print only this bucket, such as key, lease, members or meta"),
    flag("end-rev", Uint, "0", "Print only changes up to this revision"),
    KEYS_ONLY,
    PREFIX,
    flag("start-rev", Uint, "0", "Print only changes from this revision on"),
];

pub(super) static COMMANDS: &[Command] = &[
    Command::new(
        "backup history <url> <key or pattern>...",
        "Lists the changes of keys, with revisions and times",
        &[
            CHAIN,
            PREFIX_FLAG,
            flag("since", Str, "", "Begin at the last base before this time, such as '1h ago'"),
        ],
        backup::history,
    ),
    Command::new(
        "backup list <url>",
        "Lists the revisions and times that a backup covers",
        &[CHAIN],
        backup::list,
    ),
    Command::new(
        "backup restore <url> (--data-dir {output dir} | --snapshot {file}) [options]",
        "Restores a revision or a time from a backup",
        BACKUP_RESTORE_FLAGS,
        backup::restore,
    ),
    Command::new(
        "backup verify <url>",
        "Checks every piece and recorded hash of a backup",
        &[CHAIN, TO_REVISION, TO_TIME],
        backup::verify,
    ),
    Command::new(
        "completion [bash|zsh|fish|powershell]",
        "Generate completion script",
        &[],
        super::completion,
    ),
    Command::new(
        "db dump (<filename> | <data dir>)",
        "Prints the decoded entries of a store, database or snapshot",
        DB_DUMP_FLAGS,
        super::db_dump,
    ),
    Command {
        required: &["data-dir"],
        ..Command::new("defrag", "Defragments the storage of the etcd", DEFRAG_FLAGS, super::defrag)
    },
    Command::new(
        "disk check <directory>",
        "Checks whether a disk is fast enough for a member",
        disk::FLAGS,
        |rest, flags| disk::check(&one_argument(rest, "disk check requires exactly one directory")?, flags),
    ),
    Command::new(
        "export (<filename> | --in-place) (--data-dir {data dir} | --snapshot {file})",
        "Exports a data directory or a snapshot for etcd: as a snapshot file, or by converting it in place",
        EXPORT_FLAGS,
        super::export,
    ),
    Command::new(
        "hashkv <filename>",
        "Prints the KV history hash of a given file",
        HASHKV_FLAGS,
        super::hash_kv,
    ),
    Command::new("help [command]", "Help about any command", &[], super::help_topic),
    Command {
        required: &["data-dir", "target-version"],
        ..Command::new(
            "migrate",
            "Migrates schema of etcd data dir files to make them compatible with different etcd version",
            MIGRATE_FLAGS,
            super::migrate,
        )
    },
    Command {
        required: &["output"],
        ..Command::new(
            "salvage <data dir> --output <filename>",
            "Saves all intact data of a damaged member as a snapshot",
            &[
                flag(
                    "disable-auth",
                    Bool,
                    "false",
                    "Turn authentication off in the snapshot, if its users are lost",
                ),
                flag(
                    "keep-unproven",
                    Bool,
                    "false",
                    "Keep the last intact value of lost keys, although it may be outdated or deleted",
                ),
                flag("output", Str, "", "Required. Path of the new snapshot file"),
                WAL_DIR,
            ],
            |rest, flags| {
                salvage::salvage(&one_argument(rest, "salvage requires one data directory")?, flags)
            },
        )
    },
    Command::new(
        "snapshot restore <filename> --data-dir {output dir} [options]",
        "Restores an etcd member snapshot to an etcd directory",
        RESTORE_FLAGS,
        super::restore_snapshot,
    ),
    Command::new(
        "snapshot status <filename>",
        "Gets backend snapshot status of a given file",
        &[],
        super::snapshot_status,
    ),
    Command::new(
        "verify <data dir>",
        "Checks every page and log record of a stopped member",
        &[WAL_DIR],
        |rest, flags| verify::verify(&one_argument(rest, "verify requires one data directory")?, flags),
    ),
    Command::new("version", "Prints the version of etcdutl", &[], super::version),
    Command::new(
        "wal dump <data dir>",
        "Prints the decoded log records of a stopped member",
        WAL_DUMP_FLAGS,
        |rest, flags| dump::wal::dump(&one_argument(rest, "wal dump requires one data directory")?, flags),
    ),
];
