//! Measures the YCSB mixes A to F beside etcd and Valkey: first with data that fits `memory`, then with more data.
//!
//! The peers hold the same records, but have no memory limit. As in YCSB, a read-modify-write is a read and then an
//! unconditional write. Valkey has no ordered scan, so it skips mix E.

use super::driver::{self, Turn};
use super::etcd::{self, Etcd};
use super::processes::Processes;
use super::records::{self, Connection, RECORD_BYTES};
use super::redis::{self, Redis};
use super::sandbox::{Program, Sandbox};
use super::work::Work;
use super::{ClusterOptions, with_processes};
use crate::Plan;
use crate::load::Load;
use crate::report::{Bar, Row, median};
use crate::scenario::CALLERS;
use anyhow::{Context, Result, anyhow};
use bytes::Bytes;
use fulcrum_client::Keyspace;
use fulcrum_lab::ycsb::{Mix, Store, StoreError, Workload, WorkloadOptions, key_name};
use std::cell::Cell;

/// The mixes that insert come last, so that the others see a constant number of records.
const MIXES: [Mix; 6] = [Mix::A, Mix::B, Mix::C, Mix::F, Mix::D, Mix::E];
const WRITTEN_PER_BYTE_MAX: f64 = 3.0;

/// Runs the scenario. The large data set is `data_factor` times as large as `memory`.
pub(crate) fn run(plan: Plan, options: &ClusterOptions, data_factor: u64) -> Result<Vec<Row>> {
    let memory = options.memory_mib.context("the scenario `ycsb` needs --memory-mib")? << 20;
    with_processes(options, records::REPLICAS, async |sandbox, processes| {
        let keyspace = records::keyspace(processes.client(), plan.mode).await?;
        let systems = start(sandbox, options, keyspace).await?;
        let mut rows = Vec::new();
        // The cache of hot records gets a quarter of `memory`.
        for bytes in [memory / 4, memory * data_factor] {
            let (size, count) = (format!("{} MiB", bytes >> 20), bytes / RECORD_BYTES as u64);
            let written = load(&systems, processes, count).await?;
            if let Some(written) = written.filter(|_| bytes >= memory) {
                let detail = format!("mean of the nodes, while they load {count} values of {RECORD_BYTES} bytes");
                let row = Row::new(&format!("{size}, disk writes per byte"), written / bytes as f64, "x", detail);
                rows.push(row.bar(Bar::AtMost(WRITTEN_PER_BYTE_MAX)));
            }
            for mix in MIXES {
                let name = format!("{size}, mix {mix}");
                eprintln!("{name} ...");
                rows.extend(compare(&name, &systems, processes, plan, mix, count).await?);
            }
        }
        Ok(rows)
    })
}

/// A running system.
struct Target {
    name: String,
    servers: Servers,
    /// Number of the next record to insert.
    next_record: Cell<u64>,
}

enum Servers {
    Fulcrum(Keyspace),
    Etcd(Etcd),
    Redis(Redis),
}

impl Target {
    fn new(name: String, servers: Servers) -> Self {
        Self { name, servers, next_record: Cell::default() }
    }

    async fn connect(&self, callers: usize) -> Result<Vec<Connection>> {
        let mut connections = Vec::new();
        match &self.servers {
            Servers::Fulcrum(keyspace) => connections.resize_with(callers, || Connection::Fulcrum(keyspace.clone())),
            Servers::Etcd(etcd) => {
                connections.extend(etcd.clients(callers).await?.into_iter().map(Box::new).map(Connection::Etcd));
            }
            Servers::Redis(redis) => {
                for _ in 0..callers {
                    connections.push(Connection::Redis(redis.client().await?));
                }
            }
        }
        Ok(connections)
    }

    async fn measure(&self, mix: Mix, loaded: u64, turn: Turn) -> Result<Load> {
        let first_insert = self.next_record.get();
        let records = if mix == Mix::D { first_insert } else { loaded };
        let distribution = mix.default_distribution();
        let options = WorkloadOptions { mix, distribution, records, first_insert, value_bytes: RECORD_BYTES };
        let workload = Workload::new(options);

        let connections = self.connect(turn.callers).await?;
        let callers = connections.into_iter().map(|connection| workload.caller(CheckedStore { connection, loaded }));
        let sample = driver::measure(callers.collect(), turn, || None).await?;
        self.next_record.set(workload.next_insert());
        Ok(sample.load)
    }
}

/// Starts the selected peers. Fulcrum comes first in the result.
async fn start(sandbox: &Sandbox, options: &ClusterOptions, keyspace: Keyspace) -> Result<Vec<Target>> {
    let mut systems = vec![Target::new("Fulcrum".to_owned(), Servers::Fulcrum(keyspace))];
    if options.has_peer("etcd") {
        let etcd = Etcd::start(sandbox, &Program::find(&options.etcd).context(etcd::MISSING)?, 0).await?;
        systems.push(Target::new(format!("etcd {}", etcd.version), Servers::Etcd(etcd)));
    }
    if options.has_peer("redis") {
        match Redis::start(sandbox, 0).await? {
            Some(redis) => systems.push(Target::new(redis.description(), Servers::Redis(redis))),
            None => eprintln!("{}", redis::MISSING),
        }
    }
    Ok(systems)
}

/// Writes `count` records to all systems. Returns the bytes that a shard-node has written meanwhile, on average.
async fn load(systems: &[Target], processes: &Processes, count: u64) -> Result<Option<f64>> {
    let before = processes.written_bytes();
    for system in systems {
        eprintln!("writing {count} records to {} ...", system.name);
        records::load(system.connect(records::LOADERS).await?, count).await?;
        system.next_record.set(system.next_record.get().max(count));
        processes.settle().await;
    }
    let written = processes.written_bytes().zip(before);
    Ok(written.map(|(after, before)| (after - before) as f64 / processes.cluster.nodes().len() as f64))
}

/// Measures one mix. Returns Fulcrum's rate, and its ratio to the rate of each peer.
async fn compare(
    name: &str,
    systems: &[Target],
    processes: &Processes,
    plan: Plan,
    mix: Mix,
    loaded: u64,
) -> Result<Vec<Row>> {
    let systems = systems.iter().filter(|system| mix != Mix::E || !matches!(system.servers, Servers::Redis(_)));
    let mut results: Vec<(&Target, Vec<Load>)> = systems.map(|system| (system, Vec::new())).collect();
    for round in 0..plan.rounds as usize {
        // The driver uses `work` only for the number of operations per call. Old seeds would repeat cached keys.
        let seed = (round * MIXES.len() + mix as usize) * CALLERS;
        let turn = Turn { work: Work::Get, callers: CALLERS, length: plan.round, seed };
        for (system, loads) in &mut results {
            loads.push(system.measure(mix, loaded, turn).await.with_context(|| format!("{}: {name}", system.name))?);
            processes.settle().await;
        }
    }
    let rate = |loads: &[Load]| median(loads.iter().map(|load| load.per_second).collect());
    let own_rate = rate(&results[0].1);
    let rows = results.iter().map(|(system, loads)| {
        let ms = |figure: fn(&Load) -> f64| median(loads.iter().map(figure).collect()) / 1e3;
        let latency = format!("p50 {:.1} ms, p99 {:.1} ms", ms(|load| load.p50_us), ms(|load| load.p99_us));
        if matches!(system.servers, Servers::Fulcrum(_)) {
            return Row::new(name, own_rate, "op/s", latency);
        }
        let detail = format!("peer: {:.0} op/s, {latency}", rate(loads));
        Row::new(&format!("{name}, to {}", system.name), own_rate / rate(loads), "x", detail)
    });
    Ok(rows.collect())
}

/// A store that fails the scenario at the first error or missing record.
struct CheckedStore {
    connection: Connection,
    /// Records below this number exist. The insert of a later record can still be in flight.
    loaded: u64,
}

impl Store for CheckedStore {
    async fn read(&mut self, record: u64) -> Result<(), StoreError> {
        let length = self.connection.value_length(key_name(record)).await?;
        if length != Some(RECORD_BYTES) && record < self.loaded {
            return Err(anyhow!("record {record} has no value of {RECORD_BYTES} bytes").into());
        }
        Ok(())
    }

    async fn write(&mut self, record: u64, value: Bytes) -> Result<(), StoreError> {
        Ok(self.connection.put(key_name(record), value).await?)
    }

    async fn read_modify_write(&mut self, record: u64, value: Bytes) -> Result<(), StoreError> {
        self.read(record).await?;
        self.write(record, value).await
    }

    async fn scan(&mut self, record: u64, rows: u64) -> Result<(), StoreError> {
        match self.connection.scan(key_name(record), rows as u32).await? {
            0 => Err(anyhow!("a scan from record {record} returned no rows").into()),
            _ => Ok(()),
        }
    }
}
