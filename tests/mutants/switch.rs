//! Selects the planted bug of a thread. The copy of the workspace has this file as `fulcrum_types::planted`.

use std::cell::Cell;

/// A planted bug.
#[derive(Debug)]
pub struct Bug {
    /// The name, which is unique.
    pub name: &'static str,
    /// The name of the file that defines the bug, without `.txt`.
    pub part: &'static str,
    /// The replication mode in which the simulation finds the bug.
    pub mode: Option<&'static str>,
    /// The features that the simulation needs to find the bug, separated by commas.
    pub with: Option<&'static str>,
    /// A seed that finds the bug.
    pub seed: Option<u64>,
    /// A golden script whose output the bug changes.
    pub script: Option<&'static str>,
    /// A test that activates the bug, and asserts that it is found.
    pub test: Option<&'static str>,
}

impl Bug {
    /// The script or test that finds the bug. None if the simulation must find it.
    pub fn found_by(&self) -> Option<&'static str> {
        self.script.or(self.test)
    }
}

/// All planted bugs.
pub const ALL: &[Bug] = &include!("planted_bugs.rs");

thread_local! {
    static ACTIVE: Cell<&'static str> = const { Cell::new("") };
}

/// Returns the names of the bugs of a part.
pub fn of(part: &str) -> impl Iterator<Item = &'static str> {
    assert!(ALL.iter().any(|bug| bug.part == part), "there is no file tests/mutants/{part}.txt");
    ALL.iter().filter(move |bug| bug.part == part).map(|bug| bug.name)
}

/// Activates a bug in this thread, until the result is dropped.
#[must_use]
pub fn activate(name: &str) -> Active {
    let bug = ALL.iter().find(|bug| bug.name == name).unwrap_or_else(|| panic!("no planted bug is named {name}"));
    ACTIVE.set(bug.name);
    Active
}

/// Whether this thread has activated the bug.
#[inline]
pub fn is_active(name: &str) -> bool {
    ACTIVE.get() == name
}

/// Deactivates the bug when it is dropped.
pub struct Active;

impl Drop for Active {
    fn drop(&mut self) {
        ACTIVE.set("");
    }
}
