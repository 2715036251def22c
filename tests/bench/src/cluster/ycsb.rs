//! Measures the YCSB mixes A to F beside etcd and Valkey: first with data that fits `memory`, then with more data.
//!
//! The peers hold the same records, but have no memory limit. As in YCSB, a read-modify-write is a read and then an
//! unconditional write. Valkey has no ordered scan, so it skips mix E.

use super::driver::{self, Caller, Turn};
use super::etcd::{self, Etcd};
use super::processes::Processes;
use super::records::{self, RECORD_BYTES, Store};
use super::redis::{self, Redis};
use super::sandbox::{Program, Sandbox};
use super::work::Work;
use super::{ClusterOptions, with_processes};
use crate::Plan;
use crate::load::Load;
use crate::report::{Bar, Row, median};
use crate::scenario::CALLERS;
use anyhow::{Context, Result, ensure};
use fastrand::Rng;
use fulcrum_client::Keyspace;
use fulcrum_lab::ycsb::{KeyChooser, Mix, WorkloadOperation, key_name, random_text};
use std::cell::{Cell, RefCell};
use std::rc::Rc;

/// The mixes that insert come last, so that the others see a constant number of records.
const MIXES: [Mix; 6] = [Mix::A, Mix::B, Mix::C, Mix::F, Mix::D, Mix::E];
/// Maximum number of rows per scan, as in YCSB.
const SCAN_ROWS: u32 = 100;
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
    next_record: Rc<Cell<u64>>,
}

enum Servers {
    Fulcrum(Keyspace),
    Etcd(Etcd),
    Redis(Redis),
}

impl Target {
    fn new(name: String, servers: Servers) -> Self {
        Self { name, servers, next_record: Rc::default() }
    }

    async fn connect(&self, callers: usize) -> Result<Vec<Store>> {
        let mut stores = Vec::new();
        match &self.servers {
            Servers::Fulcrum(keyspace) => stores.resize_with(callers, || Store::Fulcrum(keyspace.clone())),
            Servers::Etcd(etcd) => {
                stores.extend(etcd.clients(callers).await?.into_iter().map(Box::new).map(Store::Etcd));
            }
            Servers::Redis(redis) => {
                for _ in 0..callers {
                    stores.push(Store::Redis(redis.client().await?));
                }
            }
        }
        Ok(stores)
    }

    async fn measure(&self, mix: Mix, loaded: u64, turn: Turn) -> Result<Load> {
        let selectable = if mix == Mix::D { self.next_record.get() } else { loaded };
        let chooser = Rc::new(RefCell::new(KeyChooser::new(mix.usual_choice(), selectable)));
        let caller =
            |store| MixCaller { store, mix, loaded, chooser: chooser.clone(), next_record: self.next_record.clone() };
        let callers = self.connect(turn.callers).await?.into_iter().map(caller);
        Ok(driver::measure(callers.collect(), turn, || None).await?.load)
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

struct MixCaller {
    store: Store,
    mix: Mix,
    /// Records below this number exist. The insert of a later record can still be in flight.
    loaded: u64,
    chooser: Rc<RefCell<KeyChooser>>,
    next_record: Rc<Cell<u64>>,
}

impl Caller for MixCaller {
    async fn call(&mut self, draw: &mut Rng) -> Result<()> {
        let record = self.chooser.borrow().choose(draw);
        match self.mix.draw(draw) {
            WorkloadOperation::Read => self.read(record).await,
            WorkloadOperation::Update => self.write(record, draw).await,
            WorkloadOperation::ReadModifyWrite => {
                self.read(record).await?;
                self.write(record, draw).await
            }
            WorkloadOperation::Insert => {
                let record = self.next_record.replace(self.next_record.get() + 1);
                self.write(record, draw).await?;
                // In mix E, a growing chooser would select other popular keys after every insert.
                if self.mix == Mix::D {
                    self.chooser.borrow_mut().grow(record + 1);
                }
                Ok(())
            }
            WorkloadOperation::Scan => {
                let rows = self.store.scan(key_name(record), draw.u32(1..=SCAN_ROWS)).await?;
                ensure!(rows > 0, "a scan from record {record} returned no rows");
                Ok(())
            }
        }
    }
}

impl MixCaller {
    async fn read(&mut self, record: u64) -> Result<()> {
        let found = self.store.value_length(key_name(record)).await? == Some(RECORD_BYTES);
        ensure!(found || record >= self.loaded, "record {record} has no value of {RECORD_BYTES} bytes");
        Ok(())
    }

    async fn write(&mut self, record: u64, draw: &mut Rng) -> Result<()> {
        self.store.put(key_name(record), random_text(draw, RECORD_BYTES)).await
    }
}
