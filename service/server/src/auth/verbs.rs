//! Operator actions. Each is recorded in the audit log. Those of a backup need the right `read`, all others `admin`.

use fulcrum_types::Right;

/// The right that an operator action needs, and where the caller must have it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Requirement {
    /// In the keyspace that the action affects.
    InKeyspace(Right),
    /// In `*`.
    InAll(Right),
    /// `read` in at least one keyspace.
    AnyReader,
}

/// An operator action.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, strum::VariantArray)]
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
    /// Reserves the stop of nodes.
    ReserveStop,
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
    pub const ALL: &[Self] = <Self as strum::VariantArray>::VARIANTS;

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
            Verb::ReserveStop => "node.reserve",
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

    pub(super) const fn manages_tokens(self) -> bool {
        matches!(
            self,
            Verb::RestoreTokens | Verb::CreateToken | Verb::ListTokens | Verb::SetTokenRights | Verb::RevokeToken
        )
    }

    /// Returns what a caller needs for this action.
    pub(super) const fn requirement(self) -> Requirement {
        match self {
            Verb::CreateKeyspace
            | Verb::AlterKeyspace
            | Verb::ScaleKeyspace
            | Verb::DropKeyspace
            | Verb::Promote
            | Verb::ForceStart
            | Verb::CloseLosses => Requirement::InKeyspace(Right::Admin),
            // Transactions and nodes can involve several keyspaces. A new token can carry any right.
            Verb::DrainNode
            | Verb::RemoveNode
            | Verb::ReserveStop
            | Verb::SetPlacement
            | Verb::RepairMetadata
            | Verb::FinalizeUpgrade
            | Verb::ResolveTransaction
            | Verb::RestoreTokens
            | Verb::CreateToken
            | Verb::ListTokens
            | Verb::SetTokenRights
            | Verb::RevokeToken => Requirement::InAll(Right::Admin),

            Verb::BeginBackup | Verb::ReadBackup => Requirement::InKeyspace(Right::Read),
            Verb::RecordBackup => Requirement::InAll(Right::Read),
            // A cut includes groups of other keyspaces. Only the client that began the cut knows its random id.
            Verb::KeepBackup | Verb::EndBackup => Requirement::AnyReader,
            // The router omits the tokens and settings unless the caller can read all keyspaces.
            Verb::ReadBackupMetadata => Requirement::AnyReader,
        }
    }
}
