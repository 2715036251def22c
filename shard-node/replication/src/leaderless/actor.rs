//! The actor under which a replica writes, and the eras that order all actors.
//!
//! A *dot* names one write by its actor and a counter. A replica takes a new actor at each start, so it never uses a
//! dot twice, even if a crash has lost its last writes.
//!
//! ```text
//! actor id = era (32 bits) | random (32 bits)
//! ```
//!
//! An *era* is a generation of actors, named by its lowest id. Once all replicas write in a later era, the group
//! *retires* the older actors: one number replaces their entries in all version vectors (`core/retirement.rs`).

use super::codec::{RANDOM_BITS, mix};
use super::object::{Content, Object, Version};
use super::state::DurableState;
use fulcrum_types::{DataId, Dot};

/// An era is at least the wall clock in seconds, up to this limit. An old copy of a disk then still begins a newer era
/// than the group has retired. The limit leaves as many eras for counting up.
const MAX_WALL_ERA: u64 = 1 << 31;
/// A context or a session token can make the era jump at most this far ahead of the wall clock, in milliseconds.
const MAX_JUMP_MS: u64 = 24 * 3600 * 1000;
const ACTORS_PER_ERA: u64 = 1 << RANDOM_BITS;

/// The only source of a replica's dots.
#[derive(Debug)]
pub(super) struct Actor {
    /// Supplies the random bits of the ids.
    incarnation: u64,
    /// Its counter is 0 before the actor's first write.
    last_dot: Dot,
}

impl Actor {
    /// The first actor of an incarnation. It begins a new era.
    pub fn start(state: &mut DurableState, incarnation: u64, wall_ms: u64) -> Self {
        let mut actor = Self { incarnation, last_dot: Dot::default() };
        let era = next_era(state).max(wall_era(wall_ms));
        actor.enter_era(state, era);
        actor
    }

    /// Continues as a new actor, in a later era than all that the replica knows.
    pub fn begin_era(&mut self, state: &mut DurableState) {
        let era = next_era(state);
        self.enter_era(state, era);
    }

    /// Continues as a new actor, if another replica has begun a later era.
    pub fn follow_era(&mut self, state: &mut DurableState, era: DataId) {
        if era > state.era {
            self.enter_era(state, era);
        }
    }

    /// Continues as a new actor of `era`, whose counter starts again.
    fn enter_era(&mut self, state: &mut DurableState, era: DataId) {
        let random = mix(self.incarnation, era.0) >> (u64::BITS - RANDOM_BITS);
        self.last_dot = Dot { actor: DataId(era.0 | random), counter: 0 };
        state.set_era(era);
    }

    pub fn id(&self) -> DataId {
        self.last_dot.actor
    }

    pub fn last_dot(&self) -> Dot {
        self.last_dot
    }

    pub fn next_dot(&mut self) -> Dot {
        self.last_dot.counter += 1;
        self.last_dot
    }

    /// Adds a version with the next dot to an object.
    pub fn write(&mut self, object: &mut Object, written_at_ms: u64, content: Content) -> Dot {
        let dot = self.next_dot();
        object.add(Version::new(dot, written_at_ms, content));
        dot
    }
}

/// Asks for a new era if the replica has no write of an actor, and the current era will not retire that actor. A
/// context or a session token can name an actor that was lost with all its writes.
pub(super) fn await_retirement(state: &mut DurableState, actor: DataId, wall_ms: u64) {
    let era = era_of(actor);
    let latest = wall_era(wall_ms.saturating_add(MAX_JUMP_MS)).max(state.era);
    let is_pending = (state.era..=latest).contains(&era);
    if is_pending && !state.clock.actors().any(|known| known == actor) {
        state.await_era(era);
    }
}

pub(super) fn era_of(actor: DataId) -> DataId {
    DataId(actor.0 >> RANDOM_BITS << RANDOM_BITS)
}

/// A dot that a vector covers exactly if it has retired the actors below `era`.
pub(super) fn last_dot_below(era: DataId) -> Dot {
    Dot { actor: era.prev(), counter: u64::MAX }
}

/// A dot that a vector covers exactly if it has retired the whole era of `actor`.
pub(super) fn last_dot_in_era_of(actor: DataId) -> Dot {
    Dot { actor: DataId(actor.0 | (ACTORS_PER_ERA - 1)), counter: u64::MAX }
}

/// The era after the current one, and after the one whose retirement the replica awaits.
fn next_era(state: &DurableState) -> DataId {
    let last = state.era.max(state.awaited);
    DataId(last.0.saturating_add(ACTORS_PER_ERA))
}

/// The era whose number is the wall clock in seconds.
fn wall_era(wall_ms: u64) -> DataId {
    DataId((wall_ms / 1000).min(MAX_WALL_ERA) << RANDOM_BITS)
}
