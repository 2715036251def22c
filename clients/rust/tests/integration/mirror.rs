//! Tests mirrors against a server that reports no write by itself. Only the client can then know of a write.

use crate::support::{FakeServer, Reaction, connected};
use fulcrum_api::wire::v1;
use fulcrum_client::{
    Client, Config, Error, Keyspace, Level, LoweredBy, Mirror, Mutation, Range, RequestError, StalenessBasis, WriteOp,
};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

const MAX_STALE: Duration = Duration::from_secs(2);
/// Longer than two calls of an idle mirror.
const SETTLED: Duration = Duration::from_millis(1_100);

/// Lets the next call of a mirror return these rows.
fn report(fake: &FakeServer, rows: &[(&'static str, &'static str)]) {
    let row = |(key, value): &(&'static str, &'static str)| v1::scan_page::Row {
        key: (*key).into(),
        value: Some(v1::Value { value: (*value).into(), version: 1, ..Default::default() }),
        ..Default::default()
    };
    fake.with(|state| state.mirror_script.push_back(Ok(rows.iter().map(row).collect())));
}

async fn mirrored() -> (FakeServer, Client, Keyspace, Mirror) {
    let (fake, client) = connected().await;
    report(&fake, &[("f/a", "1"), ("f/b", "2"), ("f/c", "3")]);
    let keyspace = client.keyspace("k");
    let mirror = keyspace.mirror("f/", MAX_STALE).if_unreachable(Duration::from_secs(60)).await.unwrap();
    (fake, client, keyspace, mirror)
}

async fn is_hit(mirror: &Mirror, key: &str) -> bool {
    mirror.get(key).await.unwrap().receipt.basis == StalenessBasis::Mirror
}

#[fulcrum_sim_hosts::test]
async fn all_kinds_of_reads_come_from_memory_and_are_reported_once() {
    let (fake, _, _, mirror) = mirrored().await;
    let got = mirror.get("f/a").await.unwrap();
    assert_eq!((got.value.unwrap().value, got.receipt.achieved), ("1".into(), Level::Bounded(MAX_STALE)));
    let items = mirror.batch_get(["f/c", "f/x"]).await.unwrap().items;
    assert_eq!(Vec::from_iter(items.into_iter().map(|item| item.unwrap().is_some())), [true, false]);

    let page = mirror.scan(Range::all()).reverse().after_key("f/c").limit(1).await.unwrap();
    assert_eq!(Vec::from_iter(page.rows.iter().map(|row| &row.key)), ["f/b"]);
    assert_eq!(mirror.scan(Range::from("f/b")).count().await.unwrap(), 2);

    sleep(2 * SETTLED).await;
    let hits: u64 = fake.with(|state| state.mirror_calls.iter().map(|call| call.hits).sum());
    assert_eq!((hits, fake.with(|state| state.requests)), (4, 0));
}

#[fulcrum_sim_hosts::test]
async fn other_tasks_can_read_a_mirror() {
    let (_, _, keyspace, _) = mirrored().await;
    let read = fulcrum_api::task::spawn(async move {
        let mirror = keyspace.text().mirror("g/", MAX_STALE).await?;
        let keys = vec!["g/a".to_owned()];
        let (one, batch) = (mirror.get(&keys[0]).await?, mirror.batch_get(&keys).await?);
        let (page, count) = (mirror.scan(Range::all()).await?, mirror.scan(Range::all()).count().await?);
        Ok::<_, Error>((one, batch, page.entries, count))
    });
    assert_eq!(read.await.unwrap().unwrap(), (None, vec![None], Vec::new(), 0));
}

#[fulcrum_sim_hosts::test]
async fn every_way_to_write_keeps_the_key_at_the_router_for_a_while() {
    write_in_every_way().await;
}

async fn write_in_every_way() {
    let (fake, client, keyspace, mirror) = mirrored().await;
    let pipeline = client.pipeline();
    for way in ["put", "increment", "batch", "pipeline", "commit", "range", "cancelled"] {
        assert!(is_hit(&mirror, "f/a").await, "before {way}");
        match way {
            "put" => drop(client.keyspace("k").put("f/a", "new").await.unwrap()),
            "increment" => drop(keyspace.increment("f/a", 1).await.unwrap()),
            "batch" => drop(keyspace.batch_write([WriteOp::new("f/a", Mutation::Delete)]).outcomes().await.unwrap()),
            "pipeline" => drop(keyspace.put("f/a", "new").submit(&pipeline).await.unwrap().await.unwrap()),
            "commit" => drop(client.commit().put("other", "x", "").put("k", "f/a", "new").await.unwrap()),
            "range" => drop(keyspace.delete_prefix("f").await.unwrap()),
            _ => {
                fake.react([Reaction::Hang]);
                assert!(timeout(SETTLED, keyspace.put("f/a", "new").send()).await.is_err());
            }
        }
        assert!(!is_hit(&mirror, "f/a").await, "the mirror hides an own write: {way}");
        assert_eq!(is_hit(&mirror, "f/b").await, way != "range", "{way}");
        sleep(SETTLED).await;
    }
}

#[cfg(planted)]
#[fulcrum_sim_hosts::test]
#[should_panic(expected = "the mirror hides an own write")]
async fn the_planted_silent_write_is_found() {
    let _active = fulcrum_types::planted::activate("MirrorMissesOwnWrite");
    write_in_every_way().await;
}

#[fulcrum_sim_hosts::test]
async fn writes_elsewhere_and_rejected_writes_cost_no_hit() {
    let (fake, client, keyspace, mirror) = mirrored().await;
    client.keyspace("other").put("f/a", "new").await.unwrap();
    client.keyspace("other").delete_all().await.unwrap();
    keyspace.put("g/a", "new").await.unwrap();
    keyspace.delete_prefix("g/").await.unwrap();
    fake.react([Reaction::Refuse(RequestError::NoDataLeft)]);
    keyspace.put("f/a", "new").await.unwrap_err();

    let page = mirror.scan(Range::all()).await.unwrap();
    assert_eq!((page.keys, page.receipts[0].basis), (3, StalenessBasis::Mirror));
}

#[fulcrum_sim_hosts::test]
async fn a_read_at_the_router_keeps_the_keys_that_differ_there() {
    let (_, _, keyspace, mirror) = mirrored().await;
    keyspace.put("f/a", "new").await.unwrap();
    let page = mirror.scan(Range::between("f/a", "f/c")).await.unwrap();
    assert_eq!(Vec::from_iter(page.rows.iter().map(|row| &row.value.value)), ["new"]);
    assert_eq!([is_hit(&mirror, "f/b").await, is_hit(&mirror, "f/c").await], [false, true]);
}

#[fulcrum_sim_hosts::test]
async fn only_the_first_read_of_an_outage_waits() {
    let (fake, _, _, mirror) = mirrored().await;
    fake.with(|state| state.is_mirror_silent = true);
    fake.react([Reaction::Hang]);
    sleep(Duration::from_secs(3)).await;

    for limit in [1_010, 1].map(Duration::from_millis) {
        let began = Instant::now();
        let receipt = mirror.get("f/a").await.unwrap().receipt;
        assert!(began.elapsed() <= limit && receipt.staleness >= Some(Duration::from_secs(4)), "{receipt:?}");
        assert_eq!(receipt.lowered, Some(LoweredBy::Silence));
    }

    fake.with(|state| state.is_mirror_silent = false);
    sleep(Duration::from_secs(3)).await;
    assert_eq!(mirror.get("f/a").await.unwrap().receipt.lowered, None);
}

#[fulcrum_sim_hosts::test]
async fn a_caller_may_change_its_decoded_value() {
    let (fake, client) = connected().await;
    report(&fake, &[("a", "[1]"), ("b", "text")]);
    let mirror = client.keyspace("k").json::<Vec<u8>>().mirror("", MAX_STALE).await.unwrap();
    mirror.get("a").await.unwrap().unwrap().value.push(2);

    assert_eq!(mirror.batch_get(["a"]).await.unwrap().remove(0).unwrap().value, [1]);
    assert_eq!(mirror.scan(Range::all()).limit(1).await.unwrap().entries[0].value, [1]);
    assert_eq!(mirror.get("b").await.unwrap_err().code(), "CODEC");
}

#[fulcrum_sim_hosts::test]
async fn a_transaction_may_not_write_what_it_has_read_from_a_mirror() {
    let (_, client, _, mirror) = mirrored().await;
    for (scans, key, is_accepted) in [(false, "f/a", false), (true, "f/a", false), (true, "f/b", true)] {
        let result = client.transaction(async |t| -> Result<_, Error> {
            if scans {
                mirror.scan(Range::all()).limit(1).await?;
            } else {
                mirror.get("f/a").await?;
            }
            t.put("k", key, "new");
            Ok(())
        });
        assert_eq!(result.await.is_ok(), is_accepted, "{scans} {key}");
    }
}

#[fulcrum_sim_hosts::test]
async fn wrong_options_and_keys_are_invalid() {
    let (fake, _, keyspace, mirror) = mirrored().await;
    let mut errors = vec![
        (keyspace.mirror("", Duration::from_millis(999)).await.err(), "max_stale"),
        (keyspace.mirror("", MAX_STALE).if_unreachable(SETTLED).await.err(), "if_unreachable"),
        (mirror.get("g").await.err(), "outside the prefix"),
        (mirror.batch_get(["f/a", "g"]).await.err(), "outside the prefix"),
        (mirror.scan(Range::prefix("f")).await.err(), "outside the prefix"),
        (mirror.scan(Range::from("g")).count().await.err(), "outside the prefix"),
    ];
    mirror.close();
    errors.push((mirror.get("f/a").await.err(), "closed"));

    sleep(SETTLED).await;
    report(&fake, &[("a", "1")]);
    errors.push((keyspace.mirror("", MAX_STALE).max_bytes(101).await.err(), "max_bytes (101)"));
    fake.with(|state| state.mirror_script.push_back(Err(tonic::Status::unimplemented(""))));
    errors.push((keyspace.mirror("", MAX_STALE).await.err(), "upgrade the cluster"));

    for (error, text) in errors {
        let error = error.expect(text);
        assert!(error.code() == "INVALID" && error.to_string().contains(text), "{error}");
    }
}

#[fulcrum_sim_hosts::test]
async fn dropping_the_last_handle_ends_the_calls() {
    let (fake, _client, _, mirror) = mirrored().await;
    drop(mirror);
    sleep(SETTLED).await;
    let calls = fake.with(|state| state.mirror_calls.len());
    sleep(SETTLED).await;
    assert_eq!(fake.with(|state| state.mirror_calls.len()), calls);
}

#[test]
fn a_mirror_follows_again_after_its_runtime_has_stopped() {
    follow_in_second_runtime(Duration::from_secs(60));
}

#[cfg(planted)]
#[test]
#[should_panic(expected = "the mirror does not follow")]
fn the_planted_lack_of_a_task_is_found() {
    let _active = fulcrum_types::planted::activate("MirrorStaysWithoutTask");
    follow_in_second_runtime(MAX_STALE);
}

fn follow_in_second_runtime(within: Duration) {
    let runtime = || tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let (fake, lasting) = (FakeServer::new(1), runtime());
    let keyspace = Client::new(Config::new(lasting.block_on(fake.start()).to_string())).unwrap().keyspace("k");
    report(&fake, &[("a", "old")]);
    let mirror = runtime().block_on(keyspace.mirror("", MAX_STALE).into_future()).unwrap();

    lasting.block_on(async {
        keyspace.put("a", "new").await.unwrap();
        let follows = async {
            while !is_hit(&mirror, "a").await {
                report(&fake, &[("a", "new")]);
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(within, follows).await.expect("the mirror does not follow");
    });
}
