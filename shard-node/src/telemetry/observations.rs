//! Logs what the replicas report about themselves. The level of a line says whether an operator must act.

use super::spaced;
use fulcrum_api::wire::types::millis;
use fulcrum_node::event::Observation;
use fulcrum_replication::ProbationCause;
use fulcrum_types::GroupId;

const MAY_BE_LOST: &str = "acknowledged writes may be lost; see `fulcrum failover report`";

/// Logs an observation about a group of `keyspace`.
pub(crate) fn log(keyspace: &str, observation: &Observation) {
    match observation {
        Observation::LeaderlessCounts { group, scrub_differences: objects @ 1.., .. } => {
            tracing::error!(%group, keyspace, objects, "a scrub repaired objects that differed; check the disks");
        }
        Observation::RangeCompared { group, peer, position, is_equal: false } => {
            tracing::error!(
                %group,
                keyspace,
                %peer,
                %position,
                "the data of this primary differs from that of the peer; both keep serving; \
                 see docs/runbooks/scrub-differences.md"
            );
        }

        // These are frequent, and only metrics count them.
        Observation::Applied { .. }
        | Observation::SiblingsRead { .. }
        | Observation::LeaderlessCounts { .. }
        | Observation::RangeCompared { .. }
        | Observation::LockWaited { .. }
        | Observation::TransactionCommitted { .. }
        | Observation::TransactionAborted { .. } => {}
        Observation::TransactionResolved { on_its_own: false, .. } => {}

        // Transactions.
        Observation::TransactionResolved { group, took, committed, .. } => {
            let took_ms = millis(*took);
            tracing::info!(%group, keyspace, took_ms, committed, "resolved a transaction without its coordinator");
        }
        Observation::InvalidAbort { group, id } => {
            tracing::error!(%group, keyspace, %id, "received an abort for a committed transaction; this is a bug");
        }

        // Splits.
        Observation::SplitDecided { group, child, took } => {
            tracing::info!(%group, keyspace, %child, took_ms = millis(*took), "split a group");
        }
        Observation::SplitAbandoned { group, reason } => {
            tracing::warn!(%group, keyspace, reason, "requesting the abort of a split; placement then plans another one");
        }

        // Roles and elections.
        Observation::ProbationBegan { node, probation, .. } => {
            let cause = match probation.cause {
                ProbationCause::Silence => "silence",
                ProbationCause::SlowDisk => "slow_disk",
            };
            let length_ms = millis(probation.length());
            tracing::warn!(%node, cause, length_ms, "a node is on probation; check its network and disk");
        }
        Observation::RoleChanged { group, was, role, epoch } => {
            tracing::info!(%group, keyspace, %was, %role, %epoch, "role changed");
        }
        Observation::ElectionStarted { group, epoch } => {
            tracing::info!(%group, keyspace, %epoch, "this replica started an election");
        }
        Observation::TookOver { group, epoch, from, phases } => {
            tracing::info!(
                %group,
                keyspace,
                %epoch,
                from = from.map(tracing::field::display),
                planned = phases.is_planned,
                detect_ms = millis(phases.detect),
                fence_ms = millis(phases.fence),
                catch_up_ms = millis(phases.catch_up),
                "this replica serves as the new primary"
            );
        }
        Observation::FirstAcknowledgement { group, epoch, phases } => {
            let after_ms = millis(phases.first_acknowledgement);
            tracing::info!(%group, keyspace, %epoch, after_ms, "the new primary acknowledged its first write");
        }
        Observation::MajorityChanged { group, missing } if !missing.is_empty() => {
            tracing::warn!(
                %group,
                keyspace,
                missing = spaced(missing),
                "no majority of the voters is reachable; this replica rejects writes and linearizable reads"
            );
        }
        Observation::MajorityChanged { group, .. } => {
            tracing::info!(%group, keyspace, "a majority of the voters is reachable again");
        }
        Observation::WaitsAfterRestart { group, members } => {
            tracing::warn!(
                %group,
                keyspace,
                members = spaced(members),
                "this restarted replica takes no part in elections, because these members may hold writes that it \
                 lacks; start them, or see docs/runbooks/group-without-primary.md"
            );
        }

        // Replicas and members.
        Observation::ReplicaAdded { group } => tracing::info!(%group, keyspace, "added a replica to this node"),
        Observation::ReplicaRemoved { group } => tracing::info!(%group, keyspace, "removed a replica from this node"),
        Observation::Admitted { group, node } => {
            tracing::info!(%group, keyspace, %node, "a replica joined the in-sync set")
        }
        Observation::Evicted { group, node } => {
            tracing::info!(%group, keyspace, %node, "a replica left the in-sync set")
        }
        Observation::SnapshotStarted { group, to, transfer } => {
            tracing::info!(%group, keyspace, %to, transfer = transfer.0, "started to send a snapshot");
        }
        Observation::SnapshotEnded { group, to, transfer } => {
            tracing::info!(%group, keyspace, %to, transfer = transfer.0, "a snapshot transfer ended");
        }
        Observation::SnapshotInstalled { group, position } => {
            tracing::info!(%group, keyspace, %position, "installed a snapshot");
        }

        // Damaged or lost data.
        Observation::Rebuilding { group, reason } => {
            tracing::warn!(%group, keyspace, reason, "rebuilding this replica from its peers");
        }
        Observation::SnapshotLacksSpace { group, bytes, spare_bytes } => {
            tracing::error!(
                %group,
                keyspace,
                bytes,
                spare_bytes,
                "no room for a snapshot or copy; this replica stays behind; free disk space or enlarge the volume"
            );
        }
        Observation::PinsReleased { group } => {
            tracing::warn!(
                %group,
                keyspace,
                "released the pins of snapshots or `fulcrum backup` for disk space; see `fulcrum status -v`"
            );
        }
        Observation::Damaged { group, reason } => tracing::error!(%group, keyspace, "{reason}"),
        Observation::HistoryDamaged { group } => {
            tracing::warn!(%group, keyspace, "deleted unreadable change history; copying it from a peer");
        }
        Observation::DataDiscarded { group } => {
            tracing::warn!(
                %group,
                keyspace,
                "discarded this replica's data, because the group has continued without it; writes that only this \
                 replica had are lost; write them again if needed"
            );
        }
        Observation::MembersLostData { group } => {
            tracing::error!(
                %group,
                keyspace,
                "too many members have lost data, so acknowledged writes may be missing; the group rejects requests; \
                 see docs/runbooks/members-lost-data.md, and run `fulcrum failover force`"
            );
        }
        Observation::CertificateOpened { group, old_epoch, new_epoch } => {
            tracing::warn!(%group, keyspace, %old_epoch, %new_epoch, "opened a loss certificate; {MAY_BE_LOST}");
        }
        Observation::DivergenceRecorded { group, entries, acknowledged: 0 } => {
            tracing::info!(%group, keyspace, entries, "recorded lost entries; none was acknowledged");
        }
        Observation::DivergenceRecorded { group, entries, acknowledged } => {
            tracing::warn!(%group, keyspace, entries, acknowledged, "recorded lost entries; {MAY_BE_LOST}");
        }
        Observation::NewData { group, reason } => {
            tracing::warn!(%group, keyspace, reason, "this replica took a new data id; {MAY_BE_LOST}");
        }
    }
}

/// The group that an observation concerns.
pub(crate) fn group_of(observation: &Observation) -> GroupId {
    // Every observation names its group.
    match observation {
        Observation::RoleChanged { group, .. }
        | Observation::ElectionStarted { group, .. }
        | Observation::MajorityChanged { group, .. }
        | Observation::WaitsAfterRestart { group, .. }
        | Observation::TookOver { group, .. }
        | Observation::FirstAcknowledgement { group, .. }
        | Observation::Evicted { group, .. }
        | Observation::Admitted { group, .. }
        | Observation::ProbationBegan { group, .. }
        | Observation::CertificateOpened { group, .. }
        | Observation::DivergenceRecorded { group, .. }
        | Observation::SnapshotStarted { group, .. }
        | Observation::SnapshotEnded { group, .. }
        | Observation::SnapshotLacksSpace { group, .. }
        | Observation::SnapshotInstalled { group, .. }
        | Observation::Damaged { group, .. }
        | Observation::HistoryDamaged { group }
        | Observation::PinsReleased { group }
        | Observation::Rebuilding { group, .. }
        | Observation::NewData { group, .. }
        | Observation::DataDiscarded { group }
        | Observation::MembersLostData { group }
        | Observation::ReplicaAdded { group }
        | Observation::ReplicaRemoved { group }
        | Observation::SplitDecided { group, .. }
        | Observation::SplitAbandoned { group, .. }
        | Observation::LockWaited { group, .. }
        | Observation::TransactionCommitted { group }
        | Observation::TransactionAborted { group, .. }
        | Observation::TransactionResolved { group, .. }
        | Observation::InvalidAbort { group, .. }
        | Observation::SiblingsRead { group, .. }
        | Observation::LeaderlessCounts { group, .. }
        | Observation::RangeCompared { group, .. }
        | Observation::Applied { group, .. } => *group,
    }
}
