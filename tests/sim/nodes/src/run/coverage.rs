//! Counts how often each feature, fault, situation and crash point has occurred.

use super::situations::Situation;
use crate::faults::Fault;
use crate::plan::features::Feature;
use crate::workloads::transactions::crash_points::CrashPoint;
use std::collections::BTreeMap;
use std::fmt;
use strum::VariantArray;

/// Something that a run counts. Each variant holds a closed list, so the table also shows what has never occurred.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[derive(strum::Display)]
pub enum Counted {
    /// A feature of the plan.
    #[strum(transparent)]
    Feature(Feature),
    /// A fault that took effect.
    #[strum(transparent)]
    Fault(Fault),
    /// A rare situation.
    #[strum(transparent)]
    Situation(Situation),
    /// The step that a transaction had reached when a process crashed.
    #[strum(transparent)]
    CrashPoint(CrashPoint),
}

impl From<Feature> for Counted {
    fn from(feature: Feature) -> Self {
        Self::Feature(feature)
    }
}

impl From<Fault> for Counted {
    fn from(fault: Fault) -> Self {
        Self::Fault(fault)
    }
}

impl From<Situation> for Counted {
    fn from(situation: Situation) -> Self {
        Self::Situation(situation)
    }
}

impl From<CrashPoint> for Counted {
    fn from(point: CrashPoint) -> Self {
        Self::CrashPoint(point)
    }
}

/// Returns the heading and the items of each section of the table.
fn sections() -> [(&'static str, Vec<Counted>); 4] {
    fn all<T: VariantArray + Copy + Into<Counted>>() -> Vec<Counted> {
        T::VARIANTS.iter().map(|item| (*item).into()).collect()
    }
    [
        ("feature", all::<Feature>()),
        ("fault", all::<Fault>()),
        ("situation", all::<Situation>()),
        ("crash point of a transaction", all::<CrashPoint>()),
    ]
}

#[derive(Clone, Copy, Debug, Default)]
struct Count {
    seeds: u64,
    times: u64,
}

/// The counts of one run or of many. `Display` prints them as a table.
#[derive(Clone, Debug, Default)]
pub struct Coverage(BTreeMap<Counted, Count>);

impl Coverage {
    /// Counts an occurrence in a single run.
    pub fn count(&mut self, item: impl Into<Counted>) {
        self.0.entry(item.into()).or_insert(Count { seeds: 1, times: 0 }).times += 1;
    }

    /// Adds the counts of other runs.
    pub fn merge(&mut self, other: &Coverage) {
        for (item, count) in &other.0 {
            let sum = self.0.entry(*item).or_default();
            sum.seeds += count.seeds;
            sum.times += count.times;
        }
    }

    /// Returns how often an item has occurred.
    pub fn times(&self, item: impl Into<Counted>) -> u64 {
        self.0.get(&item.into()).map_or(0, |count| count.times)
    }

    /// Returns in how many runs an item has occurred.
    pub fn seeds(&self, item: impl Into<Counted>) -> u64 {
        self.0.get(&item.into()).map_or(0, |count| count.seeds)
    }

    /// Returns the items that the full test run must reach, and that have never occurred.
    #[must_use]
    pub fn missing(&self) -> Vec<Counted> {
        let is_optional = |item: &Counted| matches!(item, Counted::Situation(situation) if situation.is_optional());
        let items = sections().into_iter().flat_map(|(_, items)| items);
        items.filter(|item| !is_optional(item) && self.times(*item) == 0).collect()
    }
}

impl fmt::Display for Coverage {
    /// Prints each section in two columns.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cell = |name: &str, seeds: &str, times: &str| format!("{name:38}{seeds:>7}{times:>10}");
        let cell_of = |item: &Counted| match self.0.get(item) {
            Some(count) => cell(&item.to_string(), &count.seeds.to_string(), &count.times.to_string()),
            None => cell(&item.to_string(), "-", "-"),
        };

        for (heading, items) in sections() {
            writeln!(f, "{0}    {0}", cell(&heading.to_uppercase(), "SEEDS", "TIMES"))?;
            let (left, right) = items.split_at(items.len().div_ceil(2));
            for (row, item) in left.iter().enumerate() {
                let line = format!("{}    {}", cell_of(item), right.get(row).map(cell_of).unwrap_or_default());
                writeln!(f, "{}", line.trim_end())?;
            }
            writeln!(f)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_counts_seeds_and_times_and_shows_what_never_occurred() {
        let mut run = Coverage::default();
        run.count(Situation::LockWait);
        run.count(Situation::LockWait);
        let mut all = Coverage::default();
        all.merge(&run);
        all.merge(&run);

        let table = all.to_string().split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(table.contains(" lock-wait 2 4 ") && table.contains(" lock-timeout - - "), "{table}");
        let is_missing = |situation: Situation| all.missing().contains(&situation.into());
        assert!(is_missing(Situation::LockTimeout));
        assert!(!is_missing(Situation::LockWait) && !is_missing(Situation::EngineRecovered));
    }
}
