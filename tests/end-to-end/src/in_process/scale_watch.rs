//! Watches continue while groups split. The tests compare the reported versions of each key with the acknowledged ones.

use crate::in_process::scale_load::{LIMIT, NAME, Scene};
use bytes::Bytes;
use fulcrum_api::task;
use fulcrum_client::{
    ChangeKind, Client, Config, GroupId, Keyspace, Mode, Mutation, Version, Watch, WatchEvent, WatchEvents, WatchToken,
    WriteOp, WriteOutcome,
};
use futures::TryStreamExt;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const PREFIX: &str = "watched/";
/// The value of the last write of each key.
const LAST: &str = "last";

/// The versions of each key, in order.
type Versions = BTreeMap<Bytes, Vec<Version>>;

/// Writes a fixed set of keys, and records their versions.
struct Writer {
    keyspace: Keyspace,
    keys: Vec<Bytes>,
    written: Versions,
}

impl Writer {
    fn new(scene: &Scene, keys: usize) -> Self {
        Self {
            keyspace: scene.client.keyspace(NAME),
            keys: (0..keys).map(|number| format!("{PREFIX}{number}").into()).collect(),
            written: Versions::new(),
        }
    }

    async fn write(&mut self, keys: &[Bytes], value: &'static str) {
        let put = |key: &Bytes| WriteOp::new(key.clone(), Mutation::put(Bytes::from(value)));
        let puts: Vec<WriteOp> = keys.iter().map(put).collect();
        let items = self.keyspace.batch_write(puts).await.unwrap().items;
        for (key, item) in keys.iter().zip(items) {
            let Ok(WriteOutcome::Applied { version, .. }) = item else {
                panic!("{key:?}: {item:?}");
            };
            self.written.entry(key.clone()).or_default().push(version);
        }
    }

    async fn write_all(&mut self, value: &'static str) {
        for keys in self.keys.clone().chunks(1000) {
            self.write(keys, value).await;
        }
    }

    /// Writes until `work` is complete. Each request has 32 keys from all parts of the key range.
    async fn during<T>(&mut self, work: impl Future<Output = T>) -> T {
        let (mut work, mut result) = (pin!(work), None);
        let (keys, stride) = (self.keys.clone(), self.keys.len() / 32);
        for first in (0..stride).cycle() {
            let keys: Vec<Bytes> = keys.iter().skip(first).step_by(stride).cloned().collect();
            let mut round = pin!(async {
                self.write(&keys, "during").await;
                sleep(Duration::from_millis(10)).await;
            });
            tokio::select! {
                () = &mut round => continue,
                done = &mut work => result = Some(done),
            }
            round.await;
            break;
        }
        result.unwrap()
    }
}

/// A watch, and the versions that it has reported.
struct Observer {
    watch: Watch,
    events: WatchEvents,
    reported: Versions,
    /// Number of current values reported.
    rows: usize,
    /// Number of keys whose last write was reported.
    complete: usize,
    groups: BTreeSet<GroupId>,
    /// Whether the watch has said that the current values are complete.
    is_loaded: bool,
}

impl Observer {
    fn new(watch: Watch) -> Self {
        Self {
            events: watch.clone().events(),
            watch,
            reported: Versions::new(),
            rows: 0,
            complete: 0,
            groups: BTreeSet::new(),
            is_loaded: false,
        }
    }

    async fn started(watch: Watch) -> Self {
        let mut observer = Self::new(watch);
        assert!(observer.step().await, "the first event must report progress");
        observer
    }

    /// Opens a watch while a split has sealed slots. The watch waits for the end of that seal.
    async fn opened_during_seal(scene: &Scene, watch: Watch) -> Self {
        let held = scene.hold_seal().await;
        let release = async {
            sleep(Duration::from_millis(300)).await;
            scene.release_seal(&held).await;
        };
        let mut observer = Self::new(watch);
        tokio::join!(observer.step(), release);
        observer
    }

    fn token(&self) -> WatchToken {
        self.events.token().unwrap().to_string().parse().unwrap()
    }

    /// Closes the stream. The next step opens a new one at the token.
    fn resume(&mut self) {
        self.events = self.watch.clone().from(self.token()).events();
    }

    /// Records the next event. Returns whether it was a progress event.
    async fn step(&mut self) -> bool {
        let event = timeout(LIMIT, self.events.try_next()).await.unwrap().unwrap().unwrap();
        self.groups.extend(event.group());
        let (key, value) = match event {
            WatchEvent::Progress(_) => return true,
            WatchEvent::CurrentComplete => {
                assert!(!std::mem::replace(&mut self.is_loaded, true), "the current values were complete before");
                return false;
            }
            WatchEvent::Current { row, .. } => {
                assert!(!self.is_loaded, "{row:?} follows the end of the current values");
                assert!(!self.reported.contains_key(&row.key), "{row:?} is not the first event");
                self.rows += 1;
                (row.key, row.value)
            }
            WatchEvent::Change { change, .. } => match change.kind {
                ChangeKind::Put(value) => (change.key, value),
                other => panic!("{other:?}"),
            },
        };
        self.complete += usize::from(value.value == LAST);
        self.reported.entry(key).or_default().push(value.version);
        false
    }

    /// Reads until `keys` keys are complete. Resumes from the token after every `events` events.
    async fn read_all(&mut self, keys: usize, events: usize) {
        let read = async {
            for count in 1.. {
                if self.complete == keys {
                    break;
                }
                self.step().await;
                if count % events == 0 {
                    self.resume();
                }
            }
        };
        timeout(3 * LIMIT, read).await.expect("the last writes were not reported");
    }

    /// Reads one page of current values, and closes the stream.
    async fn load_one_page(&mut self) {
        let before = self.rows;
        while !self.step().await || self.rows == before {}
        self.resume();
    }
}

async fn watches_report_every_version_once_and_in_order(mode: Mode) {
    let mut scene = Scene::new(3, mode, 2).await;
    let mut writer = Writer::new(&scene, 64);
    let (keys, watch) = (writer.keys.clone(), scene.client.keyspace(NAME).watch());
    let mut live = Observer::started(watch.clone()).await;
    let mut resuming = Observer::started(watch.clone().prefix(PREFIX)).await;
    let mut singles =
        task::join_all(keys[..24].iter().map(|key| Observer::started(watch.clone().key(key.clone())))).await;
    let old = live.token();
    let mut after_snapshot = Observer::new(watch.clone().after(&scene.client.snapshot([NAME]).await.unwrap()));

    let scale = async {
        writer.during(scene.scale(3)).await;
        writer.write_all("between").await;
        writer.during(scene.scale(8)).await;
        writer.write_all(LAST).await;
    };
    // Only some of the watches of one key run during the scales. The others stay at their first token.
    singles[4..].iter_mut().for_each(Observer::resume);
    let read_singles = task::join_all(singles[..4].iter_mut().map(|single| single.read_all(1, 25)));
    tokio::join!(scale, live.read_all(64, usize::MAX), resuming.read_all(64, 97), read_singles);
    assert_eq!(live.reported, writer.written);
    assert_eq!(resuming.reported, writer.written);
    assert_eq!((live.groups.len(), live.token().groups.len()), (8, 8));

    task::join_all(singles.iter_mut().map(|single| single.read_all(1, usize::MAX))).await;
    for (key, single) in keys.iter().zip(&singles) {
        assert_eq!(single.reported, [(key.clone(), writer.written[key].clone())].into());
    }

    let router = scene.cluster.add_router().await.unwrap();
    let other = Client::connect(Config::new(router.to_string()).deadline(LIMIT)).await;
    let watch = other.unwrap().keyspace(NAME).watch();
    let mut late = Observer::new(watch.clone().from(old.clone()));
    late.read_all(64, usize::MAX).await;
    assert_eq!(late.reported, writer.written);
    after_snapshot.read_all(64, usize::MAX).await;
    assert_eq!(after_snapshot.reported, writer.written);

    // The old token of all keys also resumes a watch of one key that has changed its group.
    let key = &keys[singles.iter().position(|single| single.groups.len() > 1).unwrap()];
    let mut narrowed = Observer::new(watch.key(key.clone()).from(old));
    narrowed.read_all(1, usize::MAX).await;
    assert_eq!((&narrowed.reported[key], narrowed.token().groups.len()), (&writer.written[key], 1));

    live.resume();
    writer.write_all(LAST).await;
    live.read_all(128, usize::MAX).await;
    assert_eq!(live.reported, writer.written);
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn watches_of_a_sync_keyspace_follow_children_and_their_children() {
    watches_report_every_version_once_and_in_order(Mode::Sync).await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn watches_of_an_async_keyspace_follow_children_and_their_children() {
    watches_report_every_version_once_and_in_order(Mode::Async).await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn watches_of_a_raft_keyspace_follow_children_and_their_children() {
    watches_report_every_version_once_and_in_order(Mode::Raft).await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_watch_that_begins_during_a_seal_reports_exactly_the_later_changes() {
    let scene = Scene::new(3, Mode::Paxos, 1).await;
    let mut writer = Writer::new(&scene, 64);
    writer.write_all("before").await;
    writer.written.clear();

    let mut observer = Observer::opened_during_seal(&scene, scene.client.keyspace(NAME).watch()).await;
    writer.write_all(LAST).await;
    observer.read_all(64, usize::MAX).await;
    assert_eq!(observer.reported, writer.written);
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_watch_reports_each_expiry_once_if_values_expire_throughout_a_split() {
    const KEYS: u64 = 400;
    let scene = Scene::new(3, Mode::Sync, 1).await;
    let put = |number| {
        let ttl = Some(Duration::from_millis(1_000 + 15 * number));
        WriteOp::new(format!("{PREFIX}{number}"), Mutation::Put { value: "brief".into(), ttl })
    };
    let mut events = Observer::started(scene.client.keyspace(NAME).watch().prefix(PREFIX)).await.events;
    scene.orders.batch_write(Vec::from_iter((0..KEYS).map(put))).await.unwrap();
    let held = scene.hold_seal().await;
    sleep(Duration::from_millis(1_500)).await;
    scene.release_seal(&held).await;

    let mut expired = BTreeSet::new();
    let read = async {
        while expired.len() < KEYS as usize {
            if let WatchEvent::Change { change, .. } = events.try_next().await.unwrap().unwrap()
                && matches!(change.kind, ChangeKind::Expire { .. })
            {
                assert!(expired.insert(change.key.clone()), "{change:?} is a repetition");
            }
        }
    };
    timeout(LIMIT, read).await.expect("expiries are missing");
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn an_initial_load_continues_across_splits() {
    // A page has 512 rows, so each of the two groups needs three pages.
    const KEYS: usize = 2_560;
    let scene = Scene::new(3, Mode::Sync, 2).await;
    let mut writer = Writer::new(&scene, KEYS);
    writer.write_all("first").await;
    let watch = scene.client.keyspace(NAME).watch().prefix(PREFIX).with_current();
    let mut slow = Observer::new(watch.clone());
    slow.load_one_page().await;
    writer.during(scene.scale(3)).await;
    slow.load_one_page().await;

    let mut fresh = writer.during(Observer::opened_during_seal(&scene, watch)).await;

    let read = async {
        while slow.rows < KEYS {
            slow.load_one_page().await;
        }
    };
    timeout(3 * LIMIT, writer.during(read)).await.expect("rows are missing");
    writer.write_all(LAST).await;
    for observer in [&mut slow, &mut fresh] {
        observer.read_all(KEYS, usize::MAX).await;
        assert_eq!(observer.rows, KEYS);
        let loaded = async {
            while !observer.is_loaded {
                observer.step().await;
            }
        };
        timeout(LIMIT, loaded).await.expect("the current values must become complete");
        for (key, written) in &writer.written {
            let reported = &observer.reported[key];
            assert!(written.ends_with(reported), "{key:?}: {reported:?} of {written:?}");
        }
    }
}
