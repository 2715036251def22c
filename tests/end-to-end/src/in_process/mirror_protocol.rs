//! `Kv.Mirror` through plain gRPC. Each response must have the writes that were acknowledged before its proof.

use crate::in_process::scale_load::{NAME, Scene};
use crate::in_process::support::{TIMEOUT, channel, connect, create, scrape, start, timed};
use bytes::Bytes;
use fulcrum_api::task;
use fulcrum_api::wire::status::error_from_status;
use fulcrum_api::wire::v1::{self, kv_client::KvClient};
use fulcrum_client::{Client, Config, Keyspace, KeyspaceSpec};
use fulcrum_lab::local_cluster::LocalCluster;
use fulcrum_os::{Clock, SystemClock};
use fulcrum_sim_hosts::{Host, Link, LinkState};
use fulcrum_types::{Mode, Mono, NodeId, RequestError, Role};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::sleep;
use tonic::transport::Channel;

const MAX_STALE: Duration = Duration::from_secs(1);

pub(super) fn now() -> Mono {
    SystemClock.now().mono
}

/// The acknowledged puts, each with its time, key and version.
#[derive(Clone, Default)]
pub(super) struct Puts(Arc<Mutex<Vec<(Mono, Bytes, u64)>>>);

impl Puts {
    pub(super) fn add(&self, key: Bytes, version: u64) {
        self.0.lock().unwrap().push((now(), key, version));
    }

    async fn put(&self, keyspace: &Keyspace, key: String, bytes: usize) {
        let written = keyspace.put(key.clone(), vec![b'v'; bytes]).await.unwrap();
        self.add(key.into(), written.version().unwrap().0);
    }

    /// Runs `work` while a writer changes 8 keys.
    async fn beside(&self, keyspace: &Keyspace, work: impl Future<Output = ()>) {
        let write = async {
            for number in (0..8).cycle() {
                self.put(keyspace, format!("m/{number}"), 1).await;
                sleep(Duration::from_millis(40)).await;
            }
        };
        tokio::select! {
            () = write => {}
            () = work => {}
        }
    }
}

/// A minimal mirror, which checks each proof.
#[derive(Clone)]
pub(super) struct Mirror {
    kv: KvClient<Channel>,
    request: v1::MirrorRequest,
    puts: Puts,
    versions: BTreeMap<Bytes, u64>,
    pub(super) proof: Option<Mono>,
}

impl Mirror {
    pub(super) fn new(router: SocketAddr, keyspace: &str, prefix: &'static str, puts: &Puts) -> Self {
        let max_stale_ms = MAX_STALE.as_millis() as u64;
        let (keyspace, prefix) = (keyspace.into(), prefix.into());
        let request = v1::MirrorRequest { keyspace, prefix, max_stale_ms, ..Default::default() };
        Self { kv: KvClient::new(channel(router)), request, puts: puts.clone(), versions: BTreeMap::new(), proof: None }
    }

    async fn call(&mut self) -> Result<v1::MirrorResponse, RequestError> {
        let sent = now();
        let response = self.kv.mirror(timed(self.request.clone())).await;
        let response = response.map_err(|status| error_from_status(&status))?.into_inner();
        self.request.token = response.token.clone();
        for row in &response.rows {
            match &row.value {
                Some(value) => self.versions.insert(row.key.clone(), value.version),
                None => self.versions.remove(&row.key),
            };
        }

        self.proof = self.proof.max(response.proven_us.map(|micros| Mono(sent.0.strict_add_signed(micros * 1_000))));
        for (acknowledged, key, version) in self.puts.0.lock().unwrap().iter() {
            let has_it = self.versions.get(key).is_some_and(|own| own >= version);
            assert!(has_it || Some(*acknowledged) >= self.proof, "the proof covers a missing write of {key:?}");
        }
        Ok(response)
    }

    /// Calls until the proof has passed the present time.
    pub(super) async fn catch_up(&mut self) {
        let began = now();
        while self.proof <= Some(began) {
            assert!(now().since(began) < TIMEOUT, "the proof does not advance");
            self.call().await.unwrap();
        }
    }

    /// Calls for some time, and ignores errors. Returns the greatest age.
    pub(super) async fn follow(&mut self, time: Duration) -> Duration {
        let (end, mut oldest) = (now() + time, Duration::ZERO);
        while now() < end {
            let proof = self.proof.expect("the mirror is loaded");
            if self.call().await.is_err() {
                sleep(Duration::from_millis(100)).await;
            }
            oldest = oldest.max(now().since(proof));
        }
        oldest
    }
}

/// Returns a cluster with the keyspace `k`, and a loaded mirror of its prefix `m/`.
async fn mirrored(mode: &str, groups: u32) -> (LocalCluster, Keyspace, Mirror) {
    let cluster = start(3).await;
    let client = connect(&cluster).await;
    create(&client, "k", mode, groups).await;
    let mut mirror = Mirror::new(cluster.router_address(), "k", "m/", &Puts::default());
    mirror.puts.put(&client.keyspace("k"), "m/first".into(), 1).await;
    mirror.catch_up().await;
    (cluster, client.keyspace("k"), mirror)
}

async fn at_second_router(cluster: &mut LocalCluster) -> Keyspace {
    let config = Config::new(cluster.add_router().await.unwrap().to_string()).deadline(TIMEOUT);
    Client::connect(config).await.unwrap().keyspace("k")
}

fn host_of(cluster: &LocalCluster, node: NodeId) -> Host {
    Host::at(cluster.node_address(node).unwrap())
}

/// Delays the messages from all nodes to the first router.
fn delay_responses(cluster: &LocalCluster, delay: Duration) {
    for node in cluster.nodes() {
        host_of(cluster, node).set_link_to(Host::at(cluster.router_address()), Link { delay, ..Link::default() });
    }
}

async fn metric(address: Option<SocketAddr>, parts: &[&str]) -> u64 {
    let metrics = scrape(address.unwrap()).await;
    let series = metrics.lines().filter(|line| !line.starts_with('#') && parts.iter().all(|part| line.contains(part)));
    series.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
}

#[fulcrum_sim_hosts::test]
async fn any_router_continues_a_token_more_than_once_and_only_for_its_keys() {
    let (mut cluster, keyspace, mut mirror) = mirrored("async", 2).await;
    mirror.puts.0.lock().unwrap().clear();
    let mut repeated = mirror.clone();
    let mut moved = Mirror { kv: KvClient::new(channel(cluster.add_router().await.unwrap())), ..mirror.clone() };
    keyspace.delete("m/first").await.unwrap();
    keyspace.put("outside", "1").await.unwrap();
    mirror.puts.put(&keyspace, "m/second".into(), 1).await;
    for mirror in [&mut mirror, &mut repeated, &mut moved] {
        mirror.catch_up().await;
        assert!(mirror.versions.keys().eq(["m/second"]));
    }

    moved.request.prefix = "outside".into();
    repeated.request.max_stale_ms = 999;
    for mut invalid in [moved, repeated] {
        assert_eq!(invalid.call().await.unwrap_err().code(), "INVALID");
    }

    // Sessions end without calls.
    mirror.request.hits = 7;
    mirror.call().await.unwrap();
    let metrics = cluster.router_metrics_address();
    assert_eq!(metric(metrics, &["fulcrum_router_mirror_reads_total", "\"hit\""]).await, 7);
    assert_eq!(metric(metrics, &["fulcrum_router_mirrors{"]).await, 1);
    sleep(Duration::from_secs(5)).await;
    assert_eq!(metric(metrics, &["fulcrum_router_mirrors{"]).await, 0);
    assert_eq!(metric(metrics, &["fulcrum_router_watches{"]).await, 0);

    let client = connect(&cluster).await;
    client.admin().drop_keyspace("k").await.unwrap();
    create(&client, "k", "async", 2).await;
    assert_eq!(mirror.call().await.unwrap_err().code(), "HISTORY_LOST");
}

async fn queue_more_than_one_response() {
    let (_cluster, keyspace, mut mirror) = mirrored("sync", 1).await;
    for number in 0..3 {
        mirror.puts.put(&keyspace, format!("m/{number}"), 540_000).await;
    }
    sleep(Duration::from_millis(300)).await;
    assert_eq!(mirror.call().await.unwrap().rows.len(), 2);
    mirror.catch_up().await;
}

#[fulcrum_sim_hosts::test]
async fn a_full_response_has_no_proof_of_later_rows() {
    queue_more_than_one_response().await;
}

async fn delay_the_responses_of_nodes() {
    let (mut cluster, _, mut mirror) = mirrored("raft", 1).await;
    let keyspace = at_second_router(&mut cluster).await;
    delay_responses(&cluster, Duration::from_millis(300));
    mirror.puts.clone().beside(&keyspace, async { _ = mirror.follow(Duration::from_secs(2)).await }).await;
    mirror.catch_up().await;
}

#[fulcrum_sim_hosts::test]
async fn the_time_in_buffers_makes_a_proof_older() {
    delay_the_responses_of_nodes().await;
}

/// The first router reaches only one replica, which has lost its group. It serves bounded reads for 2 s more.
async fn isolate_a_replica(role: Role) {
    let (mut cluster, keyspace, mut mirror) = mirrored("raft", 1).await;
    let primary = keyspace.put("outside", "1").await.unwrap().receipt.replica;
    let isolated = cluster.nodes().find(|node| (*node == primary) == (role == Role::Primary)).unwrap();
    let keyspace = at_second_router(&mut cluster).await;
    let set_links = |state| {
        for other in cluster.nodes().filter(|node| *node != isolated).map(|node| host_of(&cluster, node)) {
            other.set_link_state(host_of(&cluster, isolated), state);
            other.set_link_state(Host::at(cluster.router_address()), state);
        }
    };

    set_links(LinkState::Rejecting);
    let puts = mirror.puts.clone();
    puts.beside(&keyspace, async { _ = mirror.follow(Duration::from_secs(3)).await }).await;
    assert!(puts.0.lock().unwrap().len() > 1, "the other replicas take no writes");

    set_links(LinkState::Up);
    mirror.follow(Duration::from_secs(3)).await;
    mirror.catch_up().await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_deposed_primary_proves_only_the_time_of_its_lease() {
    isolate_a_replica(Role::Primary).await;
}

#[fulcrum_sim_hosts::test]
async fn a_partitioned_backup_proves_only_the_time_of_its_last_heartbeat() {
    isolate_a_replica(Role::Backup).await;
}

async fn split_beside_writes() {
    let scene = Scene::new(3, Mode::Sync, 1).await;
    let puts = Puts::default();
    let mut mirror = Mirror::new(scene.cluster.router_address(), NAME, "m/", &puts);
    mirror.catch_up().await;
    let mut resumed = mirror.clone();

    // No replica of the parent can tell whether the child takes writes.
    let held = scene.hold_seal().await;
    let sealed = now();
    mirror.follow(MAX_STALE).await;
    assert!(mirror.proof < Some(sealed), "the proof covers sealed slots");

    let split = async {
        tokio::select! {
            () = async { scene.release_seal(&held).await; scene.scale(3).await } => {}
            _ = mirror.follow(TIMEOUT) => panic!("the splits do not end"),
        }
        mirror.follow(MAX_STALE).await;
    };
    puts.beside(&scene.client.keyspace(NAME), split).await;
    for mirror in [&mut mirror, &mut resumed] {
        mirror.catch_up().await;
        assert_eq!(mirror.versions.len(), 8);
    }
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_proof_waits_for_the_child_of_a_split() {
    split_beside_writes().await;
}

async fn lose_one_group() {
    let mut cluster = start(3).await;
    let client = connect(&cluster).await;
    let spec = KeyspaceSpec { groups: Some(3), replication_factor: Some(1), ..KeyspaceSpec::default() };
    client.admin().create_keyspace("k", spec).await.unwrap();
    let mut keys = BTreeMap::new();
    for key in (0..16).map(|number| format!("m/{number}")) {
        let receipt = client.keyspace("k").put(key.clone(), "1").await.unwrap().receipt;
        keys.insert(receipt.replica, (receipt.group.0, key));
    }
    let mut mirror = Mirror::new(cluster.router_address(), "k", "m/", &Puts::default());
    mirror.catch_up().await;

    let (node, (group, key)) = keys.pop_first().unwrap();
    cluster.crash_node(node).await;
    let crashed = now();
    mirror.follow(Duration::from_millis(1_200)).await;
    let mut resumed = mirror.clone();
    let response = mirror.call().await.unwrap();
    assert_eq!(response.silent_groups, [group]);
    assert_eq!(resumed.call().await.unwrap().silent_groups, [group]);
    assert!(mirror.proof.max(resumed.proof) < Some(crashed), "the proof covers a group that is down");

    let options = Some(v1::ReadOptions { silent_groups: response.silent_groups, ..response.fallback.unwrap() });
    let get = |key: String| timed(v1::GetRequest { keyspace: "k".into(), key: key.into(), options: options.clone() });
    let began = now();
    let error = error_from_status(&mirror.kv.get(get(key)).await.unwrap_err());
    assert_eq!(error.code(), "GROUP_SILENT", "the read waits for a silent group");
    let (_, healthy) = keys.into_values().next().unwrap();
    assert!(mirror.kv.get(get(healthy)).await.unwrap().into_inner().value.is_some());
    assert!(now().since(began) < Duration::from_millis(50));
}

#[fulcrum_sim_hosts::test]
async fn reads_of_a_silent_group_fail_at_once_and_others_succeed() {
    lose_one_group().await;
}

async fn load_forty_mirrors() {
    let (cluster, _, loaded) = mirrored("sync", 1).await;
    let new = Mirror::new(cluster.router_address(), "k", "m/", &loaded.puts);
    let mut mirrors = vec![new; 40];

    // Each load takes longer than the router holds a call.
    delay_responses(&cluster, Duration::from_millis(400));
    let responses = task::join_all(mirrors.iter_mut().map(Mirror::call)).await;
    let loading = responses.into_iter().filter(|response| !response.as_ref().unwrap().token.is_empty());
    assert_eq!(loading.count(), 32, "too many mirrors load at once");
    delay_responses(&cluster, Duration::ZERO);
    task::join_all(mirrors.iter_mut().map(Mirror::catch_up)).await;
}

#[fulcrum_sim_hosts::test]
async fn mirrors_take_turns_to_load() {
    load_forty_mirrors().await;
}

/// Beyond 250 watched groups, watches report their progress rarely.
#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn many_idle_mirrors_stay_fresh_without_more_polls() {
    let (cluster, keyspace, first) = mirrored("raft", 8).await;
    let mut polls = Vec::new();
    for count in [1, 40] {
        let mut mirrors = vec![Mirror::new(cluster.router_address(), "k", "m/", &first.puts); count];
        task::join_all(mirrors.iter_mut().map(Mirror::catch_up)).await;
        task::join_all(mirrors.iter_mut().map(|mirror| mirror.follow(MAX_STALE))).await;

        let bounded = ["served_staleness_seconds_count", "\"bounded\""];
        let count_polls =
            || task::join_all(cluster.nodes().map(|node| metric(cluster.node_metrics_address(node), &bounded)));
        let before: u64 = count_polls().await.iter().sum();
        let ages = task::join_all(mirrors.iter_mut().map(|mirror| mirror.follow(2 * MAX_STALE))).await;
        polls.push(count_polls().await.iter().sum::<u64>() - before);
        assert!(ages.iter().all(|age| *age < MAX_STALE), "{ages:?}");
    }
    assert!(polls[0] > 0 && polls[1] <= polls[0] + 16, "{polls:?}");

    // A plain watch then states one bound for all groups.
    let request = v1::WatchRequest { keyspace: "k".into(), ..Default::default() };
    let request = v1::WatchRequest { keys: Some(v1::watch_request::Keys::Prefix("idle/".into())), ..request };
    let mut watch = first.kv.clone().watch(request).await.unwrap().into_inner();
    let bound = async {
        while !watch.message().await.unwrap().is_some_and(|at| at.start.is_some() && at.staleness_us.is_some()) {}
    };
    first.puts.beside(&keyspace, async { tokio::time::timeout(2 * MAX_STALE, bound).await.unwrap() }).await;
}

#[cfg(planted)]
mod planted {
    use super::*;
    use fulcrum_types::planted::activate;

    #[fulcrum_sim_hosts::test]
    #[should_panic(expected = "covers a missing write")]
    async fn the_planted_proof_before_its_rows_is_found() {
        let _active = activate("ProofPrecedesRows");
        queue_more_than_one_response().await;
    }

    #[fulcrum_sim_hosts::test]
    #[should_panic(expected = "covers a missing write")]
    async fn the_planted_proof_from_the_response_is_found() {
        let _active = activate("ProofCountsFromResponse");
        delay_the_responses_of_nodes().await;
    }

    #[fulcrum_sim_hosts::test]
    #[should_panic(expected = "covers a missing write")]
    async fn the_planted_trust_in_a_stale_replica_is_found() {
        let _active = activate("ProofIgnoresStaleness");
        isolate_a_replica(Role::Backup).await;
    }

    #[fulcrum_sim_hosts::test]
    #[should_panic(expected = "covers sealed slots")]
    async fn the_planted_proof_of_sealed_slots_is_found() {
        let _active = activate("PollIgnoresSeal");
        split_beside_writes().await;
    }

    #[fulcrum_sim_hosts::test]
    #[should_panic(expected = "covers a group that is down")]
    async fn the_planted_omission_of_a_group_is_found() {
        let _active = activate("MirrorSkipsGroupWithoutProof");
        lose_one_group().await;
    }

    #[fulcrum_sim_hosts::test]
    #[should_panic(expected = "waits for a silent group")]
    async fn the_planted_wait_for_a_silent_group_is_found() {
        let _active = activate("ReadWaitsForSilentGroup");
        lose_one_group().await;
    }

    #[fulcrum_sim_hosts::test]
    #[should_panic(expected = "too many mirrors load")]
    async fn the_planted_flood_of_loads_is_found() {
        let _active = activate("AllMirrorsLoadAtOnce");
        load_forty_mirrors().await;
    }
}
