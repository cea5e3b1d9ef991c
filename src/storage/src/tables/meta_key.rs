//! The rows of the meta table, and whether a witness and a restore keep each.

/// What a row describes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subject {
    /// A witness has the row, so the commands that write it must be applied there.
    Cluster,
    /// Client data, which a witness lacks.
    Clients,
}

/// What happens to a row when a backup becomes the state of a new cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AtRestore {
    /// It stays, unless the restore writes its own. If it needs a command format, the new cluster
    /// must activate that again, as `member/admin/capacity.rs` does.
    Keep,
    /// It belongs to the old cluster.
    Drop,
}

/// Defines [`MetaKey`] from a table, so that no row can be added without both decisions.
macro_rules! meta_keys {
    ($($(#[$doc:meta])* $name:ident = $key:literal, $subject:ident, $at_restore:ident;)*) => {
        /// The rows of [`Table::Meta`](super::Table::Meta).
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[repr(u8)]
        pub enum MetaKey {
            $($(#[$doc])* $name = $key,)*
        }

        impl MetaKey {
            /// Every row, with what a witness and a restore do with it.
            pub const ALL: &[(MetaKey, Subject, AtRestore)] =
                &[$((MetaKey::$name, Subject::$subject, AtRestore::$at_restore),)*];
        }
    };
}

meta_keys! {
    /// `FORMAT`, a u64.
    Format = 0, Cluster, Keep;
    /// The last applied entry: a `LogId` as 3 u64s.
    Applied = 1, Cluster, Keep;
    /// The latest Raft membership: its entry's `LogId` as 3 u64s, then the Raft layer's encoding.
    Membership = 2, Cluster, Keep;
    /// `HeadRow`.
    Head = 3, Clients, Keep;
    /// `CompactionRow`. Local progress, which may differ between members.
    Compaction = 4, Clients, Keep;
    /// A u64, set at bootstrap.
    ClusterId = 5, Cluster, Keep;
    /// Authentication enabled (0 or 1), then the auth revision (u64).
    Auth = 6, Clients, Keep;
    /// The cluster version as a string such as `3.7.0`; absent until decided.
    ClusterVersion = 7, Cluster, Drop;
    /// The downgrade target version as a string; absent unless a downgrade is in progress.
    Downgrade = 8, Cluster, Drop;
    /// The region policy, an `orrery.Account`; absent until configured.
    RegionPolicy = 9, Cluster, Drop;
    /// The election timing, an `orrery.Timing`; absent until decided.
    Timing = 12, Cluster, Drop;
    /// The newest command format allowed in the log, a u16; absent for the first format.
    CommandFormat = 13, Cluster, Drop;
    /// The cluster ids before each forced recovery, as u64s, oldest first; absent if there were
    /// none.
    FormerClusters = 16, Cluster, Drop;
    /// An `orrery.Standby`; absent if this cluster was never a standby.
    Standby = 17, Clients, Drop;
    /// An `orrery.BudgetsSet`; absent if rate limits were never configured.
    Budgets = 18, Clients, Keep;
    /// The minimum term in response headers, a u64; absent unless the state was restored or
    /// adopted.
    MinTerm = 19, Cluster, Keep;
    /// An `orrery.HistoryIdentity`; absent on a member that ran an earlier release when the history
    /// began.
    History = 20, Clients, Keep;
    /// An `orrery.LimitUsage`. Earlier releases do not update it, so it is valid only for the
    /// revision and configuration version that it records.
    LimitUsage = 21, Clients, Keep;
    /// An `orrery.WantedSet`; absent unless a list of wanted members is set.
    WantedMembers = 22, Cluster, Drop;
    /// An `orrery.AuditSet`; absent if auditing was never enabled.
    AuditConfig = 23, Clients, Keep;
    /// An `orrery.AuditPosition`; absent if auditing was never enabled.
    AuditPosition = 24, Clients, Keep;
    /// An `orrery.Capacity`; absent if it was never set.
    Capacity = 25, Clients, Keep;
    /// An `orrery.ReadModeSet`; absent if it was never set.
    ReadMode = 26, Cluster, Drop;
}

impl MetaKey {
    /// Returns the row's key within the table.
    pub fn key(self) -> [u8; 1] {
        [self as u8]
    }
}
