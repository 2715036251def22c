//! The PostgreSQL that the packages are compared with: a primary and two synchronous standbys. A commit waits for an
//! fsync on all three.
//!
//! The table `records` has the keys and their values. The table `accounts` has the same keys, each with a balance.

use super::sandbox::{Sandbox, find_program, until_ready};
use crate::scenario::VALUE_BYTES;
use anyhow::{Context, Result, ensure};
use fulcrum_test_support::process::{Process, Signal, wrapped};
use fulcrum_test_support::wait::{TIMEOUT, until};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// The line in the report if PostgreSQL is not installed.
pub(super) const MISSING: &str = "skipped PostgreSQL: cannot find postgres; add the folder of its programs to PATH";

const STANDBYS: usize = 2;
const SETTINGS: [&str; 4] = [
    "listen_addresses=127.0.0.1",
    "unix_socket_directories=",
    "shared_buffers=256MB",
    "synchronous_standby_names=2(*)",
];
/// The id of the user `nobody`. PostgreSQL refuses to run as root.
const NOBODY: u32 = 65_534;

/// Running servers that hold the tables.
pub(super) struct Postgres {
    /// The URL of the primary.
    pub(super) url: String,
    programs: PathBuf,
    /// The parent of the data directories.
    folder: PathBuf,
    servers: Vec<Process>,
}

impl Postgres {
    /// Starts the servers and fills the tables. Returns `None` if PostgreSQL is not installed.
    pub(super) async fn start(sandbox: &Sandbox, keys: u64) -> Result<Option<Self>> {
        let Some(program) = find_program(Path::new("postgres")) else { return Ok(None) };
        let port = sandbox.port()?;
        let mut postgres = Self {
            url: format!("postgresql://bench@127.0.0.1:{port}/postgres?sslmode=disable"),
            programs: program.canonicalize()?.with_file_name(""),
            folder: sandbox.path().join("postgres"),
            servers: Vec::new(),
        };
        std::fs::create_dir(&postgres.folder)?;
        if rustix::process::geteuid().is_root() {
            std::os::unix::fs::chown(&postgres.folder, Some(NOBODY), Some(NOBODY))?;
        }

        postgres.run("initdb", &["--pgdata=primary", "--username=bench", "--auth=trust", "--no-locale", "-EUTF8"])?;
        postgres.start_server(sandbox, "primary", port)?;
        until_ready("PostgreSQL", async || postgres.query("select 1")).await?;
        for number in 1..=STANDBYS {
            let name = format!("standby-{number}");
            let flags = ["--pgdata", &name, "--dbname", &postgres.url, "--write-recovery-conf", "--checkpoint=fast"];
            postgres.run("pg_basebackup", &flags)?;
            postgres.start_server(sandbox, &name, sandbox.port()?)?;
        }
        until_ready("PostgreSQL", async || postgres.check_standbys()).await?;
        postgres.fill(keys)?;
        Ok(Some(postgres))
    }

    /// Runs statements on the primary, and returns their rows.
    pub(super) fn query(&self, sql: &str) -> Result<String> {
        self.run("psql", &["--no-psqlrc", "--tuples-only", "--no-align", "--command", sql, &self.url])
    }

    /// Lets so many clients insert into a table with a serial key, and returns the rows per second.
    pub(super) fn insert_rate(&self, clients: usize, time: Duration) -> Result<f64> {
        self.query("create table if not exists feed (id bigserial primary key, value text)")?;
        let insert = format!("insert into feed (value) values (repeat('v', {VALUE_BYTES})) returning id");
        std::fs::write(self.folder.join("insert.sql"), insert)?;

        let (clients, seconds) = (clients.to_string(), time.as_secs().max(1).to_string());
        let flags =
            ["--no-vacuum", "--protocol=prepared", "--file=insert.sql", "-c", &clients, "-T", &seconds, &self.url];
        let report = self.run("pgbench", &flags)?;
        let rate = report.lines().find_map(|line| line.strip_prefix("tps = ")?.split(' ').next());
        Ok(rate.context("pgbench has reported no rate")?.parse()?)
    }

    fn check_standbys(&self) -> Result<()> {
        let count = self.query("select count(*) from pg_stat_replication where sync_state = 'sync'")?;
        ensure!(count == STANDBYS.to_string(), "{count} of {STANDBYS} standbys are synchronous");
        Ok(())
    }

    fn fill(&self, keys: u64) -> Result<()> {
        self.query(&format!(
            "create table records (key text primary key, value text);
             create table accounts (key text primary key, balance integer);
             insert into records select 'user' || lpad(number::text, 12, '0'), repeat('v', {VALUE_BYTES})
                 from generate_series(0, {keys} - 1) as number;
             insert into accounts select key, 0 from records"
        ))?;
        self.query("vacuum analyze records, accounts").map(drop)
    }

    fn start_server(&mut self, sandbox: &Sandbox, name: &str, port: u16) -> Result<()> {
        let mut server = self.command("postgres");
        server.arg("-D").arg(self.folder.join(name)).arg(format!("--port={port}"));
        server.args(SETTINGS.map(|setting| format!("--{setting}")));
        self.servers.push(sandbox.start(&format!("postgres-{name}"), server)?);
        Ok(())
    }

    fn run(&self, program: &str, arguments: &[&str]) -> Result<String> {
        let output = self.command(program).args(arguments).current_dir(&self.folder).output();
        let output = output.with_context(|| format!("cannot start {}", self.programs.join(program).display()))?;
        ensure!(output.status.success(), "{program} failed: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?.trim().to_owned())
    }

    fn command(&self, program: &str) -> Command {
        let command = Command::new(self.programs.join(program));
        if !rustix::process::geteuid().is_root() {
            return command;
        }
        // A change of the user would clear the signal that the sandbox has set for the end of this process.
        let prefix = format!("setpriv --reuid={NOBODY} --regid={NOBODY} --clear-groups --pdeathsig=keep");
        wrapped(&prefix.split(' ').collect::<Vec<_>>(), command)
    }
}

impl Drop for Postgres {
    /// After SIGKILL, a server would leave its shared memory behind.
    fn drop(&mut self) {
        for server in &mut self.servers {
            server.signal(Signal::QUIT);
            until(TIMEOUT, || server.exit_status());
        }
    }
}
