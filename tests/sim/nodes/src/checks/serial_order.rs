//! Checks strict serializability of transactions with ranges, deletes, counters and leases. The checker searches a
//! serial order that respects real time, in which a plain array of values explains every response (Lowe 2017).
//!
//! - **Ranges.** The rows of a range also show which of its keys have no value ([`Fact::of_range`]). A phantom
//!   therefore has no serial order.
//! - **Validation.** No write may change a key between the read and the commit of a read-only transaction.
//! - **Counters.** A bound is a condition. Lost and repeated increments change the sums that later reads see.
//! - **Leases.** A value expires only after its time to live and that of every renewal. Expiry takes no lock, so
//!   overlapping operations may disagree on whether it has happened.
//! - **Locks.** A fenced transaction has the value of its lock as a condition, so it must precede the next holder. The
//!   tokens of a key must grow.
//!
//! The search is exponential in the number of overlapping operations. It suits a few clients with few keys.

#[cfg(test)]
mod tests;

use fulcrum_checker::Violation;
use std::collections::HashSet;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

/// Maximum number of states that the search visits. Beyond it, the history counts as undecided.
const BUDGET: usize = 2_000_000;
/// The time of an event that does not happen. It is later than all other times.
const NEVER: u64 = u64::MAX;

/// The number of a key. Keys are ordered like their numbers.
pub type Key = usize;

/// A test of a key's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Test {
    /// The key has this value, or none.
    Is(Option<i64>),
    /// The counter has at least this value. A key without a value counts as 0.
    AtLeast(i64),
}

/// What a response has shown about a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fact {
    /// The key.
    pub key: Key,
    /// The test.
    pub test: Test,
    /// The result of the test.
    pub holds: bool,
}

impl Fact {
    /// The key had this value, or none.
    #[must_use]
    pub const fn is(key: Key, value: Option<i64>) -> Self {
        Self { key, test: Test::Is(value), holds: true }
    }

    /// Returns what the rows of a range show. `keys` are all possible keys of the range, in the direction of the read.
    ///
    /// # Errors
    /// A row is outside the range, out of order, or beyond the limit.
    pub fn of_range(keys: &[Key], limit: usize, rows: &[(Key, i64)]) -> Result<Vec<Self>, Violation> {
        let mut facts = Vec::new();
        let mut used = 0;
        for key in keys {
            if used == limit {
                break;
            }
            match rows.get(used) {
                Some((row_key, value)) if row_key == key => {
                    facts.push(Self::is(*key, Some(*value)));
                    used += 1;
                }
                _ => facts.push(Self::is(*key, None)),
            }
        }

        if let Some((key, value)) = rows.get(used) {
            let keys = Vec::from_iter(keys.iter().map(Key::to_string)).join(" ");
            let why =
                format!("a read of the keys {keys} with the limit {limit} returned key {key} = {value} as row {used}");
            return Err(Violation::new("range", Vec::new(), why));
        }
        Ok(facts)
    }

    /// Whether a key with this value agrees with the fact.
    fn fits(&self, value: Option<i64>) -> bool {
        let passes = match self.test {
            Test::Is(expected) => value == expected,
            Test::AtLeast(least) => value.unwrap_or(0) >= least,
        };
        passes == self.holds
    }
}

/// A change of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Write {
    /// Sets a value.
    Put {
        /// The value. No other put may have it.
        value: i64,
        /// The time to live.
        ttl: Option<u64>,
        /// The version in the response, if the client keeps it as a fencing token.
        token: Option<u64>,
    },
    /// Removes the value.
    Delete,
    /// Adds to a counter that has no time to live.
    Add(i64),
    /// Lets the value live for at least this long.
    Renew(u64),
}

/// A read of a transaction. It must return before the commit is sent.
#[derive(Clone, Debug)]
pub struct Read {
    /// When the client sent the read.
    pub invoked: u64,
    /// When the client received the response.
    pub returned: u64,
    /// What the response has shown.
    pub facts: Vec<Fact>,
}

/// A commit, a single write or a consistent read. Aborted transactions are left out. A failed condition is an operation
/// whose only fact does not hold. All times are in nanoseconds, from one clock.
#[derive(Clone, Debug, Default)]
pub struct Operation {
    /// When the client first sent the request.
    pub invoked: u64,
    /// When the client learned the outcome. Without it, the operation may take effect at any later time, or never.
    pub returned: Option<u64>,
    /// The earlier reads of the transaction.
    pub reads: Vec<Read>,
    /// The conditions, or the results of a consistent read.
    pub facts: Vec<Fact>,
    /// The writes.
    pub writes: Vec<(Key, Write)>,
}

/// What the search requires of the keys that a committed read-only transaction has read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReadRule {
    /// No write changes them between the read and the commit.
    UnchangedUntilCommit,
    /// They have the same values at the commit. This is enough for serializability.
    EqualAtCommit,
}

impl ReadRule {
    /// Whether the reads of `operation` are steps of their own, which forbid writes of their keys until its commit.
    fn protects_reads_of(self, operation: &Operation) -> bool {
        self == Self::UnchangedUntilCommit && operation.writes.is_empty() && operation.returned.is_some()
    }
}

/// The result of the check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// There is a serial order that respects real time.
    Serializable,
    /// There is no such order. The violation lists the operations at which the longest order ends.
    Violation(Violation),
    /// The search reached its limit. This does not count as a pass.
    Undecided,
}

/// Checks a history of the keys `0..keys`, which have no values at its start. A value may expire `clock_error`
/// nanoseconds early.
#[must_use]
pub fn check(operations: &[Operation], keys: usize, clock_error: u64) -> Verdict {
    let search = |rule| Search::new(operations, clock_error, rule).run(keys);
    let violation = match search(ReadRule::UnchangedUntilCommit) {
        Verdict::Violation(violation) => violation,
        other => return other,
    };
    // A transaction can be serializable although a key that it read has changed and changed back.
    match search(ReadRule::EqualAtCommit) {
        Verdict::Serializable => Verdict::Violation(Violation { property: "validation of reads", ..violation }),
        Verdict::Undecided => Verdict::Violation(violation),
        anomaly => anomaly,
    }
}

/// The state of one key.
#[derive(Clone, Copy, Debug, Hash)]
struct Cell {
    value: Option<i64>,
    /// The earliest time at which the value may expire.
    expires: u64,
    /// The first time at which a client knew that the value had expired.
    known_expired: u64,
    /// The greatest fencing token so far. It survives deletes.
    token: u64,
    /// Number of reads whose read-only transactions have not committed yet.
    readers: i32,
}

const EMPTY: Cell = Cell { value: None, expires: NEVER, known_expired: NEVER, token: 0, readers: 0 };

/// The violated property, and the key.
type Objection = (&'static str, Key);

/// An operation or one of its reads, which takes effect at one point between `invoked` and `returned`.
struct Step<'a> {
    invoked: u64,
    returned: u64,
    /// Index of the operation in the history.
    operation: usize,
    /// The read that this step performs. `None` for the operation itself.
    read: Option<&'a Read>,
}

/// The beginning of a serial order. It has the first `admitted` steps, except the `pending` ones.
#[derive(Clone, Hash)]
struct State {
    admitted: usize,
    /// The steps that can be next. The one that returned first is last.
    pending: Vec<usize>,
    cells: Vec<Cell>,
}

impl State {
    fn ordered_steps(&self) -> usize {
        self.admitted - self.pending.len()
    }
}

/// A depth-first search that extends a serial order by one step at a time.
struct Search<'a> {
    operations: &'a [Operation],
    /// Sorted by `invoked`.
    steps: Vec<Step<'a>>,
    clock_error: u64,
    rule: ReadRule,
}

impl<'a> Search<'a> {
    fn new(operations: &'a [Operation], clock_error: u64, rule: ReadRule) -> Self {
        let mut steps = Vec::new();
        for (operation, commit @ Operation { invoked, returned, reads, .. }) in operations.iter().enumerate() {
            if rule.protects_reads_of(commit) {
                for read in reads {
                    steps.push(Step { invoked: read.invoked, returned: read.returned, operation, read: Some(read) });
                }
            }
            steps.push(Step { invoked: *invoked, returned: returned.unwrap_or(NEVER), operation, read: None });
        }
        steps.sort_by_key(|step| step.invoked);
        Self { operations, steps, clock_error, rule }
    }

    /// Searches for a complete order. Keeps the longest incomplete one for the explanation of a violation.
    fn run(&self, keys: usize) -> Verdict {
        let mut stack = vec![State { admitted: 0, pending: Vec::new(), cells: vec![EMPTY; keys] }];
        let mut longest = stack[0].clone();
        let mut visited = HashSet::new();

        while let Some(mut state) = stack.pop() {
            let next_deadline = self.admit(&mut state);
            if next_deadline == NEVER {
                // Only steps with an unknown outcome remain, and they need not take effect.
                return Verdict::Serializable;
            }

            // Different orders can lead to the same state. Only its hash is stored, to save memory.
            if !visited.insert(BuildHasherDefault::<DefaultHasher>::default().hash_one(&state)) {
                continue;
            }
            if visited.len() > BUDGET {
                return Verdict::Undecided;
            }

            // Try each pending step as the next one. The stack takes the step that returned first before the others.
            for (place, step) in state.pending.iter().enumerate() {
                let mut next = state.clone();
                if self.apply(&self.steps[*step], &mut next.cells).is_ok() {
                    next.pending.remove(place);
                    stack.push(next);
                }
            }

            if state.ordered_steps() >= longest.ordered_steps() {
                longest = state;
            }
        }
        Verdict::Violation(self.explain(&longest))
    }

    /// Admits the steps that overlap all pending ones. Returns the time at which the first pending step returned.
    fn admit(&self, state: &mut State) -> u64 {
        loop {
            let due = state.pending.last().map_or(NEVER, |step| self.steps[*step].returned);
            let Some(step) = self.steps.get(state.admitted).filter(|step| step.invoked <= due) else { return due };
            let place = state.pending.partition_point(|other| self.steps[*other].returned > step.returned);
            state.pending.insert(place, state.admitted);
            state.admitted += 1;
        }
    }

    /// Executes a step. After an error, `cells` can be partly changed.
    fn apply(&self, step: &Step<'_>, cells: &mut [Cell]) -> Result<(), Objection> {
        if let Some(read) = step.read {
            for fact in &read.facts {
                cells[fact.key].readers += 1;
                observe(&mut cells[fact.key], fact, step)?;
            }
            return Ok(());
        }

        // The earlier reads and the conditions must hold at the commit.
        let operation = &self.operations[step.operation];
        for fact in operation.reads.iter().flat_map(|read| &read.facts) {
            if self.rule.protects_reads_of(operation) {
                cells[fact.key].readers -= 1;
            }
            observe(&mut cells[fact.key], fact, step)?;
        }
        for fact in &operation.facts {
            observe(&mut cells[fact.key], fact, step)?;
        }

        self.apply_writes(step, cells)
    }

    /// Applies the writes of an operation. A renewal changes no value, so it needs no check of readers.
    fn apply_writes(&self, step: &Step<'_>, cells: &mut [Cell]) -> Result<(), Objection> {
        let operation = &self.operations[step.operation];
        let expiry = |ttl: u64| (step.invoked + ttl).saturating_sub(self.clock_error);
        for (key, write) in &operation.writes {
            let cell = &mut cells[*key];
            match *write {
                Write::Renew(ttl) => cell.expires = cell.expires.max(expiry(ttl)),
                _ if cell.readers != 0 => return Err(("validation of reads", *key)),
                Write::Put { token: Some(token), .. } if token <= cell.token => return Err(("fencing tokens", *key)),
                Write::Put { value, ttl, token } => {
                    let expires = ttl.map_or(NEVER, expiry);
                    let token = token.unwrap_or(cell.token);
                    *cell = Cell { value: Some(value), expires, token, ..EMPTY };
                }
                Write::Delete => *cell = Cell { token: cell.token, ..EMPTY },
                Write::Add(by) => cell.value = Some(cell.value.unwrap_or(0) + by),
            }
        }
        Ok(())
    }

    /// Describes why no pending step can follow the longest order.
    fn explain(&self, longest: &State) -> Violation {
        let mut violation = Violation::new("serial order", Vec::new(), "no operation can be next".to_owned());
        for step in longest.pending.iter().rev().map(|step| &self.steps[*step]) {
            let Err((property, key)) = self.apply(step, &mut longest.cells.clone()) else { continue };
            if violation.operations.is_empty() {
                violation.property = property;
            }
            violation.operations.push(step.operation);
            let cell = longest.cells[key];
            let operation = &self.operations[step.operation];
            violation.explanation += &format!("\n  {property}: key {key} is {cell:?} before {operation:?}");
        }
        violation
    }
}

/// Checks a fact against a key. Lets the value expire only if the fact needs it.
fn observe(cell: &mut Cell, fact: &Fact, step: &Step<'_>) -> Result<(), Objection> {
    if step.invoked <= cell.known_expired && fact.fits(cell.value) {
        return Ok(());
    }

    // Only the expiry of the value can still explain the fact.
    if cell.expires == NEVER || !fact.fits(None) {
        return Err(("serial order", fact.key));
    }
    if step.returned < cell.expires {
        return Err(("time to live", fact.key));
    }
    cell.known_expired = cell.known_expired.min(step.returned);
    Ok(())
}
