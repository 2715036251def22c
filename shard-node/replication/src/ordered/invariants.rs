//! Invariants that one replica can check alone. Checked after every step in simulation and in debug builds.

use super::core::OrderedReplica;
use fulcrum_types::{Epoch, Index, Mode};

pub(super) fn check(core: &OrderedReplica) -> Result<(), String> {
    core.log.check()?;
    indexes_are_in_order(core)?;
    epochs_are_in_order(core)?;
    commits_are_durable(core)
}

/// Checks that compacted <= applied <= commit <= last, persisted <= last, and matched <= last.
fn indexes_are_in_order(core: &OrderedReplica) -> Result<(), String> {
    let (compacted, last) = (core.log.compacted().index, core.log.last().index);
    if !(compacted <= core.applied && core.applied <= core.commit && core.commit <= last) {
        return Err(format!(
            "indexes are out of order: compacted {compacted}, applied {}, commit {}, last {last}",
            core.applied, core.commit
        ));
    }
    if core.disk.persisted() > last || core.backup.matched > last {
        return Err(format!(
            "persisted index {} and matched index {} must be within the log, which ends at {last}",
            core.disk.persisted(),
            core.backup.matched
        ));
    }
    Ok(())
}

/// Checks that the configuration's epoch, the last log entry's epoch and `led` do not exceed the accepted epoch. If
/// this replica is primary, also checks that the configuration names it and that `led` is the current epoch.
fn epochs_are_in_order(core: &OrderedReplica) -> Result<(), String> {
    let (hard, last) = (&core.hard, core.log.last());
    if hard.configuration.epoch > hard.epoch || last.epoch > hard.epoch || hard.led > hard.epoch {
        return Err(format!(
            "epoch {} is older than the configuration's epoch ({}), the last log entry ({last}) or the last epoch \
             led by this replica ({})",
            hard.epoch, hard.configuration.epoch, hard.led
        ));
    }
    if core.primary.is_none() {
        return Ok(());
    }
    let c = &hard.configuration;
    if hard.led != hard.epoch || c.epoch != hard.epoch || c.primary != Some(core.me.node) || !core.is_member() {
        return Err(format!("leads epoch {} but is not the primary in {c:?}", hard.epoch));
    }
    if last.epoch != hard.epoch {
        return Err(format!("leads epoch {} but its log ends with {last}", hard.epoch));
    }
    Ok(())
}

/// Checks that all members durably hold the entries that the primary committed in its epoch. Also checks that no peer
/// is ahead of the primary's log.
fn commits_are_durable(core: &OrderedReplica) -> Result<(), String> {
    let Some(primary) = &core.primary else { return Ok(()) };
    let last = core.log.last().index;
    if let Some(peer) = primary.peers.values().find(|p| p.persisted > last || p.next > last.next()) {
        return Err(format!(
            "the recorded progress of {} is {}, beyond the end of the log ({last})",
            peer.node, peer.persisted
        ));
    }
    if primary.ready && core.commit < primary.noop {
        return Err(format!(
            "the primary is ready before its no-op at index {} is committed (commit index {})",
            primary.noop, core.commit
        ));
    }
    if primary.acknowledged > core.commit.max(primary.noop) {
        return Err(format!(
            "the primary acknowledged index {}, beyond the commit index {}",
            primary.acknowledged, core.commit
        ));
    }
    let in_this_epoch = core.log.epoch_at(core.commit).unwrap_or(Epoch::ZERO) == core.hard.epoch;
    // Check only `sync` groups. In `raft` and `paxos`, a committed entry may be missing on a voter that has since lost
    // its disk or been replaced.
    if core.mode() != Mode::Sync || !in_this_epoch {
        return Ok(());
    }
    for member in core.hard.configuration.in_sync.iter().filter(|m| **m != core.me) {
        let Some(peer) = primary.peers.get(&member.node).filter(|p| p.is(*member)) else {
            continue;
        };
        if peer.persisted < core.commit {
            return Err(format!(
                "the commit index is {}, but {} has persisted entries only up to index {}",
                core.commit, peer.node, peer.persisted
            ));
        }
    }
    if core.disk.persisted() < core.commit && core.commit > Index::ZERO {
        return Err(format!(
            "the commit index is {}, but this replica has persisted entries only up to index {}",
            core.commit,
            core.disk.persisted()
        ));
    }
    Ok(())
}
