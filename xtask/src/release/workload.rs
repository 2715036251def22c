//! The writes of a fixture. They use the release's own `fulcrum`, and note what it has acknowledged.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use anyhow::{Context, Result, ensure};
use fulcrum_test_support::fixture::{Contents, Keyspace, Row};
use fulcrum_test_support::wait::{TIMEOUT, until};
use serde_json::Value;

/// The modes with a log. Each mode has a keyspace of its name.
pub(super) const ORDERED: [&str; 4] = ["sync", "async", "raft", "paxos"];
pub(super) const MODES: [&str; 5] = ["sync", "async", "raft", "paxos", "leaderless"];
/// Nodes store a value above 16 KiB apart from its summary.
const LARGE_VALUE_BYTES: usize = 40_000;
/// The kill waits until each writer of the load has this many acknowledgements.
const WRITES_BEFORE_KILL: usize = 12;

/// Runs `fulcrum` against one router. Relative paths refer to `folder`.
#[derive(Clone)]
pub(super) struct Cli {
    pub(super) program: PathBuf,
    pub(super) folder: PathBuf,
    pub(super) router: String,
    pub(super) token: String,
}

impl Cli {
    /// Returns the command for a line of arguments, which contain no spaces.
    pub(super) fn command(&self, line: &str) -> Command {
        let mut command = Command::new(&self.program);
        command.current_dir(&self.folder).env("FULCRUM_TOKEN", &self.token).env_remove("FULCRUM_TOKEN_FILE");
        command.args(["--router", &self.router, "--deadline", "15s", "-o", "json"]).args(line.split(' '));
        command
    }

    pub(super) fn run(&self, line: &str) -> Result<Value> {
        json_of(self.command(line)).with_context(|| format!("`fulcrum {line:.80}` failed"))
    }

    /// Returns the command for a transaction that puts one key into several keyspaces.
    pub(super) fn transaction(&self, keyspaces: &[&str], key: &str, value: &str) -> Command {
        let mut command = self.command("txn run");
        command.args(keyspaces.iter().map(|keyspace| format!("--line=put {keyspace} {key} {value}")));
        command
    }
}

fn json_of(mut command: Command) -> Result<Value> {
    let output =
        command.output().with_context(|| format!("cannot start {}", Path::new(command.get_program()).display()))?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).context("cannot parse the output")
}

/// Reads an integer of the output, in which large ones are strings.
pub(super) fn number(value: &Value) -> Result<u64> {
    value.as_u64().or_else(|| value.as_str()?.parse().ok()).with_context(|| format!("{value} is no number"))
}

pub(super) fn text(value: &Value) -> Result<String> {
    Ok(value.as_str().with_context(|| format!("{value} is no string"))?.to_owned())
}

/// A client, and what its cluster must hold.
pub(super) struct Workload {
    pub(super) cli: Cli,
    pub(super) contents: Contents,
}

impl Workload {
    /// Creates a keyspace for each mode, and for each other way to resolve leaderless conflicts.
    pub(super) fn begin(cli: Cli, options: &str) -> Result<Self> {
        let mut workload = Self { cli, contents: Contents::new() };
        for mode in ORDERED {
            workload.create(mode, mode, &format!("{options} --history 1d"))?;
        }
        workload.create("leaderless", "leaderless", options)?;
        workload.create("last-writer", "leaderless", &format!("{options} --conflicts last_writer_wins"))?;
        workload.create("counters", "leaderless", &format!("{options} --conflicts counter"))?;
        Ok(workload)
    }

    pub(super) fn create(&mut self, name: &str, mode: &str, options: &str) -> Result<()> {
        self.cli.run(&format!("keyspace create {name} --mode {mode} --groups 1 {options}"))?;
        self.contents.insert(name.to_owned(), Keyspace { mode: mode.to_owned(), groups: 1, rows: Default::default() });
        Ok(())
    }

    /// Splits the group of each mode.
    pub(super) fn split(&mut self) -> Result<()> {
        for mode in MODES {
            self.cli.run(&format!("keyspace scale {mode} --groups 2"))?;
            self.keyspace(mode).groups = 2;
        }
        Ok(())
    }

    fn keyspace(&mut self, name: &str) -> &mut Keyspace {
        self.contents.get_mut(name).expect("the keyspace was created")
    }

    /// Notes the values that a key must hold.
    pub(super) fn expect(&mut self, keyspace: &str, key: &str, values: &[&str]) -> &mut Row {
        let row = Row { values: values.iter().map(|value| (*value).to_owned()).collect(), ..Row::default() };
        self.keyspace(keyspace).rows.entry(key.to_owned()).insert_entry(row).into_mut()
    }

    pub(super) fn put(&mut self, keyspace: &str, key: &str, value: &str) -> Result<Value> {
        self.put_with(keyspace, key, value, "")
    }

    /// `options` is empty, or begins with a space.
    pub(super) fn put_with(&mut self, keyspace: &str, key: &str, value: &str, options: &str) -> Result<Value> {
        let answer = self.cli.run(&format!("put {keyspace} {key} {value}{options}"))?;
        self.expect(keyspace, key, &[value]).version = number(&answer["version"]).ok();
        Ok(answer)
    }

    /// Puts a value that must have expired when a test reads it.
    pub(super) fn put_expiring(&mut self, keyspace: &str, key: &str, ttl_ms: u64) -> Result<()> {
        self.cli.run(&format!("put {keyspace} {key} expiring --ttl {ttl_ms}ms"))?;
        self.expect(keyspace, key, &[]);
        Ok(())
    }

    pub(super) fn delete(&mut self, keyspace: &str, key: &str) -> Result<()> {
        self.cli.run(&format!("delete {keyspace} {key}"))?;
        self.expect(keyspace, key, &[]);
        Ok(())
    }

    /// Writes each kind of value under a prefix, in the ordered modes.
    pub(super) fn write_ordered(&mut self, prefix: &str) -> Result<()> {
        for mode in ORDERED {
            self.write_values(mode, prefix)?;
            self.write_counter(mode, prefix)?;
        }
        let key = format!("{prefix}/transaction");
        let strict_modes = ["sync", "raft", "paxos"];
        json_of(self.cli.transaction(&strict_modes, &key, "committed"))?;
        for mode in strict_modes {
            self.expect(mode, &key, &["committed"]);
        }
        Ok(())
    }

    /// Writes each kind of value under a prefix, in the leaderless keyspaces.
    pub(super) fn write_leaderless(&mut self, prefix: &str) -> Result<()> {
        self.write_values("leaderless", prefix)?;
        self.write_counter("counters", prefix)?;
        let key = format!("{prefix}/concurrent");
        for value in ["apples", "pears"] {
            self.cli.run(&format!("put leaderless {key} {value} --blind"))?;
            self.put_with("last-writer", &key, value, " --blind")?;
        }
        self.expect("leaderless", &key, &["apples", "pears"]);
        Ok(())
    }

    fn write_values(&mut self, keyspace: &str, prefix: &str) -> Result<()> {
        let key = |name: &str| format!("{prefix}/{name}");
        self.put_expiring(keyspace, &key("expired"), 100)?;
        for name in ["plain", "replaced", "deleted"] {
            self.put(keyspace, &key(name), &format!("{keyspace}-{prefix}-{name}"))?;
        }
        self.put(keyspace, &key("replaced"), "replacement")?;
        self.delete(keyspace, &key("deleted"))?;
        let pattern = format!("{keyspace}-{prefix}-large.");
        self.put(keyspace, &key("large"), &pattern.repeat(LARGE_VALUE_BYTES / pattern.len()))?;

        self.put_with(keyspace, &key("long-lived"), "a-century", " --ttl 36500d")?;
        let found = self.cli.run(&format!("get {keyspace} {}", key("long-lived")))?;
        let row = self.expect(keyspace, &key("long-lived"), &["a-century"]);
        row.expires_at_ms = number(&found["expires_at_ms"])?;
        Ok(())
    }

    fn write_counter(&mut self, keyspace: &str, prefix: &str) -> Result<()> {
        let key = format!("{prefix}/counter");
        for by in [50, -8] {
            self.cli.run(&format!("increment {keyspace} {key} {by}"))?;
        }
        self.expect(keyspace, &key, &["42"]);
        Ok(())
    }

    /// Calls `kill` while one writer for each mode and one for transactions are running.
    pub(super) fn kill_under_load<T>(&mut self, kill: impl FnOnce() -> Result<T>) -> Result<T> {
        let mut targets = Vec::from(MODES.map(|mode| vec![mode]));
        targets.push(vec!["sync", "raft"]);
        let load = Load { cli: self.cli.clone(), busy_writers: AtomicUsize::new(0), has_ended: AtomicBool::new(false) };
        let (killed, written) = thread::scope(|scope| {
            let writers = Vec::from_iter(targets.iter().map(|keyspaces| scope.spawn(|| load.write(keyspaces))));
            let is_busy = until(TIMEOUT, || load.busy_writers.load(Ordering::SeqCst) == targets.len());
            let killed = is_busy.context("the writes of the load fail").and_then(|()| kill());
            load.has_ended.store(true, Ordering::SeqCst);
            (killed, Vec::from_iter(writers.into_iter().map(|writer| writer.join().expect("a writer does not panic"))))
        });

        for (keyspaces, writes) in targets.iter().zip(written) {
            for (key, is_acknowledged) in writes {
                for keyspace in keyspaces {
                    // The restart is a failover, which may lose the newest acknowledged writes of `async`.
                    self.expect(keyspace, &key, &[&key]).is_optional = !is_acknowledged || *keyspace == "async";
                }
            }
        }
        killed
    }
}

struct Load {
    cli: Cli,
    /// The number of writers that have reached [`WRITES_BEFORE_KILL`].
    busy_writers: AtomicUsize,
    has_ended: AtomicBool,
}

impl Load {
    /// Writes new keys, each with itself as the value. Returns them, and whether each write was acknowledged.
    fn write(&self, keyspaces: &[&str]) -> Vec<(String, bool)> {
        let mut writes = Vec::new();
        let mut acknowledged = 0;
        while !self.has_ended.load(Ordering::SeqCst) {
            let kind = if keyspaces.len() == 1 { "load" } else { "atomic" };
            let key = format!("{kind}/{}", writes.len());
            let command = match keyspaces {
                [keyspace] => self.cli.command(&format!("put {keyspace} {key} {key}")),
                _ => self.cli.transaction(keyspaces, &key, &key),
            };
            let is_acknowledged = json_of(command).is_ok();
            writes.push((key, is_acknowledged));
            acknowledged += usize::from(is_acknowledged);
            if is_acknowledged && acknowledged == WRITES_BEFORE_KILL {
                self.busy_writers.fetch_add(1, Ordering::SeqCst);
            }
        }
        writes
    }
}
