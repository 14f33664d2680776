//! The global flags of `etcdctl`: connection, authentication and output format. The descriptions are etcd's.

use trilith_gocompat::pflag::Kind::{Bool, Duration, Int, List, Str};
use trilith_gocompat::pflag::{Flag, flag, short};

/// The flags of all commands. Each can also be set with an `ETCDCTL_` variable.
pub(crate) static GLOBAL_FLAGS: &[Flag] = &[
    flag(
        "auth-jwt-token",
        Str,
        "",
        "JWT token used for authentication (if this option is used, --user and \
             --password should not be set)",
    ),
    flag("cacert", Str, "", "verify certificates of TLS-enabled secure servers using this CA bundle"),
    flag("cert", Str, "", "identify secure client using this TLS certificate file"),
    flag("command-timeout", Duration, "5s", "timeout for short running command (excluding dial timeout)"),
    flag("debug", Bool, "false", "enable client-side debug logging"),
    flag("dial-timeout", Duration, "2s", "dial timeout for client connections"),
    short(
        'd',
        flag("discovery-srv", Str, "", "domain name to query for SRV records describing cluster endpoints"),
    ),
    flag("discovery-srv-name", Str, "", "service name to query when using DNS discovery"),
    flag("endpoints", List, "127.0.0.1:2379", "gRPC endpoints"),
    flag("hex", Bool, "false", "print byte strings as hex encoded strings"),
    flag("insecure-discovery", Bool, "true", "accept insecure SRV records describing cluster endpoints"),
    flag(
        "insecure-skip-tls-verify",
        Bool,
        "false",
        "skip server certificate verification (CAUTION: this option should be \
             enabled only for testing purposes)",
    ),
    flag("insecure-transport", Bool, "true", "disable transport security for client connections"),
    flag("keepalive-time", Duration, "2s", "keepalive time for client connections"),
    flag("keepalive-timeout", Duration, "6s", "keepalive timeout for client connections"),
    flag("key", Str, "", "identify secure client using this TLS key file"),
    flag(
        "max-recv-bytes",
        Int,
        "0",
        "client-side response receive limit in bytes (if 0, it defaults to \
             \"math.MaxInt32\")",
    ),
    flag(
        "max-request-bytes",
        Int,
        "0",
        "client-side request send limit in bytes (if 0, it defaults to 2.0 MiB \
             (2 * 1024 * 1024).)",
    ),
    flag(
        "password",
        Str,
        "",
        "password for authentication (if this option is used, --user option \
             shouldn't include password)",
    ),
    flag(
        "user",
        Str,
        "",
        "username[:password] for authentication (prompt if password is not \
             supplied)",
    ),
    short(
        'w',
        flag("write-out", Str, "simple", "set the output format (fields, json, protobuf, simple, table)"),
    ),
];
