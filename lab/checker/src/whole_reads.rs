//! Checks batches and scans that claim to be whole.
//!
//! - **One moment.** Each transaction has one time of commit, and each read one moment, both during their calls. A read
//!   has exactly the transactions that committed before its moment, each completely. Two results are thus ordered by
//!   inclusion.
//! - **Each key is linearizable.** The same holds for each key alone, and there it includes plain writes.
//!
//! A write that a read has precedes that read, and a write that it lacks follows it. Times exist for all calls unless
//! these constraints form a cycle, or put a call after one that began after its end.
//!
//! The order of the elements within a list is left to [`serializability`](crate::serializability).

use crate::Violation;
use crate::transactions::{Element, Step, Transaction, TransactionHistory, TransactionKey, TransactionOutcome};
use std::collections::{BTreeMap, BTreeSet};

/// The result of a batch or a scan.
#[derive(Clone, Debug, Default)]
pub struct WholeResult {
    /// When the client sent the first request.
    pub invoked: u64,
    /// When it received the last response.
    pub returned: u64,
    /// The list of each key that the read has covered. An absent key has an empty one.
    pub lists: BTreeMap<TransactionKey, Vec<Element>>,
}

/// A read or a write, by its index in the results or in the history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Call {
    Read(usize),
    Write(usize),
}

/// Pairs of calls, of which the first must take effect before the second.
type Constraints = BTreeSet<(Call, Call)>;

/// The elements that each list can have, each with the index of its write.
type Appends<'a> = BTreeMap<&'a TransactionKey, BTreeMap<Element, usize>>;

/// Checks the results against all writes. `is_plain` selects the writes of the history that were not transactions.
///
/// # Errors
/// The first violation. Its operations are indexes into `history`.
pub fn check(
    results: &[WholeResult],
    history: &TransactionHistory,
    is_plain: impl Fn(&Transaction) -> bool,
) -> Result<(), Violation> {
    let calls = Calls { results, writes: history.transactions() };
    let appends = calls.appends();
    let mut of_keys: BTreeMap<&TransactionKey, Constraints> = BTreeMap::new();
    let mut of_moments = Constraints::new();

    for (read, result) in results.iter().enumerate() {
        for (key, list) in &result.lists {
            for (write, is_seen) in calls.visibility(read, key, list, &appends)? {
                let pair = (Call::Write(write), Call::Read(read));
                let pair = if is_seen { pair } else { (pair.1, pair.0) };
                if !is_plain(&calls.writes[write]) {
                    if of_moments.contains(&(pair.1, pair.0)) {
                        return Err(calls.violation("partial transaction", &[Call::Read(read), Call::Write(write)]));
                    }
                    of_moments.insert(pair);
                }
                of_keys.entry(key).or_default().insert(pair);
            }
        }
    }

    for (key, constraints) in of_keys {
        calls.find_times(&constraints).map_err(|at| calls.violation("not linearizable", &at).on_key(&key.key))?;
    }
    calls.find_times(&of_moments).map_err(|at| calls.violation("no common moment", &at))
}

struct Calls<'a> {
    results: &'a [WholeResult],
    writes: &'a [Transaction],
}

impl<'a> Calls<'a> {
    /// Omits the failed writes.
    fn appends(&self) -> Appends<'a> {
        let mut appends = Appends::new();
        for (index, write) in self.writes.iter().enumerate() {
            for step in &write.steps {
                if let Step::Append { key, element } = step
                    && write.outcome != TransactionOutcome::Failed
                {
                    appends.entry(key).or_default().insert(*element, index);
                }
            }
        }
        appends
    }

    /// Returns each write of a key, and whether the list of a read has it.
    fn visibility(
        &self,
        read: usize,
        key: &TransactionKey,
        list: &[Element],
        appends: &Appends<'_>,
    ) -> Result<Vec<(usize, bool)>, Violation> {
        let mut unexplained = BTreeSet::from_iter(list);
        let writes = appends.get(key).into_iter().flatten();
        let visibility = writes.map(|(element, write)| (*write, unexplained.remove(element))).collect();
        if unexplained.is_empty() {
            return Ok(visibility);
        }
        Err(self.violation("unwritten value", &[Call::Read(read)]).on_key(&key.key))
    }

    /// A write without a response can take effect at any later time.
    fn interval(&self, call: Call) -> (u64, u64) {
        match call {
            Call::Read(read) => (self.results[read].invoked, self.results[read].returned),
            Call::Write(write) => (self.writes[write].invoked, self.writes[write].returned.unwrap_or(u64::MAX)),
        }
    }

    /// Gives each call its earliest time, in topological order. The error has calls that contradict each other.
    fn find_times(&self, constraints: &Constraints) -> Result<(), Vec<Call>> {
        let mut successors: BTreeMap<Call, Vec<Call>> = BTreeMap::new();
        let mut predecessors: BTreeMap<Call, usize> = BTreeMap::new();
        for &(first, second) in constraints {
            // Real time implies most constraints.
            if self.interval(first).1 >= self.interval(second).0 {
                successors.entry(first).or_default().push(second);
                predecessors.entry(first).or_default();
                *predecessors.entry(second).or_default() += 1;
            }
        }

        // For each call, the one that began last among itself and its predecessors.
        let mut latest: BTreeMap<Call, Call> = predecessors.keys().map(|call| (*call, *call)).collect();
        let mut ready = Vec::from_iter(predecessors.extract_if(.., |_, count| *count == 0).map(|(call, _)| call));
        while let Some(call) = ready.pop() {
            let bound = latest[&call];
            if self.interval(bound).0 > self.interval(call).1 {
                return Err(vec![call, bound]);
            }
            for next in successors.remove(&call).unwrap_or_default() {
                if self.interval(bound).0 > self.interval(latest[&next]).0 {
                    latest.insert(next, bound);
                }
                let count = predecessors.entry(next).or_default();
                *count -= 1;
                if *count == 0 {
                    predecessors.remove(&next);
                    ready.push(next);
                }
            }
        }
        if predecessors.is_empty() { Ok(()) } else { Err(cycle_among(&successors)) }
    }

    fn violation(&self, property: &'static str, calls: &[Call]) -> Violation {
        let mut writes = Vec::new();
        let mut reads = Vec::new();
        for call in calls {
            match *call {
                Call::Write(write) => writes.push(write),
                Call::Read(read) => reads.push(describe(&self.results[read])),
            }
        }
        let explanation = format!("no times of the calls explain the whole reads {{{}}}", reads.join("; "));
        Violation::new(property, writes, explanation)
    }
}

/// Returns a cycle. Each call must have a predecessor in `successors`.
fn cycle_among(successors: &BTreeMap<Call, Vec<Call>>) -> Vec<Call> {
    let reversed = successors.iter().flat_map(|(first, all)| all.iter().map(|second| (*second, *first)));
    let predecessor = BTreeMap::from_iter(reversed);
    let mut path = Vec::new();
    for call in std::iter::successors(predecessor.keys().next(), |call| predecessor.get(call)) {
        if let Some(start) = path.iter().position(|earlier| earlier == call) {
            return path.split_off(start);
        }
        path.push(*call);
    }
    path
}

fn describe(result: &WholeResult) -> String {
    let list = |(key, list): (&TransactionKey, &Vec<Element>)| match list.last() {
        Some(last) => format!("{key} up to {last}"),
        None => format!("{key} empty"),
    };
    format!("[{}..{}] {}", result.invoked, result.returned, Vec::from_iter(result.lists.iter().map(list)).join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::transaction;

    /// A write of the element 9 is plain.
    fn violated(writes: &[Transaction], reads: &[((u64, u64), &str)]) -> Option<&'static str> {
        let result = |&((invoked, returned), lists): &((u64, u64), &str)| {
            let lists = transaction((0, 0), lists).steps.into_iter().map(|step| match step {
                Step::Read { key, seen } => (key, seen),
                Step::Append { .. } => panic!("a read appends nothing"),
            });
            WholeResult { invoked, returned, lists: lists.collect() }
        };
        let is_plain = |write: &Transaction| matches!(write.steps[0], Step::Append { element: Element(9), .. });
        let history = TransactionHistory::from_iter(writes.iter().cloned());
        check(&Vec::from_iter(reads.iter().map(result)), &history, is_plain).err().map(|found| found.property)
    }

    #[test]
    fn a_read_has_all_earlier_transactions_no_later_one_and_each_completely() {
        let both = transaction((10, 20), "x+1 y+1");
        for (write, times, lists, expected) in [
            (both.clone(), (15, 16), "x=1 y=1", None),
            (both.clone(), (15, 16), "x= y=", None),
            (both.clone(), (15, 16), "x=1", None),
            (both.clone(), (15, 16), "x=1 y=", Some("partial transaction")),
            (both.clone(), (21, 22), "x= y=", Some("not linearizable")),
            (both.clone(), (8, 9), "x=1 y=1", Some("not linearizable")),
            (both.clone().unknown(), (21, 22), "x= y=", None),
            (both.clone().failed(), (21, 22), "x=1 y=1", Some("unwritten value")),
        ] {
            assert_eq!(violated(&[write], &[(times, lists)]), expected, "{times:?} {lists}");
        }
    }

    #[test]
    fn only_a_plain_write_may_be_seen_without_an_earlier_transaction() {
        let first = transaction((11, 12), "x+1");
        let later = |steps| [first.clone(), transaction((13, 14), steps)];
        assert_eq!(violated(&later("y+2"), &[((10, 20), "x= y=2")]), Some("no common moment"));
        assert_eq!(violated(&later("y+9"), &[((10, 20), "x= y=9")]), None);
        assert_eq!(violated(&later("y+9"), &[((15, 20), "x=1 y=")]), Some("not linearizable"));
    }

    #[test]
    fn two_results_are_ordered_by_inclusion_and_by_real_time() {
        let writes = [transaction((1, 30), "x+1 z+1"), transaction((1, 30), "y+2")];
        let first = ((10, 20), "x=1 y=");
        assert_eq!(violated(&writes, &[first, ((10, 20), "x=1 y=2"), ((10, 20), "x= y=")]), None);
        assert_eq!(violated(&writes, &[first, ((10, 20), "x= y=2")]), Some("no common moment"));
        assert_eq!(violated(&writes, &[first, ((21, 22), "z=")]), Some("no common moment"));

        let plain = [transaction((1, 30), "x+9")];
        assert_eq!(violated(&plain, &[((10, 20), "x=9"), ((21, 22), "x=")]), Some("not linearizable"));
    }
}
