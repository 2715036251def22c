//! Test support for splits: a cluster with one keyspace, and a load that checks every response.

use crate::in_process::support::start;
use bytes::Bytes;
use fulcrum_api::task;
use fulcrum_client::{Client, Config, Keyspace, KeyspaceSpec, Level, Mode, Mutation, Range, Row, Session, WriteOp};
use fulcrum_cluster::{ClusterMap, SlotTable};
use fulcrum_lab::checked_load::LoadContext;
use fulcrum_lab::checked_load::bank::{Account, Bank, Statement, TransactionLimits};
use fulcrum_lab::local_cluster::LocalCluster;
use fulcrum_os::entropy::random_u64;
use fulcrum_test_load::ledger::{Ledger, WriteKind};
use fulcrum_test_support::eventually;
use fulcrum_types::{GroupId, NodeId, SlotSet};
use futures::TryStreamExt;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::sleep;

/// Name of the keyspace.
pub const NAME: &str = "orders";
/// Limit for every request and every wait.
pub const LIMIT: Duration = Duration::from_secs(60);
/// Prefix of the rows that never change.
pub const FIXED: &str = "fixed/";
/// Prefix of the accounts.
pub const ACCOUNT: &str = "account/";

const FIXED_ROWS: usize = 300;
const KEYS_PER_WRITER: usize = 24;
const ACCOUNTS: usize = 16;
/// Pause between two rounds of a task.
const PAUSE: Duration = Duration::from_millis(60);

/// A cluster with the keyspace [`NAME`], which contains the fixed rows.
pub struct Scene {
    pub cluster: LocalCluster,
    pub client: Client,
    /// The keyspace, with a session that has seen the fixed rows.
    pub orders: Keyspace,
    /// The fixed rows. In the ordered modes, every second one expires in an hour.
    pub fixed: Vec<Row>,
    mode: Mode,
}

/// A split that has sealed its slots and cannot end.
pub struct HeldSeal {
    pub parent: GroupId,
    pub slots: SlotSet,
    /// The number of groups after the split.
    pub target: u32,
}

impl Scene {
    pub async fn new(nodes: u64, mode: Mode, groups: u32) -> Self {
        let cluster = start(nodes).await;
        let config = Config::new(cluster.router_address().to_string()).deadline(LIMIT);
        let client = Client::connect(config).await.unwrap();
        let spec = KeyspaceSpec { groups: Some(groups), mode: Some(mode.to_string()), ..KeyspaceSpec::default() };
        client.admin().create_keyspace(NAME, spec).await.unwrap();
        let orders = client.keyspace(NAME).in_session(&Session::new()).at(Level::Session);
        let puts = (0..FIXED_ROWS).map(|number| {
            let ttl = (mode.is_ordered() && number.is_multiple_of(2)).then_some(Duration::from_secs(3600));
            let value = number.to_string().into();
            WriteOp::new(format!("{FIXED}{number}"), Mutation::Put { value, ttl })
        });
        orders.batch_write(puts.collect::<Vec<_>>()).await.unwrap();
        let fixed = scan_fixed(&orders).await;
        assert_eq!(fixed.len(), FIXED_ROWS);
        Self { cluster, client, orders, fixed, mode }
    }

    pub async fn map(&self) -> Arc<ClusterMap> {
        self.cluster.store().load_map().await.unwrap()
    }

    pub async fn slots(&self) -> SlotTable {
        self.map().await.keyspace_by_name(NAME).unwrap().slots.clone()
    }

    pub async fn primary(&self, group: GroupId) -> NodeId {
        eventually!("the group has a primary", {
            let groups = self.client.admin().status(Some(NAME)).await.unwrap().groups;
            groups.iter().find(|status| status.id == group.0 && status.ready)?.primary.map(NodeId)
        })
    }

    /// Waits until all replicas are in sync.
    pub async fn in_sync(&self) {
        eventually!("all replicas are in sync", {
            let groups = self.client.admin().status(Some(NAME)).await.unwrap().groups;
            let mut all = groups.iter();
            all.all(|group| group.ready && group.in_sync.len() == group.replicas.len())
        });
    }

    pub async fn begin_scale(&self, groups: u32) {
        self.client.admin().scale_keyspace(NAME, groups).await.unwrap();
    }

    pub async fn scale(&self, groups: u32) {
        self.begin_scale(groups).await;
        self.scaled(groups).await;
    }

    /// Starts a split, and partitions all nodes from the metadata store between its seal and its decision.
    pub async fn hold_seal(&self) -> HeldSeal {
        self.in_sync().await;
        let faults = || self.cluster.nodes().filter_map(|node| self.cluster.node_faults(node));
        faults().for_each(|faults| faults.partition_before_split());
        let target = self.slots().await.sets().len() as u32 + 1;
        self.begin_scale(target).await;
        eventually!("a node tries to decide the split", faults().any(|faults| faults.is_partitioned()));
        self.partition_metadata(true);

        let map = self.map().await;
        let (parent, plan) = map.split_plans().next().expect("another replica has aborted the split");
        HeldSeal { parent, slots: plan.slots, target }
    }

    /// Lets the split end, and waits until it or its repetition is decided.
    pub async fn release_seal(&self, held: &HeldSeal) {
        self.partition_metadata(false);
        self.scaled(held.target).await;
    }

    pub fn partition_metadata(&self, is_partitioned: bool) {
        for faults in self.cluster.nodes().filter_map(|node| self.cluster.node_faults(node)) {
            faults.partition_metadata(is_partitioned);
        }
    }

    /// Waits until the keyspace has exactly `groups` groups and no planned split, and the router has that map.
    pub async fn scaled(&self, groups: u32) {
        let version = eventually!("the scale is complete", {
            let map = self.map().await;
            let keyspace = map.keyspace_by_name(NAME).unwrap();
            (keyspace.scaling.plans.is_empty() && keyspace.slots.sets().len() == groups as usize).then(|| map.version())
        });
        eventually!("the router has the map", {
            let status = self.client.admin().status(Some(NAME)).await.unwrap();
            status.map_version >= version.0
        });
    }

    /// Checks that the fixed rows are unchanged, and that the groups count only the keys that they own.
    pub async fn check_rows(&self) {
        assert!(scan_fixed(&self.orders).await == self.fixed, "fixed rows have changed");
        let scan = self.client.keyspace(NAME).scan(Range::all());
        let rows: Vec<Row> = scan.rows().try_collect().await.unwrap();
        self.until_key_count(rows.len()).await;
    }

    /// Waits until the groups together store this many keys.
    pub async fn until_key_count(&self, expected: usize) {
        eventually!("the groups store the expected number of keys", {
            let groups = self.client.admin().status(Some(NAME)).await.unwrap().groups;
            let keys: u64 = groups.iter().map(|group| group.data().keys).sum();
            keys == expected as u64
        });
    }

    /// Starts writers of all kinds, a scanner and, if the mode allows transactions, transfers.
    pub async fn load(&self) -> Load {
        let context = Arc::new(LoadContext::new(random_u64()));
        let mut tasks = Vec::new();
        for (name, style) in [("single", Style::Single), ("batch", Style::Batch), ("pipeline", Style::Pipeline)] {
            tasks.push(match self.mode {
                Mode::Leaderless => task::spawn(overwrite(self.client.clone(), name, context.clone())),
                _ => task::spawn(write(self.client.clone(), name, style, context.clone())),
            });
        }
        tasks.push(task::spawn(scan(self.orders.clone(), self.fixed.clone(), context.clone())));
        let mut total_balance = 0;
        if !matches!(self.mode, Mode::Async | Mode::Leaderless) {
            let id = self.map().await.keyspace_by_name(NAME).unwrap().id;
            let account = |number| Account { keyspace: NAME.into(), id, key: format!("{ACCOUNT}{number}").into() };
            let accounts = (0..ACCOUNTS).map(account).collect();
            let limits = TransactionLimits { deadline: LIMIT, attempts: Some(u32::MAX) };
            let bank = Bank::open_with_limits(&self.client, context.clone(), accounts, limits).await.unwrap();
            total_balance = bank.total();
            tasks.push(task::spawn(transfer(self.client.clone(), bank, context.clone())));
        }
        Load { context, tasks, total_balance }
    }
}

/// Running tasks. Each one panics after an error or a wrong response.
pub struct Load {
    context: Arc<LoadContext>,
    tasks: Vec<JoinHandle<()>>,
    /// The sum of all accounts.
    pub total_balance: i64,
}

impl Load {
    /// Lets each task run one more round and check its final state.
    pub async fn finish(self) {
        self.context.stop();
        task::try_join_all(self.tasks).await.unwrap();
    }
}

/// The numbers of the rounds. The last round starts after the end of the load.
fn rounds(context: Arc<LoadContext>) -> impl Iterator<Item = usize> {
    let mut was_last = false;
    (0..).take_while(move |_| !std::mem::replace(&mut was_last, context.is_over()))
}

#[derive(Clone, Copy, PartialEq)]
enum Style {
    Single,
    Batch,
    Pipeline,
}

/// Creates, changes and deletes its own keys. Each write requires the result of the previous one, so a write that is
/// lost or applied twice fails a condition.
async fn write(client: Client, name: &str, style: Style, context: Arc<LoadContext>) {
    let keyspace = client.keyspace(NAME).in_session(&Session::new()).at(Level::Session);
    let pipeline = client.pipeline();
    let mut ledger = Ledger::new(&format!("{name}/"), KEYS_PER_WRITER, None);
    let kinds = [WriteKind::PutIfVersion, WriteKind::PutIfVersion, WriteKind::DeleteIfVersion];
    for round in rounds(context) {
        let count = if style == Style::Single { 1 } else { KEYS_PER_WRITER / 3 };
        let numbers: Vec<usize> = (0..count).map(|at| (round * count + at) % KEYS_PER_WRITER).collect();
        let ops = numbers.iter().map(|&number| ledger.begin_write(number, kinds[random_u64() as usize % 3]).unwrap());
        let ops: Vec<WriteOp> = ops.collect();
        let outcomes = match style {
            Style::Batch => {
                let items = keyspace.batch_write(ops.clone()).outcomes().await.unwrap().items;
                items.into_iter().map(Result::unwrap).collect()
            }
            Style::Single => vec![request(&keyspace, &ops[0]).await.unwrap().outcome],
            Style::Pipeline => {
                let mut pending = Vec::new();
                for op in &ops {
                    pending.push(request(&keyspace, op).submit(&pipeline).await.unwrap());
                }
                let written = task::try_join_all(pending).await.unwrap();
                written.into_iter().map(|written| written.outcome).collect()
            }
        };
        for (number, outcome) in numbers.into_iter().zip(outcomes) {
            ledger.end_write(number, &outcome);
        }
        assert!(ledger.checks().writes.holds(), "{name}: {:#?}", ledger.checks().writes);
        let number = random_u64() as usize % KEYS_PER_WRITER;
        ledger.check_read(number, keyspace.get(ledger.key(number)).await.unwrap().value.as_ref());
        sleep(PAUSE).await;
    }
    let items = keyspace.batch_get((0..KEYS_PER_WRITER).map(|number| ledger.key(number))).await.unwrap().items;
    assert_eq!(items.len(), KEYS_PER_WRITER);
    for (number, item) in items.into_iter().enumerate() {
        ledger.check_read(number, item.unwrap().as_ref());
    }
    assert!(ledger.checks().reads.holds(), "{name}: {:#?}", ledger.checks().reads);
}

/// Overwrites its own keys in a `leaderless` keyspace. A write that is applied twice, or a context that a child does
/// not understand, leaves a sibling.
async fn overwrite(client: Client, name: &str, context: Arc<LoadContext>) {
    const KEYS: usize = 8;
    let keyspace = client.keyspace(NAME).in_session(&Session::new()).at(Level::Session);
    for round in rounds(context) {
        let key = format!("{name}/{}", round % KEYS);
        let siblings = keyspace.get(&key).siblings().await.unwrap().values;
        let values: Vec<_> = siblings.into_iter().map(|sibling| sibling.value).collect();
        assert_eq!(values, Vec::from_iter(round.checked_sub(KEYS).map(|last| last.to_string())), "{key}");
        keyspace.put(&key, round.to_string()).await.unwrap();
        sleep(PAUSE).await;
    }
}

fn request<'a>(keyspace: &'a Keyspace, op: &WriteOp) -> fulcrum_client::Write<'a> {
    let write = match op.mutation.value() {
        Some(value) => keyspace.put(&op.key, value),
        None => keyspace.delete(&op.key),
    };
    write.only_if(op.condition.clone()).into()
}

/// Omits the causal contexts, which contain the changing clock of a `leaderless` replica.
pub async fn scan_fixed(keyspace: &Keyspace) -> Vec<Row> {
    let without_context = |mut row: Row| {
        row.context.clear();
        row
    };
    keyspace.scan(Range::prefix(FIXED)).rows().map_ok(without_context).try_collect().await.unwrap()
}

/// Every scan must return each fixed row once, with its original version and expiry.
async fn scan(keyspace: Keyspace, fixed: Vec<Row>, context: Arc<LoadContext>) {
    for _ in rounds(context) {
        let rows = scan_fixed(&keyspace).await;
        let wrong = rows.iter().zip(&fixed).find(|(found, expected)| found != expected);
        assert_eq!((rows.len(), wrong), (fixed.len(), None));
        sleep(3 * PAUSE).await;
    }
}

/// Parses the value of an account. An account without a value has the balance 0.
pub fn balance(value: Option<&Bytes>) -> i64 {
    value.map_or(0, |value| std::str::from_utf8(value).unwrap().parse().unwrap())
}

/// Alternates transfers and snapshots. Each snapshot must therefore show exactly the acknowledged transfers.
async fn transfer(client: Client, bank: Arc<Bank>, context: Arc<LoadContext>) {
    let mut rng = context.rng(0);
    for _ in rounds(context) {
        bank.transfer(&client, 0, &mut rng).await;
        bank.statement(&client, 0, Statement::Snapshot).await.unwrap();
        sleep(PAUSE).await;
    }
    let check = bank.judge(&client).await.unwrap();
    let failures = bank.records().failures.clone();
    assert!(check.holds() && failures.by_code.is_empty(), "{check:#?} {failures:#?}");
}
