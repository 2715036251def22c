//! What clients have written and seen. The ledger knows nothing about dots, clocks or contexts.
//!
//! A write is named by its position among the writes of its key. A put stores that position. An increment adds 4 to the
//! power of it, so a counter shows each increment that it contains, and whether it contains one twice.

use fulcrum_types::{Conflicts, NodeId, Sibling};
use std::collections::BTreeSet;

/// Positions of writes.
pub type Writes = BTreeSet<usize>;

#[derive(Clone, Debug, Default)]
pub struct Write {
    pub is_delete: bool,
    pub expires: bool,
    /// The values that the write must replace.
    pub replaces: Writes,
    /// The wall clock of the replica that received it.
    pub wall_ms: u64,
    /// When it was acknowledged. `None` again if all replicas that had acknowledged it are lost.
    pub acknowledged_ms: Option<u64>,
    pub replicas: Vec<NodeId>,
}

#[derive(Clone, Debug)]
pub struct Key {
    pub conflicts: Conflicts,
    pub writes: Vec<Write>,
}

impl Key {
    /// The writes that some values consist of.
    pub fn decode(&self, values: &[Sibling]) -> Result<Writes, String> {
        let number = |sibling: &Sibling| String::from_utf8_lossy(&sibling.value).parse::<u64>();
        let numbers = values.iter().map(number).collect::<Result<Vec<_>, _>>().map_err(|error| error.to_string())?;
        let mut shown: Vec<usize> = numbers.iter().map(|number| *number as usize).collect();
        if self.conflicts == Conflicts::Counter {
            let digits = |sum: usize| (0..32).flat_map(move |at| std::iter::repeat_n(at, sum >> (2 * at) & 3));
            shown = shown.into_iter().flat_map(digits).collect();
        }
        let distinct: Writes = shown.iter().copied().collect();
        let is_known = |at: &usize| self.writes.get(*at).is_some_and(|write| !write.is_delete);
        let is_single = values.len() <= 1 || self.conflicts == Conflicts::Siblings;
        if distinct.len() == shown.len() && distinct.iter().all(is_known) && is_single {
            Ok(distinct)
        } else {
            Err(format!("a value is unknown or occurs twice: {shown:?}"))
        }
    }

    pub fn acknowledged_before(&self, ms: u64) -> Writes {
        let is_early = |at: &usize| self.writes[*at].acknowledged_ms.is_some_and(|acknowledged| acknowledged < ms);
        (0..self.writes.len()).filter(is_early).collect()
    }

    /// Checks that `values` reflect each of the `required` writes.
    pub fn check(&self, values: &[Sibling], required: &Writes) -> Result<(), String> {
        let shown = self.decode(values)?;
        let may_be_missing = self.may_be_missing(&shown, values);
        for &at in required {
            if let Some(replaced) = self.writes[at].replaces.intersection(&shown).next() {
                return Err(format!("write {at} has replaced {replaced}, but the values are {shown:?}"));
            }
            if !shown.contains(&at) && !may_be_missing.contains(&at) {
                return Err(format!("write {at} is missing from {shown:?}, and nothing has replaced it"));
            }
        }
        Ok(())
    }

    /// The writes whose absence from `shown` has an explanation.
    fn may_be_missing(&self, shown: &Writes, values: &[Sibling]) -> Writes {
        let mut explained = Writes::new();
        let has_removals = self.writes.iter().any(|write| write.is_delete || write.expires);
        for (at, write) in self.writes.iter().enumerate().rev() {
            let has_lost = match self.conflicts {
                Conflicts::Siblings => false,
                Conflicts::LastWriterWins => has_removals || values.iter().any(|v| v.written_at_ms >= write.wall_ms),
                Conflicts::Counter => false,
            };
            if write.is_delete || write.expires || has_lost {
                explained.insert(at);
            }
            // A context can spread the effect of a write whose only replica was lost after the acknowledgement.
            let is_lost = write.acknowledged_ms.is_none() && write.replicas.len() == 1;
            if shown.contains(&at) || explained.contains(&at) || is_lost {
                explained.extend(&write.replaces);
            }
        }
        explained
    }
}
