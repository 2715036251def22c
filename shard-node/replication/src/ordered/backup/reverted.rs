//! Detects that a disk has reverted to an older copy of itself. Causes are restored volume snapshots, reverted virtual
//! machines and lost synced writes.
//!
//! Such a replica holds fewer entries than it once acknowledged, but cannot tell this from its disk. Three other
//! sources reveal the loss:
//!
//! - A primary remembers the highest index that each backup has acknowledged in its epoch, and sends that index in
//!   every heartbeat.
//! - In `sync`, every member of the in-sync set holds all committed entries. In `async`, the primary of an epoch holds
//!   all entries that it has committed. If such a replica lacks a committed entry, its disk has reverted.
//! - The runner compares the disk version on the disk with the one in the metadata store
//!   ([`crate::RestoredState::reverted`]).
//!
//! The replica then takes a new data id. No configuration lists that id, so the replica returns as a learner. Before a
//! restarted replica campaigns, it asks the other members for the extent of their logs. It never campaigns while one of
//! them answers with a longer log and a working disk.
//!
//! If the disks of all members of the in-sync set have reverted, the replica with the most advanced log becomes
//! primary, even if it was not a member. It follows the forced start procedure and opens a loss certificate. If any
//! replica has not answered, the group waits for an operator, because that replica may have a longer log.
//!
//! A reversion goes undetected if the copy was made after the last increment of the disk version and no other holder of
//! the missing entries answers. `local::restart` covers that case.

use crate::contract::body::{HeartbeatClocks, LogExtent};
use crate::contract::{Effect, Header};
use crate::ordered::local::LocalState;
use fulcrum_types::{Index, LogPosition, Member, Mode, NodeId};

/// Whether the primary's message proves that this replica's log has lost entries that the replica acknowledged.
pub(super) fn lacks_acknowledged(
    local: &LocalState,
    header: Header,
    previous: LogPosition,
    commit: Index,
    heartbeat: HeartbeatClocks,
) -> bool {
    let last = local.log().last().index;

    // The primary remembers what this replica has acknowledged under its data id.
    if heartbeat.acknowledged_data == local.me().data {
        let is_contradicted = previous.index <= heartbeat.acknowledged && !local.log().holds(previous);
        if heartbeat.acknowledged > last || is_contradicted {
            return true;
        }
    }

    // In `sync`, each member has acknowledged every committed entry.
    local.mode() == Mode::Sync && commit > last && is_member_by(local, header)
}

/// Compares this replica's log with that of another replica. Gives up the data id if a committed entry is missing
/// here.
///
/// The sender's committed position counts only if the configuration lists the sender as a member. After a forced
/// start, other replicas can still hold committed entries of the lost history.
pub(crate) fn compare_extent(
    local: &mut LocalState,
    from: NodeId,
    header: Header,
    theirs: LogExtent,
    effects: &mut Vec<Effect>,
) {
    let is_from_member = local.configuration().has_member(Member { node: from, data: header.data });
    let was_primary = local.configuration().primary == Some(local.me().node);
    let ends_before_commit = theirs.leader_commit > local.log().last().index;

    let lacks_committed = match local.mode() {
        Mode::Async => was_primary && ends_before_commit,
        Mode::Sync => ends_before_commit || (is_from_member && !local.log().holds(theirs.committed)),
        // A voter can lack committed entries even with an intact disk, so the comparison proves nothing.
        // `must_withhold_vote` protects elections instead.
        Mode::Raft | Mode::Paxos | Mode::Leaderless => false,
    };
    if lacks_committed && is_member_by(local, header) {
        local.give_up_data_id(effects);
    }
}

/// Whether the sender has the same configuration as this replica, and that configuration lists this replica as a
/// member.
fn is_member_by(local: &LocalState, header: Header) -> bool {
    header.version == local.configuration().version && local.has_current_configuration() && local.is_member()
}
