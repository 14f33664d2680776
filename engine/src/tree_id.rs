//! The fixed set of trees in a store. Their numbers are part of the file format.

/// The number of trees in a root.
pub(crate) const TREES: usize = 12;

/// The trees of a store. `Key` and those from `Meta` to `Cluster` are etcd's buckets, byte for byte.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum TreeId {
    /// Revisions: etcd's bucket `key`.
    Key = 0,
    /// The revisions of each user key, in lists. `docs/format.md` specifies its entries.
    Index = 1,
    /// Lease attachments. A key is a lease id (8 bytes, big endian) followed by a user key.
    LeaseKey = 2,
    /// etcd's bucket `meta`.
    Meta = 3,
    /// etcd's bucket `lease`.
    Lease = 4,
    /// etcd's bucket `alarm`.
    Alarm = 5,
    /// etcd's bucket `auth`.
    Auth = 6,
    /// etcd's bucket `authUsers`.
    AuthUsers = 7,
    /// etcd's bucket `authRoles`.
    AuthRoles = 8,
    /// etcd's bucket `members`.
    Members = 9,
    /// etcd's bucket `members_removed`.
    MembersRemoved = 10,
    /// etcd's bucket `cluster`.
    Cluster = 11,
    /// The entries that the index on disk lacks. It exists only in the file, never in a root.
    IndexDelta = 12,
    /// Not a tree: stands for the compression dictionaries in reports of damage.
    Dictionaries = 13,
}

impl TreeId {
    /// Whether it is one of etcd's buckets.
    pub(crate) fn is_etcd_bucket(self) -> bool {
        !matches!(self, TreeId::Index | TreeId::LeaseKey | TreeId::IndexDelta | TreeId::Dictionaries)
    }

    /// Every tree that a root has, in the order of their numbers.
    pub const ALL: [TreeId; TREES] = [
        TreeId::Key,
        TreeId::Index,
        TreeId::LeaseKey,
        TreeId::Meta,
        TreeId::Lease,
        TreeId::Alarm,
        TreeId::Auth,
        TreeId::AuthUsers,
        TreeId::AuthRoles,
        TreeId::Members,
        TreeId::MembersRemoved,
        TreeId::Cluster,
    ];

    /// The name for messages. For one of etcd's buckets, it is the bucket's name.
    pub fn name(self) -> &'static str {
        match self {
            TreeId::Key => "key",
            TreeId::Index => "index",
            TreeId::LeaseKey => "lease keys",
            TreeId::Meta => "meta",
            TreeId::Lease => "lease",
            TreeId::Alarm => "alarm",
            TreeId::Auth => "auth",
            TreeId::AuthUsers => "authUsers",
            TreeId::AuthRoles => "authRoles",
            TreeId::Members => "members",
            TreeId::MembersRemoved => "members_removed",
            TreeId::Cluster => "cluster",
            TreeId::IndexDelta => "index delta",
            TreeId::Dictionaries => "dictionaries",
        }
    }
}
