//! What a restore writes into the cluster.

use super::left_out::LeftOut;
use crate::backup::Manifest;
use crate::backup::storage::Directory;

/// The files that a restore reads.
pub(super) struct RestoreInput {
    pub(super) directory: Directory,
    pub(super) manifest: Manifest,
    pub(super) moment: String,
    /// The `--at` that selects the same data again, if the command's own could select other data.
    pub(super) fixed_at: Option<String>,
    /// The manifest omits these keyspaces.
    pub(super) left_out: LeftOut,
    /// Whether every byte has been checked.
    pub(super) is_checked: bool,
    /// Whether the names and sizes of the files are right.
    pub(super) is_complete: bool,
}
