//! Raises the floor and retires actors, so that clocks stay small and garbage collection can proceed.
//!
//! The *floor* is the set of writes that every replica is known to have. A peer's report of its writes is *covered*
//! once this replica has all of them. An *actor* is the identity under which a replica writes, and changes at least
//! with each start.
//!
//! The floor rises to what all replicas have reported, once this replica has covered those reports. It then has every
//! write that is concurrent with a write below the floor. It removes index entries and tombstones below the floor.
//!
//! Every start of a replica creates an actor. Actor ids begin with an *era*, so one number can replace the entries of
//! all older actors in clocks, contexts and session tokens. Each step below needs the previous one from all replicas:
//!
//! 1. A replica that starts, or finds an unused actor, begins a new era. The others follow, each with a new actor.
//! 2. A replica *seals* the older actors. It accepts unknown writes of them only from replicas that have sealed them.
//! 3. It *retires* them once it has covered a sealed report of each peer. No other write of them can reach the group.
//! 4. It *forgets* them: the floor covers all their writes, including those that were lost before they spread.
//!
//! A replica that has missed these steps may hold such lost writes. It discards its data and copies it again.

use super::Core;
use crate::leaderless::actor::era_of;
use crate::leaderless::collect::Collector;
use crate::leaderless::contract::Effect;
use crate::leaderless::dot_index::DotIndex;
use crate::leaderless::message::{Header, Report};
use crate::leaderless::replica::Replica;
use crate::leaderless::state::{DurableState, State};
use crate::leaderless::step::Step;
use fulcrum_types::{DataId, Dot, Mono, NodeId, VersionVector};

impl Core {
    /// Raises the floor and takes the steps of retirement, as far as the covered reports allow.
    pub(super) fn raise_floor(&mut self, now: Mono) {
        // A peer may have forked already, and its reports say nothing about its fork.
        if self.replica.slots.is_splitting {
            return;
        }

        // The disks of lost members can return. After a retirement without them, they would discard their writes.
        if self.forced_start.is_data_incomplete(&self.replica) {
            return;
        }

        let replica = &mut self.replica;
        let Some(reports) = reports_of_all_peers(replica) else { return };
        let sealed = sealable_below(&replica.state, &reports);
        let retired = retirable_below(&replica.state, &reports);
        let floor = common_base(&replica.state, &reports);
        debug_assert!(retired <= replica.state.reported_seal(), "actors must be sealed before they are retired");
        debug_assert!(sealed <= replica.state.era, "a replica must not seal its own actor");

        // Take steps 1 to 4, as far as the reports allow.
        if needs_new_era(replica, &reports) {
            replica.actor.begin_era(&mut replica.state);
        }
        if sealed > replica.state.sealed || retired > replica.state.clock.retired {
            replica.state.seal_below(sealed);
            replica.state.retire_below(retired);
        }
        self.extend_floor(now, &floor);
    }

    /// Adds to the floor. The store must contain the effects of all these writes.
    pub(super) fn extend_floor(&mut self, now: Mono, floor: &VersionVector) {
        if self.replica.state.floor.covers_all(floor) {
            return;
        }
        // The objects of the open batch were read under the old floor.
        self.writes.close_batch(&mut self.replica, now);
        debug_assert!(!self.replica.has_unsent(), "no object may leave under a floor that is newer than its read");
        self.replica.state.add_to_floor(floor);
    }

    /// Enters the era of a message's sender. Discards the data if the sender has forgotten actors without this replica.
    pub(super) fn follow_eras(&mut self, step: &mut Step<'_>, header: &Header) {
        let replica = &mut self.replica;
        if replica.is_removed() {
            return;
        }
        replica.actor.follow_era(&mut replica.state, header.era);
        if header.forgotten > replica.state.clean_below() {
            self.discard(step, Some(header.forgotten));
        }
    }

    /// Compares the retired actors of a report with the replica's data. Returns whether they are compatible. If they
    /// are not, and the report comes from a member, the replica discards its data.
    pub(super) fn reconcile_retirement(&mut self, step: &mut Step<'_>, from: NodeId, report: &Report) -> bool {
        let replica = &mut self.replica;
        if replica.is_removed() {
            return true;
        }

        if holds_abandoned_writes(&replica.state, report) {
            if replica.membership().is_in_sync(from) {
                self.discard(step, Some(report.clock.retired));
            }
            return false;
        }

        // The members ignore a non-member that has forgotten actors which they have not retired. It could never join.
        let is_ahead = replica.state.clock.forgotten > report.clock.retired;
        if is_ahead && replica.membership().counts_for_reads(from, report.responder) && !replica.is_in_sync() {
            self.discard(step, None);
            return false;
        }

        // The replica has no write of these actors that the group lacks.
        if !replica.state.has_unlisted {
            replica.state.seal_below(report.clock.retired);
        }
        true
    }

    /// Starts to discard all data. The group has retired the actors below `missed_era`, if set, without this replica.
    ///
    /// The replica may hold a write that the group has given up. The contexts of its objects would still remove the
    /// values which that write has replaced, and nothing tells those effects from the effects of other writes.
    pub(super) fn discard(&mut self, step: &mut Step<'_>, missed_era: Option<DataId>) {
        let now = step.now.mono;
        if self.replica.state.totals.bytes > 0 {
            step.effects.push(Effect::Discarded);
        }
        self.writes.abandon_all(&mut self.replica, step);
        self.start_takeover(now);

        // The empty clock would have a gap before the next dot of an actor that has written.
        let replica = &mut self.replica;
        if replica.actor.last_dot().counter > 0 {
            replica.actor.begin_era(&mut replica.state);
        }
        debug_assert!(!replica.state.is_ready_or_resuming(), "a replica must stop serving before it discards data");
        replica.state.start_discarding(missed_era.unwrap_or(DataId::ZERO));

        // All work in progress refers to the discarded data. Its messages would leave with a header of the new state.
        replica.index = DotIndex::default();
        replica.transfers.stop();
        replica.peers.forget_reports();
        replica.peers.drop_outgoing();
        self.scrubber.stop();
        self.collector = Collector::new(now, &replica.state);
    }
}

/// Retires the actors that a covered report has retired. A replica with new data thereby inherits the retirement
/// from its sources, before a third replica forgets those actors.
pub(super) fn inherit_from_reports(replica: &mut Replica) {
    if replica.state.has_unlisted || replica.is_removed() {
        return;
    }

    let reports = replica.peers.configured().iter().filter_map(|node| replica.peers.covered_report(*node));
    let retired = reports
        .filter(|report| !holds_abandoned_writes(&replica.state, report))
        .map(|report| report.clock.retired)
        .max()
        .unwrap_or_default();
    if retired > replica.state.clock.retired {
        replica.state.retire_below(retired);
    }
}

/// A replica that has discarded its data accepts objects only from peers that have retired the same actors. This
/// function ends that rule if all members have lost the retirement, because the replica could otherwise never join.
pub(super) fn revoke_if_lost(replica: &mut Replica) {
    let discarded = replica.state.discarded;
    let is_lost = replica
        .membership()
        .members_except(replica.options.node)
        .all(|member| replica.peers.latest_report(member.node).is_some_and(|report| report.clock.retired < discarded));
    if is_lost && discarded > replica.state.clock.retired {
        replica.state.forget_discarded_era();
    }
}

/// The covered report of each peer. `None` if one is missing, or if the replica must not conclude anything from them.
fn reports_of_all_peers(replica: &Replica) -> Option<Vec<&Report>> {
    let Replica { state, peers, .. } = replica;

    // Replicas that a newer configuration has added would discard their data if the others retired actors without them.
    let may_be_outdated = state.membership.in_sync.is_empty() || (peers.configured().is_empty() && !state.ready);
    if may_be_outdated || replica.is_removed() || state.discarding {
        return None;
    }

    let mut reports = Vec::new();
    for node in peers.configured() {
        let report = peers.covered_report(*node)?;
        if holds_abandoned_writes(state, report) {
            // The next report makes the replica discard them.
            return None;
        }
        reports.push(report);
    }
    Some(reports)
}

/// Step 1: whether an actor awaits its retirement, and the previous retirement is complete.
fn needs_new_era(replica: &Replica, reports: &[&Report]) -> bool {
    let state = &replica.state;
    let is_in_use = |actor| actor == replica.actor.id() || reports.iter().any(|report| report.actor == actor);
    let has_actor_to_retire = state.awaited >= state.era || !state.clock.actors().all(is_in_use);
    has_actor_to_retire && state.clock.forgotten == state.era
}

/// Step 2: the oldest era in which a replica still writes.
fn sealable_below(state: &State, reports: &[&Report]) -> DataId {
    // A removed replica must first hand over its writes.
    if !state.departed.is_empty() {
        return DataId::ZERO;
    }
    reports.iter().map(|report| era_of(report.actor)).fold(state.era, DataId::min)
}

/// Step 3: the era below which all replicas have sealed the actors.
fn retirable_below(state: &State, reports: &[&Report]) -> DataId {
    // The covered reports can all be from times when their senders had lost their data.
    if !state.ready {
        return DataId::ZERO;
    }
    reports.iter().map(|report| report.sealed).fold(state.reported_seal(), DataId::min)
}

/// Step 4: the writes that all replicas have, including those of the actors that all have retired.
fn common_base(state: &DurableState, reports: &[&Report]) -> VersionVector {
    // Reads do not wait for a delete whose tombstone is collected, so the floor may cover only durable writes.
    // Reports list only such writes. A replica without peers must use its own durable clock.
    if reports.is_empty() {
        return state.durable_base().clone();
    }

    let bases: Vec<VersionVector> = reports.iter().map(|report| report.floor_limit()).collect();
    let lowest_dot = |own: Dot| {
        let counter = bases.iter().map(|base| base.get(own.actor)).fold(own.counter, u64::min);
        Dot { counter, ..own }
    };
    state.clock.base().iter().map(lowest_dot).collect()
}

/// Whether this replica has writes that a peer lacked when it retired their actors.
fn holds_abandoned_writes(state: &State, report: &Report) -> bool {
    // An old copy of a disk has not taken part in the retirement. Its floor can cover writes that were lost since.
    if !state.is_ready_or_resuming() && report.clock.retired > state.sealed && !state.floor.is_empty() {
        return true;
    }

    let first_actor = state.clean_below().max(report.clock.forgotten);
    let oldest_surplus = state.clock.without(&report.clock, first_actor).next();
    oldest_surplus.is_some_and(|(actor, _)| actor < report.clock.retired)
}
