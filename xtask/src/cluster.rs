//! A cluster of processes for the duration of one command: etcd, 3 shard-nodes, routers and a coordinator.

use std::path::{Path, PathBuf};

use anyhow::Result;
use fulcrum_test_support::cluster::{Cluster, Member};

use crate::etcd;
use crate::workspace::{remove_folder, root};

/// Starts an empty cluster on free ports, with its logs and data in `folder`. Dropping the result kills it.
pub(crate) fn start(folder: &Path, programs: PathBuf, routers: u64) -> Result<Cluster> {
    // An interrupted run may have left processes behind.
    if let Some(mut earlier) = Cluster::find_running(folder)? {
        earlier.kill_all();
    }
    remove_folder(folder)?;

    let mut cluster = Cluster::new("local", programs, folder)?;
    cluster.add(Member::Etcd)?.program = etcd::required(root())?;
    let nodes = (1..=3).map(Member::Node);
    let routers = (1..=routers).map(Member::Router);
    for member in nodes.chain(routers).chain([Member::Coordinator]) {
        cluster.add(member)?;
    }
    repair(&mut cluster)?;
    Ok(cluster)
}

/// Starts each member that is not running, and waits until all members are ready.
pub(crate) fn repair(cluster: &mut Cluster) -> Result<()> {
    for member in cluster.members() {
        if !cluster.is_running(member) {
            println!("starting {member}");
            cluster.start(member)?;
        }
        if member == Member::Etcd {
            cluster.wait_until_ready(member)?;
        }
    }
    cluster.members().into_iter().try_for_each(|member| cluster.wait_until_ready(member))
}
