//! Tests of the leaderless core: scenarios for single guarantees, and a seeded simulation with faults.

mod attempts;
mod large;
mod ledger;
mod removals;
mod scenarios;
mod script;
mod simulation;
mod timelines;
mod world;
