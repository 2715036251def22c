//! Scans of several pages keep their moment, or fail.

use super::{ACCOUNTS, BALANCE, BANK, account, balance, kv, pins, reads_by, start_bank, value};
use bytes::Bytes;
use fulcrum_api::task;
use fulcrum_api::wire::status::error_from_status;
use fulcrum_api::wire::v1;
use fulcrum_client::{Client, Range, RequestError};
use fulcrum_test_support::eventually;
use fulcrum_types::{NodeId, ReadMoment};
use futures::TryStreamExt;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::sleep;

/// So many rows exceed the first page.
const ROWS: usize = 400;
const ROW_BYTES: usize = 10_000;
const TOTAL: i64 = ROWS as i64 * BALANCE;

/// A scan that opens a new stream for each step.
#[derive(Default)]
struct Cursor {
    resume_token: Bytes,
    total: i64,
    allow_torn: bool,
}

impl Cursor {
    /// Reads one page, and cancels the stream.
    async fn begin(router: SocketAddr) -> Self {
        let mut cursor = Self::default();
        cursor.read(router, 1).await.unwrap();
        assert!(!cursor.resume_token.is_empty());
        cursor
    }

    /// Returns the total of all pages.
    async fn finish(&mut self, router: SocketAddr) -> Result<i64, RequestError> {
        self.read(router, usize::MAX).await?;
        Ok(self.total)
    }

    async fn read(&mut self, router: SocketAddr, pages: usize) -> Result<(), RequestError> {
        let request = v1::ScanRequest {
            keyspace: BANK.into(),
            prefix: ACCOUNTS.into(),
            resume_token: self.resume_token.clone(),
            options: Some(v1::ReadOptions { allow_torn: self.allow_torn, ..Default::default() }),
            ..Default::default()
        };
        let mut stream = kv(router).scan(request).await.unwrap().into_inner();
        for _ in 0..pages {
            let Some(page) = stream.message().await.map_err(|status| error_from_status(&status))? else { break };
            assert!(page.receipts.iter().all(|receipt| receipt.whole != self.allow_torn));
            self.total += page.rows.iter().map(|row| balance(&row.value.as_ref().unwrap().value)).sum::<i64>();
            self.resume_token = page.resume_token;
        }
        Ok(())
    }
}

/// Leaves the first account with `amount` less than at its opening, and the last one with as much more.
async fn transfer(client: &Client, amount: i64) {
    let commit = client.commit().put(BANK, account(0), value(BALANCE - amount, ROW_BYTES));
    assert!(commit.put(BANK, account(ROWS - 1), value(BALANCE + amount, ROW_BYTES)).send().await.unwrap().committed());
}

async fn split(client: &Client) {
    client.admin().scale_keyspace(BANK, 6).await.unwrap();
    eventually!("the groups have split", {
        let groups = client.admin().status(Some(BANK)).await.unwrap().groups;
        groups.len() == 6 && groups.iter().all(|group| group.ready)
    });
}

fn assert_names_the_option(error: &RequestError) {
    assert!(error.code() == "NOT_WHOLE" && error.to_string().contains("`allow_torn`"), "{error}");
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_scan_keeps_its_cut_across_a_split_a_failover_and_a_change_of_router() {
    let (mut cluster, client, _) = start_bank("sync", ROWS, ROW_BYTES).await;
    transfer(&client, 1).await;
    let first = cluster.add_router().await.unwrap();
    let mut scan = Cursor::begin(first).await;

    transfer(&client, 50).await;
    split(&client).await;
    assert!(cluster.crash_router(first).await && cluster.crash_node(NodeId(1)).await);
    assert_eq!(scan.finish(cluster.router_address()).await, Ok(TOTAL));
}

/// It needs real disks, because a simulated one forgets its pins at a checkpoint.
#[tokio::test]
#[ignore = "slow"]
async fn a_scan_survives_a_rolling_restart_and_the_first_transaction_of_its_keyspace() {
    let (mut cluster, client, _) = start_bank("raft", ROWS, ROW_BYTES).await;
    let other = cluster.add_router().await.unwrap();
    let mut scan = Cursor::begin(cluster.router_address()).await;
    assert_eq!(reads_by(&cluster, "pinned").await, 1.0);

    split(&client).await;
    for node in [1, 2, 3].map(NodeId) {
        assert!(cluster.crash_node(node).await);
        cluster.restart_node(node).await.unwrap();
    }
    client.keyspace(BANK).scan(Range::all()).count().await.unwrap();
    transfer(&client, 50).await;
    assert_eq!(scan.finish(other).await, Ok(TOTAL));
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_scan_that_the_previous_release_began_without_a_snapshot_goes_on_until_a_transaction() {
    let (cluster, client, _) = start_bank("sync", ROWS, ROW_BYTES).await;
    let router = cluster.router_address();
    let begun = Cursor::begin(router).await;
    // The token has the id of the keyspace, the form 3, the moment with its length, and the last key.
    let moment = ReadMoment::Begin([].into()).encode();
    let length = (moment.len() as u32).to_be_bytes();
    let token = Bytes::from([&begun.resume_token[..9], &length, &moment, &[1], account(0).as_bytes()].concat());
    let old = || Cursor { resume_token: token.clone(), total: BALANCE, allow_torn: false };
    assert_eq!(old().finish(router).await, Ok(TOTAL));

    transfer(&client, 50).await;
    assert_names_the_option(&old().finish(router).await.unwrap_err());
    assert_eq!(Cursor { allow_torn: true, ..old() }.finish(router).await, Ok(TOTAL + 50));
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_reader_can_pause_for_5_minutes() {
    let (cluster, client, _) = start_bank("sync", ROWS, ROW_BYTES).await;
    let router = cluster.router_address();
    transfer(&client, 1).await;
    let mut paused = Cursor::begin(router).await;
    transfer(&client, 50).await;
    sleep(Duration::from_secs(300)).await;
    assert_eq!(paused.finish(router).await, Ok(TOTAL));
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_batch_does_not_continue_in_a_keyspace_that_was_created_again() {
    let (cluster, client, _) = start_bank("sync", 1, 0).await;
    let mut router = kv(cluster.router_address());
    let request = v1::BatchGetRequest { keyspace: BANK.into(), has_more: true, ..Default::default() };
    let moment = router.batch_get(request.clone()).await.unwrap().into_inner().moment;
    let request = v1::BatchGetRequest { moment, ..request };
    router.batch_get(request.clone()).await.unwrap();

    client.admin().drop_keyspace(BANK).await.unwrap();
    super::create(&client, BANK, "sync", 4).await;
    assert_eq!(error_from_status(&router.batch_get(request).await.unwrap_err()).code(), "HISTORY_LOST");
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn each_page_of_a_list_is_a_read_of_its_own() {
    let (_cluster, client, bank) = start_bank("sync", ROWS, ROW_BYTES).await;
    transfer(&client, 1).await;
    let list = || bank.scan(Range::prefix(ACCOUNTS)).limit(ROWS as u64 - 1);
    let pages: Vec<_> = list().pages().try_collect().await.unwrap();
    assert!(pages.len() > 1);

    transfer(&client, 50).await;
    let next = list().after(pages.last().unwrap().resume.clone().unwrap());
    let rows: Vec<_> = next.rows().try_collect().await.unwrap();
    assert_eq!(Vec::from_iter(rows.iter().map(|row| balance(&row.value.value))), [BALANCE + 50]);
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_thousand_abandoned_reads_displace_no_snapshot() {
    let (cluster, client, bank) = start_bank("sync", 4, 0).await;
    assert!(
        client
            .commit()
            .increment(BANK, account(0), -1)
            .increment(BANK, account(1), 1)
            .send()
            .await
            .unwrap()
            .committed()
    );
    let snapshot = client.snapshot([BANK]).await.unwrap();
    bank.delete(account(0)).await.unwrap();

    // The first call of a long batch takes the same snapshot as a long scan, without the cost of its rows.
    let router = kv(cluster.router_address());
    let keys = vec![account(1).into()];
    let request = v1::BatchGetRequest { keyspace: BANK.into(), keys, has_more: true, ..Default::default() };
    let abandon = async |_| router.clone().batch_get(request.clone()).await.unwrap().into_inner().moment;
    let moment = abandon(0).await;
    abandon(0).await;
    for _ in 0..499 {
        task::join_all((0..2).map(&abandon)).await;
    }
    assert_eq!(reads_by(&cluster, "snapshot").await + reads_by(&cluster, "pinned").await, 1_000.0);
    eventually!("each group has 512 pins of reads, and that of the snapshot", pins(&cluster).await == 4.0 * 513.0);
    let displaced = router.clone().batch_get(v1::BatchGetRequest { moment, ..request }).await;
    assert_names_the_option(&error_from_status(&displaced.unwrap_err()));
    assert_eq!(snapshot.keyspace(BANK).scan(Range::all()).count().await.unwrap(), 4);
    assert_eq!(client.snapshot([BANK]).await.unwrap().keyspace(BANK).scan(Range::all()).count().await.unwrap(), 3);
}
