//! The share of each thread in the CPU time of a router.

use crate::processes::support::World;
use fulcrum_api::task;
use fulcrum_api::wire::v1::GetRequest;
use fulcrum_api::wire::v1::kv_client::KvClient;
use fulcrum_test_support::eventually;
use std::collections::BTreeMap;
use std::path::PathBuf;
use tonic::transport::Channel;

/// Returns the CPU time of each thread of a process, in clock ticks.
fn ticks_by_thread(pid: u32) -> BTreeMap<PathBuf, u64> {
    let ticks_of = |thread: PathBuf| {
        let stat = std::fs::read_to_string(thread.join("stat")).ok()?;
        let user_and_system = stat.rsplit_once(") ")?.1.split(' ').skip(11).take(2);
        Some((thread, user_and_system.map(|ticks| ticks.parse::<u64>().unwrap()).sum()))
    };
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).unwrap();
    threads.filter_map(|thread| ticks_of(thread.ok()?.path())).collect()
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn four_threads_share_the_work_of_sixteen_connections() {
    let mut world = World::new();
    world.gate_settings = vec![("FULCRUM__ROUTER__THREADS", "4")];
    world.start(1);
    world.ok(&["keyspace", "create", "k", "--mode", "raft", "--replication-factor", "1", "--groups", "2"]);
    eventually!("the keyspace serves", world.fulcrum(&["put", "k", "warm", "up"]).status.success());
    // The Rust package would share one connection between all clients of this process.
    let mut clients = Vec::new();
    for _ in 0..16 {
        clients.push(KvClient::connect(format!("http://{}", world.router_address)).await.unwrap());
    }
    // The load has no writes. With a slow disk, the router's background tasks would outweigh them.
    let work = async |client: &KvClient<Channel>| {
        for _ in 0..20 {
            client.clone().get(GetRequest { keyspace: "k".into(), key: "warm".into(), options: None }).await.unwrap();
        }
    };
    task::join_all(clients.iter().map(work)).await;

    let pid = world.router().pid();
    let before = ticks_by_thread(pid);
    let mut spent: Vec<u64> = Vec::new();
    while spent.iter().sum::<u64>() < 100 {
        task::join_all(clients.iter().map(work)).await;
        spent = ticks_by_thread(pid).iter().map(|(thread, ticks)| ticks - before.get(thread).unwrap_or(&0)).collect();
    }
    println!("clock ticks of the threads: {spent:?}");
    assert!(100 * spent.iter().max().unwrap() <= 40 * spent.iter().sum::<u64>());
}
