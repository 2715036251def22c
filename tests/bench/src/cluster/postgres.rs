//! The PostgreSQL setup that Fulcrum is compared with: two primaries, each with a synchronous standby that syncs every
//! commit.
//!
//! A transfer takes two round trips. The first runs a prepared `UPDATE` and `PREPARE TRANSACTION` on both primaries at
//! the same time. The second runs `COMMIT PREPARED` on both. The caller does not store its decision, which favours
//! PostgreSQL. Connections stay open between rounds, because a new backend process starts with empty caches.

use super::driver::{self, Sample, Turn};
use super::sandbox::{Program, Sandbox, until_ready};
use super::work::{ACCOUNTS, CASES, Work};
use anyhow::{Result, ensure};
use fastrand::Rng;
use fulcrum_api::task;
use fulcrum_lab::ycsb::Caller;
use fulcrum_test_support::process::{Process, Signal, search_path};
use rustix::process::geteuid;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use tokio_postgres::{Client, NoTls, SimpleQueryMessage};

/// The line in the report if PostgreSQL is not installed.
pub(super) const MISSING: &str =
    "skipped PostgreSQL: cannot find its server programs; run `apt-get install postgresql`";

const USER: &str = "bench";
/// Debian installs each major version below this directory, which is not in `PATH`.
const DEBIAN_VERSIONS: &str = "/usr/lib/postgresql";
/// The user id and group id of the servers if this process runs as root. PostgreSQL does not start as root.
const UNPRIVILEGED: u32 = 65_534;
const SETTINGS: &str = "-c listen_addresses=127.0.0.1 -c unix_socket_directories= \
    -c fsync=on -c synchronous_commit=on -c synchronous_standby_names=* \
    -c max_connections=200 -c max_prepared_transactions=200 \
    -c shared_buffers=256MB -c max_wal_size=8GB -c checkpoint_timeout=30min";
const PREPARE: &str = "PREPARE adjust (int, bigint) AS UPDATE accounts SET balance = balance + $2 WHERE id = $1";

/// Two running primaries with their standbys. One primary holds the debit accounts, and the other holds the credit
/// accounts.
pub(super) struct Postgres {
    pub(super) version: String,
    ports: [u16; 2],
    sessions: Vec<Rc<Session>>,
    _servers: Vec<Process>,
}

impl Postgres {
    /// Starts the servers and creates the accounts. Returns `None` if PostgreSQL is not installed.
    pub(super) async fn start(sandbox: &Sandbox) -> Result<Option<Self>> {
        let Some(programs) = Programs::find() else {
            return Ok(None);
        };
        let (directory, user) = (sandbox.path().join("postgres"), programs.server.user);
        std::fs::create_dir(&directory)?;
        std::os::unix::fs::chown(&directory, user, user)?;
        let ports = [sandbox.port()?, sandbox.port()?];
        let mut servers = Vec::new();
        for port in ports {
            servers.extend(start_pair(sandbox, &programs, port).await?);
            create_accounts(port).await?;
        }
        let transfers = CASES.into_iter().filter(|case| matches!(case.work, Work::Transfer | Work::Increments));
        let mut sessions = Vec::new();
        for number in 0..transfers.map(|case| case.callers).max().unwrap_or(0) {
            sessions.push(Rc::new(Session::open(ports, number).await?));
        }
        let version = query(ports[0], "SELECT split_part(current_setting('server_version'), ' ', 1)").await?;
        Ok(Some(Self { version, ports, sessions, _servers: servers }))
    }

    /// Measures transfers.
    pub(super) async fn measure(&self, turn: Turn) -> Result<Sample> {
        driver::measure(self.sessions[..turn.callers].iter().cloned().map(PostgresCaller).collect(), turn, || None)
            .await
    }

    /// Checks that the balances of all accounts sum to zero.
    pub(super) async fn check_balances(&self) -> Result<()> {
        let mut sum = 0;
        for port in self.ports {
            sum += query(port, "SELECT sum(balance) FROM accounts").await?.parse::<i64>()?;
        }
        ensure!(sum == 0, "the balances in PostgreSQL sum to {sum}, expected 0");
        Ok(())
    }
}

/// The programs of one installation.
struct Programs {
    initdb: Program,
    server: Program,
    base_backup: Program,
}

impl Programs {
    /// Searches `PATH`, then Debian's directories from the newest version to the oldest.
    fn find() -> Option<Self> {
        let debian = (10..40).rev().map(|major| PathBuf::from(format!("{DEBIAN_VERSIONS}/{major}/bin")));
        let mut directories = search_path().into_iter().chain(debian);
        directories.find_map(|directory| Self::in_directory(&directory))
    }

    fn in_directory(directory: &Path) -> Option<Self> {
        let program = |name: &str| -> Option<Program> {
            let mut program = Program::find(&directory.join(name))?;
            program.user = geteuid().is_root().then_some(UNPRIVILEGED);
            // SIGKILL would leave the server's shared memory allocated.
            program.stop = Signal::QUIT;
            Some(program)
        };
        Some(Self { initdb: program("initdb")?, server: program("postgres")?, base_backup: program("pg_basebackup")? })
    }
}

/// Starts a primary at `port` and its standby. Waits until the standby is synchronous.
async fn start_pair(sandbox: &Sandbox, programs: &Programs, port: u16) -> Result<[Process; 2]> {
    let start = |name: &str, port: u16| {
        let arguments = format!("-D postgres/{name} -p {port} {SETTINGS}");
        sandbox.start(name, &programs.server, &arguments)
    };
    let name = format!("postgres-primary-{port}");
    let arguments = format!("-D postgres/{name} -U {USER} --auth trust --no-locale --encoding UTF8");
    sandbox.run(&programs.initdb, &arguments)?;
    let primary = start(&name, port)?;
    until_ready(&name, async || query(port, "SELECT 1").await).await?;

    let name = format!("postgres-standby-{port}");
    let arguments = format!("-D postgres/{name} -h 127.0.0.1 -p {port} -U {USER} -R --checkpoint fast");
    sandbox.run(&programs.base_backup, &arguments)?;
    let standby = start(&name, sandbox.port()?)?;
    until_ready(&name, async || check_standby(port).await).await?;
    Ok([primary, standby])
}

async fn check_standby(port: u16) -> Result<()> {
    let state = query(port, "SELECT sync_state FROM pg_stat_replication").await?;
    ensure!(state == "sync", "the standby is not synchronous");
    Ok(())
}

async fn create_accounts(port: u16) -> Result<()> {
    let insert = format!("INSERT INTO accounts SELECT id, 0 FROM generate_series(0, {ACCOUNTS} - 1) id");
    let create = "CREATE TABLE accounts (id int PRIMARY KEY, balance bigint NOT NULL)";
    for statement in [create, insert.as_str(), "VACUUM ANALYZE accounts", "CHECKPOINT"] {
        query(port, statement).await?;
    }
    Ok(())
}

async fn connect(port: u16) -> Result<Client> {
    let parameters = format!("host=127.0.0.1 port={port} user={USER} dbname=postgres");
    let (client, connection) = tokio_postgres::connect(&parameters, NoTls).await?;
    task::spawn(connection);
    Ok(client)
}

/// Runs a statement on a new connection. Returns the first column of the first row, or an empty string.
async fn query(port: u16, statement: &str) -> Result<String> {
    for message in connect(port).await?.simple_query(statement).await? {
        if let SimpleQueryMessage::Row(row) = message {
            return Ok(row.get(0).unwrap_or_default().to_owned());
        }
    }
    Ok(String::new())
}

/// One caller's connections to both primaries.
struct Session {
    debit: Client,
    credit: Client,
    /// The id of this caller's prepared transactions. An id is free again after its commit.
    number: usize,
}

impl Session {
    async fn open(ports: [u16; 2], number: usize) -> Result<Self> {
        let session = Self { debit: connect(ports[0]).await?, credit: connect(ports[1]).await?, number };
        session.round_trip(PREPARE, PREPARE).await?;
        Ok(session)
    }

    /// Sends statements to both primaries, then waits for both responses.
    async fn round_trip(&self, debit: &str, credit: &str) -> Result<()> {
        tokio::try_join!(self.debit.batch_execute(debit), self.credit.batch_execute(credit))?;
        Ok(())
    }
}

struct PostgresCaller(Rc<Session>);

impl Caller for PostgresCaller {
    async fn call(&mut self, draw: &mut Rng) -> Result<()> {
        let session = &self.0;
        let id = session.number;
        let [debit, credit] = [-1, 1].map(|amount: i64| {
            let account = draw.u64(..ACCOUNTS);
            format!("BEGIN; EXECUTE adjust({account}, {amount}); PREPARE TRANSACTION '{id}'")
        });
        session.round_trip(&debit, &credit).await?;
        let commit = format!("COMMIT PREPARED '{id}'");
        session.round_trip(&commit, &commit).await
    }
}
