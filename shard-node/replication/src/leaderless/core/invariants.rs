//! The invariants of a leaderless core. They hold between any two steps.
//!
//! Every step checks the cheap ones, also in release builds. They hold whatever peers send and disks contain, so only a
//! bug can break them. Tests also check the others, which take longer or rely on correct peers and disks.

use super::Core;
use crate::leaderless::actor::era_of;
use crate::leaderless::replica::Replica;
use fulcrum_types::Dot;

impl Core {
    /// Checks all invariants.
    ///
    /// # Errors
    /// Describes the broken invariant.
    pub fn check_invariants(&self) -> Result<(), &'static str> {
        self.check_cheap_invariants()?;
        check_clock(&self.replica)?;
        check_membership(&self.replica)
    }

    /// Checks the invariants that take constant time.
    pub(super) fn check_cheap_invariants(&self) -> Result<(), &'static str> {
        let Replica { state, actor, peers, index, transfers, .. } = &self.replica;
        require(era_of(actor.id()) == era_of(state.era), "the actor is not of the current era")?;
        require(!(state.ready && state.is_resuming), "the replica is both ready and resuming")?;
        require(self.writes.is_empty() == (self.writes.waiting() == 0), "the count of waiting writes is wrong")?;

        // Everything that waits for the disk must get its write.
        require(index.is_flushed() || state.is_dirty(), "new index entries have no disk write")?;
        if let Some(write) = peers.awaited_write() {
            require(!state.is_durable(write), "a message waits for a write that is durable")?;
            require(write <= state.barrier(), "a message waits for a write that is not requested")?;
        }

        let fetches_objects = transfers.is_running() || self.scrubber.is_running();
        require(!(state.discarding && fetches_objects), "the replica fetches objects while it discards its data")
    }
}

/// Checks the order of the clocks: swept <= floor <= clock. The actor's next dot must be unused.
fn check_clock(replica: &Replica) -> Result<(), &'static str> {
    let state = &replica.state;
    let base = state.clock.base();
    require(base.covers_all(&state.floor), "the floor is ahead of the clock")?;
    require(base.covers_all(state.durable_base()), "the durable clock is ahead of the clock")?;
    require(state.floor.covers_all(&state.swept), "garbage collection is ahead of the floor")?;
    require(state.clock.forgotten <= state.clock.retired, "an actor is forgotten but not retired")?;

    let last = replica.actor.last_dot();
    require(!state.clock.lists(Dot { counter: last.counter + 1, ..last }), "the actor's next dot is already used")
}

/// Checks that the replica's readiness, timelines and peers agree with its configuration.
fn check_membership(replica: &Replica) -> Result<(), &'static str> {
    let state = &replica.state;
    require(!state.ready || replica.is_member(), "a ready replica is not a member")?;
    require(!(state.ready && state.discarding), "a ready replica discards its data")?;
    require(state.timelines.active <= state.timelines.admitted, "the data belongs to a timeline that has ended")?;

    let others = state.membership.nodes_except(replica.options.node);
    require(replica.peers.configured() == others, "the peers differ from the configuration")?;
    require(!state.departed.iter().any(|node| others.contains(node)), "a removed replica is in the configuration")
}

fn require(holds: bool, violation: &'static str) -> Result<(), &'static str> {
    if holds { Ok(()) } else { Err(violation) }
}
