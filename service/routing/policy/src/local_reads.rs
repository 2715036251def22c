//! Decides whether a near backup of a `sync` group gets a linearizable read of keys, under a read lease.
//!
//! Such a **local read** has the kind [`RequestKind::LocalRead`](crate::RequestKind::LocalRead), and asks only that
//! backup. After any failure, the caller sends an ordinary get to the primary. The backup alone decides whether it can
//! serve the get, so a wrong choice of the backup costs only time.

use crate::distance::nearest;
use crate::view::ClusterView;
use fulcrum_types::{GroupId, Index, Level, NodeId, RequestError, SessionToken};
use std::time::Duration;

/// A local read must save at least this time. Read leases delay the removal of a backup, and prevent quiescence.
const SAVING_MIN: Duration = Duration::from_millis(5);

/// Returns whether a get with this session token may be a local read.
///
/// A session must get its first position in a group from the primary. The position of a local read can precede
/// acknowledged writes of other keys, which the session's later reads would miss.
#[must_use]
pub fn session_allows(session: Option<&SessionToken>, group: GroupId) -> bool {
    session.is_none_or(|token| token.groups.get(&group).is_some_and(|seen| seen.index > Index::ZERO))
}

/// Like [`session_allows`], for a request of a transaction. It has an empty token if its client sends none.
#[must_use]
pub fn transaction_allows(session: &SessionToken, group: GroupId) -> bool {
    *session == SessionToken::default() || session_allows(Some(session), group)
}

/// Returns whether these round-trip times justify a local read. The get of a dirty key takes both, so the backup must
/// also be at most half as far as the primary.
#[must_use]
pub fn is_much_nearer(backup: Duration, primary: Duration) -> bool {
    backup + SAVING_MIN.max(backup) <= primary
}

/// Returns the backup for a local read, if one that `is_healthy` accepts is much nearer than the primary. `rotation`
/// selects among equally near backups.
pub fn near_backup(
    view: &impl ClusterView,
    group: GroupId,
    rotation: u64,
    is_healthy: impl Fn(NodeId) -> bool,
) -> Option<NodeId> {
    let primary = view.primary(group)?.node;
    let recent = view.round_trip(primary)?;
    if recent < SAVING_MIN {
        return None;
    }

    // A busy primary answers probes late. Unless the zones confirm the distance, only its best time counts.
    let to_primary = if view.is_outside_zone(primary) { recent } else { view.best_round_trip(primary)? };
    let primary_zone = view.map().zone(primary);
    nearest(view, view.map().replicas(group), rotation, |&node| {
        node != primary
            && view.round_trip(node).is_some_and(|to_backup| is_much_nearer(to_backup, to_primary))
            && (primary_zone.is_none() || view.map().zone(node) != primary_zone)
            && is_healthy(node)
    })
}

/// Returns whether a backup has rejected a local read although it has a read lease. A key is dirty, or the backup
/// lacks the entry at the session's position.
#[must_use]
pub fn is_dirty(error: &RequestError) -> bool {
    matches!(error, RequestError::CannotServe { level: Level::Linearizable, .. })
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_types::LogPosition;

    #[test]
    fn a_token_needs_a_known_position_of_the_group() {
        let mut token = SessionToken::default();
        token.observe(GroupId(1), LogPosition::new(1, 9));
        token.observe(GroupId(2), LogPosition::default());
        assert_eq!([1, 2, 3].map(|group| session_allows(Some(&token), GroupId(group))), [true, false, false]);
        assert!(session_allows(None, GroupId(3)));
    }
}
