//! Compares the rebuild of a node that has lost its disk with a copy of its files.
//!
//! The cost of the rebuild is that of all three nodes. The scenario needs Linux, and TMPDIR on a disk.

use super::processes::{Processes, check_lease_ended};
use super::sandbox::until_ready;
use super::{ClusterOptions, with_processes};
use crate::Plan;
use crate::process::cpu_seconds;
use crate::report::{Bar, Row};
use crate::scenario::{self, REPLICAS, is_healthy};
use anyhow::{Context, Result, ensure};
use fulcrum_client::{Client, GroupStatus};
use fulcrum_test_support::cluster::Member;
use std::fs;
use std::path::Path;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const KEYSPACE: &str = "rebuilt";
const NODE: Member = Member::Node(3);
const GROUPS: u32 = 8;
/// The default of `--keys` thus gives 1 GB.
const RECORD_BYTES: u64 = 1_000;
/// Time limit for the merges after the import, and for the rebuild.
const TIME_LIMIT: Duration = Duration::from_secs(900);
const POLL_EVERY: Duration = Duration::from_millis(500);
/// An idle tree begins its last merges within this time.
const QUIET_FOR: Duration = Duration::from_secs(12);
/// Idle nodes write less than this in that time.
const QUIET_BYTES: f64 = 1e6;

pub(crate) fn run(plan: Plan, cluster: &ClusterOptions) -> Result<Vec<Row>> {
    with_processes(cluster, REPLICAS, async |sandbox, processes| {
        let keyspace = scenario::keyspace(processes.client(), KEYSPACE, plan.mode, REPLICAS, GROUPS).await?;
        let bytes = (plan.keys * RECORD_BYTES) as f64;
        eprintln!("writing {:.0} MB ...", bytes / 1e6);
        scenario::fill_scattered(&keyspace, 0..plan.keys, RECORD_BYTES).await?;
        written_until_quiet(processes).await?;

        eprintln!("rebuilding ...");
        let data = processes.cluster.config(NODE).data.clone();
        processes.cluster.kill(NODE);
        fs::remove_dir_all(&data)?;
        until_ready("the end of the lease", async || check_lease_ended(processes.client(), NODE).await).await?;
        processes.restart(NODE)?;
        let cost = processes.cost_of(until_complete(processes.client(), plan.keys)).await?;
        let written = cost.written_bytes + written_until_quiet(processes).await?;

        processes.cluster.kill(NODE);
        let copy = cpu_seconds_of_copy(&data.join("tables"), &sandbox.path().join("copy"))?;
        let cpu = format!("{:.2} s against {copy:.2} s", cost.cpu_seconds);
        let later = "with the merges afterwards".to_owned();
        Ok(vec![
            Row::new("CPU time against a file copy with fsync", cost.cpu_seconds / copy, "x", cpu)
                .bar(Bar::AtMost(4.0)),
            Row::new("bytes written per byte", written / bytes, "x", later).bar(Bar::AtMost(1.3)),
            Row::new("rate", bytes / 1e6 / cost.seconds, "MB/s", "from the start of the node".to_owned()),
        ])
    })
}

/// Waits for the end of all checkpoints and merges. Returns the bytes that they have written.
async fn written_until_quiet(processes: &Processes) -> Result<f64> {
    let until = Instant::now() + TIME_LIMIT;
    let mut total = 0.0;
    loop {
        let pause = async {
            sleep(QUIET_FOR).await;
            Ok(())
        };
        let written = processes.cost_of(pause).await?.written_bytes;
        total += written;
        if written < QUIET_BYTES {
            return Ok(total);
        }
        ensure!(Instant::now() < until, "the nodes still write after {TIME_LIMIT:?}");
    }
}

/// Waits until all replicas are in sync, and have all keys.
async fn until_complete(client: &Client, keys: u64) -> Result<()> {
    let fewest_keys = |group: &GroupStatus| group.replicas.iter().map(|replica| replica.keys).min();
    let until = Instant::now() + TIME_LIMIT;
    loop {
        sleep(POLL_EVERY).await;
        let groups = client.admin().status(Some(KEYSPACE)).await?.groups;
        let copied: u64 = groups.iter().filter_map(fewest_keys).sum();
        if copied == keys && groups.iter().all(is_healthy) {
            return Ok(());
        }
        ensure!(Instant::now() < until, "the rebuild has copied {copied} of {keys} keys after {TIME_LIMIT:?}");
    }
}

/// Copies and syncs the files of a folder.
fn cpu_seconds_of_copy(from: &Path, to: &Path) -> Result<f64> {
    fs::create_dir(to)?;
    let before = cpu_seconds();
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let copy = to.join(entry.file_name());
        fs::copy(entry.path(), &copy).with_context(|| format!("cannot write {}", copy.display()))?;
        fs::File::open(&copy)?.sync_all()?;
    }
    Ok(cpu_seconds() - before)
}
