//! Records a fixture: runs the programs of a release, kills them under load, and keeps what they have stored.
//!
//! Keys with the prefix `tables/` are written before a clean restart, which moves them to the tables. Those with the
//! prefix `journal/` are written after it, and stay in the journal.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, Result, bail, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use fulcrum_test_support::cluster::{Cluster, Member};
use fulcrum_test_support::fixture::{
    AcknowledgedWrite, Answers, CLUSTER, Contents, DOWNTIME_MS, MetadataDump, MetadataEntry, NODES,
};
use fulcrum_test_support::process::{Process, Signal};
use fulcrum_test_support::wait::{TIMEOUT, until};
use serde_json::{Value, json};

use super::workload::{Cli, MODES, Workload, number, text};
use crate::workspace::{entries_of, root};
use crate::{cluster, etcd};

/// Keeps a keyspace away from the last node, whose disk stalls.
const HEALTHY_ZONES: &str = "--zones z1,z2,z3";
/// The router whose coordinator dies during a commit.
const DOOMED_ROUTER: Member = Member::Router(2);

/// Writes the files of a fixture to `fixture`, and all other files to `scratch`.
pub(super) fn record(programs: &Path, fixture: &Path, scratch: &Path) -> Result<()> {
    fs::create_dir_all(fixture).with_context(|| format!("cannot create {}", fixture.display()))?;
    // No command connects before it has the address of its router.
    let router = "127.0.0.1:0".to_owned();
    let mut cli = Cli { program: programs.join("fulcrum"), folder: fixture.to_owned(), router, token: String::new() };
    println!("recording the folder of `fulcrum dev`");
    let dev = record_dev(&cli, scratch)?;

    println!("recording the cluster");
    generate_secret(&cli, "internal", "internal-secret")?;
    cli.token = generate_secret(&cli, "root", "root-token")?;
    let mut cluster = start_cluster(programs, fixture, scratch)?;
    cli.router = cluster.config(Member::Router(1)).address().to_owned();
    let answers = record_cluster(&mut cluster, cli, scratch, dev)?;
    fs::write(fixture.join("answers.json"), serde_json::to_vec_pretty(&answers)?).context("cannot write answers.json")
}

fn record_dev(cli: &Cli, scratch: &Path) -> Result<Contents> {
    let start = || -> Result<(Process, String)> {
        let command = cli.command("dev --data-dir dev --listen 127.0.0.1:0 --console-listen 127.0.0.1:0");
        let process = Process::start(command, &scratch.join("dev.log"))?;
        let addresses: Value = serde_json::from_str(&process.announcement(TIMEOUT).context("`dev` does not start")?)?;
        Ok((process, text(&addresses["router"])?))
    };
    let (mut process, router) = start()?;
    let mut workload = Workload::begin(Cli { router, ..cli.clone() }, "--replication-factor 3")?;
    workload.write_ordered("tables")?;
    workload.write_leaderless("tables")?;

    process.signal(Signal::TERM);
    until(TIMEOUT, || process.exit_status()).context("`dev` does not stop")?;
    (process, workload.cli.router) = start()?;
    workload.split()?;
    workload.write_ordered("journal")?;
    workload.write_leaderless("journal")?;
    workload.kill_under_load(|| {
        process.kill();
        Ok(())
    })?;
    Ok(workload.contents)
}

fn generate_secret(cli: &Cli, kind: &str, name: &str) -> Result<String> {
    let secret = text(&cli.run(&format!("token generate {kind}"))?["text"])?;
    File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(cli.folder.join(name))?
        .write_all(secret.as_bytes())?;
    Ok(secret)
}

fn start_cluster(programs: &Path, fixture: &Path, scratch: &Path) -> Result<Cluster> {
    let mut cluster = Cluster::new(CLUSTER, programs.to_owned(), scratch)?;
    cluster.add(Member::Etcd)?.program = etcd::required(root())?;
    for member in (1..=NODES).map(Member::Node).chain([Member::Router(1), DOOMED_ROUTER]) {
        let config = cluster.add(member)?;
        config.environment = vec![
            ("FULCRUM__AUTH__REQUIRED", "true".into()),
            ("FULCRUM__AUTH__ROOT_TOKEN_FILE", fixture.join("root-token").into()),
            ("FULCRUM__AUTH__INTERNAL_SECRET_FILE", fixture.join("internal-secret").into()),
            ("STATE_DIRECTORY", scratch.into()),
        ];
        if let Member::Node(number) = member {
            // These are the names of zones and folders in a cluster of the lab.
            config.zone = None;
            config.arguments = vec![format!("--zone=z{number}")];
            config.data = fixture.join(format!("cluster/{member}"));
        }
    }
    let failpoints = ("FULCRUM__SHARD_NODE__FAILPOINTS", scratch.join("failpoints").into());
    cluster.config_mut(Member::Node(NODES)).environment.push(failpoints);
    cluster.config_mut(DOOMED_ROUTER).environment.push(("FULCRUM__ROUTER__PARALLEL_VOTES_FROM", "0ms".into()));
    cluster::repair(&mut cluster)?;
    Ok(cluster)
}

fn record_cluster(cluster: &mut Cluster, cli: Cli, scratch: &Path, dev: Contents) -> Result<Answers> {
    let mut workload = Workload::begin(cli.clone(), HEALTHY_ZONES)?;
    // A lock delays the expiries of its group after an outage, so it gets a keyspace of its own.
    workload.create("locks", "raft", HEALTHY_ZONES)?;
    workload.create("stalled", "sync", &format!("--replication-factor 1 --zones z{NODES}"))?;
    let create_token = |options: &str| text(&cli.run(&format!("token create --right sync:read {options}"))?["text"]);
    let reader_token = create_token("reader")?;
    let invalid_tokens = vec![create_token("revoked")?, create_token("expired --expires 1s")?];
    cli.run("token revoke revoked")?;
    workload.write_ordered("tables")?;
    workload.write_leaderless("tables")?;

    // These two tokens are older than the restart and the split.
    let page = cli.run("scan sync --prefix tables/ --limit 2")?;
    let watch_token = text(&cli.run("watch sync --prefix watched/ --for 2s")?["token"])?;
    workload.put("sync", "watched/key", "before-the-split")?;
    restart_nodes(cluster)?;
    workload.split()?;
    workload.put("sync", "watched/key", "after-the-split")?;
    workload.delete("sync", "watched/key")?;
    let watched_values = [Some("before-the-split".to_owned()), Some("after-the-split".to_owned()), None];

    // Only the full backup saves leaderless keyspaces.
    workload.write_leaderless("journal")?;
    let backup = back_up_during(&mut workload, scratch, |workload| workload.write_ordered("journal"))?;

    let repeated_write = acknowledged(&workload.put_with("sync", "repeated", "first", " --session session")?)?;
    let session_token = fs::read_to_string(cli.folder.join("session"))?;
    fs::remove_file(cli.folder.join("session"))?;
    workload.put("sync", "repeated", "second")?;
    for mode in MODES {
        workload.put_expiring(mode, "expires-after-the-kill", DOWNTIME_MS - 60_000)?;
    }

    let mut lock = cli.command("lock locks leader --holder recorder --ttl 10m -- sh -c");
    lock.arg("echo $FULCRUM_LOCK_TOKEN; exec sleep 600");
    let holder = Process::start(lock, &scratch.join("lock.log"))?;
    let lock_token = holder.announcement(TIMEOUT).context("the lock is not acquired")?.parse()?;

    let undecided_transaction = leave_transaction_undecided(cluster, &mut workload, scratch)?;
    let killed_at_ms = workload.kill_under_load(|| {
        let outcome = cli.run(&format!("txn show {undecided_transaction} --keyspace sync --key undecided"))?;
        ensure!(outcome["state"] == "undecided", "the transaction was decided before the kill: {outcome}");
        for member in cluster.nodes().into_iter().chain([Member::Router(1)]) {
            cluster.kill(member);
        }
        let dump = dump_metadata(cluster.config(Member::Etcd).address())?;
        fs::write(cli.folder.join("metadata.json"), serde_json::to_vec_pretty(&dump)?)?;
        now_ms()
    })?;

    Ok(Answers {
        killed_at_ms,
        cluster: workload.contents,
        dev,
        backup,
        undecided_transaction,
        lock_token,
        repeated_write,
        reader_token,
        invalid_tokens,
        session_token,
        watch_token,
        watched_changes: watched_values.map(|value| ("watched/key".to_owned(), value)).into(),
        scan_token: text(&page["resume"])?,
        last_scanned_key: text(&page["rows"][1]["key"])?,
    })
}

fn restart_nodes(cluster: &mut Cluster) -> Result<()> {
    for node in cluster.nodes() {
        cluster.signal(node, Signal::TERM)?;
    }
    for node in cluster.nodes() {
        until(TIMEOUT, || !cluster.is_running(node)).with_context(|| format!("{node} does not stop"))?;
    }
    cluster::repair(cluster)
}

/// Makes a full backup, and increments with the changes of `write`. Returns what their newest moment holds.
fn back_up_during(
    workload: &mut Workload,
    scratch: &Path,
    write: impl FnOnce(&mut Workload) -> Result<()>,
) -> Result<Contents> {
    let cli = workload.cli.clone();
    let wait_for_moment = || -> Result<()> {
        let wanted_ms = now_ms()?;
        let newest_ms = || cli.run("backup list backups").ok()?[0]["spans"][0]["to_ms"].as_u64();
        until(TIMEOUT, || newest_ms() > Some(wanted_ms)).context("the backup stores no new moment")
    };
    let command = cli.command("backup create backups/ --follow --every 1s");
    let mut follower = Process::start(command, &scratch.join("backup.log"))?;
    wait_for_moment()?;
    write(workload)?;
    // The cut of the first later moment may have begun during the writes.
    wait_for_moment()?;
    wait_for_moment()?;
    follower.signal(Signal::TERM);
    until(TIMEOUT, || follower.exit_status()).context("the backup does not stop")?;

    // A restore gives each key a new version.
    let mut contents = workload.contents.clone();
    for row in contents.values_mut().flat_map(|keyspace| keyspace.rows.values_mut()) {
        row.version = None;
    }
    Ok(contents)
}

/// Lets both groups of a transaction prepare it, kills its coordinator, and returns its id.
///
/// The failpoint holds back the last node's vote after the fsync. No process can thus learn the decision before the
/// kill, and a later release must find a commit. An abort would prove nothing, because a lost prepare gives one too.
fn leave_transaction_undecided(cluster: &mut Cluster, workload: &mut Workload, scratch: &Path) -> Result<String> {
    const ATTEMPTS: u32 = 5;
    let router = cluster.config(DOOMED_ROUTER).address().to_owned();
    let doomed = Cli { router, ..workload.cli.clone() };
    for attempt in 1..=ATTEMPTS {
        let value = &format!("prepared-in-both-groups-{attempt}");
        // This lets the router find both primaries, and measure their rounds.
        for keyspace in ["sync", "stalled"] {
            doomed.run(&format!("put {keyspace} undecided replaced-by-the-commit"))?;
            workload.expect(keyspace, "undecided", &[value]);
        }
        let Some(_client) = stall_prepare(cluster, &doomed, value, scratch)? else { continue };

        let in_doubt = || text(&workload.cli.run("txn list sync").ok()?["transactions"][0]["id"]).ok();
        let id = until(TIMEOUT, in_doubt).context("the home group does not prepare the transaction")?;
        cluster.kill(DOOMED_ROUTER);
        return Ok(id);
    }
    bail!("the last node stores no prepare in {ATTEMPTS} attempts")
}

/// Stalls the last node's disk, and starts a transaction. Returns its client once that node has stored the prepare.
///
/// The failpoint can catch an earlier fsync, which then blocks the prepare. In that case, the function ends the stall
/// and the transaction, and returns `None`.
fn stall_prepare(cluster: &Cluster, cli: &Cli, value: &str, scratch: &Path) -> Result<Option<Process>> {
    const STORED_WITHIN: Duration = Duration::from_secs(3);
    fs::write(scratch.join("failpoints"), "sync stall\n")?;
    until(TIMEOUT, || contains(&scratch.join("failpoints.seen"), "sync stall")).context("the failpoint is not set")?;

    let command = cli.transaction(&["sync", "stalled"], "undecided", value);
    let mut client = Process::start(command, &scratch.join("transaction.log"))?;
    let files = entries_of(&cluster.config(Member::Node(NODES)).data)?;
    if until(STORED_WITHIN, || files.iter().any(|file| contains(file, value))).is_some() {
        return Ok(Some(client));
    }

    fs::write(scratch.join("failpoints"), "")?;
    until(TIMEOUT, || client.exit_status()).context("the transaction does not end")?;
    Ok(None)
}

fn contains(file: &Path, text: &str) -> bool {
    fs::read(file).is_ok_and(|bytes| String::from_utf8_lossy(&bytes).contains(text))
}

fn acknowledged(answer: &Value) -> Result<AcknowledgedWrite> {
    Ok(AcknowledgedWrite {
        client: number(&answer["idempotency"]["client"])?,
        sequence: number(&answer["idempotency"]["sequence"])?,
        issued_at_ms: number(&answer["idempotency"]["issued_at_ms"])?,
        version: number(&answer["version"])?,
        group: number(&answer["receipt"]["group"])?,
        index: number(&answer["receipt"]["index"])?,
    })
}

/// Reads all keys through the JSON gateway of etcd.
fn dump_metadata(address: &str) -> Result<MetadataDump> {
    // A range from the byte 0 to the byte 0 selects all keys.
    let all_keys = json!({"key": "AA==", "range_end": "AA=="}).to_string();
    let request = minreq::post(format!("http://{address}/v3/kv/range")).with_timeout(TIMEOUT.as_secs());
    let listing: Value = serde_json::from_slice(request.with_body(all_keys).send()?.as_bytes())?;

    // The gateway omits empty fields.
    let decode = |field: &Value| -> Result<String> {
        Ok(String::from_utf8(BASE64_STANDARD.decode(field.as_str().unwrap_or_default())?)?)
    };
    let mut entries = Vec::new();
    for found in listing["kvs"].as_array().with_context(|| format!("etcd lists no keys: {listing}"))? {
        entries.push(MetadataEntry {
            key: decode(&found["key"])?,
            value: decode(&found["value"])?,
            revision: number(&found["mod_revision"])?,
            has_lease: found.get("lease").is_some(),
        });
    }
    Ok(MetadataDump { revision: number(&listing["header"]["revision"])?, entries })
}

fn now_ms() -> Result<u64> {
    Ok(UNIX_EPOCH.elapsed()?.as_millis().try_into()?)
}
