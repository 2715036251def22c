//! Sends the calls of the Rust package through a trial. The checkers and a model confirm each response and receipt.

use super::*;
use crate::checked_load::LoadContext;
use crate::checked_load::leaderless::{self, CONFLICTS};
use crate::checked_load::whole_reads::WholeReads;
use bytes::Bytes;
use fulcrum_checker::{Call, ClientLog, History, ObservedValue, Outcome, ValueId};
use fulcrum_checker::{epochs, linearizability, receipts, sessions, staleness};
use fulcrum_client::{Error, Keyspace, KeyspaceSpec, Mirror, Range, Session, WatchEvent};
use fulcrum_types::{ClientId, Fsync, GroupId, Index, Mode, Receipt, RequestError, Role, StalenessBasis};
use futures::{StreamExt, TryStreamExt};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const BOUNDED: Level = Level::Bounded(Duration::from_millis(40));
const LEVELS: [Level; 4] = [Level::Linearizable, BOUNDED, Level::Session, Level::Eventual];

async fn start(kinds: &[EventKind]) -> (Trial, Client) {
    let kinds = kinds.iter().copied().collect();
    let options = TrialOptions { nodes: 3, seed: 7, kinds, keyspaces: Keyspaces::ALL, default_levels: Vec::new() };
    let trial = Trial::start(options).await.unwrap();
    let client = Client::new(Config::new(trial.address().to_string())).unwrap();
    (trial, client)
}

async fn create(client: &Client, name: &str, mode: &str) -> Keyspace {
    let spec = KeyspaceSpec { mode: Some(mode.to_owned()), groups: Some(2), ..KeyspaceSpec::default() };
    client.admin().create_keyspace(name, spec).await.unwrap();
    client.keyspace(name)
}

async fn read(keyspace: &Keyspace, key: &'static str, level: Level) -> Option<Bytes> {
    keyspace.get(key).at(level).await.unwrap().value.map(|found| found.value)
}

/// Sends random calls of one session, and records them.
async fn record(keyspace: Keyspace, levels: &[Level], client: u64, began: Instant) -> ClientLog {
    let keyspace = keyspace.in_session(&Session::new());
    let mut log = ClientLog::new(ClientId(client));
    let mut rng = fastrand::Rng::with_seed(client);
    let now = || began.elapsed().as_nanos() as u64;
    for number in 0..50 {
        let key = Bytes::from(format!("key{}", rng.u8(..3)));
        if rng.u8(..3) == 0 {
            let value = format!("{client}/{number}");
            let ticket = log.begin(now(), key.clone(), Call::Put(ValueId::of(value.as_bytes())));
            let written = keyspace.put(key, value).await.unwrap();
            let outcome = Outcome::Written { version: written.version().map(|version| Index(version.0)) };
            log.end(ticket, now(), outcome, Some((&written.receipt).into()));
        } else {
            let level = levels[rng.usize(..levels.len())];
            let ticket = log.begin(now(), key.clone(), Call::Get(level));
            let got = keyspace.get(key).at(level).await.unwrap();
            let seen = got.value.map_or(ObservedValue::Absent, |found| ObservedValue::Present {
                value: ValueId::of(&found.value),
                version: Some(Index(found.version.0)),
            });
            log.end(ticket, now(), Outcome::Read(seen), Some((&got.receipt).into()));
        }
        sleep(Duration::from_millis(rng.u64(1..15))).await;
    }
    log
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn the_checkers_accept_every_response_although_each_weak_level_is_stale() {
    let (trial, client) = start(&EventKind::DEFAULT).await;
    for (mode, levels) in [(Mode::Sync, &LEVELS[..]), (Mode::Raft, &LEVELS[..]), (Mode::Async, &LEVELS[1..])] {
        let keyspace = create(&client, mode.name(), mode.name()).await;
        let began = Instant::now();
        let clients = (1..=3).map(|number| record(keyspace.clone(), levels, number, began));
        let history = History::merge(task::join_all(clients).await);

        let min_in_sync = trial.state.keyspace(mode.name()).unwrap().options.min_in_sync as usize;
        let guarantees = receipts::Guarantees { mode, fsync: Fsync::Always, min_in_sync, weaker_accepted: false };
        assert_eq!(receipts::check(&history, &guarantees).violations, [], "{mode}");
        assert_eq!(staleness::check(&history, &BTreeMap::new()).violations, [], "{mode}");
        assert_eq!(sessions::check(&history, &BTreeMap::new()).violations, [], "{mode}");
        assert_eq!(epochs::check(&history), [], "{mode}");
        assert_eq!(linearizability::check(&history).verdict(), linearizability::Verdict::Linearizable, "{mode}");

        let operations = history.operations();
        let is_stale = |read: &fulcrum_checker::Operation| {
            let mut earlier = operations.iter().filter(|write| write.key == read.key && write.precedes(read));
            earlier.any(|write| write.written_version() > read.seen().and_then(|seen| seen.version()))
        };
        for &level in levels {
            let has_stale = operations.iter().any(|read| read.read_level() == Some(level) && is_stale(read));
            assert_eq!(has_stale, level != Level::Linearizable, "{mode} at {level}");
        }
    }
    assert!(trial.finish().await.counts[&EventKind::LostResponses] > 0);
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn whole_reads_stay_whole_and_leaderless_writes_count_once() {
    let (trial, client) = start(&EventKind::DEFAULT).await;
    create(&client, "sets", "sync").await;
    let keyspaces = leaderless::keyspaces("trial", 3);
    for (name, spec) in &keyspaces {
        client.admin().create_keyspace(name, KeyspaceSpec { groups: Some(1), ..spec.clone() }).await.unwrap();
    }

    let context = Arc::new(LoadContext::new(1));
    let pause = Duration::from_millis(80);
    let sets = WholeReads::new(context.clone(), "sets", trial.state.keyspace("sets").unwrap().id);
    let peers = keyspaces.iter().zip(CONFLICTS).map(|((name, _), conflicts)| {
        leaderless::LeaderlessClient::new(client.keyspace(name), conflicts, 1).run(context.clone(), pause)
    });
    let stop = async {
        sleep(Duration::from_secs(3)).await;
        context.stop();
    };
    let [writer, reader] = [(); 2].map(|()| sets.clone());
    let (peers, ..) = tokio::join!(
        task::join_all(peers),
        writer.write(client.clone(), 1, pause),
        reader.read(client.clone(), 2, pause),
        stop
    );

    for check in peers.into_iter().map(|peer| peer.check).chain([sets.judge()]) {
        assert!(check.holds() && check.judged >= 5, "{check:?}");
    }
    let counts = trial.finish().await.counts;
    assert!(counts[&EventKind::LostResponses] > 0 && counts[&EventKind::ConcurrentWrites] > 0);
}

/// The writes of one key, with their log positions.
type Writes = Vec<(GroupId, Index, Option<Bytes>)>;

#[derive(Default)]
struct Model(BTreeMap<Bytes, Writes>);

impl Model {
    /// The rows that the groups have at the positions of these receipts.
    fn at(&self, receipts: &[Receipt]) -> Vec<(Bytes, Bytes)> {
        let is_seen = |group, index| receipts.iter().any(|receipt| receipt.group == group && receipt.index >= index);
        let row = |(key, writes): (&Bytes, &Writes)| {
            Some((key.clone(), writes.iter().rfind(|(group, index, _)| is_seen(*group, *index))?.2.clone()?))
        };
        self.0.iter().filter_map(row).collect()
    }
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn batches_and_scans_show_each_group_at_the_index_of_its_receipt() {
    let (trial, client) = start(&[EventKind::StaleReads]).await;
    // The versions of a keyspace with a reused name exceed its indices.
    create(&client, "bank", "sync").await;
    trial.state.cluster.lock().await.as_ref().unwrap().store().drop_keyspace("bank").await.unwrap();
    sleep(Duration::from_millis(100)).await;
    let session = Session::new();
    let bank = create(&client, "bank", "sync").await.in_session(&session);
    let placed = trial.state.keyspace("bank").unwrap();
    assert!(placed.version_base > 0);

    let keys = Vec::from_iter((0..6).map(|number| Bytes::from(format!("account{number}"))));
    let mut model = Model::default();
    let mut rng = fastrand::Rng::with_seed(1);
    let mut halves = 0;
    for round in 0..40 {
        let value = Bytes::from(round.to_string());
        let first = rng.usize(..5);
        let (written, receipts) = if round % 3 == 2 {
            (vec![(keys[first].clone(), None)], vec![bank.delete(keys[first].clone()).await.unwrap().receipt])
        } else {
            let pair = &keys[first..first + 2];
            let transactions = client.transactions().in_session(&session);
            let put_both = async |t: fulcrum_client::Transaction| {
                pair.iter().for_each(|key| _ = t.put("bank", key.clone(), value.clone()));
                Ok::<_, Error>(())
            };
            let receipts = transactions.run(put_both).await.unwrap().receipts;
            (pair.iter().map(|key| (key.clone(), Some(value.clone()))).collect(), receipts)
        };
        for (key, value) in &written {
            let group = placed.group_of(key);
            let index = receipts.iter().filter(|receipt| receipt.group == group).map(|receipt| receipt.index).min();
            model.0.entry(key.clone()).or_default().push((group, index.unwrap(), value.clone()));
        }

        let batch = async |level| {
            let got = bank.batch_get(keys.clone()).at(level).await.unwrap();
            let found = keys.iter().zip(got.items).filter_map(|(key, item)| Some((key.clone(), item.unwrap()?.value)));
            let rows = Vec::from_iter(found);
            assert_eq!(rows, model.at(&got.receipts), "round {round} at {level}");
            assert!(got.receipts.iter().all(|receipt| receipt.is_whole == (level == Level::Linearizable)), "{level}");
            rows
        };
        assert_eq!(batch(Level::Session).await, batch(Level::Linearizable).await, "a session sees its own writes");
        let rows = batch(Level::Eventual).await;
        halves += usize::from(rows.iter().filter(|(_, found)| *found == value).count() == 1);

        let is_reverse = rng.bool();
        let scan = bank.clone().at(Level::Eventual).scan(Range::prefix("account")).limit(3);
        let pages: Vec<_> = if is_reverse { scan.reverse() } else { scan }.pages().try_collect().await.unwrap();
        let mut last: Option<Bytes> = None;
        for page in &pages {
            assert!(page.receipts.iter().all(|receipt| !receipt.is_whole));
            let mut expected = model.at(&page.receipts);
            if is_reverse {
                expected.reverse();
            }
            let skipped = expected.iter().take_while(|(key, _)| page.rows.first().is_some_and(|row| row.key != *key));
            // An earlier page can have covered keys that it did not have at its own position.
            assert!(pages.len() > 1 || skipped.clone().count() == 0);
            let expected = expected.iter().skip(skipped.count()).take(page.rows.len()).cloned();
            let rows = page.rows.iter().map(|row| (row.key.clone(), row.value.value.clone()));
            assert_eq!(Vec::from_iter(rows), Vec::from_iter(expected), "round {round}");
            for row in &page.rows {
                assert!(last.replace(row.key.clone()).is_none_or(|last| (last > row.key) == is_reverse));
            }
        }
        let count: usize = pages.iter().map(|page| page.rows.len()).sum();
        assert!(count == 3 || (count < 3 && pages.last().unwrap().resume.is_none()), "round {round}");
    }
    assert!(halves >= 5, "{halves}");
}

#[fulcrum_sim_hosts::test]
async fn a_read_is_stale_only_while_its_level_and_its_replicas_allow_it() {
    let (trial, client) = start(&[EventKind::StaleReads]).await;
    let mut ages_ms = Vec::new();
    for mode in ["sync", "async", "raft", "leaderless"] {
        let keyspace = create(&client, mode, mode).await;
        keyspace.put("k", "old").await.unwrap();
        sleep(Duration::from_millis(100)).await;
        let began = Instant::now();
        let written = keyspace.put("k", "new").await.unwrap();
        assert_eq!(read(&keyspace, "k", Level::Session).await.unwrap(), "new", "{mode}");
        sleep(Duration::from_millis(50)).await;
        assert_eq!(read(&keyspace, "k", BOUNDED).await.unwrap(), "new", "{mode}");

        let stale = keyspace.get("k").at(Level::Eventual).await.unwrap();
        ages_ms.push(began.elapsed().as_millis());
        assert_eq!(stale.value.unwrap().value, "old", "{mode}");
        assert!(stale.receipt.role != Role::Primary && stale.receipt.staleness.unwrap() > Duration::from_millis(50));
        assert!(mode != "leaderless" || !written.receipt.acknowledged_by.contains(&stale.receipt.replica));
        sleep(Duration::from_millis(500)).await;
        assert_eq!(read(&keyspace, "k", Level::Eventual).await.unwrap(), "new", "{mode}");
    }

    let lowered = client.keyspace("sync");
    lowered.delete("k").await.unwrap();
    let got = lowered.get("k").or_at(Level::Eventual).await.unwrap();
    assert_eq!((got.receipt.asked, got.receipt.achieved), (Level::Linearizable, Level::Eventual));
    assert!(got.value.is_some() && got.receipt.lowered.is_some());

    let spec = KeyspaceSpec { replication_factor: Some(1), groups: Some(1), ..KeyspaceSpec::default() };
    client.admin().create_keyspace("single", spec).await.unwrap();
    client.keyspace("single").put("k", "new").await.unwrap();
    assert_eq!(read(&client.keyspace("single"), "k", Level::Eventual).await.unwrap(), "new");

    lowered.put("recent", "new").await.unwrap();
    assert_eq!(read(&lowered, "recent", Level::Bounded(Duration::from_millis(500))).await, None);

    let events = trial.finish().await.events;
    let text = &events.last().unwrap().text;
    assert!(text.ends_with("`bounded:500ms` allows that; `linearizable` would not"), "{text}");
    let text = &events[0].text;
    let states_age = |age| text.starts_with(&format!("a get of `k` returned the value before your put of {age} ms"));
    assert!((50..=ages_ms[0]).any(states_age), "{text}");
}

#[fulcrum_sim_hosts::test]
async fn a_package_hides_the_default_events_and_applies_each_write_once() {
    let (trial, client) = start(&EventKind::DEFAULT).await;
    let shop = create(&client, "shop", "sync").await;
    let mut events = shop.watch().key("sold").with_current().events();
    while events.next().await.unwrap().unwrap() != WatchEvent::CurrentComplete {}

    for count in 1..=6 {
        assert_eq!(shop.increment("sold", 1).await.unwrap().counter(), Some(count));
        let change = loop {
            if let WatchEvent::Change { change, .. } = events.next().await.unwrap().unwrap() {
                break change;
            }
        };
        assert!(matches!(change.kind, fulcrum_types::ChangeKind::Put(found) if found.value == count.to_string()));
    }

    let copy = async |t: fulcrum_client::Transaction| {
        t.get("shop", "sold").await?;
        t.increment("shop", "copies", 1);
        Ok::<_, Error>(())
    };
    for _ in 0..2 {
        assert_eq!(client.transaction(copy).await.unwrap().attempts, 2);
    }
    // A program with its own loop succeeds at its second call.
    let once = client.transactions().attempts(1);
    assert!(once.run(copy).await.is_err() && once.run(copy).await.is_ok());
    assert_eq!(read(&shop, "copies", Level::Linearizable).await.unwrap(), "3");

    // Writes that overlap become siblings, and others do not.
    let carts = create(&client, "carts", "leaderless").await;
    let add = async |item: &'static str, after_ms| {
        sleep(Duration::from_millis(after_ms)).await;
        carts.update("alice", |_| item).await.unwrap();
    };
    add("tea", 0).await;
    let other = Client::new(Config::new(trial.address().to_string())).unwrap();
    other.keyspace("carts").put("alice", "rice").await.unwrap();
    assert_eq!(carts.get("alice").siblings().await.unwrap().values.len(), 1);
    tokio::join!(add("milk", 0), add("eggs", 40));
    assert_eq!(carts.get("alice").siblings().await.unwrap().values.len(), 2);

    // A package may not repeat these increments, so they keep their responses.
    let spec =
        KeyspaceSpec { mode: Some("leaderless".into()), conflicts: Some("counter".into()), ..Default::default() };
    client.admin().create_keyspace("likes", KeyspaceSpec { groups: Some(1), ..spec }).await.unwrap();
    client.keyspace("likes").increment("post", 1).await.unwrap();

    let kinds = Vec::from_iter(trial.finish().await.counts.into_keys());
    assert_eq!(kinds, EventKind::DEFAULT[1..]);
}

#[fulcrum_sim_hosts::test]
async fn calls_with_a_short_deadline_get_the_default_events() {
    let (trial, patient) = start(&EventKind::DEFAULT).await;
    create(&patient, "shop", "sync").await;
    let client = Client::new(Config::new(trial.address().to_string()).deadline(Duration::from_millis(300))).unwrap();
    let shop = client.keyspace("shop");
    shop.put("stock", "9").await.unwrap();
    assert_eq!(read(&shop, "stock", Level::Eventual).await, None);

    let sell = async |t: fulcrum_client::Transaction| {
        t.get("shop", "stock").await?;
        t.put("shop", "stock", "8");
        Ok::<_, Error>(())
    };
    assert_eq!(client.transaction(sell).await.unwrap().attempts, 2);
    let kinds = Vec::from_iter(trial.finish().await.counts.into_keys());
    assert_eq!(kinds, [EventKind::StaleReads, EventKind::RepeatedTransactions, EventKind::LostResponses]);
}

#[fulcrum_sim_hosts::test]
async fn a_transaction_that_only_writes_runs_again() {
    let (_trial, client) = start(&[EventKind::RepeatedTransactions]).await;
    let shop = create(&client, "shop", "sync").await;
    let sell = async |t: fulcrum_client::Transaction| {
        t.increment("shop", "sold", 1);
        Ok::<_, Error>(())
    };
    for _ in 0..2 {
        assert_eq!(client.transaction(sell).await.unwrap().attempts, 2);
    }
    assert_eq!(read(&shop, "sold", Level::Linearizable).await.unwrap(), "2");
}

#[fulcrum_sim_hosts::test]
async fn the_set_up_and_the_management_of_keyspaces_get_no_events_and_do_not_count() {
    let kinds = [&EventKind::DEFAULT[..], &[EventKind::UnknownOutcomes]].concat();
    let (trial, client) = start(&kinds).await;
    create(&client, "shop", "sync").await;
    let setup = Client::new(Config::new(trial.setup_address().to_string())).unwrap();
    setup.keyspace("shop").put("stock", "9").await.unwrap();
    let fill = async |t: fulcrum_client::Transaction| {
        t.get("shop", "stock").await?;
        t.put("shop", "sold", "0");
        Ok::<_, Error>(())
    };
    assert_eq!(setup.transaction(fill).await.unwrap().attempts, 1);
    client.admin().drop_keyspace("shop").await.unwrap();

    let report = trial.finish().await;
    assert!(!report.is_reached && report.counts.is_empty(), "{report:?}");
}

#[fulcrum_sim_hosts::test]
async fn no_read_misses_a_write_of_the_set_up() {
    let (trial, client) = start(&[EventKind::StaleReads]).await;
    let setup = Client::new(Config::new(trial.setup_address().to_string())).unwrap();
    for mode in ["sync", "leaderless"] {
        let keyspace = create(&client, mode, mode).await;
        keyspace.put("k", "earlier test").await.unwrap();
        setup.keyspace(mode).put("k", "set-up").await.unwrap();
        sleep(Duration::from_millis(100)).await;
        assert_eq!(read(&keyspace, "k", Level::Eventual).await.unwrap(), "set-up", "{mode}");
    }

    let shop = client.keyspace("sync");
    setup.keyspace("sync").delete_range(Range::prefix("k")).await.unwrap();
    assert_eq!(read(&shop, "k", Level::Eventual).await, None);
    let fill = async |t: fulcrum_client::Transaction| {
        t.put("sync", "k", "set-up");
        Ok::<_, Error>(())
    };
    assert!(setup.transaction(fill).await.unwrap().committed());
    assert_eq!(read(&shop, "k", Level::Eventual).await.unwrap(), "set-up");

    shop.put("k", "test").await.unwrap();
    assert_eq!(read(&shop, "k", Level::Eventual).await.unwrap(), "set-up");
}

#[fulcrum_sim_hosts::test]
async fn the_report_tells_what_was_not_tested() {
    let (trial, client) = start(&[EventKind::StaleReads, EventKind::LostWrites]).await;
    let carts = create(&client, "carts", "leaderless").await;
    assert!(carts.batch_get(["alice"]).at(Level::Eventual).await.unwrap().items.iter().all(Result::is_ok));
    create(&client, "feed", "async").await;
    let hurried = Client::new(Config::new(trial.address().to_string()).deadline(Duration::from_secs(2))).unwrap();
    hurried.keyspace("feed").put("post", "1").await.unwrap();

    // `accept` has made this read stale, so it says nothing about the default level.
    let shop = create(&client, "shop", "sync").await;
    shop.put("stock", "9").await.unwrap();
    assert_eq!(shop.get("stock").or_at(Level::Eventual).await.unwrap().value, None);

    let keyspaces = trial.finish().await.keyspaces;
    let gaps = |name: &str| Vec::from_iter(keyspaces[name].gaps.iter().map(|gap| gap.kind));
    assert_eq!(gaps("carts"), [EventKind::StaleReads]);
    assert_eq!(gaps("feed"), [EventKind::LostWrites]);
    assert_eq!(gaps("shop"), []);
    assert_eq!(keyspaces["shop"].stale_default_read, None);
}

#[fulcrum_sim_hosts::test]
async fn the_optional_events_reach_the_program_and_are_true() {
    let (trial, client) = start(&[EventKind::UnknownOutcomes]).await;
    let shop = create(&client, "shop", "sync").await;
    for (key, is_applied) in [("a", true), ("b", false)] {
        assert!(matches!(shop.put(key, "1").await, Err(Error::Unknown { .. })));
        assert_eq!(read(&shop, key, Level::Linearizable).await.is_some(), is_applied);
        shop.put(key, "2").await.unwrap();
    }
    trial.finish().await;

    let (trial, client) = start(&[EventKind::LostLocks, EventKind::LostWrites]).await;
    let shop = create(&client, "shop", "sync").await;
    let first = shop.lock("billing").await.unwrap();
    let second = shop.lock("billing").try_lock().await.unwrap().unwrap();
    assert!(second.token() > first.token());
    assert!(!first.release().await.unwrap() && second.release().await.unwrap());

    let feed = create(&client, "feed", "async").await;
    let writer = feed.clone().in_session(&Session::new());
    writer.put("post", "1").await.unwrap();
    assert_eq!(read(&feed, "post", Level::Session).await, None);
    let lost = writer.get("post").at(Level::Session).await;
    assert!(matches!(lost, Err(Error::Request(RequestError::HistoryLost { .. }))), "{lost:?}");
    assert_eq!(trial.finish().await.counts[&EventKind::LostWrites], 1);
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_seed_repeats_its_choices_and_a_calm_trial_has_no_event() {
    let mut lost = Vec::new();
    for kinds in [&EventKind::DEFAULT[..], &[EventKind::LostResponses], &[]] {
        let (trial, client) = start(kinds).await;
        let shop = create(&client, "shop", "sync").await;
        for number in 0..30 {
            shop.put(format!("key{number}"), "1").await.unwrap();
        }
        assert_eq!(read(&shop, "key29", Level::Eventual).await.is_none(), kinds.contains(&EventKind::StaleReads));

        let TrialReport { mut events, keyspaces, .. } = trial.finish().await;
        events.retain(|event| event.kind == EventKind::LostResponses);
        lost.push(events);
        let saved = savings(&keyspaces["shop"].keyspace, Level::Session, [30, 80, 60].map(Duration::from_millis));
        assert_eq!(saved, Some(Savings { get_ms: [0; 3], scan_ms: [0, 30, 80] }));
        let saved = mirror_savings(&keyspaces["shop"].keyspace, [30, 80, 60].map(Duration::from_millis));
        assert_eq!(saved, Some(MirrorSavings { get_ms: [0.3; 3], scan_ms: [0.3, 30.3, 80.3] }));
    }
    assert!(lost[0].len() == 5 && lost[0] == lost[1] && lost[2].is_empty(), "{lost:?}");
}

/// Writes the flag through another client, and returns how long the mirror lacks it. Checks each receipt.
async fn lag_of(mirror: &Mirror, writer: &Keyspace, value: &'static str, max_stale: Duration) -> Duration {
    writer.put("flag", value).await.unwrap();
    let acknowledged = Instant::now();
    loop {
        let lag = acknowledged.elapsed();
        let got = mirror.get("flag").await.unwrap();
        if got.value.is_some_and(|found| found.value == value) {
            return lag;
        }
        assert_eq!((got.receipt.basis, got.receipt.achieved), (StalenessBasis::Mirror, Level::Bounded(max_stale)));
        assert!((lag..=max_stale).contains(&got.receipt.staleness.unwrap()), "{lag:?} {:?}", got.receipt);
        sleep(Duration::from_millis(20)).await;
    }
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_mirror_is_as_stale_as_its_bound_allows_and_its_receipts_are_true() {
    // The second bound exceeds the time limit of a mirror's call.
    for (kinds, mode, seconds) in
        [(&EventKind::DEFAULT[..], "sync", 2), (&EventKind::DEFAULT, "async", 4), (&[], "sync", 2)]
    {
        let (trial, client) = start(kinds).await;
        let shop = create(&client, "shop", mode).await;
        let writer = trial.direct_client().keyspace("shop");
        let max_stale = Duration::from_secs(seconds);
        let mirror = shop.mirror("flag", max_stale).await.unwrap();
        for value in ["1", "2"] {
            let lag = lag_of(&mirror, &writer, value, max_stale).await;
            assert_eq!(lag > max_stale - Duration::from_secs(1), !kinds.is_empty(), "{mode} {lag:?}");
            sleep(Duration::from_secs(1)).await;
            let got = mirror.get("flag").await.unwrap();
            assert_eq!((got.receipt.basis, got.value.unwrap().value), (StalenessBasis::Mirror, value.into()));
        }
        let events = trial.state.report().events.clone();
        assert_eq!(events.len(), if kinds.is_empty() { 0 } else { 2 }, "{events:?}");
        assert!(events.iter().all(|event| event.text.starts_with("a mirror got a change of `flag`")), "{events:?}");

        shop.put("flag", "own").await.unwrap();
        assert_eq!(mirror.get("flag").await.unwrap().value.unwrap().value, "own");
        assert!(shop.mirror("flag", Duration::from_millis(999)).await.is_err());
        trial.finish().await;
    }
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn no_mirror_misses_a_write_of_the_set_up() {
    let (trial, client) = start(&[EventKind::StaleReads]).await;
    let mirror = create(&client, "shop", "sync").await.mirror("flag", Duration::from_secs(60)).await.unwrap();
    let setup = Client::new(Config::new(trial.setup_address().to_string())).unwrap();
    let flag = async || mirror.get("flag").await.unwrap().value.map(|found| found.value);

    setup.keyspace("shop").put("flag", "1").await.unwrap();
    assert_eq!(flag().await, Some("1".into()));
    assert!(setup.commit().put("shop", "flag", "2").await.unwrap().committed());
    assert_eq!(flag().await, Some("2".into()));
    assert_eq!(trial.state.report().count(EventKind::StaleReads), 0);

    // The set-up ends a lag.
    trial.direct_client().keyspace("shop").put("flag", "3").await.unwrap();
    sleep(Duration::from_secs(1)).await;
    assert_eq!(flag().await, Some("2".into()));
    setup.keyspace("shop").delete_range(Range::prefix("flag")).await.unwrap();
    assert_eq!(flag().await, None);

    // It does not wait for a closed mirror.
    sleep(Duration::from_millis(100)).await;
    mirror.close();
    let began = Instant::now();
    setup.keyspace("shop").put("flag", "4").await.unwrap();
    assert!(began.elapsed() < Duration::from_millis(200), "{:?}", began.elapsed());
    trial.finish().await;
}
