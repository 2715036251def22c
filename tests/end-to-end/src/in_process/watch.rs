//! Watches through a real router and real nodes, compared with the acknowledged writes.

mod whole;

use crate::in_process::support::{connect, create, scrape, start, wide_channel};
use fulcrum_api::task;
use fulcrum_api::wire::v1::WatchRequest;
use fulcrum_api::wire::v1::kv_client::KvClient;
use fulcrum_api::wire::v1::watch_request::Keys;
use fulcrum_client::{
    Change, ChangeKind, Client, Condition, GroupId, NodeId, Snapshot, WatchEvent, WatchEvents, WatchState, WatchToken,
};
use fulcrum_lab::local_cluster::LocalCluster;
use fulcrum_test_support::eventually;
use fulcrum_types::{Mutation, SnapshotToken, WriteOp};
use futures::{StreamExt, TryStreamExt};
use std::collections::BTreeMap;
use std::time::Duration;

/// The timeout is long because the test machine may be busy.
const WITHIN: Duration = Duration::from_secs(60);

async fn cluster(mode: &str, groups: u32) -> (LocalCluster, Client) {
    let cluster = start(3).await;
    let client = connect(&cluster).await;
    create(&client, "k", mode, groups).await;
    (cluster, client)
}

async fn next(events: &mut WatchEvents) -> WatchEvent {
    let next = tokio::time::timeout(WITHIN, events.try_next()).await;
    next.expect("an event arrives in time").unwrap().expect("the watch does not end")
}

async fn next_change(events: &mut WatchEvents) -> (GroupId, Change) {
    loop {
        if let WatchEvent::Change { group, change } = next(events).await {
            return (group, change);
        }
    }
}

/// Waits for the first progress event, which shows that the watch has started.
async fn begin(events: &mut WatchEvents) {
    assert!(matches!(next(events).await, WatchEvent::Progress(_)));
}

/// Returns the next change or row as text.
async fn reported(events: &mut WatchEvents) -> String {
    loop {
        match next(events).await {
            WatchEvent::Progress(_) | WatchEvent::CurrentComplete => {}
            WatchEvent::Current { row, .. } => return format!("{} is {}", text(&row.key), text(&row.value.value)),
            WatchEvent::Change { change, .. } => {
                let key = text(&change.key);
                return match change.kind {
                    ChangeKind::Put(value) => format!("{key} = {}", text(&value.value)),
                    ChangeKind::Delete { .. } => format!("{key} deleted"),
                    ChangeKind::Renew { .. } => panic!("an unrequested renewal"),
                    ChangeKind::Expire { .. } => format!("{key} expired"),
                };
            }
        }
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_watch_reports_only_the_selected_keys() {
    let (_cluster, client) = cluster("sync", 2).await;
    let keys = client.keyspace("k");
    keys.put("a/early", "1").await.unwrap();
    let mut all = keys.watch().events();
    let mut prefix = keys.watch().prefix("a/").events();
    let mut one = keys.watch().key("b").events();
    for events in [&mut all, &mut prefix, &mut one] {
        begin(events).await;
    }
    keys.put("a/1", "x").await.unwrap();
    assert_eq!(reported(&mut all).await, "a/1 = x");
    let denied = keys.put("a/1", "y").only_if(Condition::Absent).await.unwrap();
    assert!(!denied.applied());
    keys.put("b", "1").await.unwrap();
    assert_eq!(reported(&mut all).await, "b = 1");
    keys.delete("a/1").await.unwrap();
    assert_eq!(reported(&mut all).await, "a/1 deleted");
    keys.put("a/2", "soon").expires_in(Duration::from_millis(300)).await.unwrap();
    assert_eq!(reported(&mut all).await, "a/2 = soon");
    tokio::time::sleep(Duration::from_millis(500)).await;
    // The expiry needs a new log entry to advance the group's replicated time. This key is in the same group as `a/2`.
    keys.put("{a/2}", "later").await.unwrap();
    let mut last = [reported(&mut all).await, reported(&mut all).await];
    last.sort();
    assert_eq!(last, ["a/2 expired", "{a/2} = later"]);
    for expected in ["a/1 = x", "a/1 deleted", "a/2 = soon", "a/2 expired"] {
        assert_eq!(reported(&mut prefix).await, expected);
    }
    assert_eq!(reported(&mut one).await, "b = 1");
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn one_connection_holds_ten_thousand_watches() {
    let (cluster, client) = cluster("raft", 1).await;
    let kv = KvClient::new(wide_channel(cluster.router_address()));
    let open = async |number: usize| {
        let keys = if number < 1_000 { Keys::Prefix("k/".into()) } else { Keys::Key(format!("k/{number}").into()) };
        let request = WatchRequest { keyspace: "k".into(), keys: Some(keys), ..Default::default() };
        let opened = tokio::time::timeout(WITHIN, kv.clone().watch(request)).await.expect("the watch opens in time");
        opened.unwrap().into_inner()
    };
    let mut watches = futures::stream::iter(0..10_000).map(open).buffered(200).collect::<Vec<_>>().await;

    client.keyspace("k").put("k/1000", "x").await.unwrap();
    let delivery = async {
        for watch in &mut watches[..=1_000] {
            while watch.message().await.unwrap().unwrap().changes.is_empty() {}
        }
    };
    tokio::time::timeout(WITHIN, delivery).await.expect("each watch of the key gets the change");
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn the_token_of_an_idle_watch_advances_in_all_groups_beside_many_watches() {
    let (_cluster, client) = cluster("raft", 4).await;
    let keys = client.keyspace("k");
    let mut watches: Vec<_> = (0..70).map(|_| keys.watch().prefix("idle/").events()).collect();
    task::join_all(watches.iter_mut().map(begin)).await;
    let mut written = Vec::new();
    for number in 0..12 {
        written.push(keys.put(number.to_string(), "x").await.unwrap().receipt);
    }
    let events = &mut watches[0];
    let advancing = async {
        for receipt in written {
            while events.token().unwrap().groups[&receipt.group].cursor.position.index < receipt.position().index {
                begin(events).await;
            }
        }
    };
    tokio::time::timeout(WITHIN, advancing).await.expect("the token must pass the unwatched writes");
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_resumed_watch_has_no_gaps_and_no_repetitions() {
    let (_cluster, client) = cluster("async", 3).await;
    let keys = client.keyspace("k");
    let mut events = keys.watch().events();
    begin(&mut events).await;
    for n in 0..20 {
        keys.put(format!("key{n}"), format!("{n}")).await.unwrap();
    }
    let mut seen = Vec::new();
    while seen.len() < 20 {
        // The watch is dropped after a few events and resumed from its token.
        for _ in 0..3 {
            if let WatchEvent::Change { change, .. } = next(&mut events).await {
                seen.push(text(&change.key));
            }
        }
        let token = events.token().unwrap();
        let token = token.to_string().parse().unwrap();
        events = keys.watch().from(token).events();
    }
    seen.sort();
    let mut expected: Vec<String> = (0..20).map(|n| format!("key{n}")).collect();
    expected.sort();
    assert_eq!(seen, expected);
    let stranger = client.keyspace("k").watch().key("x");
    let foreign = WatchToken(WatchState { groups: [(GroupId(999), Default::default())].into(), ..Default::default() });
    let error = stranger.from(foreign).events().try_next().await;
    assert_eq!(error.unwrap_err().code(), "HISTORY_LOST");
}

/// Applying all later changes to the initial rows must give the same result as a scan.
#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn current_values_and_changes_add_up_to_the_state() {
    let (_cluster, client) = cluster("sync", 2).await;
    let keys = client.keyspace("k");
    let written = |n: u32, round: u32| keys.put(format!("key{n:04}"), format!("{round}"));
    // Write enough rows that each group needs more than one page to return them.
    for n in (0..1500).step_by(100) {
        let ops = (n..n + 100).map(|n| WriteOp::new(format!("key{n:04}"), Mutation::put("0")));
        keys.batch_write(ops).await.unwrap();
    }
    let mut events = keys.watch().with_current().events();
    let mut state = BTreeMap::new();
    // Returns whether the event is the last write.
    let play = |state: &mut BTreeMap<String, (u64, String)>, event: WatchEvent| match event {
        WatchEvent::Current { row, .. } => {
            let known = state.insert(text(&row.key), (row.value.version.0, text(&row.value.value)));
            assert_eq!(known, None, "the initial row is reported twice");
            false
        }
        WatchEvent::Change { change, .. } => {
            let key = text(&change.key);
            match change.kind {
                ChangeKind::Put(value) => {
                    let known = state.insert(key.clone(), (value.version.0, text(&value.value)));
                    assert!(
                        known.is_none_or(|(version, _)| version < value.version.0),
                        "{key}: an older version follows a newer one"
                    );
                }
                _ => assert!(state.remove(&key).is_some(), "{key}: deletion of an unknown key"),
            }
            key == "zzz"
        }
        WatchEvent::Progress(_) | WatchEvent::CurrentComplete => false,
    };
    let writer = async {
        for round in 1..200 {
            let n = (round * 577) % 1600;
            if round % 5 == 0 {
                keys.delete(format!("key{n:04}")).await.unwrap();
            } else {
                written(n, round).await.unwrap();
            }
        }
    };
    let reader = async { while !play(&mut state, next(&mut events).await) {} };
    let finish = async {
        writer.await;
        // This last write tells the reader to stop. A group's changes arrive in order, so by then the reader has seen
        // all changes of the group that stores "zzz". The loop below reads the remaining changes of the other group.
        keys.put("zzz", "end").await.unwrap();
    };
    tokio::join!(reader, finish);
    let mut rows = std::pin::pin!(keys.scan(fulcrum_client::Range::all()).rows());
    let mut expected = BTreeMap::new();
    while let Some(row) = rows.try_next().await.unwrap() {
        expected.insert(text(&row.key), (row.value.version.0, text(&row.value.value)));
    }
    let deadline = tokio::time::Instant::now() + WITHIN;
    while state != expected {
        assert!(tokio::time::Instant::now() < deadline, "the watched state did not reach the scanned state");
        play(&mut state, next(&mut events).await);
    }
}

/// Applies the next event of a watch to a copy of the keyspace. Returns whether it was a current value.
async fn apply_next(events: &mut WatchEvents, copy: &mut BTreeMap<String, String>) -> bool {
    match next(events).await {
        WatchEvent::Current { row, .. } => {
            copy.insert(text(&row.key), text(&row.value.value));
            return true;
        }
        WatchEvent::Change { change, .. } => match change.kind {
            ChangeKind::Put(put) => copy.insert(text(&change.key), text(&put.value)),
            ChangeKind::Renew { .. } => panic!("an unrequested renewal"),
            ChangeKind::Delete { .. } | ChangeKind::Expire { .. } => copy.remove(&text(&change.key)),
        },
        WatchEvent::Progress(_) | WatchEvent::CurrentComplete => None,
    };
    false
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_copy_that_resumes_among_the_current_values_misses_no_delete_and_no_expiry() {
    let (_cluster, client) = cluster("sync", 2).await;
    let keys = client.keyspace("k");
    for number in 0..40 {
        keys.put(format!("key{number:02}"), "old").await.unwrap();
    }

    // The consumer stops twice within a page. Each time, three keys that it holds change.
    let mut copy = BTreeMap::new();
    let mut events = keys.watch().with_current().events();
    for _ in 0..2 {
        let mut rows = 0;
        while rows < 8 {
            rows += usize::from(apply_next(&mut events, &mut copy).await);
        }
        events = keys.watch().from(events.token().unwrap()).events();

        let mut held = copy.keys().rev();
        keys.delete(held.next().unwrap()).await.unwrap();
        keys.put(held.next().unwrap(), "new").await.unwrap();
        let expiring = held.next().unwrap();
        keys.put(expiring, "brief").expires_in(Duration::from_millis(1)).await.unwrap();
        while keys.get(expiring).await.unwrap().value.is_some() {}
    }

    let rows = keys.scan(fulcrum_client::Range::all()).rows();
    let stored: BTreeMap<_, _> =
        rows.map_ok(|row| (text(&row.key), text(&row.value.value))).try_collect().await.unwrap();
    let converged = tokio::time::timeout(WITHIN, async {
        while copy != stored {
            apply_next(&mut events, &mut copy).await;
        }
    });
    assert!(converged.await.is_ok(), "{copy:?}");
}

#[fulcrum_sim_hosts::test]
async fn a_watch_continues_without_gaps_after_failovers() {
    let (mut cluster, client) = cluster("sync", 2).await;
    let keys = client.keyspace("k");
    let mut events = keys.watch().events();
    begin(&mut events).await;
    let mut acknowledged = Vec::new();
    let mut seen: Vec<(String, u64)> = Vec::new();
    for round in 0..3 {
        for n in 0..10 {
            let key = format!("key{n}");
            let written = keys.put(key.as_str(), format!("{round}")).await.unwrap();
            acknowledged.push((key, written.version().unwrap().0));
        }
        let status = client.admin().status(None).await.unwrap();
        let victim = NodeId(status.groups[round % 2].primary.unwrap());
        assert!(cluster.crash_node(victim).await);
        let key = format!("after{round}");
        let written = keys.put(key.as_str(), "x").await.unwrap();
        acknowledged.push((key, written.version().unwrap().0));
        cluster.restart_node(victim).await.unwrap();
    }
    while seen.len() < acknowledged.len() {
        let (_, change) = next_change(&mut events).await;
        seen.push((text(&change.key), change.position.index.0));
    }
    seen.sort();
    acknowledged.sort();
    assert_eq!(seen, acknowledged, "every change is reported once");
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_slow_watcher_does_not_block_writes_and_misses_nothing() {
    let (_cluster, client) = cluster("async", 1).await;
    let keys = client.keyspace("k");
    let mut slow = keys.watch().events();
    let mut quick = keys.watch().events();
    begin(&mut slow).await;
    begin(&mut quick).await;
    // Write more data than all buffers between node and client can hold.
    let value = "x".repeat(1024);
    for batch in 0..40 {
        let ops = (0..50).map(|n| WriteOp::new(format!("{batch:03}/{n:03}"), Mutation::put(value.clone())));
        keys.batch_write(ops).await.unwrap();
    }
    for events in [&mut quick, &mut slow] {
        let mut seen = Vec::new();
        while seen.len() < 2_000 {
            seen.push(text(&next_change(events).await.1.key));
        }
        let in_order = |pair: &[String]| pair[0] < pair[1];
        assert!(seen.windows(2).all(in_order), "every change is reported once and in order");
    }
    client.admin().drop_keyspace("k").await.unwrap();
    let ended = tokio::time::timeout(WITHIN, slow.try_for_each(async |_| Ok(())));
    let ended = ended.await.expect("an end in time").unwrap_err();
    assert_eq!(ended.code(), "UNKNOWN_KEYSPACE");
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn only_a_watch_with_unsent_changes_has_a_lag() {
    let (cluster, client) = cluster("async", 2).await;
    let lag = async || -> f64 {
        let metrics = scrape(cluster.router_metrics_address().unwrap()).await;
        let series =
            metrics.lines().find_map(|line| line.strip_prefix(r#"fulcrum_router_watch_lag_seconds{keyspace="k"} "#));
        series.map_or(f64::NAN, |seconds| seconds.parse().unwrap())
    };
    let keys = client.keyspace("k");
    let mut stalled = connect(&cluster).await.keyspace("k").watch().events();
    let mut filtered = keys.watch().prefix("quiet/").events();
    begin(&mut stalled).await;
    begin(&mut filtered).await;

    for number in 0..60 {
        keys.put(number.to_string(), vec![7_u8; 200_000]).await.unwrap();
    }
    eventually!("the lag grows", lag().await > 3.0);
    for _ in 0..60 {
        next_change(&mut stalled).await;
    }
    eventually!("the lag ends", lag().await <= 0.0);
}

/// A watch must not repeat an initial value as a change. This is a risk for cross-group transactions, which become
/// visible in a group only when that group resolves them, after the client has received the response.
#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn present_values_are_not_repeated_as_changes_of_transactions() {
    let (_cluster, client) = cluster("sync", 4).await;
    let names = ["x", "y", "z"];
    let writer = task::spawn({
        let client = client.clone();
        async move {
            for number in 0.. {
                let mut commit = client.commit();
                for name in names {
                    commit = commit.put("k", name, number.to_string());
                }
                if commit.await.is_err() {
                    return;
                }
            }
        }
    });
    for round in 0..60 {
        let mut events = client.keyspace("k").watch().key(names[round % 3]).with_current().events();
        let mut present = None;
        let changed = loop {
            match next(&mut events).await {
                WatchEvent::Current { row, .. } => present = Some(row.value.version),
                WatchEvent::Change { change, .. } => match change.kind {
                    ChangeKind::Put(value) => break value.version,
                    other => panic!("{other:?}"),
                },
                WatchEvent::Progress(_) | WatchEvent::CurrentComplete => {
                    assert!(!writer.is_finished(), "the writer ended before the watch reported a change")
                }
            }
        };
        assert!(present < Some(changed), "round {round}: version {changed:?} is reported twice");
    }
    writer.abort();
}

#[fulcrum_sim_hosts::test]
async fn changes_name_their_transaction_and_the_end_of_their_entry() {
    let (_cluster, client) = cluster("sync", 2).await;
    let keys = client.keyspace("k");
    let mut events = keys.watch().prefix("a/").events();
    begin(&mut events).await;

    // Increments run under an internal id. The last write of each entry is not watched.
    let names = ["a", "b"].into_iter().flat_map(|prefix| (0..8).map(move |n| format!("{prefix}/{{{n}}}")));
    let committed = names.fold(client.commit(), |commit, key| commit.increment("k", key, 1)).await.unwrap();
    let mut ends = BTreeMap::<GroupId, Vec<bool>>::new();
    for _ in 0..8 {
        let (group, change) = next_change(&mut events).await;
        assert_eq!(change.transaction, Some(committed.id));
        ends.entry(group).or_default().push(change.ends_entry);
    }
    assert_eq!(ends.len(), 2);
    assert!(ends.values().all(|ends| ends.iter().position(|end| *end) == Some(ends.len() - 1)), "{ends:?}");

    keys.put("a/plain", "").await.unwrap();
    let (_, plain) = next_change(&mut events).await;
    assert_eq!((plain.transaction, plain.ends_entry), (None, true));
}

/// Takes snapshots until three of them include a transaction that some group has not resolved yet.
#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_watch_after_a_snapshot_continues_each_counter() {
    let (_cluster, client) = cluster("sync", 3).await;
    let counters: Vec<String> = (0..32).map(|n| n.to_string()).collect();
    let write = task::join_all(counters.chunks(4).map(async |own| {
        loop {
            assert!(
                own.iter()
                    .fold(client.commit(), |commit, key| commit.increment("k", key.as_str(), 1))
                    .await
                    .unwrap()
                    .committed()
            );
        }
    }));
    let check = async {
        let mut with_intents = 0;
        while with_intents < 3 {
            let snapshot = client.snapshot(["k"]).await.unwrap();
            let cut = SnapshotToken::decode(snapshot.token()).unwrap();
            with_intents += usize::from(cut.groups.values().any(|group| !group.committed.is_empty()));
            check_counters_after(&client, snapshot, &counters).await;
        }
    };
    tokio::select! {
        _ = write => unreachable!("the writers never end"),
        checked = tokio::time::timeout(WITHIN, check) => checked.expect("snapshots meet committed intents"),
    }
}

/// Ends the snapshot, and checks that the first change of each counter adds 1 to it.
async fn check_counters_after(client: &Client, snapshot: Snapshot, counters: &[String]) {
    let number = |value: &[u8]| text(value).parse::<u64>().unwrap();
    let mut expected = BTreeMap::new();
    for key in counters {
        let found = snapshot.keyspace("k").get(key.as_str()).await.unwrap();
        expected.insert(key.clone(), found.value.map_or(0, |found| number(&found.value)) + 1);
    }
    let watch = client.keyspace("k").watch().after(&snapshot);
    snapshot.end().await;

    // The first token must also work as text.
    let mut events = watch.clone().events();
    let mut first = BTreeMap::new();
    while first.len() < counters.len() {
        let (_, change) = next_change(&mut events).await;
        let ChangeKind::Put(put) = change.kind else { panic!("{change:?}") };
        if first.is_empty() {
            events = watch.clone().from(events.token().unwrap().to_string().parse().unwrap()).events();
        }
        first.entry(text(&change.key)).or_insert(number(&put.value));
    }
    assert_eq!(first, expected);
}
