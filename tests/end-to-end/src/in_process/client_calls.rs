//! Calls of the Rust package that the shared scenarios lack: typed values, session tokens, exact expiries and misuse.

use super::support::{config, create, start};
use fulcrum_api::task;
use fulcrum_client::{Client, Error, IntoBytes, Keyspace, Level, Part, Partition, Range, Role, Session, TypedEvent};
use fulcrum_types::{Condition, LogPosition, Mutation, WriteOp, WriteOutcome};
use futures::{StreamExt, TryStreamExt};
use std::time::Duration;

const HOUR: Duration = Duration::from_secs(3600);

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn the_rust_package_has_types_sessions_and_expiries_and_rejects_misuse() {
    let cluster = start(3).await;
    let config = config(&cluster);
    let without_runtime = std::thread::spawn(|| Client::new(config));
    let client = without_runtime.join().unwrap().unwrap();
    create(&client, "shop", "sync", 2).await;

    let shop = client.keyspace("shop");
    types_follow_through_all_calls(&client).await;
    a_value_that_cannot_be_decoded_names_its_key(&shop).await;
    expiries_only_grow(&shop).await;
    a_session_with_an_unknown_position_reads_from_primaries(&shop).await;
    misuse_writes_nothing(&client, &shop).await;

    let lock =
        shop.lock("lock").holder("first").wait_at_most(Duration::ZERO).await.expect("a limit of 0 makes one attempt");
    let timeout = shop.lock("lock").wait_at_most(Duration::ZERO).await.err().unwrap();
    assert!(timeout.to_string().contains("first has held it for"), "{timeout}");
    assert!(lock.release().await.unwrap());
    batches_split_themselves(&shop).await;
    a_scan_waits_for_a_slow_reader(&shop).await;
    cluster.stop().await;
}

async fn batches_split_themselves(shop: &Keyspace) {
    let patience = Duration::from_secs(60);
    let keys: Vec<String> = (0..1100).map(|number| format!("split/{number}")).collect();
    let length = |index: usize| if index < 9 { 1_000_000 } else { index };
    let put = |index: usize| WriteOp::new(keys[index].clone(), Mutation::put(vec![0; length(index)]));
    let written = shop.batch_write((0..keys.len()).map(put)).within(patience).await.unwrap();
    assert_eq!(written.items.iter().flatten().count(), keys.len());

    let found = shop.batch_get(&keys[8..]).within(patience).await.unwrap();
    let lengths = found.items.into_iter().map(|item| item.unwrap().unwrap().value.len());
    assert!(lengths.eq((8..keys.len()).map(length)));
}

/// Reads the keys of [`batches_split_themselves`], which need several pages.
async fn a_scan_waits_for_a_slow_reader(shop: &Keyspace) {
    let deadline = Duration::from_secs(5);
    let mut rows = Box::pin(shop.scan(Range::prefix("split/")).within(deadline).rows());
    rows.try_next().await.unwrap();
    tokio::time::sleep(deadline).await;
    assert_eq!(rows.try_collect::<Vec<_>>().await.unwrap().len(), 1099);
}

async fn types_follow_through_all_calls(client: &Client) {
    let carts = &client.keyspace("shop").json::<Vec<u32>>();
    let key = |number: i64| ("cart", Partition("a}"), number);
    let all = || Range::prefix(("cart", Partition("a}")));
    carts.batch_put([(key(10), &vec![1]), (key(-1), &vec![2])]).unwrap().await.unwrap();
    carts.update(key(9), |carts| [carts.concat(), vec![3]].concat()).await.unwrap();

    // The scan below shows that only the put with a true condition is applied.
    let again = || carts.batch_put([(key(10), &vec![7]), (key(-1), &vec![2])]).unwrap();
    assert_eq!(again().only_if([(key(11), Condition::Absent)]).await.unwrap_err().code(), "INVALID");
    let conditions = [(key(-1), Condition::Exists), (key(10), Condition::Absent)];
    let items = again().only_if(conditions).outcomes().await.unwrap().items;
    assert!(matches!(items[..], [Ok(WriteOutcome::ConditionFailed { .. }), Ok(WriteOutcome::Applied { .. })]));

    let rows: Vec<_> = carts.scan(all()).rows().try_collect().await.unwrap();
    assert_eq!(rows.iter().map(|row| row.value[0]).collect::<Vec<_>>(), [2, 3, 1]);
    assert_eq!(rows[0].parts().unwrap()[2], Part::Integer(-1));
    assert_eq!(carts.batch_get([key(9), key(0)]).await.unwrap(), [Some(rows[1].clone()), None]);

    let snapshot = client.snapshot(["shop"]).await.unwrap();
    carts.put("later", &vec![4]).await.unwrap();
    assert_eq!(snapshot.typed(carts).get(key(9)).await.unwrap().unwrap().value, [3]);
    assert_eq!(snapshot.typed(carts).get("later").await.unwrap(), None);
    carts.delete("later").await.unwrap();

    // A transaction with typed values can run in a task of its own.
    let client = client.clone();
    let in_task = carts.clone();
    let merge = async move {
        let carts = &in_task;
        let merged = client.transaction(|t| async move {
            let mut cart = t.keyspace(carts).get(key(9)).await?.unwrap();
            cart.extend(t.keyspace(carts).scan(all()).reverse().limit(1).await?.remove(0).1);
            t.keyspace(carts).put(key(9), &cart);
            Ok::<_, Error>(())
        });
        merged.await.unwrap().committed()
    };
    assert!(task::spawn(merge).await.unwrap());
    assert_eq!(carts.get(key(9)).siblings().await.unwrap().0, [[3, 1]]);
}

async fn a_value_that_cannot_be_decoded_names_its_key(shop: &Keyspace) {
    let numbers = shop.clone().json::<i64>();
    shop.put(("n", Partition(0), 1), "tea").await.unwrap();
    numbers.put(("n", Partition(0), 2), &7).await.unwrap();
    let error = numbers.get(("n", Partition(0), 1)).await.unwrap_err();
    assert!(error.code() == "CODEC" && error.to_string().contains(r#"("n", {0}, 1)"#), "{error}");

    let mut events = numbers.watch().prefix(("n", Partition(0))).with_current().events();
    assert_eq!(events.next().await.unwrap().unwrap_err().code(), "CODEC");
    assert!(matches!(events.try_next().await, Ok(Some(TypedEvent::Current(entry))) if entry.value == 7));

    // JSON has no maps with lists as keys.
    let maps = shop.clone().json::<std::collections::BTreeMap<Vec<u8>, u8>>();
    assert_eq!(maps.put("map", &[(vec![1], 1)].into()).await.unwrap_err().code(), "CODEC");
    assert!(shop.get("map").await.unwrap().value.is_none());
}

async fn expiries_only_grow(shop: &Keyspace) {
    let expiry = async || shop.get("ttl").await.unwrap().value.unwrap().expires_at_ms;
    shop.update_for("ttl", HOUR, |_| "1").await.unwrap();
    let first = expiry().await;
    assert!(first > 0);

    shop.update("ttl", |_| "2").await.unwrap();
    assert!(shop.touch("ttl", HOUR / 2).await.unwrap());
    assert_eq!(expiry().await, first);
    assert!(shop.touch("ttl", 2 * HOUR).await.unwrap());
    assert!(expiry().await >= first + 3_600_000);
}

async fn a_session_with_an_unknown_position_reads_from_primaries(shop: &Keyspace) {
    let writer = shop.with_session("").unwrap();
    let written = writer.put("session", "1").await.unwrap().receipt;
    assert_eq!(shop.session_token(), "", "the handles share no session");

    let mut token = Session::import(&writer.session_token()).unwrap().token();
    assert_eq!(token.groups.insert(written.group, LogPosition::default()), Some(written.position()));
    let reader = shop.with_session(&Session::from_token(token).export()).unwrap();
    let position = || reader.session().unwrap().token().groups[&written.group];
    reader.session().unwrap().observe(&fulcrum_client::Receipt { role: Role::Backup, ..written.clone() });
    assert_eq!(position(), LogPosition::default());

    let read = reader.get("session").await.unwrap().receipt;
    assert_eq!((read.asked, read.role, position()), (Level::Session, Role::Primary, read.position()));
}

async fn misuse_writes_nothing(client: &Client, shop: &Keyspace) {
    shop.put("z", "1").within(Duration::MAX).await.unwrap();
    let zero_ttl = client.transaction(async |t| {
        t.put("shop", "z", "2").expires_in(Duration::ZERO);
        Ok::<_, Error>(())
    });
    let errors = [
        shop.put("z", "2").expires_in(Duration::ZERO).await.err(),
        shop.put("z", "2").at_least(5).await.err(),
        shop.delete("z").expires_in(HOUR).await.err(),
        shop.increment("z", 1).expires_at_ms(1).await.err(),
        // The router rejects an expiry in seconds.
        shop.put("z", "v").expires_at_ms(4_000_000_000).await.err(),
        shop.touch("z", Duration::ZERO).await.err(),
        shop.delete_range(Range::between("y", "")).await.err(),
        shop.delete_range(Range::prefix("").starting_at("y")).await.err(),
        client.commit().put_for("shop", "z", "2", Duration::ZERO).await.err(),
        zero_ttl.await.err(),
        shop.with_session("not a token").err(),
    ];
    assert_eq!(errors.map(|error| error.map(|error| error.code())), [Some("INVALID"); 11]);
    assert_eq!(shop.get("z").await.unwrap().value.unwrap().value, "1".into_bytes());
}
