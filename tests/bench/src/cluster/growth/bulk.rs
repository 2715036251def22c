//! Times the commands that handle all keys of the scenario `growth`. Each begins with an empty page cache.

use super::{KEYSPACE, evict, pid};
use crate::cluster::processes::Processes;
use crate::process::peak_mib_of;
use crate::report::{self, Row};
use crate::scenario::{annotate, scattered_key};
use anyhow::{Context, Result, ensure};
use fulcrum_client::Range;
use std::path::Path;
use std::process::{Command, Stdio};

/// The keys are random hexadecimal numbers, so half of them lie below this one.
const MIDDLE: &str = "8";

/// Runs the commands of `program` in `folder`. The backup needs half as much room there as the data.
pub(super) async fn measure(
    processes: &Processes,
    program: &Path,
    folder: &Path,
    keys: u64,
    record_bytes: u64,
) -> Result<Vec<Row>> {
    let deleted = (0..keys).filter(|number| scattered_key(*number) < MIDDLE).count() as u64;
    let commands = [
        ("count", format!("scan {KEYSPACE} --count"), keys),
        ("scan", format!("export {KEYSPACE} - --format csv"), keys),
        ("delete of a half", format!("delete-range {KEYSPACE} --end {MIDDLE} --yes"), deleted),
        ("backup of the rest", format!("backup create backup --keyspace {KEYSPACE}"), keys - deleted),
    ];

    let mut rows = Vec::new();
    for (name, line, keys) in commands {
        processes.settle().await;
        evict(processes)?;
        let mut command = Command::new(program);
        command.args(["--router", processes.router_address()]).args(line.split(' '));
        command.current_dir(folder).stdout(Stdio::null());
        let cost = processes.cost_of(async { succeeds(&mut command) }).await;
        let cost = cost.with_context(|| format!("`fulcrum {line}` failed"))?;

        let gigabytes = (keys * record_bytes) as f64 / 1e9;
        let detail = format!("{gigabytes:.1} GB, with {:.1} s of the node's CPU per GB", cost.cpu_seconds / gigabytes);
        let row = Row::new(&format!("{name}, per GB"), cost.seconds / gigabytes, "s", detail);
        eprint!("{}", report::table(std::slice::from_ref(&row)));
        rows.push(row);
    }

    let left = processes.client.keyspace(KEYSPACE).scan(Range::all()).count().await.map_err(annotate)?;
    ensure!(left == keys - deleted, "{left} keys are left after the range delete, expected {}", keys - deleted);
    rows.push(Row::new("peak memory of these commands", peak_mib_of(pid(processes)?)?, "MiB", String::new()));
    Ok(rows)
}

fn succeeds(command: &mut Command) -> Result<()> {
    let output = command.output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}
