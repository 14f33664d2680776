//! The tables of `etcdctl`'s commands and their flags. The descriptions are etcd's.

use trilith_gocompat::pflag::Kind::{Bool, Int, List, Str};
use trilith_gocompat::pflag::{Flag, flag, short};

use crate::utl::encrypted::IDENTITY_FLAG;

/// Identifies the function of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verb {
    Get,
    Put,
    Del,
    Txn,
    Undo,
    Watch,
    CheckDatascale,
    CheckPerf,
    Compaction,
    CopyV2,
    Elect,
    Lock,
    LeaseGrant,
    LeaseRevoke,
    LeaseTimeToLive,
    LeaseList,
    LeaseKeepAlive,
    Defrag,
    DowngradeCancel,
    DowngradeEnable,
    DowngradeValidate,
    EndpointStatus,
    EndpointHealth,
    EndpointHashKv,
    MakeMirror,
    MemberAdd,
    MemberList,
    MemberPromote,
    MemberRemove,
    MemberReplace,
    MemberUpdate,
    MoveLeader,
    SnapshotRestore,
    SnapshotSave,
    SnapshotStatus,
    AlarmDisarm,
    AlarmList,
    AuthDisable,
    AuthEnable,
    AuthStatus,
    UserAdd,
    UserDelete,
    UserGet,
    UserGrantRole,
    UserList,
    UserPasswd,
    UserRevokeRole,
    RoleAdd,
    RoleDelete,
    RoleGet,
    RoleGrantPermission,
    RoleList,
    RoleRevokePermission,
    Console,
    Du,
    Find,
    History,
    Slow,
    Top,
    Watchers,
    Completion,
    Version,
    Options,
    Help,
}

/// A command.
#[derive(Debug)]
pub(super) struct Command {
    pub(super) path: &'static [&'static str],
    pub(super) usage: &'static str,
    pub(super) help: &'static str,
    pub(super) flags: &'static [Flag],
    pub(super) verb: Verb,
}

pub(super) static HELP_FLAG: &[Flag] = &[short('h', flag("help", Bool, "false", "show this help"))];

pub(super) static GET_FLAGS: &[Flag] = &[
    flag("consistency", Str, "l", "Linearizable(l) or Serializable(s)"),
    flag("count-only", Bool, "false", "Get only the count"),
    // Only Trilith has this one.
    flag("decode", Bool, "false", "Show values as text: JSON indented, and Kubernetes' objects by field"),
    flag(
        "from-key",
        Bool,
        "false",
        "Get keys that are greater than or equal to the given key using byte \
             compare",
    ),
    flag("keys-only", Bool, "false", "Get only the keys"),
    flag("limit", Int, "0", "Maximum number of results"),
    flag("max-create-rev", Int, "0", "Maximum create revision"),
    flag("max-mod-rev", Int, "0", "Maximum modification revision"),
    flag("min-create-rev", Int, "0", "Minimum create revision"),
    flag("min-mod-rev", Int, "0", "Minimum modification revision"),
    flag("order", Str, "", "Order of results; ASCEND or DESCEND (ASCEND by default)"),
    flag("prefix", Bool, "false", "Get keys with matching prefix"),
    flag("print-value-only", Bool, "false", "Only write values when using the \"simple\" output format"),
    flag("rev", Int, "0", "Specify the kv revision"),
    flag("sort-by", Str, "", "Sort target; CREATE, KEY, MODIFY, VALUE, or VERSION"),
    flag("stream", Bool, "false", "Use the RangeStream RPC"),
];

pub(super) static PUT_FLAGS: &[Flag] = &[
    flag("ignore-lease", Bool, "false", "updates the key using its current lease"),
    flag("ignore-value", Bool, "false", "updates the key using its current value"),
    flag("lease", Str, "0", "lease ID (in hexadecimal) to attach to the key"),
    flag("prev-kv", Bool, "false", "return the previous key-value pair before modification"),
];

pub(super) static DEL_FLAGS: &[Flag] = &[
    flag(
        "from-key",
        Bool,
        "false",
        "delete keys that are greater than or equal to the given key using \
             byte compare",
    ),
    flag("prefix", Bool, "false", "delete keys with matching prefix"),
    flag("prev-kv", Bool, "false", "return deleted key-value pairs"),
    flag("range", Bool, "false", "delete range of keys"),
];

pub(super) static WATCH_FLAGS: &[Flag] = &[
    short('i', flag("interactive", Bool, "false", "Interactive mode")),
    flag("prefix", Bool, "false", "Watch on a prefix if prefix is set"),
    flag("prev-kv", Bool, "false", "get the previous key-value pair before the event happens"),
    flag("progress-notify", Bool, "false", "get periodic watch progress notification from server"),
    flag("rev", Int, "0", "Revision to start watching"),
];

/// Only Trilith has these.
static SAVE_FLAGS: &[Flag] = &[
    flag("encrypt-to", List, "", "Encrypt the file to this public age key; may be repeated"),
    IDENTITY_FLAG,
    flag("verify", Bool, "false", "Check the file, and print its revision, keys and HashKV"),
];

static TXN_FLAGS: &[Flag] =
    &[short('i', flag("interactive", Bool, "false", "Input transaction in interactive mode"))];
static COMPACTION_FLAGS: &[Flag] = &[flag(
    "physical",
    Bool,
    "false",
    "'true' to wait for compaction to physically remove all old revisions",
)];
static TIME_TO_LIVE_FLAGS: &[Flag] = &[flag("keys", Bool, "false", "Get keys attached to this lease")];
static KEEP_ALIVE_FLAGS: &[Flag] =
    &[flag("once", Bool, "false", "Resets the keep-alive time to its original value and exits immediately")];
pub(super) static ENDPOINT_FLAGS: &[Flag] =
    &[flag("cluster", Bool, "false", "use all endpoints from the cluster member list")];
static ELECT_FLAGS: &[Flag] = &[short('l', flag("listen", Bool, "false", "observation mode"))];
static LOCK_FLAGS: &[Flag] = &[flag("ttl", Int, "10", "timeout for session")];
static HASH_KV_FLAGS: &[Flag] =
    &[ENDPOINT_CLUSTER, flag("rev", Int, "0", "maximum revision to hash (default: latest revision)")];
const ENDPOINT_CLUSTER: Flag =
    flag("cluster", Bool, "false", "use all endpoints from the cluster member list");
static MEMBER_LIST_FLAGS: &[Flag] = &[flag("consistency", Str, "l", "Linearizable(l) or Serializable(s)")];
static MEMBER_ADD_FLAGS: &[Flag] = &[
    flag("learner", Bool, "false", "indicates if the new member is raft learner"),
    flag("peer-urls", Str, "", "comma separated peer URLs for the new member."),
];
static MEMBER_REPLACE_FLAGS: &[Flag] = &[
    flag("dry-run", Bool, "false", "print the steps, and change nothing"),
    flag("peer-urls", Str, "", "comma separated peer URLs for the new member."),
];
static MEMBER_UPDATE_FLAGS: &[Flag] =
    &[flag("peer-urls", Str, "", "comma separated peer URLs for the updated member.")];
const INTERACTIVE: Flag = flag(
    "interactive",
    Bool,
    "true",
    "prompt for the password; if false, read it as a line from standard input",
);
static USER_ADD_FLAGS: &[Flag] = &[
    INTERACTIVE,
    flag("new-user-password", Str, "", "Supply password from the command line flag"),
    flag("no-password", Bool, "false", "Create a user without password (CN based auth only)"),
];
static USER_GET_FLAGS: &[Flag] =
    &[flag("detail", Bool, "false", "Show permissions of roles granted to the user")];
static USER_PASSWD_FLAGS: &[Flag] = &[INTERACTIVE];
static GRANT_FLAGS: &[Flag] = &[
    flag(
        "from-key",
        Bool,
        "false",
        "grant a permission of keys that are greater than or equal to the \
             given key using byte compare",
    ),
    flag("prefix", Bool, "false", "grant a prefix permission"),
];
static REVOKE_FLAGS: &[Flag] = &[
    flag(
        "from-key",
        Bool,
        "false",
        "revoke a permission of keys that are greater than or equal to the \
             given key using byte compare",
    ),
    flag("prefix", Bool, "false", "revoke a prefix permission"),
];
/// For commands without flags.
static NO_FLAGS: &[Flag] = &[];

const fn command(
    path: &'static [&'static str],
    usage: &'static str,
    help: &'static str,
    flags: &'static [Flag],
    verb: Verb,
) -> Command {
    Command { path, usage, help, flags, verb }
}

/// The commands that etcd's tool lacks.
pub(super) static OWN_COMMANDS: &[Command] = &[
    command(
        &["console"],
        "console [options]",
        "Serves the web console on this machine, with this tool's credentials",
        super::console::CONSOLE_FLAGS,
        Verb::Console,
    ),
    command(
        &["copy-v2"],
        "copy-v2 [options] <source URL> [hidden path]...",
        "Copies the keys of a running v2 server into the cluster",
        super::copy_v2::FLAGS,
        Verb::CopyV2,
    ),
    command(
        &["du"],
        "du [options] [prefix]",
        "Shows what takes the space below a prefix, and the largest keys",
        super::inspect::DU_FLAGS,
        Verb::Du,
    ),
    command(
        &["find"],
        "find [options] <text>",
        "Finds the keys that contain a text, or whose values do",
        super::inspect::FIND_FLAGS,
        Verb::Find,
    ),
    command(
        &["history"],
        "history [options] <key>",
        "Lists the revisions of a key",
        super::inspect::HISTORY_FLAGS,
        Verb::History,
    ),
    command(
        &["slow"],
        "slow [options]",
        "Lists recent slow requests, and where their time went",
        super::activity::SLOW_FLAGS,
        Verb::Slow,
    ),
    command(
        &["top"],
        "top [options]",
        "Shows the busiest callers, prefixes or keys",
        super::activity::TOP_FLAGS,
        Verb::Top,
    ),
    command(
        &["undo"],
        "undo [options] <key or pattern>...",
        "Copies keys back from an earlier revision, a backup or a snapshot",
        super::undo::FLAGS,
        Verb::Undo,
    ),
    command(
        &["watchers"],
        "watchers [options]",
        "Lists who watches which keys, and how far behind",
        super::activity::WATCHERS_FLAGS,
        Verb::Watchers,
    ),
    command(
        &["member", "replace"],
        "member replace <memberName or memberID> [options]",
        "Replaces a member by a new one, in a safe order of steps",
        MEMBER_REPLACE_FLAGS,
        Verb::MemberReplace,
    ),
];

/// Commands of etcd 3.5 that later releases lack. Lists of commands omit them, so that those equal etcd 3.7's.
pub(super) static OLD_COMMANDS: &[Command] = &[
    command(
        &["snapshot", "restore"],
        "snapshot restore <filename> [options]",
        "Restores a snapshot to a data directory, like 'etcdutl snapshot restore'",
        crate::utl::for_etcdctl::RESTORE_FLAGS,
        Verb::SnapshotRestore,
    ),
    command(
        &["snapshot", "status"],
        "snapshot status <filename>",
        "Checks a snapshot and prints its hash, revision, keys and size, like 'etcdutl snapshot status'",
        NO_FLAGS,
        Verb::SnapshotStatus,
    ),
];

/// The flags that a command had in etcd 3.5, and that later releases lack. The help omits them too.
/// The old commands also get the global flag of `etcdutl` that they need.
pub(super) fn old_flags(path: &[&str]) -> &'static [Flag] {
    static DEFRAG: &[Flag] = &[flag("data-dir", Str, "", "defragment the files of a stopped member")];
    match path {
        ["defrag"] => DEFRAG,
        ["snapshot", "restore" | "status"] => &[IDENTITY_FLAG],
        _ => NO_FLAGS,
    }
}

pub(super) fn lookup(path: &[&str]) -> Option<&'static Command> {
    COMMANDS.iter().chain(OLD_COMMANDS).chain(OWN_COMMANDS).find(|command| command.path == path)
}

/// The commands of etcd 3.7, in the order of the help texts. The commands of a group are adjacent.
pub(super) static COMMANDS: &[Command] = &[
    command(&["alarm", "disarm"], "alarm disarm", "Disarms all alarms", NO_FLAGS, Verb::AlarmDisarm),
    command(&["alarm", "list"], "alarm list", "Lists all alarms", NO_FLAGS, Verb::AlarmList),
    command(&["auth", "disable"], "auth disable", "Disables authentication", NO_FLAGS, Verb::AuthDisable),
    command(&["auth", "enable"], "auth enable", "Enables authentication", NO_FLAGS, Verb::AuthEnable),
    command(&["auth", "status"], "auth status", "Returns authentication status", NO_FLAGS, Verb::AuthStatus),
    command(
        &["check", "datascale"],
        "check datascale [options]",
        "Measures the memory that the first endpoint needs for a workload",
        super::check::DATASCALE_FLAGS,
        Verb::CheckDatascale,
    ),
    command(
        &["check", "perf"],
        "check perf [options]",
        "Checks the write performance of the cluster",
        super::check::PERF_FLAGS,
        Verb::CheckPerf,
    ),
    command(
        &["compaction"],
        "compaction [options] <revision>",
        "Compacts the event history in etcd",
        COMPACTION_FLAGS,
        Verb::Compaction,
    ),
    Command {
        path: &["completion"],
        usage: "completion [bash|zsh|fish|powershell]",
        help: "Generate completion script",
        flags: NO_FLAGS,
        verb: Verb::Completion,
    },
    command(
        &["defrag"],
        "defrag",
        "Defragments the storage of the etcd members with given endpoints",
        ENDPOINT_FLAGS,
        Verb::Defrag,
    ),
    command(
        &["del"],
        "del [options] <key> [range_end]",
        "Removes the specified key or range of keys [key, range_end)",
        DEL_FLAGS,
        Verb::Del,
    ),
    command(
        &["downgrade", "cancel"],
        "downgrade cancel",
        "Cancel the ongoing downgrade action to cluster",
        &[],
        Verb::DowngradeCancel,
    ),
    command(
        &["downgrade", "enable"],
        "downgrade enable <TARGET_VERSION>",
        "Start a downgrade action to cluster",
        &[],
        Verb::DowngradeEnable,
    ),
    command(
        &["downgrade", "validate"],
        "downgrade validate <TARGET_VERSION>",
        "Validate downgrade capability before starting downgrade",
        &[],
        Verb::DowngradeValidate,
    ),
    command(
        &["elect"],
        "elect <election-name> [proposal]",
        "Observes and participates in leader election",
        ELECT_FLAGS,
        Verb::Elect,
    ),
    command(
        &["endpoint", "hashkv"],
        "endpoint hashkv",
        "Prints the KV history hash for each endpoint in --endpoints",
        HASH_KV_FLAGS,
        Verb::EndpointHashKv,
    ),
    command(
        &["endpoint", "health"],
        "endpoint health",
        "Checks the healthiness of endpoints specified in `--endpoints` flag",
        ENDPOINT_FLAGS,
        Verb::EndpointHealth,
    ),
    command(
        &["endpoint", "status"],
        "endpoint status",
        "Prints out the status of endpoints specified in `--endpoints` flag",
        ENDPOINT_FLAGS,
        Verb::EndpointStatus,
    ),
    command(
        &["get"],
        "get [options] <key> [range_end]",
        "Gets the key or a range of keys",
        GET_FLAGS,
        Verb::Get,
    ),
    command(&["help"], "help [command]", "Help about any command", NO_FLAGS, Verb::Help),
    command(&["lease", "grant"], "lease grant <ttl>", "Creates leases", NO_FLAGS, Verb::LeaseGrant),
    command(
        &["lease", "keep-alive"],
        "lease keep-alive [options] <leaseID>",
        "Keeps leases alive (renew)",
        KEEP_ALIVE_FLAGS,
        Verb::LeaseKeepAlive,
    ),
    command(&["lease", "list"], "lease list", "List all active leases", NO_FLAGS, Verb::LeaseList),
    command(&["lease", "revoke"], "lease revoke <leaseID>", "Revokes leases", NO_FLAGS, Verb::LeaseRevoke),
    command(
        &["lease", "timetolive"],
        "lease timetolive <leaseID> [options]",
        "Get lease information",
        TIME_TO_LIVE_FLAGS,
        Verb::LeaseTimeToLive,
    ),
    command(
        &["lock"],
        "lock <lockname> [exec-command arg1 arg2 ...]",
        "Acquires a named lock",
        LOCK_FLAGS,
        Verb::Lock,
    ),
    command(
        &["make-mirror"],
        "make-mirror [options] <destination>",
        "Makes a mirror at the destination etcd cluster",
        super::mirror::FLAGS,
        Verb::MakeMirror,
    ),
    command(
        &["member", "add"],
        "member add <memberName> [options]",
        "Adds a member into the cluster",
        MEMBER_ADD_FLAGS,
        Verb::MemberAdd,
    ),
    command(
        &["member", "list"],
        "member list",
        "Lists all members in the cluster",
        MEMBER_LIST_FLAGS,
        Verb::MemberList,
    ),
    command(
        &["member", "promote"],
        "member promote <memberID>",
        "Promotes a non-voting member in the cluster",
        NO_FLAGS,
        Verb::MemberPromote,
    ),
    command(
        &["member", "remove"],
        "member remove <memberID>",
        "Removes a member from the cluster",
        NO_FLAGS,
        Verb::MemberRemove,
    ),
    command(
        &["member", "update"],
        "member update <memberID> [options]",
        "Updates a member in the cluster",
        MEMBER_UPDATE_FLAGS,
        Verb::MemberUpdate,
    ),
    command(
        &["move-leader"],
        "move-leader <transferee-member-id>",
        "Transfers leadership to another etcd cluster member.",
        NO_FLAGS,
        Verb::MoveLeader,
    ),
    command(&["options"], "options", "Show the global command-line flags", NO_FLAGS, Verb::Options),
    command(
        &["put"],
        "put [options] <key> <value> (<value> can also be given from stdin)",
        "Puts the given key into the store",
        PUT_FLAGS,
        Verb::Put,
    ),
    command(&["role", "add"], "role add <role name>", "Adds a new role", NO_FLAGS, Verb::RoleAdd),
    command(&["role", "delete"], "role delete <role name>", "Deletes a role", NO_FLAGS, Verb::RoleDelete),
    command(
        &["role", "get"],
        "role get <role name>",
        "Gets detailed information of a role",
        NO_FLAGS,
        Verb::RoleGet,
    ),
    command(
        &["role", "grant-permission"],
        "role grant-permission [options] <role name> <permission type> <key> [endkey]",
        "Grants a key to a role",
        GRANT_FLAGS,
        Verb::RoleGrantPermission,
    ),
    command(&["role", "list"], "role list", "Lists all roles", NO_FLAGS, Verb::RoleList),
    command(
        &["role", "revoke-permission"],
        "role revoke-permission <role name> <key> [endkey]",
        "Revokes a key from a role",
        REVOKE_FLAGS,
        Verb::RoleRevokePermission,
    ),
    command(
        &["snapshot", "save"],
        "snapshot save <filename>",
        "Stores an etcd node backend snapshot to a given file",
        SAVE_FLAGS,
        Verb::SnapshotSave,
    ),
    command(
        &["txn"],
        "txn [options]",
        "Txn processes all the requests in one transaction",
        TXN_FLAGS,
        Verb::Txn,
    ),
    command(
        &["user", "add"],
        "user add <user name or user:password> [options]",
        "Adds a new user",
        USER_ADD_FLAGS,
        Verb::UserAdd,
    ),
    command(&["user", "delete"], "user delete <user name>", "Deletes a user", NO_FLAGS, Verb::UserDelete),
    command(
        &["user", "get"],
        "user get <user name> [options]",
        "Gets detailed information of a user",
        USER_GET_FLAGS,
        Verb::UserGet,
    ),
    command(
        &["user", "grant-role"],
        "user grant-role <user name> <role name>",
        "Grants a role to a user",
        NO_FLAGS,
        Verb::UserGrantRole,
    ),
    command(&["user", "list"], "user list", "Lists all users", NO_FLAGS, Verb::UserList),
    command(
        &["user", "passwd"],
        "user passwd <user name> [options]",
        "Changes password of user",
        USER_PASSWD_FLAGS,
        Verb::UserPasswd,
    ),
    command(
        &["user", "revoke-role"],
        "user revoke-role <user name> <role name>",
        "Revokes a role from a user",
        NO_FLAGS,
        Verb::UserRevokeRole,
    ),
    command(&["version"], "version", "Prints the version of etcdctl", NO_FLAGS, Verb::Version),
    command(
        &["watch"],
        "watch [options] [key or prefix] [range_end] [--] [exec-command arg1 arg2 ...]",
        "Watches events stream on keys or prefixes",
        WATCH_FLAGS,
        Verb::Watch,
    ),
];
