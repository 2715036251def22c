//! The keys of the applications, and the random choice of their jobs.
//!
//! Each partition key has three keys, and consecutive partition keys are in different keyspaces. The first three
//! partition keys hold items, the next two hold counters, and the last two hold one lock each.
//! The first lock is a key of a lease, which ranges and watches see. The second is stored as routers store a lock.

use crate::checks::serial_order::{Fact, Key, Test, Write};
use crate::environment::rng::Rng;
use crate::environment::time::{MS, Time};
use crate::run::situations::Situation;
use bytes::Bytes;
use fulcrum_cluster::{Partitioning, locks};
use fulcrum_types::{Condition, Direction, KeyRange, KeyspaceId, RangeRead, Version};
use std::ops::Range;

/// Number of keys per partition key.
const KEYS_PER_PARTITION: usize = 3;
const COUNTERS: Range<Key> = 3 * KEYS_PER_PARTITION..5 * KEYS_PER_PARTITION;
const LOCKS: [Key; 2] = [5 * KEYS_PER_PARTITION, 6 * KEYS_PER_PARTITION];
/// The lock that has a name instead of a key.
pub(super) const NAMED_LOCK: Key = LOCKS[1];
pub(super) const KEYS: usize = 7 * KEYS_PER_PARTITION;
/// The lower bound of all counters. They start at 0, so their sum is always 0.
pub(super) const COUNTER_MIN: i64 = -10;

/// What a client does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// Reads and writes items.
    Writer,
    /// Reads a key right after another client has sent a write of that key, and commits later.
    Reader,
    /// Transfers between counters.
    Teller,
    /// Acquires a lock, renews it and writes with its token.
    LockHolder,
}

/// A lock that a client has acquired. It may have expired since.
#[derive(Clone, Copy, Debug)]
pub(super) struct Lease {
    pub(super) key: Key,
    pub(super) value: i64,
    pub(super) token: Version,
    /// Whether the client has not read the item that the lock protects yet.
    pub(super) is_new: bool,
}

/// A read of those among `keys` that are in the keyspace of the first one.
#[derive(Clone, Debug)]
pub(super) struct Span {
    pub(super) keys: Range<Key>,
    /// Whether the client reads a range. Otherwise it reads only the first key.
    pub(super) is_range: bool,
    pub(super) limit: u32,
    pub(super) reverse: bool,
}

impl Span {
    /// Whether the span has several partition keys.
    pub(super) fn is_wide(&self) -> bool {
        self.keys.len() > KEYS_PER_PARTITION
    }

    /// Returns the keys in ascending order.
    pub(super) fn members(&self) -> Vec<Key> {
        self.keys.clone().filter(|key| keyspace_of(*key) == keyspace_of(self.keys.start)).collect()
    }
}

/// The requests of a job.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Shape {
    /// One request per span, and then a commit.
    #[default]
    Transaction,
    /// One consistent read of all spans.
    Snapshot,
    /// One write without a coordinator.
    Single,
    /// A linearizable get of this key, without a coordinator.
    Get(Key),
}

/// One operation of an application. Its `Debug` text is part of the trace.
#[derive(Clone, Debug, Default)]
pub(super) struct Job {
    /// The situation that the run counts if the job succeeds.
    pub(super) situation: Option<Situation>,
    pub(super) shape: Shape,
    pub(super) spans: Vec<Span>,
    /// The job's only condition or bound, as the checker sees it.
    pub(super) guard: Option<Fact>,
    /// The condition on the key of `guard`.
    pub(super) condition: Condition,
    pub(super) writes: Vec<(Key, Write)>,
    /// Longest pause after a read and after the job.
    pub(super) pause: Time,
}

impl Job {
    /// Reads whole partition keys at one moment.
    pub(super) fn snapshot_of(keys: Range<Key>) -> Self {
        let span = |first: Key| Span {
            keys: first..first + KEYS_PER_PARTITION,
            is_range: first != NAMED_LOCK,
            limit: 0,
            reverse: false,
        };
        Self::snapshot(keys.step_by(KEYS_PER_PARTITION).map(span).collect())
    }

    /// Reads spans at one moment.
    fn snapshot(spans: Vec<Span>) -> Self {
        Self { situation: Some(Situation::ConsistentReadOfRanges), shape: Shape::Snapshot, spans, ..Self::default() }
    }

    fn single(situation: Situation, key: Key, write: Write) -> Self {
        Self { situation: Some(situation), shape: Shape::Single, writes: vec![(key, write)], ..Self::default() }
    }

    /// Makes the job conditional on the fencing token of a lease.
    fn fenced(self, lease: &Lease) -> Self {
        let guard = Some(Fact::is(lease.key, Some(lease.value)));
        Self { guard, condition: Condition::VersionIs(lease.token), ..self }
    }
}

pub(super) fn keyspace_of(key: Key) -> KeyspaceId {
    KeyspaceId(1 + (key / KEYS_PER_PARTITION % 2) as u64)
}

/// Chooses the jobs of all clients.
pub(super) struct Workload {
    seed: u64,
    rng: Rng,
    /// Number of items.
    items: usize,
    has_wide_ranges: bool,
    think_max: Time,
    /// Percentage of a holder's jobs that are renewals.
    renewal_percent: u32,
    /// The value of the last put.
    last_value: i64,
    /// The key of the last write that a client has sent.
    pub(super) last_written: Key,
}

impl Workload {
    pub(super) fn new(seed: u64, has_wide_ranges: bool, mut rng: Rng) -> Self {
        // Only the third partition key shares its keyspace with another one of the items.
        let items = if has_wide_ranges { 3 } else { rng.one_of(&[2, 3]) } * KEYS_PER_PARTITION;
        let think_max = rng.one_of(&[30, 100]) * MS;
        let renewal_percent = rng.one_of(&[10, 70]);
        Self { seed, items, has_wide_ranges, think_max, renewal_percent, rng, last_value: 0, last_written: 0 }
    }

    /// Returns the bytes under which the groups store a key.
    pub(super) fn name_of(&self, key: Key) -> Bytes {
        let name = self.client_name_of(key);
        if key == NAMED_LOCK { locks::key_of(&name, Partitioning::HashTag) } else { name }
    }

    pub(super) fn client_name_of(&self, key: Key) -> Bytes {
        format!("{{{}.{}}}/{}", self.seed, key / KEYS_PER_PARTITION, key % KEYS_PER_PARTITION).into()
    }

    /// Returns the request for a span.
    pub(super) fn read_of(&self, span: &Span) -> RangeRead {
        let Range { start, end } = span.keys;
        let partition = if span.is_wide() { String::new() } else { format!("{}}}/", start / KEYS_PER_PARTITION) };
        let ends_with_prefix = !span.is_wide() && end.is_multiple_of(KEYS_PER_PARTITION);
        let end = if ends_with_prefix { Bytes::new() } else { self.client_name_of(end) };
        RangeRead {
            prefix: format!("{{{}.{partition}", self.seed).into(),
            within: KeyRange::new(self.client_name_of(start), end),
            direction: Direction::reverse_if(span.reverse),
            limit: span.limit,
            keys_only: false,
        }
    }

    /// Draws the next job of a client.
    pub(super) fn choose(&mut self, role: Role, lease: &mut Option<Lease>) -> Job {
        let job = match role {
            Role::Writer => self.writer_job(),
            Role::Reader => self.reader_job(),
            Role::Teller => self.transfer_job(),
            Role::LockHolder => self.lock_job(lease),
        };
        Job { pause: job.pause.max(self.think_max), ..job }
    }

    /// Draws a get of the last written key or of a lock.
    pub(super) fn get_job(&mut self) -> Job {
        let key = if self.rng.percent(75) { self.last_written } else { self.rng.one_of(&LOCKS) };
        Job { shape: Shape::Get(key), pause: 10 * MS, ..Job::default() }
    }

    /// Draws a read of `key` alone, of its whole partition key, or of the items of its keyspace.
    fn span_around(&mut self, key: Key) -> Span {
        if self.has_wide_ranges && self.rng.percent(60) {
            let start = key % (2 * KEYS_PER_PARTITION) - self.rng.one_of(&[0, key % KEYS_PER_PARTITION]);
            let keys = start..start - start % KEYS_PER_PARTITION + 3 * KEYS_PER_PARTITION;
            return Span {
                keys,
                is_range: true,
                limit: self.rng.one_of(&[0, 0, 1, 2, 3]),
                reverse: self.rng.percent(50),
            };
        }

        let first = key - key % KEYS_PER_PARTITION;
        let keys = if self.rng.percent(50) { first..first + KEYS_PER_PARTITION } else { key..key + 1 };
        let is_range = keys.len() > 1 || self.rng.percent(85);
        let span = Span { keys, is_range, limit: self.rng.one_of(&[0, 0, 1, 2]), reverse: self.rng.percent(50) };
        // No range contains a named lock.
        if key == NAMED_LOCK { Span { keys: key..key + 1, is_range: false, ..span } } else { span }
    }

    fn draw_spans(&mut self, count: u64) -> Vec<Span> {
        let mut spans = Vec::new();
        for _ in 0..count {
            let key = self.rng.index(self.items);
            spans.push(self.span_around(key));
        }
        spans
    }

    /// Returns a put of a value that no other write has.
    fn put(&mut self, ttl: Option<Time>) -> Write {
        self.last_value += 1;
        Write::Put { value: self.last_value, ttl, token: None }
    }

    /// Returns writes of up to `count` different items.
    fn draw_writes(&mut self, count: u64) -> Vec<(Key, Write)> {
        let mut writes: Vec<(Key, Write)> = Vec::new();
        for _ in 0..count {
            let key = self.rng.index(self.items);
            let ttl = self.rng.range(40, 120) * MS;
            let write = match self.rng.below(4) {
                0 => Write::Delete,
                1 => self.put(None),
                _ => self.put(Some(ttl)),
            };
            if writes.iter().all(|(other, _)| *other != key) {
                writes.push((key, write));
            }
        }
        writes
    }

    fn writer_job(&mut self) -> Job {
        match self.rng.below(10) {
            0 => Job {
                situation: Some(Situation::SingleWrite),
                shape: Shape::Single,
                writes: self.draw_writes(1),
                ..Job::default()
            },
            1 => Job::snapshot(self.draw_spans(3)),
            2..6 => {
                Job { situation: Some(Situation::CommitWithoutReads), writes: self.draw_writes(2), ..Job::default() }
            }
            _ => {
                let reads = self.rng.range(1, 2);
                let writes = self.rng.range(1, 2);
                Job {
                    situation: Some(Situation::CommitWithRanges),
                    spans: self.draw_spans(reads),
                    writes: self.draw_writes(writes),
                    ..Job::default()
                }
            }
        }
    }

    fn reader_job(&mut self) -> Job {
        let mut spans = vec![self.span_around(self.last_written)];
        let more_spans = self.rng.one_of(&[0, 0, 1]);
        let write_count = self.rng.one_of(&[0, 0, 0, 1]);
        spans.extend(self.draw_spans(more_spans));

        // Snapshots draw the writes too. Recorded seeds depend on the order of the draws.
        let writes = self.draw_writes(write_count);
        if self.rng.percent(20) {
            return Job::snapshot(spans);
        }

        let situation =
            if write_count == 0 { Situation::ReadOnlyCommitWithRanges } else { Situation::CommitWithRanges };
        Job { situation: Some(situation), spans, writes, pause: 300 * MS, ..Job::default() }
    }

    /// Draws a transfer between two counters. In 20 % of the calls, returns a read of all counters instead.
    fn transfer_job(&mut self) -> Job {
        if self.rng.percent(20) {
            return Job::snapshot_of(COUNTERS);
        }

        let mut keys = [COUNTERS.start, COUNTERS.start + 1, COUNTERS.end - 2, COUNTERS.end - 1];
        self.rng.shuffle(&mut keys);
        let amount = self.rng.range(1, 12) as i64;
        let mut writes = vec![(keys[0], Write::Add(-amount)), (keys[1], Write::Add(amount))];
        // The first write determines the home group.
        self.rng.shuffle(&mut writes);

        let guard = Some(Fact { key: keys[0], test: Test::AtLeast(COUNTER_MIN + amount), holds: true });
        Job { situation: Some(Situation::TransferByIncrements), guard, writes, ..Job::default() }
    }

    /// Acquires a lock if the client has none. Otherwise uses, renews or releases the lock.
    fn lock_job(&mut self, lease: &mut Option<Lease>) -> Job {
        let Some(held) = lease else {
            let key = self.rng.one_of(&LOCKS);
            let ttl = self.rng.range(100, 400) * MS;
            let job = Job::single(Situation::LockAcquired, key, self.put(Some(ttl)));
            return Job { guard: Some(Fact::is(key, None)), condition: Condition::Absent, ..job };
        };

        // Each lock protects an item in the other keyspace.
        let item = held.key - LOCKS[0];
        if std::mem::take(&mut held.is_new) {
            return Job::snapshot_of(item..item + KEYS_PER_PARTITION);
        }

        let job = if self.rng.percent(self.renewal_percent) {
            let ttl = self.rng.range(20, 700) * MS;
            Job {
                pause: self.rng.one_of(&[0, 2 * ttl]),
                ..Job::single(Situation::LeaseRenewed, held.key, Write::Renew(ttl))
            }
        } else if self.rng.percent(10) {
            Job::single(Situation::LockReleased, held.key, Write::Delete)
        } else {
            Job { situation: Some(Situation::FencedCommit), writes: vec![(item, self.put(None))], ..Job::default() }
        };
        job.fenced(held)
    }
}
