//! Watches continue while slots move. The tests compare the reported versions of each key with the acknowledged ones.

use crate::in_process::scale_load::{LIMIT, NAME, Scene};
use bytes::Bytes;
use fulcrum_client::{
    ChangeKind, Client, Config, GroupId, Keyspace, Mode, Mutation, Version, Watch, WatchEvent, WatchEvents, WatchToken,
    WriteOp, WriteOutcome,
};
use fulcrum_test_support::eventually;
use futures::TryStreamExt;
use futures::future::join_all;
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
    /// Whether the initial load had reached different keys in the slots of one group.
    was_uneven: bool,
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
            was_uneven: false,
            is_loaded: false,
        }
    }

    async fn started(watch: Watch) -> Self {
        let mut observer = Self::new(watch);
        assert!(observer.step().await, "the first event must report progress");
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
            WatchEvent::Progress(progress) => {
                self.was_uneven |= progress.position.loading.len() > 1;
                return true;
            }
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
    let mut singles = join_all(keys[..24].iter().map(|key| Observer::started(watch.clone().key(key.clone())))).await;
    let (old, old_singles): (_, Vec<_>) = (live.token(), singles.iter().map(Observer::token).collect());

    let scale = async {
        writer.during(scene.scale(3)).await;
        writer.write_all("between").await;
        writer.during(scene.scale(2)).await;
        writer.write_all(LAST).await;
    };
    // Only some of the watches of one key run during the scales. The others stay at their first token.
    singles[4..].iter_mut().for_each(Observer::resume);
    let read_singles = join_all(singles[..4].iter_mut().map(|single| single.read_all(1, 25)));
    tokio::join!(scale, live.read_all(64, usize::MAX), resuming.read_all(64, 97), read_singles);
    assert_eq!(live.reported, writer.written);
    assert_eq!(resuming.reported, writer.written);
    assert_eq!((live.groups.len(), live.token().groups.len()), (3, 2));

    join_all(singles.iter_mut().map(|single| single.read_all(1, usize::MAX))).await;
    for (key, single) in keys.iter().zip(&singles) {
        assert_eq!(single.reported, [(key.clone(), writer.written[key].clone())].into());
    }

    let router = scene.cluster.add_router().await.unwrap();
    let other = Client::connect(Config::new(router.to_string()).deadline(LIMIT)).await;
    let watch = other.unwrap().keyspace(NAME).watch();
    let mut late = Observer::new(watch.clone().from(old.clone()));
    late.read_all(64, usize::MAX).await;
    assert_eq!(late.reported, writer.written);

    // After the removal of the emptied group, only the tokens that need it fail.
    let retired = scene.client.admin().show_keyspace(NAME).await.unwrap().retired[0];
    assert!(scene.cluster.store().remove_retired(retired).await.unwrap());
    let moved = singles.iter().position(|single| single.groups.contains(&retired)).unwrap();
    let single = watch.clone().key(keys[moved].clone());
    for outdated in [watch.from(old), single.from(old_singles[moved].clone())] {
        let error = eventually!("the router has seen the removal", {
            let mut events = outdated.clone().events();
            loop {
                match events.try_next().await {
                    Ok(Some(event)) if event.group() == Some(retired) => return None,
                    Ok(_) => {}
                    Err(error) => return Some(error),
                }
            }
        });
        assert_eq!(error.code(), "COMPACTED");
    }
    live.resume();
    writer.write_all(LAST).await;
    live.read_all(128, usize::MAX).await;
    assert_eq!(live.reported, writer.written);
}

#[tokio::test]
async fn watches_of_a_sync_keyspace_follow_slots_away_and_back() {
    watches_report_every_version_once_and_in_order(Mode::Sync).await;
}

#[tokio::test]
async fn watches_of_an_async_keyspace_follow_slots_away_and_back() {
    watches_report_every_version_once_and_in_order(Mode::Async).await;
}

#[tokio::test]
async fn an_initial_load_continues_while_slots_move() {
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

    // The second watch starts while batches are being switched.
    let mut fresh = Observer::new(watch);
    let shrink = async {
        scene.scale_and_interrupt(1, || ()).await;
        fresh.load_one_page().await;
        scene.scaled(1).await;
    };
    writer.during(shrink).await;
    slow.load_one_page().await;
    assert!(slow.was_uneven, "the slots of one group must have had different progress");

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
