//! Tests failing backups and restores with the real binary: interrupted commands, a full disk, and unsuitable
//! directories.
//!
//! After a failure, no directory may look like a complete backup, and the cluster must hold no locks or pinned
//! snapshots. The error message must name the affected file and say what to do. The next backup must succeed
//! immediately.

use crate::support::{DevProcess, FULCRUM, begin, text};
use fulcrum_test_support::{http, wait};
use rustix::process::{Pid, Signal, kill_process};
use std::fs;
use std::io::{self, Read};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// The timeout is long because test machines can be overloaded.
const WITHIN: Duration = Duration::from_secs(30);
/// Time limit for the nodes to unpin a snapshot. Nodes drop an abandoned snapshot only after 60 s. An unpin within this
/// shorter limit therefore proves that the command released the snapshot.
const UNPINNED_WITHIN: Duration = Duration::from_secs(20);
const KEYS: u64 = 96;
/// Enough records that a restore can be interrupted halfway.
const MANY: u64 = 600;
const VALUE: usize = 8 * 1024;
/// Rate limit in bytes per second. At this rate, a backup takes longer than any test.
const SLOWLY: &str = "10000";

/// Returns an incompressible value that differs for each number.
fn value(number: u64) -> String {
    let mut random = fastrand::Rng::with_seed(number);
    (0..VALUE).map(|_| random.digit(16)).collect()
}

/// Starts a cluster with a keyspace `orders` that contains this number of keys.
fn filled(folder: &Path, keys: u64) -> DevProcess {
    let dev = DevProcess::start(&folder.join("data"));
    dev.ok(&["keyspace", "create", "orders", "--groups", "3"]);
    let line = |number| format!("{{\"key\": \"order {number:04}\", \"value\": \"{}\"}}\n", value(number));
    let lines = folder.join("lines.jsonl");
    fs::write(&lines, (0..keys).map(line).collect::<String>()).unwrap();
    dev.ok(&["import", "orders", &shown(&lines)]);
    dev
}

fn shown(path: &Path) -> String {
    path.to_str().unwrap().to_owned()
}

fn partial(backup: &Path) -> PathBuf {
    backup.with_extension("partial")
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap()
}

fn pass(time: Duration) {
    runtime().block_on(async { tokio::time::sleep(time).await });
}

/// Returns whether the process has a handler for this signal.
#[cfg(target_os = "linux")]
fn catches(child: &Child, signal: Signal) -> bool {
    let status = fs::read_to_string(format!("/proc/{}/status", child.id())).unwrap();
    let caught = status.lines().find_map(|line| line.strip_prefix("SigCgt:"));
    let caught = u64::from_str_radix(caught.expect("/proc lists the caught signals").trim(), 16).unwrap();
    caught & (1 << (signal.as_raw() - 1)) != 0
}

/// Waits until the condition holds.
pub(crate) fn until(what: &str, within: Duration, so: impl FnMut() -> bool) {
    assert!(wait::until(within, so).is_some(), "{what}: not within {within:?}");
}

/// Returns the number of pinned snapshots over all nodes.
fn pins(dev: &DevProcess) -> f64 {
    let nodes = dev.reported["nodes"].as_array().unwrap();
    let of_node = |node: &serde_json::Value| {
        let answer = http::metrics(node["metrics"].as_str().unwrap()).unwrap();
        let line = answer.lines().find_map(|line| line.strip_prefix("fulcrum_shard_node_backup_snapshots "));
        line.expect("the node has a metric for pinned snapshots").parse::<f64>().unwrap()
    };
    nodes.iter().map(of_node).sum()
}

fn is_free(dev: &DevProcess) {
    dev.ok(&["txn", "run", "-e", "put orders free yes"]);
    until("no snapshot is pinned", UNPINNED_WITHIN, || pins(dev) == 0.0);
}

fn has_data_file(folder: &Path) -> bool {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).any(|path| path.extension().is_some_and(|end| end == "data"))
}

/// Starts a backup that is too slow to finish during the test.
fn creating(dev: &DevProcess, backup: &Path) -> Child {
    let child = begin(&dev.router, &["backup", "create", &shown(backup), "--rate", SLOWLY]);
    until("the backup is in progress", WITHIN, || has_data_file(&partial(backup)));
    child
}

fn signalled(child: Child, signal: Signal) -> Output {
    kill_process(Pid::from_child(&child), signal).unwrap();
    child.wait_with_output().unwrap()
}

/// Checks the exit code, and that standard error contains all these words.
fn reported(output: &Output, code: i32, words: &[&str]) {
    let said = text(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{said}");
    for word in words {
        assert!(said.contains(word), "'{word}' is not in: {said}");
    }
}

fn leaves_nothing(backup: &Path) {
    assert!(!backup.exists() && !partial(backup).exists(), "{}", backup.display());
}

/// Checks that the next backup succeeds at the first attempt and is complete.
fn the_next_backup_succeeds(dev: &DevProcess, backup: &Path) {
    let made = dev.run(&["backup", "create", &shown(backup)]);
    reported(&made, 0, &[]);
    assert!(!text(&made.stderr).contains("restarting the backup"), "{made:?}");
    dev.ok(&["backup", "verify", &shown(backup)]);
}

#[test]
#[ignore = "slow"]
fn an_interrupted_backup_leaves_nothing_behind() {
    let folder = tempfile::tempdir().unwrap();
    let dev = filled(folder.path(), KEYS);
    // A slow backup writes the file of this small keyspace at once, which shows that it has made its cut.
    dev.ok(&["keyspace", "create", "first", "--groups", "1"]);
    dev.ok(&["put", "first", "key", "value"]);
    let backup = folder.path().join("backup");
    for signal in [Signal::INT, Signal::TERM] {
        let stopped = signalled(creating(&dev, &backup), signal);
        reported(&stopped, 130, &["interrupted", "was removed"]);
        leaves_nothing(&backup);
        reported(&dev.run(&["backup", "verify", &shown(&backup)]), 1, &["no such directory"]);
        is_free(&dev);
    }
    the_next_backup_succeeds(&dev, &backup);
    before_the_cut(&dev, &folder.path().join("early"));
    a_fifth_backup_is_rejected(&dev, folder.path());
    killed(&dev, &folder.path().join("killed"));
}

/// Checks that a backup killed with SIGKILL leaves only a `.partial` directory, which is reported as unfinished.
fn killed(dev: &DevProcess, backup: &Path) {
    let stopped = signalled(creating(dev, backup), Signal::KILL);
    assert_eq!(stopped.status.code(), None, "{stopped:?}");
    reported(&dev.run(&["backup", "verify", &shown(&partial(backup))]), 1, &["never finished"]);
    reported(&dev.run(&["backup", "verify", &shown(backup)]), 1, &["never finished", "killed.partial"]);
    reported(&dev.run(&["backup", "create", &shown(backup)]), 1, &["killed.partial", "remove it"]);
    fs::remove_dir_all(partial(backup)).unwrap();
    // The killed command did not notify the nodes, so they still pin its snapshot. The next backup must succeed without
    // waiting for the nodes to drop that snapshot.
    the_next_backup_succeeds(dev, backup);
}

/// Interrupts the backup command before the router has handled its request. The router then makes a cut for a
/// disconnected client and must release that cut.
fn before_the_cut(dev: &DevProcess, backup: &Path) {
    dev.process.signal(Signal::STOP);
    let child = begin(&dev.router, &["backup", "create", &shown(backup)]);
    until("the backup has started", WITHIN, || partial(backup).exists());
    // Give the request time to reach the stopped router.
    pass(Duration::from_millis(300));
    let stopped = signalled(child, Signal::INT);
    dev.process.signal(Signal::CONT);
    reported(&stopped, 130, &["interrupted"]);
    leaves_nothing(backup);
    is_free(dev);
}

/// Replicas keep at most four snapshots. A fifth concurrent backup is rejected and does not disturb the others.
fn a_fifth_backup_is_rejected(dev: &DevProcess, folder: &Path) {
    let backups: Vec<PathBuf> = (0..4).map(|number| folder.join(format!("slow-{number}"))).collect();
    let in_flight: Vec<Child> = backups.iter().map(|backup| creating(dev, backup)).collect();
    let fifth = folder.join("fifth");
    reported(
        &dev.run(&["backup", "create", &shown(&fifth)]),
        1,
        &["4 snapshots or backups", "retry when one of those has ended"],
    );
    leaves_nothing(&fifth);
    for child in in_flight {
        reported(&signalled(child, Signal::INT), 130, &["interrupted"]);
    }
    is_free(dev);
    the_next_backup_succeeds(dev, &fifth);
}

#[test]
#[cfg(target_os = "linux")]
#[ignore = "slow"]
fn a_killed_restore_continues_and_keeps_newer_writes() {
    let folder = tempfile::tempdir().unwrap();
    let dev = filled(folder.path(), MANY);
    dev.ok(&["keyspace", "create", "tags", "--groups", "1", "--mode", "leaderless"]);
    dev.ok(&["put", "tags", "a", "saved"]);
    dev.ok(&["put", "tags", "b", "saved"]);
    let backup = shown(&folder.path().join("backup"));
    dev.ok(&["backup", "create", &backup]);
    dev.ok(&["put", "tags", "a", "before the restore"]);
    let restore = ["backup", "restore", &backup, "--as", "orders=again", "--keyspace", "tags", "--parallel", "1"];
    let (router, _) = stalling(&dev.router, MANY * VALUE as u64 / 2, u64::MAX);
    let child = begin(&router, &[&restore[..], &["--over-existing", "--yes"]].concat());
    until("the restore has stored a position", WITHIN, || {
        let plan = text(&dev.run(&[&restore[..], &["--dry-run"]].concat()).stderr);
        plan.contains("continue keyspace 'again'") && !plan.contains("'again' after 0 ")
    });
    signalled(child, Signal::KILL);
    let live = [("again", "order 0000"), ("again", "order 0599"), ("tags", "b")];
    for (keyspace, key) in live {
        dev.ok(&["put", keyspace, key, "live"]);
    }
    let restored = dev.json(&restore);
    let orders = &restored["keyspaces"][0];
    assert_eq!([&orders["verified"]["same"], &orders["verified"]["newer"]], [MANY - 2, 2], "{restored}");
    assert!(orders["written"].as_u64().unwrap() + orders["kept"].as_u64().unwrap() < MANY, "{restored}");
    assert_eq!(live.map(|(keyspace, key)| dev.ok(&["get", keyspace, key])), ["live\n"; 3]);
    assert_eq!(dev.ok(&["get", "tags", "a"]), "saved\n");
    reported(&dev.run(&restore), 1, &["has data", "--over-existing"]);
    // Interrupt a restore before it has written anything.
    dev.process.signal(Signal::STOP);
    let child = begin(&dev.router, &["backup", "restore", &backup, "--as", "orders=third"]);
    until("the command handles signals", WITHIN, || catches(&child, Signal::TERM));
    let stopped = signalled(child, Signal::TERM);
    dev.process.signal(Signal::CONT);
    reported(&stopped, 130, &["interrupted", "nothing was written"]);
}

#[test]
#[ignore = "slow"]
fn a_killed_restore_brings_no_deleted_key_back_unless_the_user_asks_for_it() {
    let folder = tempfile::tempdir().unwrap();
    let dev = DevProcess::start(&folder.path().join("data"));
    dev.ok(&["keyspace", "create", "carts", "--groups", "1", "--mode", "leaderless"]);
    let lines = folder.path().join("lines.tsv");
    let line = |number| format!("cart {number:04}\t{}\n", value(number));
    fs::write(&lines, (0..KEYS).map(line).collect::<String>()).unwrap();
    dev.ok(&["import", "carts", &shown(&lines)]);
    let backup = shown(&folder.path().join("backup"));
    dev.ok(&["backup", "create", &backup]);
    let keys_of = |name: &str| text(&dev.run(&["scan", name, "--keys-only"]).stdout).matches("cart ").count() as u64;

    for (name, choice) in [("skipped", "skip"), ("restored", "restore")] {
        let renamed = format!("carts={name}");
        let restore = ["backup", "restore", &backup, "--as", &renamed, "--no-verify"];
        let (router, _) = stalling(&dev.router, KEYS * VALUE as u64 / 2, u64::MAX);
        let child = begin(&router, &[&restore[..], &["--parallel", "1"]].concat());
        until("the restore has written a key", WITHIN, || keys_of(name) > 0);
        signalled(child, Signal::KILL);

        // The deleted keys are the first ones. The key of a client keeps the keyspace from being empty.
        dev.ok(&["delete-range", name, "--prefix", "cart "]);
        dev.ok(&["put", name, "live", "1"]);
        reported(&dev.run(&restore), 1, &["is absent", "--absent-keys"]);
        assert_eq!(dev.exit(&["get", name, "cart 0000"]), Some(3));
        dev.ok(&[&restore[..], &["--absent-keys", choice]].concat());
    }
    assert_eq!(dev.exit(&["get", "skipped", "cart 0000"]), Some(3));
    assert!(keys_of("restored") >= KEYS / 2);
}

#[test]
#[ignore = "slow"]
fn a_restore_that_a_signal_has_stopped_sends_no_record_again() {
    let folder = tempfile::tempdir().unwrap();
    let dev = filled(folder.path(), MANY);
    let backup = shown(&folder.path().join("backup"));
    dev.ok(&["backup", "create", &backup]);
    let restore = ["backup", "restore", &backup, "--as", "orders=again", "--parallel", "2"];
    let (router, resume) = stalling(&dev.router, MANY * VALUE as u64 / 4, u64::MAX);
    let child = begin(&router, &restore);
    until("the restore has written a key", WITHIN, || text(&dev.run(&["scan", "again"]).stdout).contains("order"));
    kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
    resume.set(()).unwrap();
    reported(&child.wait_with_output().unwrap(), 130, &["interrupted"]);

    let restored = &dev.json(&restore)["keyspaces"][0];
    assert_eq!([&restored["kept"], &restored["verified"]["same"]], [0, MANY], "{restored}");
}

/// Runs the shell commands in `before`, then `fulcrum backup create` in the same shell. If `unshared` is true, the
/// shell has its own mount namespace.
#[cfg(target_os = "linux")]
fn in_shell(dev: &DevProcess, unshared: bool, before: &str, directory: &Path) -> Output {
    let script = format!("{before}\n\"$@\"; code=$?; ls -A \"$ROOM\"; exit $code");
    let mut command = if unshared { Command::new("unshare") } else { Command::new("sh") };
    if unshared {
        command.args(["-Urm", "sh"]);
    }
    command
        .args(["-c", &script, "sh", FULCRUM, "backup", "create"])
        .arg(directory)
        .env("FULCRUM_ROUTER", &dev.router)
        .env("ROOM", directory.parent().unwrap())
        .output()
        .unwrap()
}

#[test]
#[cfg(target_os = "linux")]
#[ignore = "slow"]
fn a_full_disk_is_reported_and_leaves_no_partial_backup() {
    let folder = tempfile::tempdir().unwrap();
    let dev = filled(folder.path(), KEYS);
    let room = folder.path().join("room");
    fs::create_dir(&room).unwrap();
    let backup = room.join("backup");
    // Limit the file size to 32 blocks, which is 16 or 32 KiB depending on the shell. Every group has more data than
    // that. The command must handle SIGXFSZ, which would otherwise kill it at this limit.
    let full = in_shell(&dev, false, "ulimit -f 32", &backup);
    reported(&full, 1, &["group-", ".data", "room", "was removed"]);
    assert_eq!(text(&full.stdout), "", "the directory is not empty");
    is_free(&dev);

    // With 64 KiB, the disk is full within the first group's file. With 300 KiB, the disk is full at the third file.
    for size in ["64k", "300k"] {
        let small = format!("mount -t tmpfs -o size={size} none \"$ROOM\" || exit 77");
        let full = in_shell(&dev, true, &small, &backup);
        if matches!(full.status.code(), None | Some(77)) || text(&full.stderr).contains("unshare:") {
            fulcrum_test_support::skip::report("mounts", "a small file system needs `unshare -Urm` and a mount in it");
            return the_next_backup_succeeds(&dev, &backup);
        }
        reported(&full, 1, &["group-", ".data", "No space left", "was removed"]);
        assert_eq!(text(&full.stdout), "", "the directory is not empty");
        is_free(&dev);
    }
    let read_only = in_shell(&dev, true, "mount -t tmpfs -o ro none \"$ROOM\"", &backup);
    reported(&read_only, 1, &["backup.partial", "Read-only"]);
    the_next_backup_succeeds(&dev, &backup);
}

/// Checks that a backup reports an unusable target directory. This includes a directory that is removed while the
/// backup is being written.
#[test]
#[ignore = "slow"]
fn unusable_directories_are_reported() {
    let folder = tempfile::tempdir().unwrap();
    let (dev, folder) = (filled(folder.path(), KEYS), folder.path());
    let file = folder.join("file");
    fs::write(&file, "precious").unwrap();
    let empty = folder.join("empty");
    fs::create_dir(&empty).unwrap();
    let unfit = [
        (file.clone(), "already exists"),
        (empty.clone(), "already exists"),
        (folder.join("nowhere").join("backup"), "nowhere"),
        (file.join("backup"), "file"),
    ];
    for (directory, why) in unfit {
        let refused = dev.run(&["backup", "create", &shown(&directory)]);
        reported(&refused, 1, &["cannot create the backup", why]);
    }
    assert_eq!(dev.exit(&["backup", "verify", &shown(&file)]), Some(1));
    assert_eq!(fs::read_to_string(&file).unwrap(), "precious");
    assert_eq!(fs::read_dir(&empty).unwrap().count(), 0);

    let backup = folder.join("vanishes");
    let child = begin(&dev.router, &["backup", "create", &shown(&backup), "--rate", "400000"]);
    until("the backup is in progress", WITHIN, || has_data_file(&partial(&backup)));
    fs::remove_dir_all(partial(&backup)).unwrap();
    reported(&child.wait_with_output().unwrap(), 1, &["vanishes.partial", "No such file"]);
    leaves_nothing(&backup);
    is_free(&dev);
    drop(dev);
}

/// Returns the address of a proxy that stops forwarding requests and responses after these numbers of bytes.
/// Setting the returned cell lets the requests continue.
fn stalling(router: &str, request_bytes: u64, response_bytes: u64) -> (String, Arc<OnceLock<()>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let router = router.to_owned();
    let resume = Arc::new(OnceLock::new());
    let resumed = Arc::clone(&resume);
    std::thread::spawn(move || {
        for client in listener.incoming() {
            let (client, server) = (client.unwrap(), TcpStream::connect(&router).unwrap());
            let (requests, mut to_server) = (client.try_clone().unwrap(), server.try_clone().unwrap());
            let resumed = Arc::clone(&resumed);
            std::thread::spawn(move || {
                io::copy(&mut (&requests).take(request_bytes), &mut to_server)?;
                resumed.wait();
                io::copy(&mut &requests, &mut to_server)
            });
            std::thread::spawn(move || {
                let _ = io::copy(&mut (&server).take(response_bytes), &mut &client);
                std::thread::park();
            });
        }
    });
    (address, resume)
}

#[test]
#[cfg(target_os = "linux")]
fn an_interrupted_export_leaves_no_partial_file() {
    let folder = tempfile::tempdir().unwrap();
    let dev = filled(folder.path(), KEYS);
    let (router, _) = stalling(&dev.router, u64::MAX, 64 * 1024);
    let out = folder.path().join("out");
    fs::create_dir(&out).unwrap();
    let files = || fs::read_dir(&out).unwrap().count();
    for signal in [Signal::INT, Signal::TERM] {
        let child = begin(&router, &["export", "orders", &shown(&out.join("orders.tsv"))]);
        until("the export is in progress", WITHIN, || files() == 1);
        until("the command handles signals", WITHIN, || catches(&child, Signal::TERM));
        reported(&signalled(child, signal), 130, &["interrupted", "orders.tsv"]);
        assert_eq!(files(), 0, "{signal:?}");
    }
}
