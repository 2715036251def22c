//! Splits a client's request by group into a plan, so that the protocol needs no cluster map.
//!
//! The plan also names the *home group*, which keeps the outcome, and has a *fingerprint*: a hash of all reads,
//! conditions and writes. Groups use it to tell a retry from another transaction with the same id. Every coordinator
//! must therefore compute the same hash, whichever groups own the keys.

mod ranges;

pub use ranges::{plan_range, range_rows};

use crate::{Plan, PlannedPart, Schedule};
use bytes::Bytes;
use fulcrum_cluster::key::{LimitError, validate_append, validate_key, validate_value};
use fulcrum_cluster::limits::{MAX_TRANSACTION_BYTES, MAX_TRANSACTION_KEYS, MAX_TRANSACTION_OPS};
use fulcrum_cluster::{ClusterMap, Keyspace, locks};
use fulcrum_types::{
    ClusterVersion, CommitRequest, Condition, Fence, Fingerprint, InKeyspace, KeyCondition, KeyWrite, KeyspaceId,
    LogPosition, Mutation, NamedKey, Part, Participant, PrepareRequest, ReadCheck, RequestError, SessionToken, Slot,
    codec,
};
use ranges::CheckedRanges;
use std::collections::{BTreeMap, BTreeSet};
use xxhash_rust::xxh3::Xxh3;

/// Maximum number of different range reads in a commit. It limits the work of joining pages.
const MAX_RANGE_READS: usize = 4_096;

/// Splits a transaction by group.
///
/// # Errors
/// A keyspace is unknown or `async`, a key is written twice, or a limit is exceeded. No request has been sent to any
/// group.
pub fn plan(map: &ClusterMap, request: CommitRequest) -> Result<Plan, RequestError> {
    build_plan(PlanBuilder::new(map, |keyspace| keyspace.options.mode.is_strict()), request)
}

/// Like [`plan`], but accepts a keyspace that has changed to `async`. The plan serves only to recognize a recorded
/// commit, and must not be run.
pub(crate) fn plan_of_earlier_commit(map: &ClusterMap, request: CommitRequest) -> Result<Plan, RequestError> {
    build_plan(PlanBuilder::new(map, Keyspace::may_hold_transactions), request)
}

fn build_plan(mut builder: PlanBuilder<'_>, request: CommitRequest) -> Result<Plan, RequestError> {
    let operations = request.reads.len() + request.conditions.len() + request.fences.len() + request.writes.len();
    let deletes = request.writes.iter().filter(|write| write.what.mutation == Mutation::Delete).count();
    if !request.ranges.is_empty() && deletes > MAX_TRANSACTION_KEYS {
        return Err(LimitError::TooManyDeletes.into());
    }
    check_limit(operations, MAX_TRANSACTION_OPS, "reads, conditions and writes")?;

    // The order of the items is part of the fingerprint.
    for InKeyspace { keyspace, what } in request.reads {
        builder.add_read(&keyspace, what)?;
    }
    builder.add_ranges(request.ranges.into_iter().collect())?;
    for InKeyspace { keyspace, what } in request.conditions {
        builder.add_condition(&keyspace, what)?;
    }
    for InKeyspace { keyspace, what } in request.fences {
        builder.add_fence(&keyspace, &what)?;
    }
    for InKeyspace { keyspace, what } in request.writes {
        builder.add_write(&keyspace, what)?;
    }
    builder.check_size()?;

    // A read-only transaction records no decision, so any of its groups can be the home group.
    let Some(&any_group) = builder.parts.keys().next() else {
        return Err(invalid("the transaction is empty; add a read, a condition or a write".into()));
    };
    let (home, home_slot) = match builder.first_written.or(builder.first_condition) {
        Some((home, slot)) => (home, Some(slot)),
        None => (any_group, None),
    };

    // The parts are sorted by group, so that every coordinator sends the same list of participants.
    let parts = builder.parts.into_iter().map(|(participant, part)| PlannedPart {
        participant,
        seen: session_position(builder.map, &request.session, participant),
        part,
        is_limited: false,
        may_be_local: false,
    });
    let mut parts: Vec<_> = parts.collect();
    parts.sort_by_key(|planned| planned.participant.group);

    // A list in each prepare grows with the square of the groups. Only `Parallel` needs it.
    let uses_digest =
        parts.len() > PrepareRequest::PARALLEL_MAX && builder.map.cluster_version >= ClusterVersion::SECOND;

    Ok(Plan {
        id: request.id,
        priority: request.priority,
        fingerprint: Fingerprint(builder.hash.digest128()),
        home,
        home_slot,
        parts,
        schedule: if uses_digest { Schedule::HomeLastByDigest } else { Schedule::HomeLast },
    })
}

/// Finds a keyspace that takes part in a transaction.
///
/// # Errors
/// The keyspace is unknown or has always been `async`.
pub fn keyspace_of<'a>(map: &'a ClusterMap, name: &str) -> Result<&'a Keyspace, RequestError> {
    let keyspace = map.keyspace_by_name(name).ok_or_else(|| map.missing_keyspace(name))?;
    if !keyspace.may_hold_transactions() {
        return Err(RequestError::NoTransactions { keyspace: keyspace.name.clone(), mode: keyspace.options.mode });
    }
    Ok(keyspace)
}

/// Finds the group and the slot of a key that takes part in a transaction.
///
/// # Errors
/// The keyspace is unknown or has always been `async`, or the key exceeds a limit.
pub fn place(map: &ClusterMap, key: &NamedKey) -> Result<(Participant, Slot), RequestError> {
    let keyspace = keyspace_of(map, &key.keyspace)?;
    validate_key(&key.what)?;
    let slot = keyspace.slot_of(&key.what);
    Ok((Participant::new(keyspace.id, keyspace.slots.group_of(slot)), slot))
}

/// Returns the position that the history of a participant must contain for a session.
#[must_use]
pub fn session_position(map: &ClusterMap, session: &SessionToken, at: Participant) -> Option<LogPosition> {
    map.keyspace(at.keyspace)?.scaling.session_position(at.group, &session.groups)
}

/// Tags that precede each item in the fingerprint, so that a read never hashes like a write.
mod tag {
    pub(super) const RANGE: u8 = 0;
    pub(super) const READ: u8 = 1;
    pub(super) const CONDITION: u8 = 2;
    pub(super) const PUT: u8 = 3;
    pub(super) const DELETE: u8 = 4;
    pub(super) const PUT_UNTIL: u8 = 5;
    pub(super) const PUT_KEEPING_EXPIRY: u8 = 6;
    pub(super) const APPEND: u8 = 7;
    pub(super) const INCREMENT: u8 = 16;
    pub(super) const INCREMENT_UP_TO: u8 = 17;
}

/// Numbers that name the kind of a condition in the fingerprint.
mod condition_tag {
    pub(super) const ABSENT: u64 = 1;
    pub(super) const EXISTS: u64 = 2;
    pub(super) const VERSION_IS: u64 = 3;
    pub(super) const VALUE_IS: u64 = 4;
    pub(super) const UNCHANGED_SINCE: u64 = 5;
}

/// Collects the items of a transaction by group, and computes its size and its fingerprint.
struct PlanBuilder<'a> {
    map: &'a ClusterMap,
    /// Whether a keyspace may take part.
    accepts: fn(&Keyspace) -> bool,
    parts: BTreeMap<Participant, Part>,
    /// Detects a key that is written twice.
    written: BTreeSet<(KeyspaceId, Bytes)>,
    /// Determines the home group. Without a write, `first_condition` does.
    first_written: Option<(Participant, Slot)>,
    first_written_key: Option<(KeyspaceId, Bytes)>,
    first_condition: Option<(Participant, Slot)>,
    /// The total size of the keys and values.
    bytes: usize,
    hash: Xxh3,
}

impl<'a> PlanBuilder<'a> {
    fn new(map: &'a ClusterMap, accepts: fn(&Keyspace) -> bool) -> Self {
        Self {
            map,
            accepts,
            parts: BTreeMap::new(),
            written: BTreeSet::new(),
            first_written: None,
            first_written_key: None,
            first_condition: None,
            bytes: 0,
            hash: Xxh3::new(),
        }
    }

    fn add_read(&mut self, keyspace: &str, read: ReadCheck) -> Result<(), RequestError> {
        let (_, participant) = self.add_key(keyspace, &read.key, tag::READ)?;
        self.hash_number(read.version.0);
        self.hash_number(read.exists.into());
        self.parts.entry(participant).or_default().reads.push(read);
        Ok(())
    }

    /// Adds a check of each range to the parts of all its groups.
    fn add_ranges(&mut self, tokens: BTreeSet<InKeyspace<Bytes>>) -> Result<(), RequestError> {
        check_limit(tokens.len(), MAX_RANGE_READS, "different range reads")?;
        let mut ranges = CheckedRanges::default();
        for InKeyspace { keyspace, what: token } in tokens {
            ranges.add(self.begin_item(&keyspace, tag::RANGE)?, &token)?;
            self.hash_number(token.len() as u64);
            self.hash.update(&token);
        }
        for (participant, check) in ranges.into_checks()? {
            self.parts.entry(participant).or_default().ranges.push(check);
        }
        Ok(())
    }

    /// Adds a condition to the part of its key's group.
    fn add_condition(&mut self, keyspace: &str, condition: KeyCondition) -> Result<(), RequestError> {
        let (keyspace, participant) = self.add_key(keyspace, &condition.key, tag::CONDITION)?;

        // The fingerprint covers the kind of the condition and its operand.
        match &condition.condition {
            Condition::None => return Err(invalid("a condition is empty; set it or remove it".into())),
            Condition::Absent => self.hash_number(condition_tag::ABSENT),
            Condition::Exists => self.hash_number(condition_tag::EXISTS),
            Condition::VersionIs(version) => {
                self.hash_number(condition_tag::VERSION_IS);
                self.hash_number(version.0);
            }
            Condition::ValueIs(value) => {
                validate_value(value)?;
                self.hash_number(condition_tag::VALUE_IS);
                self.hash_and_count(value);
            }
            Condition::UnchangedSince(version) => {
                self.hash_number(condition_tag::UNCHANGED_SINCE);
                self.hash_number(version.0);
            }
        }

        self.first_condition.get_or_insert_with(|| (participant, keyspace.slot_of(&condition.key)));
        self.parts.entry(participant).or_default().conditions.push(condition);
        Ok(())
    }

    /// Adds a fence, as a condition on the key that stores its lock.
    fn add_fence(&mut self, keyspace: &str, fence: &Fence) -> Result<(), RequestError> {
        validate_key(&fence.name)?;
        let found = self.map.keyspace_by_name(keyspace).ok_or_else(|| self.map.missing_keyspace(keyspace))?;
        let key = locks::key_of(&fence.name, found.options.partitioning());
        self.add_condition(keyspace, KeyCondition { key, condition: Condition::VersionIs(fence.token) })
    }

    /// Adds a write to the part of its key's group. The first write determines the home group.
    fn add_write(&mut self, keyspace: &str, write: KeyWrite) -> Result<(), RequestError> {
        if locks::is_reserved(&write.key) {
            return Err(LimitError::ReservedKey.into());
        }
        write.mutation.check_version(self.map.cluster_version)?;

        // The fingerprint covers the kind of the write and all its fields.
        let (keyspace, participant) = match &write.mutation {
            Mutation::Put { value, ttl } => {
                validate_value(value)?;
                let placed = self.add_key(keyspace, &write.key, tag::PUT)?;
                self.hash_and_count(value);
                let ttl = ttl.map_or(0, |ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX));
                self.hash_number(ttl);
                placed
            }
            Mutation::PutUntil { value, expires_at_ms } => {
                validate_value(value)?;
                let placed = self.add_key(keyspace, &write.key, tag::PUT_UNTIL)?;
                self.hash_and_count(value);
                self.hash_number(*expires_at_ms);
                placed
            }
            Mutation::PutKeepingExpiry { value } => {
                validate_value(value)?;
                let placed = self.add_key(keyspace, &write.key, tag::PUT_KEEPING_EXPIRY)?;
                self.hash_and_count(value);
                placed
            }
            Mutation::Delete => self.add_key(keyspace, &write.key, tag::DELETE)?,
            Mutation::Increment { by, ttl, at_least } => {
                let placed = self.add_key(keyspace, &write.key, tag::INCREMENT)?;
                self.hash.update(&codec::encode(&(by, ttl, at_least)));
                placed
            }
            Mutation::IncrementUpTo { by, ttl, at_least, at_most } => {
                let placed = self.add_key(keyspace, &write.key, tag::INCREMENT_UP_TO)?;
                self.hash.update(&codec::encode(&(by, ttl, at_least, at_most)));
                placed
            }
            Mutation::Append { value, ttl } => {
                validate_value(value)?;
                let placed = self.add_key(keyspace, &write.key, tag::APPEND)?;
                self.hash_and_count(value);
                self.hash.update(&codec::encode(ttl));
                placed
            }
            Mutation::Renew { .. } => {
                let reason = "a transaction cannot renew a value; nothing was applied; send the renewal in a batch";
                return Err(invalid(reason.into()));
            }
        };

        let first_key = self.first_written_key.get_or_insert_with(|| (keyspace.id, write.key.clone()));

        // Only the entry that commits can number an append, and a key can have only one intent.
        if write.mutation.is_append() {
            let partitioning = keyspace.options.partitioning();
            let partition = validate_append(&write.key, partitioning)?;
            if (keyspace.id, partition) != (first_key.0, partitioning.partition_key(&first_key.1)) {
                let reason = "the appends of a transaction must have the keyspace and the partition key of its first \
                              write; nothing was applied; append within one partition key, and list the appends first";
                return Err(invalid(reason.into()));
            }
        } else if !self.written.insert((keyspace.id, write.key.clone())) {
            return Err(invalid(format!(
                "key '{}' of keyspace '{}' is written twice; keep only the last write",
                write.key.escape_ascii(),
                keyspace.name
            )));
        }
        self.first_written.get_or_insert_with(|| (participant, keyspace.slot_of(&write.key)));
        self.parts.entry(participant).or_default().writes.push(write);
        Ok(())
    }

    /// Finds the keyspace of an item, and adds it to the fingerprint.
    fn begin_item(&mut self, keyspace: &str, tag: u8) -> Result<&'a Keyspace, RequestError> {
        let Some(keyspace) = self.map.keyspace_by_name(keyspace) else {
            return Err(self.map.missing_keyspace(keyspace));
        };
        if !(self.accepts)(keyspace) {
            return Err(RequestError::NoTransactions { keyspace: keyspace.name.clone(), mode: keyspace.options.mode });
        }
        self.hash.update(&[tag]);
        self.hash_number(keyspace.id.0);
        Ok(keyspace)
    }

    /// Finds the group of a key. Adds the key to the fingerprint and to the total size.
    fn add_key(&mut self, keyspace: &str, key: &Bytes, tag: u8) -> Result<(&'a Keyspace, Participant), RequestError> {
        let keyspace = self.begin_item(keyspace, tag)?;
        validate_key(key)?;
        self.hash_and_count(key);
        Ok((keyspace, Participant::new(keyspace.id, keyspace.group_of(key))))
    }

    fn hash_number(&mut self, number: u64) {
        self.hash.update(&number.to_be_bytes());
    }

    /// Adds a length and its bytes to the fingerprint, and counts the bytes towards the limit.
    fn hash_and_count(&mut self, bytes: &[u8]) {
        self.bytes += bytes.len();
        self.hash_number(bytes.len() as u64);
        self.hash.update(bytes);
    }

    fn check_size(&self) -> Result<(), RequestError> {
        let keys = self.parts.values().map(distinct_keys).sum();
        if keys > MAX_TRANSACTION_KEYS && self.parts.values().any(deletes_in_range) {
            return Err(LimitError::TooManyDeletes.into());
        }
        check_limit(keys, MAX_TRANSACTION_KEYS, "keys")?;
        check_limit(self.bytes, MAX_TRANSACTION_BYTES, "bytes of keys and values")
    }
}

/// Whether a part deletes a key of a range that it has read.
fn deletes_in_range(part: &Part) -> bool {
    let mut deletes = part.writes.iter().filter(|write| write.mutation == Mutation::Delete);
    deletes.any(|write| part.ranges.iter().any(|check| check.range.contains(&write.key)))
}

/// Counts each key of a part once, even if the transaction reads, tests and writes it.
fn distinct_keys(part: &Part) -> usize {
    let read = part.reads.iter().map(|read| &read.key);
    let tested = part.conditions.iter().map(|test| &test.key);
    let written = part.writes.iter().filter(|write| !write.mutation.is_append()).map(|write| &write.key);
    let appends = part.writes.iter().filter(|write| write.mutation.is_append()).count();
    read.chain(tested).chain(written).collect::<BTreeSet<_>>().len() + appends
}

fn check_limit(count: usize, limit: usize, unit: &str) -> Result<(), RequestError> {
    if count > limit {
        return Err(invalid(format!(
            "the transaction has {count} {unit}, at most {limit} are allowed; split it into several transactions"
        )));
    }
    Ok(())
}

fn invalid(reason: String) -> RequestError {
    RequestError::Invalid { reason }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Shape;
    use fulcrum_cluster::{ClusterId, KeyspaceOptions, NodeInfo};
    use fulcrum_placement::AddKeyspace;
    use fulcrum_test_support::encodings::Encodings;
    use fulcrum_types::{ErrorAction, GroupId, KeyRange, Mode, NodeId, RangeToken, TransactionId, Version};

    fn map() -> ClusterMap {
        let mut map = ClusterMap::new(ClusterId::of_number(1));
        for node in 1..=3 {
            map.set_node(NodeId(node), NodeInfo::new(format!("127.0.0.1:{node}")));
        }
        for (name, mode) in [("orders", Mode::Sync), ("stock", Mode::Raft), ("cache", Mode::Async)] {
            map.add_keyspace(name, KeyspaceOptions::of(mode, 3)).unwrap();
        }
        map
    }

    fn put(keyspace: &str, key: &str) -> InKeyspace<KeyWrite> {
        let what = KeyWrite::new(Bytes::copy_from_slice(key.as_bytes()), Mutation::put(Bytes::from_static(b"v")));
        InKeyspace { keyspace: keyspace.into(), what }
    }

    fn read(keyspace: &str, key: &str) -> InKeyspace<ReadCheck> {
        let what = ReadCheck { key: Bytes::copy_from_slice(key.as_bytes()), version: Version(1), exists: true };
        InKeyspace { keyspace: keyspace.into(), what }
    }

    fn writes(writes: Vec<InKeyspace<KeyWrite>>) -> CommitRequest {
        CommitRequest { writes, ..CommitRequest::default() }
    }

    #[test]
    fn the_group_of_the_first_written_key_is_the_home_group() {
        let map = map();
        let request = CommitRequest {
            reads: vec![read("stock", "{a}1")],
            ..writes(vec![put("orders", "{b}1"), put("stock", "{a}2"), put("orders", "{b}2")])
        };
        let plan = plan(&map, request).unwrap();
        let orders = map.keyspace_by_name("orders").unwrap();
        assert_eq!(plan.home.group, orders.group_of(b"{b}"));
        assert_eq!(plan.home_slot, Some(orders.slot_of(b"{b}")));
        assert_eq!((plan.shape(), plan.parts.len()), (Shape::Spanning, 2));
        let home = plan.parts.iter().find(|part| part.participant == plan.home).unwrap();
        assert_eq!((home.part.reads.len(), home.part.writes.len()), (0, 2));
    }

    #[test]
    #[ignore = "slow"]
    fn the_largest_transaction_fits_any_number_of_groups() {
        let mut map = map();
        let names: Vec<_> = (0..9).map(|number| format!("wide{number}")).collect();
        for name in &names {
            map.add_keyspace(name, KeyspaceOptions { groups: 127, ..KeyspaceOptions::of(Mode::Sync, 3) }).unwrap();
        }
        let puts: Vec<_> = (0..MAX_TRANSACTION_KEYS).map(|n| put(&names[n % 9], &n.to_string())).collect();
        assert!(plan(&map, writes(puts)).unwrap().parts.len() > 512);
    }

    #[test]
    fn a_key_that_is_read_and_written_counts_once() {
        let map = map();
        let keys = || (0..MAX_TRANSACTION_KEYS).map(|number| number.to_string());
        let mut request = writes(keys().map(|key| put("orders", &key)).collect());
        request.reads = keys().map(|key| read("orders", &key)).collect();
        plan(&map, request.clone()).unwrap();

        request.reads.push(read("stock", "0"));
        assert!(plan(&map, request.clone()).unwrap_err().to_string().contains("has 1025 keys"));
        request.reads = vec![read("orders", "0"); MAX_TRANSACTION_OPS];
        assert!(plan(&map, request).unwrap_err().to_string().contains("at most 4096"));
    }

    #[test]
    fn the_shape_of_a_plan_follows_from_its_groups_and_writes() {
        let map = map();
        let one = plan(&map, writes(vec![put("orders", "{b}1"), put("orders", "{b}2")])).unwrap();
        assert_eq!(one.shape(), Shape::OneGroup);
        let request =
            CommitRequest { reads: vec![read("stock", "a"), read("orders", "b")], ..CommitRequest::default() };
        assert_eq!(plan(&map, request).unwrap().shape(), Shape::ReadOnly);
    }

    #[test]
    fn the_fingerprint_depends_only_on_the_contents() {
        let map = map();
        let of = |request| plan(&map, request).unwrap().fingerprint;
        let once = of(writes(vec![put("orders", "a")]));
        let again = CommitRequest {
            id: TransactionId { begun_at_ms: 9, ..TransactionId::default() },
            ..writes(vec![put("orders", "a")])
        };
        assert_eq!(of(again), once);
        assert_ne!(of(writes(vec![put("stock", "a")])), once);
        assert_ne!(of(writes(vec![put("orders", "b")])), once);
        let mut keeping = put("orders", "a");
        keeping.what.mutation = Mutation::PutKeepingExpiry { value: keeping.what.mutation.value().unwrap().clone() };
        assert_ne!(of(writes(vec![keeping])), once);
        let second = Some(std::time::Duration::from_secs(1));
        let increments = [(1, None, None), (2, None, None), (1, second, None), (1, None, Some(0))];
        let fingerprints = increments.map(|(by, ttl, at_least)| {
            let what = KeyWrite::new("a", Mutation::Increment { by, ttl, at_least });
            of(writes(vec![InKeyspace { keyspace: "orders".into(), what }]))
        });
        assert_eq!(BTreeSet::from(fingerprints).len(), 4);
    }

    fn ranges(ranges: &[KeyRange], since: u64) -> CommitRequest {
        let since = BTreeMap::from([(GroupId(1), Version(since))]);
        let token = |range: &KeyRange| RangeToken { range: range.clone(), since: since.clone(), ..Default::default() };
        let named = |token| InKeyspace { keyspace: "orders".into(), what: codec::encode_versioned(&token) };
        CommitRequest { ranges: ranges.iter().map(token).map(named).collect(), ..CommitRequest::default() }
    }

    /// A client may retry a commit at a coordinator of another release.
    #[test]
    fn the_fingerprint_matches_the_golden_file() {
        let write =
            |key: &'static str, mutation| InKeyspace { keyspace: "orders".into(), what: KeyWrite::new(key, mutation) };
        let condition =
            |condition| InKeyspace { keyspace: "orders".into(), what: KeyCondition { key: "{b}".into(), condition } };
        let conditions = [
            Condition::Absent,
            Condition::Exists,
            Condition::VersionIs(Version(2)),
            Condition::ValueIs("v".into()),
            Condition::UnchangedSince(Version(3)),
        ];
        let request = CommitRequest {
            reads: vec![read("stock", "a")],
            conditions: conditions.map(condition).into(),
            writes: vec![
                put("orders", "{b}1"),
                write("{b}2", Mutation::Delete),
                write("{b}3", Mutation::increment(4)),
                write("{b}4", Mutation::PutUntil { value: "v".into(), expires_at_ms: 5 }),
            ],
            ..ranges(&[KeyRange::prefix(b"a/{b}/")], 6)
        };
        let Fingerprint(hash) = plan(&map(), request).unwrap().fingerprint;
        let golden = Encodings::default().with_text("fingerprint", &hash.to_string());
        golden.assert_golden(env!("CARGO_MANIFEST_DIR"), "fingerprint");
    }

    #[test]
    fn a_range_check_goes_to_the_group_of_its_partition_key_and_changes_the_fingerprint() {
        let map = map();
        let [one, other] = [1, 2].map(|since| plan(&map, ranges(&[KeyRange::prefix(b"a/{b}/")], since)).unwrap());
        assert_eq!(one.parts[0].participant.group, map.keyspace_by_name("orders").unwrap().group_of(b"{b}"));
        assert_eq!((one.shape(), one.parts[0].part.ranges.len()), (Shape::ReadOnly, 1));
        assert_ne!(one.fingerprint, other.fingerprint);
    }

    #[test]
    fn forged_range_checks_are_rejected() {
        let map = map();
        let reason = |request| plan(&map, request).unwrap_err().to_string();
        assert!(reason(ranges(&[KeyRange::new("{a}", "{a}".repeat(2000))], 0)).contains("6000 bytes"));
        let many = Vec::from_iter((0..17).map(|number| KeyRange::prefix(format!("{number}/").as_bytes())));
        assert!(reason(ranges(&many, 0)).contains("17 ranges"));
        let mut damaged = ranges(&[KeyRange::prefix(b"{a}")], 0);
        damaged.ranges[0].what.truncate(5);
        assert!(reason(damaged).contains("cannot decode a range check"));
    }

    #[test]
    fn invalid_transactions_are_rejected_with_a_reason() {
        let map = map();
        let refused = |request| plan(&map, request).unwrap_err();
        assert_eq!(refused(writes(vec![put("cache", "a")])).code(), "NO_TRANSACTIONS");
        assert_eq!(refused(writes(vec![put("none", "a")])).code(), "UNKNOWN_KEYSPACE");
        let twice = refused(writes(vec![put("orders", "a"), put("orders", "a")]));
        assert!(twice.to_string().contains("written twice"), "{twice}");
        let mut reserved = put("orders", "a");
        reserved.what.key = locks::key_of(b"a", fulcrum_cluster::Partitioning::HashTag);
        assert_eq!(refused(writes(vec![reserved])), RequestError::from(LimitError::ReservedKey));
        assert_eq!(refused(CommitRequest::default()).action(), ErrorAction::FixRequest);
        let many = (0..=MAX_TRANSACTION_KEYS).map(|n| put("orders", &format!("{{a}}{n}")));
        let many = refused(writes(many.collect()));
        assert!(many.to_string().contains("at most 1024"), "{many}");
    }
}
