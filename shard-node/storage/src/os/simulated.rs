//! An operating system for the `simulation`. `machine` combines the clock of `scheduler` with the files of
//! `file_system`.

pub(crate) mod file_system;
pub(crate) mod machine;
mod scheduler;
pub(crate) mod threads;

use machine::Machine;

/// Whether this thread belongs to a simulation.
pub(crate) fn is_active() -> bool {
    Machine::current().is_some()
}

/// Runs `work` on a machine without files and faults.
#[cfg(feature = "simulation")]
pub(crate) fn on_new_machine<T>(work: impl FnOnce() -> T) -> T {
    Machine::new(0).enter();
    let result = work();
    Machine::leave();
    result
}
