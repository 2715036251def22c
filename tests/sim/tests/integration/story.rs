//! Runs scripted transaction tests. The scripts run the production code of coordinators and participants on the
//! simulated network and disks. The only faults are those in the script.
//!
//! [`fulcrum_test_support::golden`] describes the format. The keys `x`, `y` and `z` are in
//! different groups, in two keyspaces. Each group has a different primary.
//!
//! | command | effect |
//! | --- | --- |
//! | `t1 begins`, `t2 begins after t1` | starts a transaction; with `after`, it is a retry of t1 and has its age |
//! | `t1 reads x y` | reads from one group after the other |
//! | `t1 reads x y at one moment` | makes a consistent read through the coordinator |
//! | `t1 scans x/` | reads the keys with this prefix; the keys `x/1` and `x/2` share a partition key |
//! | `t1 writes x=1 x2=1` | buffers writes until the commit; `x2` is another key in the group of `x` |
//! | `t1 commits`, `t1 commits, FAULT, FAULT` | commits all reads and writes; the second time, it repeats the commit |
//! | `t1 is looked up`, `t1 is settled` | prints the outcome; `settled` first aborts an undecided transaction |
//! | `t1 sends its commit, FAULT`, `t1 hears` | commits in two steps |
//! | `t1 sends its commit within N ms, FAULT` | the same with a timeout |
//! | `the primary of x dies` | crashes the primary, which loses unsynced data |
//! | `the coordinator dies` | crashes the coordinator of the last call; later commands use the other one |
//! | `answers` | prints the groups' responses to coordinators and other groups since the last call |
//! | `records` | prints the records of all groups |
//! | `N ms pass` | lets time pass |
//! | `everything heals` | starts all machines; no replica may keep a lock, an intent or unresolved work |
//!
//! | fault | effect |
//! | --- | --- |
//! | `its coordinator dies before E`, `... before the second E` | `E` is an operation O or `answer` |
//! | `the primary of y dies before O is ordered` | crashes when the request has arrived, before it is in the log |
//! | `... is sent` | crashes when the request is in the log, before other nodes receive it |
//! | `... is committed` | crashes after the backups have received the entry |
//! | `... is answered` | crashes after the commit, before the response is sent |
//! | `O to y is N ms late` | delays the request |
//!
//! In the table above, `O` stands for an operation: `prepare`, `decide commit`, `decide abort`, `resolve`, `forget` or
//! `heartbeat`. If a coordinator crashes, the next command uses the other coordinator.

mod clients;
mod machines;

use bytes::Bytes;
use fulcrum_sim::environment::network::Quality;
use fulcrum_sim::environment::time::{MS, SEC};
use fulcrum_sim::plan::{Plan, PlanOptions, Workload};
use fulcrum_sim::workloads::transactions::ScriptCall;
use fulcrum_sim::workloads::transactions::workload::Item;
use fulcrum_sim::world::{SCRIPT_TIMEOUT, World};
use fulcrum_test_support::golden::{Script, Scripts};
use fulcrum_types::{Fsync, GroupId, InKeyspace, Mode, NodeId, Observed, Priority, TransactionId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;

const GROUPS: [&str; 3] = ["x", "y", "z"];

#[derive(Default)]
struct Transaction {
    id: TransactionId,
    priority: Priority,
    reads: Vec<(Item, Observed)>,
    ranges: Vec<InKeyspace<Bytes>>,
    writes: Vec<(Item, Bytes)>,
}

pub struct Story {
    pub world: World,
    transactions: BTreeMap<String, Transaction>,
    coordinator: usize,
    call: Option<ScriptCall>,
    sequence: u64,
}

type CommandOutput = Result<Vec<String>, String>;

/// Starts a cluster without random faults: three nodes, two coordinators, and three groups in two keyspaces. Each group
/// has a different primary.
fn world() -> World {
    static PLAN: OnceLock<Plan> = OnceLock::new();
    let options = PlanOptions::scripted(Workload::Transactions, Mode::Sync);
    let fits = |plan: &Plan| {
        let all_three = plan.nodes.len() == 3 && plan.groups.len() == 3 && plan.groups[0].replicas.len() == 3;
        all_three && plan.fsync == Fsync::Always
    };
    let mut plans = (1..).map(|seed| Plan::of(seed, options)).filter(fits);
    start(PLAN.get_or_init(|| plans.find(|plan| is_led_by_all(&start(plan.clone()))).unwrap()).clone())
}

fn start(mut plan: Plan) -> World {
    plan.iteration_stall_ppm = 0;
    plan.quality = Quality::GOOD;
    let transactions = plan.transactions.as_mut().unwrap();
    (transactions.coordinators, transactions.clients, transactions.crash_ppm) = (2, 1, 0);
    transactions.options = fulcrum_two_phase::Options::default();
    let mut world = World::new(plan, false);
    world.has_load = false;
    world.group_calls.unknown_primary_percent = 0;
    world.scripted_faults.responses = Some(Vec::new());
    world.begin();
    world.run_until(2 * SEC);
    assert!(world.is_settled(), "{}", world.describe());
    world
}

fn is_led_by_all(world: &World) -> bool {
    let primaries: BTreeSet<NodeId> = world.primaries().into_values().collect();
    primaries.len() == world.plan.nodes.len()
}

fn number(word: &str) -> Result<u64, String> {
    word.parse().map_err(|_| format!("'{word}' is not a number"))
}

impl Story {
    pub fn new() -> Self {
        Self { world: world(), transactions: BTreeMap::new(), coordinator: 0, call: None, sequence: 0 }
    }

    fn group(&self, name: &str) -> Result<GroupId, String> {
        let place = GROUPS.iter().position(|group| name.starts_with(group));
        let place =
            place.ok_or_else(|| format!("'{name}' is not a key or a group; the name must start with x, y or z"))?;
        Ok(self.world.plan.groups[place].group)
    }

    /// Returns the key with this name. Its first letter selects the group.
    fn item(&self, name: &str) -> Result<Item, String> {
        let group = self.group(name)?;
        let of = (self.world.transactions.workload.lists.iter()).find(|item| item.at.group == group);
        let mut item = of.cloned().ok_or("the group has no key")?;
        let mut names = (0..).map(|n| match name.split_once('/') {
            Some((partition, rest)) => Bytes::from(format!("{{{partition}.{n}}}/{rest}")),
            None => Bytes::from(format!("{name}.{n}")),
        });
        let keyspace = item.key.keyspace;
        let own = |key: &Bytes| self.world.plan.map.group_of(keyspace, key) == Some(group);
        item.key.key = names.find(own).unwrap_or_default();
        Ok(item)
    }

    fn execute(&mut self, command: &str) -> CommandOutput {
        let (command, faults) = command.split_once(", ").unwrap_or((command, ""));
        let faults: Vec<&str> = faults.split(", ").filter(|fault| !fault.is_empty()).collect();
        let words: Vec<&str> = command.split(' ').collect();
        match words.as_slice() {
            [name, "commits"] => return self.commit(name, &faults),
            [name, "sends", "its", "commit"] => return self.send_commit(name, SCRIPT_TIMEOUT, &faults),
            [name, "sends", "its", "commit", "within", ms, "ms"] => {
                return self.send_commit(name, number(ms)? * MS, &faults);
            }
            _ if !faults.is_empty() => return Err("only a commit can have faults".into()),
            _ => {}
        }
        match words.as_slice() {
            [ms, "ms", "pass"] => {
                self.world.run_until(self.world.now + number(ms)? * MS);
                Ok(Vec::new())
            }
            [name, "begins"] => self.begin(name, None),
            [name, "begins", "after", first] => self.begin(name, Some(first)),
            [name, "reads", keys @ .., "at", "one", "moment"] => self.read(name, keys, true),
            [name, "reads", keys @ ..] => self.read(name, keys, false),
            [name, "scans", key] => self.scan(name, key),
            [name, "writes", writes @ ..] => self.write(name, writes),
            [name, "hears"] => self.await_commit(name),
            [name, "is", "looked", "up"] => self.look_up(name, false),
            [name, "is", "settled"] => self.look_up(name, true),
            ["the", "primary", "of", group, "dies"] => self.crash_primary(group),
            ["the", "coordinator", "dies"] => self.crash_coordinator(),
            ["answers"] => self.answers(),
            ["records"] => self.records(),
            ["everything", "heals"] => self.heal(),
            _ => Err("unknown command".into()),
        }
    }
}

fn text(seen: &Observed) -> String {
    let value = seen.value.as_ref().map(|value| String::from_utf8_lossy(&value.value).into_owned());
    value.unwrap_or_else(|| "nothing".into())
}

impl Script for Story {
    fn run(&mut self, command: &str) -> CommandOutput {
        let printed = self.execute(command)?;
        self.world.failure.as_ref().map_or(Ok(printed), |failure| Err(format!("{failure:?}")))
    }
}

/// Returns the scripts of a folder in `testscripts`.
pub fn scripts(folder: &str) -> Scripts {
    Scripts::in_folder(&format!("{}/testscripts/{folder}", env!("CARGO_MANIFEST_DIR")))
}
