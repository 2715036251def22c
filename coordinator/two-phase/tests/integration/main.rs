//! Scripts and a simulation of the coordinator core.

mod golden;
mod property;
mod script;
mod simulation;
mod world;
