//! Operator actions. Each needs the right `admin` and is recorded in the audit log.

/// An operator action.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Verb {
    /// Creates a keyspace.
    CreateKeyspace,
    /// Changes the options of a keyspace.
    AlterKeyspace,
    /// Changes the number of groups of a keyspace, or cancels such a change.
    ScaleKeyspace,
    /// Drops a keyspace with its data.
    DropKeyspace,
    /// Makes another replica of a group its primary.
    Promote,
    /// Starts a group from the remaining replicas, although data may be lost.
    ForceStart,
    /// Records that lost writes were replayed or dismissed.
    CloseLosses,
    /// Drains a node, or cancels the drain.
    DrainNode,
    /// Removes a stopped, empty node.
    RemoveNode,
    /// Changes the placement timeouts and limits.
    SetPlacement,
    /// Repairs a metadata store that was restored to an earlier state.
    RepairMetadata,
    /// Activates a newer cluster version.
    FinalizeUpgrade,
    /// Aborts a transaction unless it is already decided.
    ResolveTransaction,
    /// Makes a consistent cut of all groups for a backup.
    BeginBackup,
    /// Reads the data of a group from a backup's consistent cut.
    ReadBackup,
    /// Extends the lifetime of a backup's consistent cut.
    KeepBackup,
    /// Releases a backup's consistent cut.
    EndBackup,
    /// Reads the metadata for a backup, including the hashes of the tokens.
    ReadBackupMetadata,
    /// Records that a backup was verified.
    RecordBackup,
    /// Adds the tokens of a backup.
    RestoreTokens,
    /// Creates a token.
    CreateToken,
    /// Lists the tokens.
    ListTokens,
    /// Changes the rights of a token.
    SetTokenRights,
    /// Revokes a token.
    RevokeToken,
}

impl Verb {
    /// All operator actions.
    pub const ALL: [Self; 24] = [
        Self::CreateKeyspace,
        Self::AlterKeyspace,
        Self::ScaleKeyspace,
        Self::DropKeyspace,
        Self::Promote,
        Self::ForceStart,
        Self::CloseLosses,
        Self::DrainNode,
        Self::RemoveNode,
        Self::SetPlacement,
        Self::RepairMetadata,
        Self::FinalizeUpgrade,
        Self::ResolveTransaction,
        Self::BeginBackup,
        Self::ReadBackup,
        Self::KeepBackup,
        Self::EndBackup,
        Self::ReadBackupMetadata,
        Self::RecordBackup,
        Self::RestoreTokens,
        Self::CreateToken,
        Self::ListTokens,
        Self::SetTokenRights,
        Self::RevokeToken,
    ];

    /// The action's name in the audit log.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Verb::CreateKeyspace => "keyspace.create",
            Verb::AlterKeyspace => "keyspace.alter",
            Verb::ScaleKeyspace => "keyspace.scale",
            Verb::DropKeyspace => "keyspace.drop",
            Verb::Promote => "failover.promote",
            Verb::ForceStart => "failover.force",
            Verb::CloseLosses => "failover.close",
            Verb::DrainNode => "node.drain",
            Verb::RemoveNode => "node.remove",
            Verb::SetPlacement => "placement.set",
            Verb::RepairMetadata => "metadata.repair",
            Verb::FinalizeUpgrade => "upgrade.finalize",
            Verb::ResolveTransaction => "txn.resolve",
            Verb::BeginBackup => "backup.begin",
            Verb::ReadBackup => "backup.read",
            Verb::KeepBackup => "backup.keep",
            Verb::EndBackup => "backup.end",
            Verb::ReadBackupMetadata => "backup.metadata",
            Verb::RecordBackup => "backup.record",
            Verb::RestoreTokens => "token.restore",
            Verb::CreateToken => "token.create",
            Verb::ListTokens => "token.list",
            Verb::SetTokenRights => "token.rights",
            Verb::RevokeToken => "token.revoke",
        }
    }

    /// Whether the `admin` right in the affected keyspace is sufficient for this action. All other actions need `admin`
    /// in all keyspaces. Transactions and nodes can involve several keyspaces, and a backup covers every keyspace that
    /// supports transactions. A new token can carry any right, so its creator must have all rights.
    #[must_use]
    pub const fn is_of_one_keyspace(self) -> bool {
        match self {
            Verb::CreateKeyspace
            | Verb::AlterKeyspace
            | Verb::ScaleKeyspace
            | Verb::DropKeyspace
            | Verb::Promote
            | Verb::ForceStart
            | Verb::CloseLosses => true,
            Verb::DrainNode
            | Verb::RemoveNode
            | Verb::SetPlacement
            | Verb::RepairMetadata
            | Verb::FinalizeUpgrade
            | Verb::ResolveTransaction
            | Verb::BeginBackup
            | Verb::ReadBackup
            | Verb::KeepBackup
            | Verb::EndBackup
            | Verb::ReadBackupMetadata
            | Verb::RecordBackup
            | Verb::RestoreTokens
            | Verb::CreateToken
            | Verb::ListTokens
            | Verb::SetTokenRights
            | Verb::RevokeToken => false,
        }
    }
}
