//! The fixed requests, in the form in which a router sends them.

use super::world::{Counts, DEADLINE, World};
use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use clap::ValueEnum;
use fulcrum_two_phase::{Input, PlannedRead, Reply, RequestId};
use fulcrum_types::{
    Answer, ClientId, CommitRequest, GroupId, IdempotencyKey, InKeyspace, KeyRange, KeyWrite, Level, Mutation,
    Operation, Participant, Priority, Query, ReadRequest, ScanQuery, Sequence, SessionToken, TransactionId, WriteOp,
    WriteRequest,
};
use std::collections::BTreeMap;

const KEYS: usize = 4_096;
/// The distance between consecutive keys. It is odd, so that all keys occur before one repeats.
const STRIDE: usize = 1_571;
const VALUE: [u8; 100] = [b'v'; 100];
const PIPELINE_DEPTH: usize = 256;
const SCAN_ROWS: u32 = 50;
const CLIENT: ClientId = ClientId(1);

/// A kind of operation. Each waits for the previous one, except in a pipeline.
#[derive(Clone, Copy, ValueEnum)]
pub(super) enum Kind {
    Put,
    /// 256 puts at a time, coalesced by group
    PipelinedPut,
    /// Batches of 256 new keys in ascending order, as in an import
    SortedPut,
    Get,
    /// 50 rows of one group
    Scan,
    /// One key in a count of all keys
    Count,
    /// Reads a key in each of two groups, and then writes both
    Transfer,
}

impl Kind {
    /// The name on the command line and in the record.
    pub(super) fn name(self) -> String {
        self.to_possible_value().expect("no variant is skipped").get_name().to_owned()
    }

    /// The number of operations in [`Workload::run`].
    pub(super) fn operations(self) -> usize {
        match self {
            Kind::PipelinedPut | Kind::SortedPut | Kind::Get => 2 * KEYS,
            Kind::Count => 10 * KEYS,
            Kind::Put | Kind::Scan => 1_000,
            Kind::Transfer => 500,
        }
    }
}

/// One client of a cluster.
pub(super) struct Workload {
    kind: Kind,
    world: World,
    keys: Vec<(GroupId, Bytes)>,
    /// The number of keys that were drawn. It also numbers the client's requests.
    drawn: u64,
    issued_at_ms: u64,
}

impl Workload {
    /// Starts a cluster, and writes all keys.
    pub(super) fn prepare(kind: Kind) -> Result<Self> {
        let world = World::start()?;
        let keys = (0..KEYS as u64).map(|number| Bytes::from(format!("user{number:012}")));
        let keys = keys.map(|key| (world.keyspace().group_of(&key), key)).collect();
        let mut workload = Self { kind, keys, drawn: 0, issued_at_ms: world.now().wall_ms, world };
        (0..KEYS / PIPELINE_DEPTH).try_for_each(|_| workload.put(PIPELINE_DEPTH))?;
        workload.world.take_counts();
        Ok(workload)
    }

    /// Performs the operations. Fails unless each succeeds.
    pub(super) fn run(&mut self) -> Result<Counts> {
        let depth = match self.kind {
            Kind::PipelinedPut | Kind::SortedPut => PIPELINE_DEPTH,
            Kind::Count => KEYS,
            Kind::Put | Kind::Get | Kind::Scan | Kind::Transfer => 1,
        };
        for _ in 0..self.kind.operations() / depth {
            match self.kind {
                Kind::Put | Kind::PipelinedPut => self.put(depth)?,
                Kind::SortedPut => self.put_sorted(depth)?,
                Kind::Get => self.get()?,
                Kind::Scan => self.scan()?,
                Kind::Count => self.count()?,
                Kind::Transfer => self.transfer()?,
            }
        }
        Ok(self.world.take_counts())
    }

    /// Returns one of the first `among` keys, and its group.
    fn draw(&mut self, among: usize) -> (GroupId, Bytes) {
        self.drawn += 1;
        self.keys[self.drawn as usize * STRIDE % among].clone()
    }

    fn put(&mut self, count: usize) -> Result<()> {
        let low_water = Sequence(self.drawn + 1);
        let mut writes: BTreeMap<GroupId, Vec<WriteRequest>> = BTreeMap::new();
        for _ in 0..count {
            let (group, key) = self.draw(KEYS);
            let sequence = Sequence(self.drawn);
            let idempotency = IdempotencyKey { client: CLIENT, sequence, issued_at_ms: self.issued_at_ms, low_water };
            let ops = vec![WriteOp::new(key, mutation())];
            writes.entry(group).or_default().push(WriteRequest::new(Some(idempotency), ops));
        }
        self.write(writes)
    }

    fn put_sorted(&mut self, count: usize) -> Result<()> {
        let sequence = Sequence(self.drawn + 1);
        let idempotency =
            IdempotencyKey { client: CLIENT, sequence, issued_at_ms: self.issued_at_ms, low_water: sequence };
        let mut ops: BTreeMap<GroupId, Vec<WriteOp>> = BTreeMap::new();
        for _ in 0..count {
            self.drawn += 1;
            let key = Bytes::from(format!("user{:012}", self.drawn));
            ops.entry(self.world.keyspace().group_of(&key)).or_default().push(WriteOp::new(key, mutation()));
        }
        self.write(
            ops.into_iter().map(|(group, ops)| (group, vec![WriteRequest::new(Some(idempotency), ops)])).collect(),
        )
    }

    fn write(&mut self, writes: BTreeMap<GroupId, Vec<WriteRequest>>) -> Result<()> {
        for answer in self.world.execute(writes.into_iter().map(|(group, all)| (group, Operation::Write(all))))? {
            let is_written = matches!(&answer, Answer::Written(results) if results.iter().all(Result::is_ok));
            ensure!(is_written, "a put failed: {answer:?}");
        }
        Ok(())
    }

    fn get(&mut self) -> Result<()> {
        let (group, key) = self.draw(KEYS);
        match &self.read(group, Query::get(vec![key]))?[..] {
            [Answer::Values(values)] if matches!(values[..], [Some(_)]) => Ok(()),
            other => bail!("a get failed: {other:?}"),
        }
    }

    fn scan(&mut self) -> Result<()> {
        let (group, start) = self.draw(KEYS / 2);
        let query = ScanQuery::new(KeyRange::new(start, Bytes::new()), SCAN_ROWS, 1 << 20);
        match &self.read(group, Query::Scan(query))?[..] {
            [Answer::Rows { rows, .. }] if rows.len() == SCAN_ROWS as usize => Ok(()),
            other => bail!("a scan failed: {other:?}"),
        }
    }

    fn count(&mut self) -> Result<()> {
        let query = Query::Count(ScanQuery::new(KeyRange::default(), KEYS as u32, 1 << 20));
        let mut counted = 0;
        for group in Vec::from_iter(self.world.keyspace().slots.sets().keys().copied()) {
            match &self.read(group, query.clone())?[..] {
                [Answer::Count { keys, next: None }] => counted += *keys as usize,
                other => bail!("a count failed: {other:?}"),
            }
        }
        ensure!(counted == KEYS, "a count has found {counted} of {KEYS} keys");
        Ok(())
    }

    fn read(&mut self, group: GroupId, query: Query) -> Result<Vec<Answer>> {
        self.world.execute([(group, Operation::Read(ReadRequest::new(Level::Linearizable, query)))])
    }

    fn transfer(&mut self) -> Result<()> {
        let mut accounts = BTreeMap::new();
        while accounts.len() < 2 {
            accounts.extend([self.draw(KEYS)]);
        }
        let id = TransactionId::new(self.world.now().wall_ms, CLIENT, Sequence(self.drawn));
        let deadline = self.world.now().mono + DEADLINE;

        let parts = Vec::from_iter(accounts.iter().map(|(group, key)| PlannedRead {
            participant: Participant::new(self.world.keyspace().id, *group),
            seen: None,
            keys: vec![key.clone()],
            ranges: Vec::new(),
            reservation: None,
            may_be_local: false,
        }));
        let read = Input::Read { request: RequestId(self.drawn - 1), id, parts, consistent: false, deadline };
        let Reply::Values { parts, .. } = self.world.coordinate(read)? else { bail!("a read has returned no values") };

        let checks = accounts.values().zip(parts).map(|(key, part)| part.observed[0].check(key.clone()));
        let commit = CommitRequest {
            id,
            priority: Priority(id),
            reads: checks.map(|check| self.in_keyspace(check)).collect(),
            ranges: Vec::new(),
            conditions: Vec::new(),
            fences: Vec::new(),
            writes: accounts.into_values().map(|key| self.in_keyspace(KeyWrite::new(key, mutation()))).collect(),
            session: SessionToken::default(),
        };
        let plan = fulcrum_two_phase::plan(self.world.map(), commit)?;
        let reply = self.world.coordinate(Input::Commit { request: RequestId(self.drawn), plan, deadline })?;
        ensure!(matches!(reply, Reply::Committed { .. }), "a transfer failed: {reply:?}");
        Ok(())
    }

    fn in_keyspace<T>(&self, what: T) -> InKeyspace<T> {
        InKeyspace { keyspace: self.world.keyspace().name.clone(), what }
    }
}

fn mutation() -> Mutation {
    Mutation::put(Bytes::from_static(&VALUE))
}
