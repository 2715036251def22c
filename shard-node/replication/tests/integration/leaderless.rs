//! Tests of the leaderless core: one scenario for each guarantee. The simulation of nodes injects random faults.

mod attempts;
mod large;
mod removals;
mod scenarios;
mod script;
mod timelines;
mod world;
