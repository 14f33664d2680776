//! The tables of `etcdctl`'s commands and their flags. The descriptions are etcd's.

use futures_util::future::LocalBoxFuture;
use trilith_gocompat::pflag::Kind::{Bool, Int, List, Str};
use trilith_gocompat::pflag::{Flag, FlagSet, Positional, flag, short};

use self::Action::Offline;
use super::{
    Session, activity, alarm, auth, check, concurrency, console, copy_v2, defrag, doctor, downgrade,
    endpoint, inspect, kv, lease, member, mirror, replace, retire, snapshot, txn, undo, watch,
};
use crate::commands;
use crate::exit::Failure;
use crate::utl::encrypted::IDENTITY_FLAG;
use crate::utl::for_etcdctl;

/// The function of a command.
#[derive(Clone, Copy)]
pub(super) enum Action {
    Online(fn(&Session) -> LocalBoxFuture<'_, Result<(), Failure>>),
    /// The command connects to no member, and ignores the environment.
    Offline(fn(&FlagSet, &Positional) -> Result<(), Failure>),
}

/// The action for an async function that takes the session.
macro_rules! online {
    ($function:path) => {
        Action::Online(|session| Box::pin($function(session)))
    };
}

pub(super) type Command = commands::Command<Action>;

/// Only Trilith has these.
static SAVE_FLAGS: &[Flag] = &[
    flag("encrypt-to", List, "", "Encrypt the file to this public age key; may be repeated"),
    flag(
        "format",
        Str,
        "etcd",
        "The file's format: etcd, or trilith, which is compressed and faster but not for etcd",
    ),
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
pub(super) static ENDPOINT_FLAGS: &[Flag] = &[ENDPOINT_CLUSTER];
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

/// The commands that etcd's tool lacks.
pub(super) static OWN_COMMANDS: &[Command] = &[
    Command::new(
        "console [options]",
        "Serves the web console on this machine, with this tool's credentials",
        console::CONSOLE_FLAGS,
        online!(console::console),
    ),
    Command::new(
        "doctor",
        "Says what is wrong with the cluster; exits with 7 for warnings, and 8 if critical",
        &[],
        online!(doctor::doctor),
    ),
    Command::new(
        "copy-v2 [options] <source URL> [hidden path]...",
        "Copies the keys of a running v2 server into the cluster",
        copy_v2::FLAGS,
        online!(copy_v2::copy),
    ),
    Command::new(
        "du [options] [prefix]",
        "Shows what takes the space below a prefix, and the largest keys",
        inspect::DU_FLAGS,
        online!(inspect::du),
    ),
    Command::new(
        "find [options] <text>",
        "Finds the keys that contain a text, or whose values do",
        inspect::FIND_FLAGS,
        online!(inspect::find),
    ),
    Command::new(
        "history [options] <key>",
        "Lists the revisions of a key",
        inspect::HISTORY_FLAGS,
        online!(inspect::history),
    ),
    Command::new(
        "slow [options]",
        "Lists recent slow requests, and where their time went",
        activity::SLOW_FLAGS,
        online!(activity::slow),
    ),
    Command::new(
        "top [options]",
        "Shows the busiest callers, prefixes or keys",
        activity::TOP_FLAGS,
        online!(activity::top),
    ),
    Command::new(
        "undo [options] <key or pattern>...",
        "Copies keys back from an earlier revision, a backup or a snapshot",
        undo::FLAGS,
        online!(undo::undo),
    ),
    Command::new(
        "watchers [options]",
        "Lists who watches which keys, and how far behind",
        activity::WATCHERS_FLAGS,
        online!(activity::watchers),
    ),
    Command::new(
        "member replace <memberName or memberID> [options]",
        "Replaces a member by a new one, in a safe order of steps",
        MEMBER_REPLACE_FLAGS,
        online!(replace::replace),
    ),
    Command::new(
        "member retire <peerURL>...",
        "Removes any members that have these peer URLs, one at a time",
        &[],
        online!(retire::retire),
    ),
    Command::new(
        "auth init",
        "Creates root with the password of --user and enables authentication, unless it is enabled",
        &[],
        online!(auth::init),
    ),
];

/// Commands of etcd 3.5 that later releases lack. Lists of commands omit them, so that those equal etcd 3.7's.
pub(super) static OLD_COMMANDS: &[Command] = &[
    Command::new(
        "snapshot restore <filename> [options]",
        "Restores a snapshot to a data directory, like 'etcdutl snapshot restore'",
        for_etcdctl::RESTORE_FLAGS,
        Offline(for_etcdctl::snapshot_restore),
    ),
    Command::new(
        "snapshot status <filename>",
        "Checks a snapshot and prints its hash, revision, keys and size, like 'etcdutl snapshot status'",
        &[],
        Offline(for_etcdctl::snapshot_status),
    ),
];

/// The flags that a command had in etcd 3.5, and that later releases lack. The help omits them too.
/// The old commands also get the global flag of `etcdutl` that they need.
pub(super) fn old_flags(path: &[&str]) -> &'static [Flag] {
    static DEFRAG: &[Flag] = &[flag("data-dir", Str, "", "defragment the files of a stopped member")];
    match path {
        ["defrag"] => DEFRAG,
        ["snapshot", "restore" | "status"] => &[IDENTITY_FLAG],
        _ => &[],
    }
}

pub(super) fn lookup(path: &[&str]) -> Option<&'static Command> {
    COMMANDS.iter().chain(OLD_COMMANDS).chain(OWN_COMMANDS).find(|command| command.path() == path)
}

/// The commands of etcd 3.7, in the order of the help texts. The commands of a group are adjacent.
pub(super) static COMMANDS: &[Command] = &[
    Command::new("alarm disarm", "Disarms all alarms", &[], online!(alarm::disarm)),
    Command::new("alarm list", "Lists all alarms", &[], online!(alarm::list)),
    Command::new("auth disable", "Disables authentication", &[], online!(auth::disable)),
    Command::new("auth enable", "Enables authentication", &[], online!(auth::enable)),
    Command::new("auth status", "Returns authentication status", &[], online!(auth::status)),
    Command::new(
        "check datascale [options]",
        "Measures the memory that the first endpoint needs for a workload",
        check::DATASCALE_FLAGS,
        online!(check::datascale),
    ),
    Command::new(
        "check perf [options]",
        "Checks the write performance of the cluster",
        check::PERF_FLAGS,
        online!(check::perf),
    ),
    Command::new(
        "compaction [options] <revision>",
        "Compacts the event history in etcd",
        COMPACTION_FLAGS,
        online!(kv::compaction),
    ),
    Command::new(
        "completion [bash|zsh|fish|powershell]",
        "Generate completion script",
        &[],
        Offline(super::completion),
    ),
    Command::new(
        "defrag",
        "Defragments the storage of the etcd members with given endpoints",
        ENDPOINT_FLAGS,
        online!(defrag::defrag),
    ),
    Command::new(
        "del [options] <key> [range_end]",
        "Removes the specified key or range of keys [key, range_end)",
        kv::DEL_FLAGS,
        online!(kv::delete),
    ),
    Command::new(
        "downgrade cancel",
        "Cancel the ongoing downgrade action to cluster",
        &[],
        online!(downgrade::cancel),
    ),
    Command::new(
        "downgrade enable <TARGET_VERSION>",
        "Start a downgrade action to cluster",
        &[],
        online!(downgrade::enable),
    ),
    Command::new(
        "downgrade validate <TARGET_VERSION>",
        "Validate downgrade capability before starting downgrade",
        &[],
        online!(downgrade::validate),
    ),
    Command::new(
        "elect <election-name> [proposal]",
        "Observes and participates in leader election",
        ELECT_FLAGS,
        online!(concurrency::elect),
    ),
    Command::new(
        "endpoint hashkv",
        "Prints the KV history hash for each endpoint in --endpoints",
        HASH_KV_FLAGS,
        online!(endpoint::hash_kv),
    ),
    Command::new(
        "endpoint health",
        "Checks the healthiness of endpoints specified in `--endpoints` flag",
        ENDPOINT_FLAGS,
        online!(endpoint::health),
    ),
    Command::new(
        "endpoint status",
        "Prints out the status of endpoints specified in `--endpoints` flag",
        ENDPOINT_FLAGS,
        online!(endpoint::status),
    ),
    Command::new(
        "get [options] <key> [range_end]",
        "Gets the key or a range of keys",
        kv::GET_FLAGS,
        online!(kv::get),
    ),
    Command::new("help [command]", "Help about any command", &[], Offline(super::help_topic)),
    Command::new("lease grant <ttl>", "Creates leases", &[], online!(lease::grant)),
    Command::new(
        "lease keep-alive [options] <leaseID>",
        "Keeps leases alive (renew)",
        KEEP_ALIVE_FLAGS,
        online!(lease::keep_alive),
    ),
    Command::new("lease list", "List all active leases", &[], online!(lease::list)),
    Command::new("lease revoke <leaseID>", "Revokes leases", &[], online!(lease::revoke)),
    Command::new(
        "lease timetolive <leaseID> [options]",
        "Get lease information",
        TIME_TO_LIVE_FLAGS,
        online!(lease::time_to_live),
    ),
    Command::new(
        "lock <lockname> [exec-command arg1 arg2 ...]",
        "Acquires a named lock",
        LOCK_FLAGS,
        online!(concurrency::lock),
    ),
    Command::new(
        "make-mirror [options] <destination>",
        "Makes a mirror at the destination etcd cluster",
        mirror::FLAGS,
        online!(mirror::make_mirror),
    ),
    Command::new(
        "member add <memberName> [options]",
        "Adds a member into the cluster",
        MEMBER_ADD_FLAGS,
        online!(member::add),
    ),
    Command::new("member list", "Lists all members in the cluster", MEMBER_LIST_FLAGS, online!(member::list)),
    Command::new(
        "member promote <memberID>",
        "Promotes a non-voting member in the cluster",
        &[],
        online!(member::promote),
    ),
    Command::new(
        "member remove <memberID>",
        "Removes a member from the cluster",
        &[],
        online!(member::remove),
    ),
    Command::new(
        "member update <memberID> [options]",
        "Updates a member in the cluster",
        MEMBER_UPDATE_FLAGS,
        online!(member::update),
    ),
    Command::new(
        "move-leader <transferee-member-id>",
        "Transfers leadership to another etcd cluster member.",
        &[],
        online!(member::move_leader),
    ),
    Command::new("options", "Show the global command-line flags", &[], Offline(super::options)),
    Command::new(
        "put [options] <key> <value> (<value> can also be given from stdin)",
        "Puts the given key into the store",
        kv::PUT_FLAGS,
        online!(kv::put),
    ),
    Command::new("role add <role name>", "Adds a new role", &[], online!(auth::role_add)),
    Command::new("role delete <role name>", "Deletes a role", &[], online!(auth::role_delete)),
    Command::new("role get <role name>", "Gets detailed information of a role", &[], online!(auth::role_get)),
    Command::new(
        "role grant-permission [options] <role name> <permission type> <key> [endkey]",
        "Grants a key to a role",
        GRANT_FLAGS,
        online!(auth::role_grant_permission),
    ),
    Command::new("role list", "Lists all roles", &[], online!(auth::role_list)),
    Command::new(
        "role revoke-permission <role name> <key> [endkey]",
        "Revokes a key from a role",
        REVOKE_FLAGS,
        online!(auth::role_revoke_permission),
    ),
    Command::new(
        "snapshot save <filename>",
        "Stores an etcd node backend snapshot to a given file",
        SAVE_FLAGS,
        online!(snapshot::save),
    ),
    Command::new(
        "txn [options]",
        "Txn processes all the requests in one transaction",
        TXN_FLAGS,
        online!(txn::txn),
    ),
    Command::new(
        "user add <user name or user:password> [options]",
        "Adds a new user",
        USER_ADD_FLAGS,
        online!(auth::user_add),
    ),
    Command::new("user delete <user name>", "Deletes a user", &[], online!(auth::user_delete)),
    Command::new(
        "user get <user name> [options]",
        "Gets detailed information of a user",
        USER_GET_FLAGS,
        online!(auth::user_get),
    ),
    Command::new(
        "user grant-role <user name> <role name>",
        "Grants a role to a user",
        &[],
        online!(auth::user_grant_role),
    ),
    Command::new("user list", "Lists all users", &[], online!(auth::user_list)),
    Command::new(
        "user passwd <user name> [options]",
        "Changes password of user",
        USER_PASSWD_FLAGS,
        online!(auth::user_passwd),
    ),
    Command::new(
        "user revoke-role <user name> <role name>",
        "Revokes a role from a user",
        &[],
        online!(auth::user_revoke_role),
    ),
    Command::new("version", "Prints the version of etcdctl", &[], Offline(super::version)),
    Command::new(
        "watch [options] [key or prefix] [range_end] [--] [exec-command arg1 arg2 ...]",
        "Watches events stream on keys or prefixes",
        watch::WATCH_FLAGS,
        online!(watch::watch),
    ),
];
