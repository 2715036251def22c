//! What a keyspace accepts above its quota, and how the quota limits what its writes retain.

use super::*;
use crate::node::tests::fake::Bench;
use bytes::Bytes;
use fulcrum_storage::{Generation, Reader, Space, StateKind, state_range};

const QUOTA: u64 = 1_000;
pub(super) const EXCEEDED: Result<(), &str> = Err("QUOTA_EXCEEDED");
const SLOWED: Result<(), &str> = Err("OVERLOADED");
const ORDERED: [Mode; 4] = [Mode::Sync, Mode::Async, Mode::Raft, Mode::Paxos];

/// A keyspace with a quota, and the node that takes its writes.
pub(super) struct Tenant {
    pub(super) world: World,
    pub(super) node: NodeId,
}

impl Tenant {
    pub(super) fn new(mode: Mode) -> Self {
        Self::with(options(mode, Fsync::Always))
    }

    fn leaderless(conflicts: Conflicts) -> Self {
        Self::with(KeyspaceOptions { conflicts, ..options(Mode::Leaderless, Fsync::Always) })
    }

    fn with(options: KeyspaceOptions) -> Self {
        let is_ordered = options.mode.is_ordered();
        let mut world = World::new(KeyspaceOptions { max_bytes: QUOTA, ..options });
        let node = if is_ordered { world.primary() } else { NodeId(1) };
        world.until_in_sync(3);
        world.pass(2_100);
        Self { world, node }
    }

    /// Has the keys `a`, `b` and `c` with 1,000 bytes each, and the counter `count`.
    pub(super) fn full(mode: Mode) -> Self {
        Self::new(mode).filled()
    }

    fn filled(mut self) -> Self {
        let ops = ["a", "b", "c"].map(|key| sized(key, 1_000)).into_iter().chain([put("count", "9")]);
        assert_eq!(self.write(ops), Ok(()));
        self.world.pass(2_100);
        self
    }

    pub(super) fn ask(&mut self, operation: Operation) -> Result<(), &'static str> {
        self.world.ask(self.node, operation).map(drop).map_err(|error| error.code())
    }

    pub(super) fn write(&mut self, ops: impl IntoIterator<Item = WriteOp>) -> Result<(), &'static str> {
        self.ask(write(ops.into_iter().collect()))
    }

    /// A write of a client that maintains a low-water mark of 1.
    fn keyed(&self, client: u64, sequence: u64, ops: Vec<WriteOp>) -> WriteRequest {
        let issued_at_ms = at(self.world.ms).wall_ms;
        let key = IdempotencyKey {
            client: ClientId(client),
            sequence: Sequence(sequence),
            low_water: Sequence(1),
            issued_at_ms,
        };
        WriteRequest::new(Some(key), ops)
    }

    /// Gives a write the causal context of its key, if the keyspace has any.
    fn replacing(&mut self, op: WriteOp) -> WriteOp {
        let read = ReadRequest::new(Level::Session, Query::get(vec![op.key.clone()]));
        match self.world.ask(self.node, Operation::Read(read)).unwrap().answer {
            Answer::Objects(objects) => WriteOp { context: objects[0].context.clone(), ..op },
            _ => op,
        }
    }

    fn replace(&mut self, op: WriteOp) -> Result<(), &'static str> {
        let op = self.replacing(op);
        self.write([op])
    }

    pub(super) fn retained_bytes(&self) -> u64 {
        let replica = &self.world.nodes[&self.node].replicas.running()[&GROUP];
        replica.size(at(self.world.ms)).unwrap().retained_bytes
    }

    pub(super) fn wait_minutes(&mut self, minutes: u64) {
        for _ in 0..minutes / 5 {
            self.world.ms += 300_000;
            self.world.pass(3_200);
        }
        if self.world.options.mode.is_ordered() {
            self.node = self.world.primary();
        }
    }

    /// Deletes absent keys until the quota rejects that. Returns the accepted megabytes.
    pub(super) fn flood_with_deletes(&mut self) -> u64 {
        let accepted = (0..20).take_while(|round| self.write(absent_deletes(*round)).is_ok()).count();
        accepted as u64
    }
}

pub(super) fn sized(key: &'static str, bytes: usize) -> WriteOp {
    WriteOp::new(key, Mutation::put(vec![7; bytes]))
}

fn delete(key: &'static str) -> WriteOp {
    WriteOp::new(key, Mutation::Delete)
}

fn increment(key: &'static str) -> WriteOp {
    WriteOp::new(key, Mutation::increment(1))
}

fn long_key(number: u64) -> Bytes {
    number.to_be_bytes().repeat(500).into()
}

/// Deletes of 1 MB.
fn absent_deletes(round: u64) -> impl Iterator<Item = WriteOp> {
    (0..250).map(move |number| WriteOp::new(long_key(round * 250 + number), Mutation::Delete))
}

#[test]
fn above_its_quota_a_keyspace_accepts_what_does_not_grow_its_data() {
    let ordered = ORDERED.into_iter().map(Tenant::new);
    for tenant in ordered.chain([Conflicts::Siblings, Conflicts::LastWriterWins].map(Tenant::leaderless)) {
        let mut tenant = tenant.filled();
        let mode = tenant.world.options.mode;
        assert_eq!(tenant.replace(sized("new", 0)), EXCEEDED, "{mode}");
        assert_eq!(tenant.replace(sized("a", 1_001)), EXCEEDED, "{mode}");
        assert_eq!(tenant.replace(sized("a", 1_000)), Ok(()), "{mode}");
        assert_eq!(tenant.replace(sized("a", 10)), Ok(()), "{mode}");
        assert_eq!(tenant.replace(delete("absent")), Ok(()), "{mode}");

        let delete_b = tenant.replacing(delete("b"));
        assert_eq!(tenant.write([delete_b.clone(), sized("d", 1_001)]), EXCEEDED, "{mode}");
        assert_eq!(tenant.write([delete_b, sized("d", 1_000)]), Ok(()), "{mode}");
    }
}

#[test]
fn a_keyspace_of_exactly_its_quota_accepts_new_data() {
    let mut tenant = Tenant::new(Mode::Sync);
    for (op, expected) in [(sized("a", 999), Ok(())), (sized("b", 0), Ok(())), (sized("c", 0), EXCEEDED)] {
        assert_eq!(tenant.write([op]), expected);
        tenant.world.pass(2_100);
    }
    assert_eq!(tenant.world.nodes[&tenant.node].status().quotas, [("data".into(), (1_001, QUOTA))].into());
}

#[test]
fn a_leaderless_replica_reports_no_size_before_it_has_copied_the_data() {
    let Tenant { mut world, .. } = Tenant::leaderless(Conflicts::Siblings).filled();
    let empty = NodeId(3);
    world.crash(empty);
    world.disks.insert(empty, MemoryDisk::new());
    world.isolated = Some(empty);
    world.start(empty);
    world.pass(100);
    assert_eq!(world.nodes[&empty].replicas.running()[&GROUP].size(at(world.ms)), None);
}

#[test]
fn a_node_reports_its_sizes_to_the_nodes_of_all_groups() {
    let options = KeyspaceOptions { groups: 3, max_bytes: QUOTA, ..KeyspaceOptions::of(Mode::Sync, 1) };
    let mut bench = Bench::new(options);
    bench.effects(2_000, Vec::new());
    let receivers = bench.out.iter().filter_map(|output| match output {
        Output::Send { to, message, .. } if matches!(message.body, Body::Sizes(_)) => Some(to.0),
        _ => None,
    });
    assert_eq!(Vec::from_iter(receivers), [2, 3]);
}

#[test]
fn only_existing_counters_and_leases_change_above_the_quota() {
    for mut tenant in [Tenant::full(Mode::Async), Tenant::leaderless(Conflicts::Counter)] {
        if !tenant.world.options.mode.is_ordered() {
            assert_eq!(tenant.write((0..100).map(|_| increment("count"))), Ok(()));
            assert_eq!(tenant.write([WriteOp::new(long_key(0), Mutation::increment(1))]), Ok(()));
            tenant.world.pass(2_100);
        }
        assert_eq!(tenant.write([increment("count")]), Ok(()));
        assert_eq!(tenant.write([increment("other")]), EXCEEDED);
    }
    let renewal = WriteOp::renew("a", Version(1), Duration::from_secs(10));
    assert_eq!(Tenant::full(Mode::Sync).write([renewal]), Ok(()));
}

#[test]
fn a_write_gets_no_space_from_a_value_that_may_stay() {
    let mut tenant = Tenant::full(Mode::Sync);
    let conditional = WriteOp { condition: Condition::Exists, ..delete("a") };
    assert_eq!(tenant.write([conditional, sized("d", 10)]), EXCEEDED);

    let mut tenant = Tenant::leaderless(Conflicts::Siblings).filled();
    assert_eq!(tenant.write([sized("a", 10)]), EXCEEDED, "a blind put adds a sibling");
    let delete_a = tenant.replacing(delete("a"));
    assert_eq!(tenant.write([delete_a.clone(), delete_a, sized("d", 1_500)]), EXCEEDED);
}

#[test]
fn concurrent_writes_spend_the_space_of_a_value_once() {
    let mut tenant = Tenant::full(Mode::Raft);
    let batches = [
        vec![delete("a"), sized("d", 1_000)],
        vec![delete("a"), sized("e", 1_000)],
        vec![sized("a", 1_000)],
        vec![delete("a")],
    ];
    let ids = batches.map(|ops| tenant.world.submit(tenant.node, group_request(write(ops))));
    tenant.world.pass(100);
    assert_eq!(ids.map(|id| tenant.world.replies[&id].is_ok()), [true, false, false, true]);
}

#[test]
fn a_retry_above_the_quota_gets_its_stored_outcome_even_after_a_failover() {
    for mode in ORDERED {
        let mut tenant = Tenant::new(mode);
        let [first, second] = [1, 2].map(|sequence| {
            let op = WriteOp::new(long_key(sequence), Mutation::put("value"));
            Operation::Write(vec![tenant.keyed(1, sequence, vec![op, sized("small", 0)])])
        });
        let stored = tenant.world.ask(tenant.node, first.clone()).unwrap().answer;
        assert_eq!(tenant.write([delete("small")]), Ok(()));
        tenant.world.pass(2_100);

        let backup = NodeId(tenant.node.0 % 3 + 1);
        assert_eq!(tenant.world.ask(backup, second.clone()).unwrap_err().code(), "NOT_PRIMARY", "{mode}");
        tenant.world.crash(tenant.node);
        tenant.node = tenant.world.primary();
        assert_eq!(tenant.ask(second), EXCEEDED, "{mode}");
        assert_eq!(tenant.world.ask(tenant.node, first).unwrap().answer, stored, "{mode}");
    }
}

#[test]
fn a_leaderless_retry_passes_above_the_quota() {
    let mut tenant = Tenant::leaderless(Conflicts::Siblings);
    let first = Operation::Write(vec![tenant.keyed(1, 1, vec![sized("a", 2_000), sized("b", 10)])]);
    assert_eq!(tenant.ask(first.clone()), Ok(()));
    assert_eq!(tenant.replace(delete("b")), Ok(()));
    tenant.world.pass(2_100);
    assert_eq!(tenant.write([sized("b", 10)]), EXCEEDED);
    assert_eq!(tenant.ask(first), Ok(()));
}

#[test]
fn a_primary_rejects_no_write_before_it_has_applied_those_that_it_admitted_below_the_quota() {
    let mut tenant = Tenant::full(Mode::Sync);
    assert_eq!(tenant.write([sized("new", 0)]), EXCEEDED);
    assert_eq!(tenant.write(["a", "b", "c"].map(delete)), Ok(()));
    tenant.world.pass(2_100);

    // The first attempt waits for a disk while the keyspace passes its quota again.
    assert_eq!(tenant.write([sized("a", 2_000)]), Ok(()));
    let attempt = Operation::Write(vec![tenant.keyed(1, 1, vec![sized("new", 0)])]);
    tenant.world.stalled = Some(tenant.node);
    tenant.world.begin(tenant.node, attempt.clone());
    while tenant.world.nodes[&tenant.node].status().quotas["data"].0 <= QUOTA {
        tenant.world.pass(20);
    }
    assert_eq!(tenant.ask(attempt), Err("NOT_READY"));
}

#[test]
fn a_group_redirects_a_key_of_another_group_although_it_is_above_the_quota() {
    for mode in [Mode::Sync, Mode::Leaderless] {
        let mut tenant = Tenant::with(KeyspaceOptions { groups: 2, ..options(mode, Fsync::Always) });
        let keyspace = map(tenant.world.options.clone()).keyspace(KEYSPACE).unwrap().clone();
        let [own, foreign] = [true, false].map(|is_own| {
            let key = (0..).map(long_key).find(|key| (keyspace.group_of(key) == GROUP) == is_own).unwrap();
            WriteOp::new(key, Mutation::put("value"))
        });
        assert_eq!(tenant.write([own.clone()]), Ok(()));
        tenant.world.pass(2_100);
        assert_eq!(tenant.write([WriteOp::new(own.key, Mutation::put("longer value"))]), EXCEEDED, "{mode}");
        assert_eq!(tenant.write([foreign]), Err("WRONG_GROUP"), "{mode}");
    }
}

#[test]
#[ignore = "slow"]
fn tombstones_stop_all_writes_but_those_that_clean_up_until_they_expire() {
    let mut tenant = Tenant::full(Mode::Sync);
    assert_eq!(tenant.flood_with_deletes(), 8);
    tenant.world.crash(tenant.node);
    tenant.world.start(tenant.node);
    tenant.world.pass(4_000);
    assert_eq!(tenant.retained_bytes(), 8 * 250 * 4_016);
    tenant.node = tenant.world.primary();
    for op in [delete("absent"), increment("count"), sized("a", 1_000)] {
        assert_eq!(tenant.write([op]), EXCEEDED);
    }

    // Absent keys beside an existing one pass at a limited rate, which leaves renewals and plain deletes alone.
    assert_eq!(tenant.write(absent_deletes(8).chain([delete("a")])), Ok(()));
    assert_eq!(tenant.write(absent_deletes(9).chain([delete("b")])), SLOWED);
    let renewal = || WriteOp::renew("b", Version(1), Duration::from_secs(10));
    let renewals = (0..1_000).take_while(|_| tenant.write([renewal()]).is_ok()).count();
    assert!((100..1_000).contains(&renewals), "{renewals}");
    assert_eq!(tenant.write([WriteOp { condition: Condition::Absent, ..delete("b") }]), SLOWED);
    let coalesced = [renewal(), delete("c")].map(|op| WriteRequest::new(None, vec![op]));
    assert_eq!(tenant.ask(Operation::Write(coalesced.into())), EXCEEDED);
    assert_eq!(tenant.write([delete("b"), WriteOp { condition: Condition::Exists, ..delete("c") }]), Ok(()));

    tenant.wait_minutes(5);
    assert_eq!(tenant.write([sized("a", 10)]), EXCEEDED);
    tenant.wait_minutes(10);
    assert_eq!((tenant.retained_bytes(), tenant.write([sized("a", 10)])), (0, Ok(())));
}

#[test]
#[ignore = "slow"]
fn a_leaderless_group_limits_what_it_retains_for_an_absent_replica() {
    let mut tenant = Tenant::leaderless(Conflicts::Siblings).filled();
    tenant.world.crash(NodeId(3));
    assert_eq!(tenant.flood_with_deletes(), 8);
    tenant.world.pass(5_000);
    assert_eq!(tenant.write([delete("absent")]), EXCEEDED);
    assert_eq!(tenant.write([delete("a")]), Ok(()));
    assert_eq!(tenant.replace(delete("a")), Ok(()));

    tenant.world.start(NodeId(3));
    tenant.world.pass(15_000);
    assert_eq!((tenant.retained_bytes(), tenant.write([delete("absent")])), (0, Ok(())));
}

#[test]
#[ignore = "slow"]
fn outcomes_and_marks_count_until_they_are_removed() {
    for mut tenant in [Tenant::new(Mode::Raft), Tenant::leaderless(Conflicts::LastWriterWins)] {
        for (client, sequence) in (1..=300).map(|sequence| (1, sequence)).chain((2..100).map(|client| (client, 1))) {
            assert_eq!(tenant.ask(Operation::Write(vec![tenant.keyed(client, sequence, vec![sized("a", 0)])])), Ok(()));
        }
        tenant.world.crash(tenant.node);
        tenant.world.start(tenant.node);
        tenant.world.pass(5_000);
        assert!((398 * 40..398 * 100).contains(&tenant.retained_bytes()), "{}", tenant.retained_bytes());
        tenant.wait_minutes(90);
        assert_eq!(tenant.retained_bytes(), 0);
    }
}

#[test]
fn a_deleted_value_leaves_no_distant_entry_in_the_index_of_due_times() {
    let mut tenant = Tenant::new(Mode::Sync);
    let expiring = Mutation::Put { value: Bytes::new(), ttl: Some(Duration::from_secs(86_400)) };
    assert_eq!(tenant.write([WriteOp::new("a", expiring)]), Ok(()));
    assert_eq!(tenant.retained_bytes(), 0);
    assert_eq!(tenant.write([delete("a")]), Ok(()));

    let (start, end) = state_range(GROUP, Generation(0), StateKind::Due);
    let store = &tenant.world.nodes[&tenant.node].context.io.store;
    assert_eq!(store.range(Space::State, &start, &end).count(), 1);
}
