//! The work that a replica starts by itself. The ticks of the node drive it.

mod expiry_tick;
mod scrub;
mod sweeps;
mod upgrade;

pub(super) use expiry_tick::{ExpiryTicker, has_turn, must_expire_within};
pub(super) use scrub::{Scrub, Scrubber};
pub(super) use sweeps::SweepProposer;
pub(super) use upgrade::UpgradeProposer;
