//! Every change of a group's configuration follows the protocol (PacificA).
//!
//! The check runs for each successful compare-and-swap at the metadata store. Epochs never decrease. Within an epoch,
//! only the primary changes the in-sync set. A new primary comes from the in-sync set, and a promotion adds no members.
//!
//! Groups in `raft` and `paxos` change their own configurations, and the metadata store holds only a copy. A stored
//! copy is never replaced by an older one.

use crate::environment::metadata::Change;
use fulcrum_types::{GroupConfiguration, ModeChange, NodeId};

/// Checks one change. Placement has `removed` these nodes from the replicas of the group.
///
/// # Errors
/// The rule that the change breaks.
pub fn check(change: &Change, removed: &[NodeId]) -> Result<(), String> {
    let Change { by, before, after, .. } = change;
    check_well_formed(after)?;
    check_members_are_replicas(change, removed)?;
    if after.replicas != before.replicas {
        return Err(format!("{by} changed the replicas"));
    }
    if after.version < before.version {
        return Err(format!("{by} replaced {} by {}", before.version, after.version));
    }

    if after.is_voting() {
        return check_voting(change);
    }
    if after.epoch < before.epoch {
        return Err(format!("{by} decreased the epoch from {} to {}", before.epoch, after.epoch));
    }
    if after.epoch == before.epoch {
        return check_within_epoch(change);
    }
    check_promotion(change)
}

/// Checks that a group that has changed to `sync` votes again only after a newer change of its mode.
fn check_voting(change: &Change) -> Result<(), String> {
    let Change { by, before, after, .. } = change;
    let has_newer_mode = ModeChange::number_of(after.mode_change) > ModeChange::number_of(before.mode_change);
    if before.has_left_votes() && !has_newer_mode {
        return Err(format!("{by} recorded an election by votes after the change to sync"));
    }
    Ok(())
}

/// Checks a change that begins a new epoch.
fn check_promotion(change: &Change) -> Result<(), String> {
    let Change { by, before, after, .. } = change;
    let is_first_start = before.in_sync.is_empty();
    if is_first_start {
        return Ok(());
    }

    let new = after.primary;
    if !new.is_some_and(|node| before.is_in_sync(node)) {
        return Err(format!("{by} promoted {new:?}, which is not in the in-sync set {:?}", before.in_sync));
    }
    if let Some(member) = after.in_sync.iter().find(|member| !before.has_member(**member)) {
        return Err(format!("{by} added {member:?} to the in-sync set during a promotion"));
    }
    Ok(())
}

fn check_within_epoch(change: &Change) -> Result<(), String> {
    let Change { by, before, after, .. } = change;
    if after.primary != before.primary {
        return Err(format!("{by} changed the primary within {}", before.epoch));
    }
    if before.primary != Some(*by) {
        return Err(format!("{by}, which is not the primary of {}, changed its in-sync set", before.epoch));
    }
    Ok(())
}

/// A removed replica stays a member until a primary removes it. Only voters can join without the store's consent.
fn check_members_are_replicas(Change { before, after, .. }: &Change, removed: &[NodeId]) -> Result<(), String> {
    for member in after.in_sync.iter().filter(|member| !after.replicas.contains(&member.node)) {
        let is_leaving = removed.contains(&member.node) && (before.has_member(*member) || after.is_voting());
        if !is_leaving {
            return Err(format!("{member:?} is in the in-sync set, but is not a replica"));
        }
    }
    Ok(())
}

fn check_well_formed(configuration: &GroupConfiguration) -> Result<(), String> {
    let GroupConfiguration { primary, in_sync, .. } = configuration;
    if !in_sync.windows(2).all(|pair| pair[0].node < pair[1].node) {
        return Err(format!("the in-sync set is not sorted by node or has duplicates: {in_sync:?}"));
    }
    match primary {
        Some(primary) if configuration.is_in_sync(*primary) => Ok(()),
        primary => Err(format!("the primary {primary:?} is not in the in-sync set {in_sync:?}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_types::{ConfigVersion, Epoch, GroupId, Member};

    fn configuration(epoch: u64, primary: u64, in_sync: &[u64]) -> GroupConfiguration {
        GroupConfiguration {
            version: ConfigVersion(1),
            epoch: Epoch(epoch),
            primary: Some(NodeId(primary)),
            in_sync: in_sync.iter().map(|n| Member::new(*n, *n)).collect(),
            replicas: vec![NodeId(1), NodeId(2), NodeId(3)],
            ..GroupConfiguration::default()
        }
    }

    fn check_change(by: u64, before: GroupConfiguration, after: GroupConfiguration) -> Result<(), String> {
        check(&Change { at: 0, by: NodeId(by), group: GroupId(1), before, after }, &[])
    }

    #[test]
    fn only_members_of_the_in_sync_set_can_be_promoted() {
        let before = configuration(1, 1, &[1, 2]);
        assert_eq!(check_change(2, before.clone(), configuration(2, 2, &[2])), Ok(()));
        assert!(
            check_change(3, before.clone(), configuration(2, 3, &[3])).is_err(),
            "promoted a node outside the in-sync set"
        );
        assert!(
            check_change(2, before.clone(), configuration(2, 2, &[2, 3])).is_err(),
            "added a member during a promotion"
        );
        assert!(
            check_change(2, before.clone(), configuration(1, 2, &[2])).is_err(),
            "promoted a node without a new epoch"
        );
        assert!(check_change(2, before, configuration(0, 2, &[2])).is_err(), "decreased the epoch");
    }

    #[test]
    fn only_the_primary_changes_the_in_sync_set() {
        let before = configuration(1, 1, &[1, 2]);
        assert_eq!(check_change(1, before.clone(), configuration(1, 1, &[1, 2, 3])), Ok(()));
        assert!(check_change(2, before.clone(), configuration(1, 1, &[1])).is_err());
        assert!(
            check_change(1, before, configuration(1, 1, &[2])).is_err(),
            "removed the primary from its in-sync set"
        );
    }
}
