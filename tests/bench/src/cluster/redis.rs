//! The Redis Cluster that Fulcrum is compared with: three primaries with two replicas each. All nine servers use
//! `appendfsync always`.
//!
//! Each caller has its own connection to one primary, and uses only keys of that primary. Each batch of `SET` commands
//! ends with `WAIT 2`, in the same write. `WAIT` confirms that both replicas received the commands, but not that they
//! synced them. The servers take no snapshots and do not rewrite their append-only files.
//!
//! The servers are Valkey if `valkey-server` is on `PATH`.

use super::driver::{self, Sample, Turn};
use super::sandbox::{Sandbox, find_program, until_ready};
use super::work::Work;
use crate::scenario::{self, VALUE, VALUE_BYTES};
use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use fastrand::Rng;
use fulcrum_lab::ycsb::Caller;
use fulcrum_test_support::process::Process;
use futures::future::try_join_all;
use redis::{Cmd, Value, from_redis_value, parse_redis_value_async};
use std::path::Path;
use std::process::Command;
use std::rc::Rc;
use std::sync::LazyLock;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// The line in the report if Redis is not installed.
pub(super) const MISSING: &str = "skipped Redis: cannot find redis-server; run `apt-get install redis-server`";

const PRIMARIES: usize = 3;
const REPLICAS: usize = 2;
const SLOTS: usize = 16_384;
/// Number of keys in each batch while the servers are filled.
const BATCH: usize = 2_000;
const SETTINGS: &str = "bind 127.0.0.1
save \"\"
appendonly yes
appendfsync always
auto-aof-rewrite-percentage 0
repl-diskless-sync-delay 0
";
const CLUSTER_SETTINGS: &str = "cluster-enabled yes\ncluster-replica-no-failover yes\n";

/// The encoded reply to a `GET` of a key of the benchmark.
static VALUE_REPLY: LazyLock<Vec<u8>> =
    LazyLock::new(|| [format!("${VALUE_BYTES}\r\n").as_bytes(), &VALUE[..], b"\r\n"].concat());

/// Running servers that hold the keys.
pub(super) struct Redis {
    pub(super) version: String,
    primaries: Vec<Primary>,
    _servers: Vec<Process>,
}

struct Primary {
    port: u16,
    /// Numbers of the keys that hash to this primary's slots.
    keys: Rc<[u64]>,
}

impl Redis {
    /// Starts the servers, forms the cluster and writes the keys. Returns `None` if Redis is not installed.
    pub(super) async fn start(sandbox: &Sandbox, keys: u64) -> Result<Option<Self>> {
        let Some((ports, servers)) = start_servers(sandbox, PRIMARIES, CLUSTER_SETTINGS).await? else {
            return Ok(None);
        };
        form_cluster(&ports).await?;

        let mut shares: Vec<Vec<u64>> = vec![Vec::new(); PRIMARIES];
        for number in 0..keys {
            shares[owner(slot(scenario::key(number).as_bytes()))].push(number);
        }
        let primaries = ports.iter().zip(shares).map(|(port, share)| Primary { port: *port, keys: share.into() });
        Self::filled(primaries.collect(), servers).await.map(Some)
    }

    /// Like [`Self::start`], with one primary and no cluster. A cluster rejects an `MGET` of keys in several slots.
    pub(super) async fn start_unsharded(sandbox: &Sandbox, keys: u64) -> Result<Option<Self>> {
        let Some((ports, servers)) = start_servers(sandbox, 1, "").await? else { return Ok(None) };
        let port = ports[0];
        for &replica in &ports[1..] {
            command(replica, &format!("REPLICAOF 127.0.0.1 {port}")).await?;
        }
        until_ready("the Redis primary", async || check_replicas(port).await).await?;
        Self::filled(vec![Primary { port, keys: (0..keys).collect() }], servers).await.map(Some)
    }

    async fn filled(primaries: Vec<Primary>, servers: Vec<Process>) -> Result<Self> {
        try_join_all(primaries.iter().map(fill)).await?;
        let info = command(primaries[0].port, "INFO server").await?;
        let field = |name: &str| info.lines().find_map(|line| line.strip_prefix(name));
        let valkey = field("valkey_version:").map(|version| format!("Valkey {version}"));
        let version = valkey.or(field("redis_version:").map(str::to_owned));
        let version = version.context("Redis does not report its version")?;
        Ok(Self { version, primaries, _servers: servers })
    }

    /// The URL of the first primary.
    pub(super) fn url(&self) -> String {
        format!("redis://127.0.0.1:{}", self.primaries[0].port)
    }

    /// Measures puts or gets, pipelined or not.
    pub(super) async fn measure(&self, turn: Turn) -> Result<Sample> {
        let mut callers = Vec::new();
        for primary in self.primaries.iter().cycle().take(turn.callers) {
            callers.push(RedisCaller {
                connection: Connection::open(primary.port).await?,
                keys: primary.keys.clone(),
                work: turn.work,
            });
        }
        driver::measure(callers, turn, || None).await
    }
}

/// Starts the servers for so many primaries and their replicas. Returns `None` if Redis is not installed.
async fn start_servers(sandbox: &Sandbox, primaries: usize, more: &str) -> Result<Option<(Vec<u16>, Vec<Process>)>> {
    let Some(program) = ["valkey-server", "redis-server"].iter().find_map(|name| find_program(Path::new(name))) else {
        return Ok(None);
    };
    let (mut ports, mut servers) = (Vec::new(), Vec::new());
    for number in 1..=primaries * (1 + REPLICAS) {
        let (name, port) = (format!("redis-{number}"), sandbox.port()?);
        let file = format!("{name}/redis.conf");
        std::fs::create_dir(sandbox.path().join(&name))?;
        std::fs::write(sandbox.path().join(&file), format!("port {port}\ndir {name}\n{SETTINGS}{more}"))?;
        let mut server = Command::new(&program);
        server.arg(&file);
        servers.push(sandbox.start(&name, server)?);
        until_ready(&name, async || command(port, "PING").await).await?;
        ports.push(port);
    }
    Ok(Some((ports, servers)))
}

/// A connection that pipelines commands. It uses the encoder and the parser of the library directly. The library's own
/// connection passes each request through another task, which would take CPU time from the measured servers.
struct Connection {
    socket: TcpStream,
    /// Reused for each command, to avoid allocations.
    command: Cmd,
    output: Vec<u8>,
    /// Number of commands in `output`.
    queued: usize,
}

impl Connection {
    async fn open(port: u16) -> Result<Self> {
        let socket = TcpStream::connect(("127.0.0.1", port)).await?;
        socket.set_nodelay(true)?;
        Ok(Self { socket, command: Cmd::new(), output: Vec::new(), queued: 0 })
    }

    fn queue(&mut self, words: &[&[u8]]) {
        self.command.clear();
        self.command.arg(words).write_packed_command(&mut self.output);
        self.queued += 1;
    }

    /// Sends all queued commands in one write, and returns their replies.
    async fn exchange(&mut self) -> Result<Vec<Value>> {
        self.socket.write_all(&self.output).await?;
        self.output.clear();

        let mut decoder = Default::default();
        let mut replies = Vec::with_capacity(self.queued);
        for _ in 0..std::mem::take(&mut self.queued) {
            replies.push(parse_redis_value_async(&mut decoder, &mut self.socket).await?.extract_error()?);
        }
        Ok(replies)
    }

    /// Sends all queued commands in one write, and fails unless each gets exactly this encoded reply.
    ///
    /// The library's parser would take so much CPU time that the peer's rate of pipelined gets falls.
    async fn exchange_expecting(&mut self, reply: &[u8]) -> Result<()> {
        self.socket.write_all(&self.output).await?;
        self.output.clear();

        let expected = reply.repeat(std::mem::take(&mut self.queued));
        let mut received = Vec::with_capacity(expected.len());
        while received.len() < expected.len() {
            let count = self.socket.read_buf(&mut received).await?;
            ensure!(count > 0, "Redis closed the connection");
            ensure!(expected.starts_with(&received), "unexpected replies: {}", received.escape_ascii());
        }
        Ok(())
    }
}

/// Sends one command on a new connection, and returns the text of its reply. Spaces separate the command's words.
async fn command(port: u16, line: &str) -> Result<String> {
    let mut connection = Connection::open(port).await?;
    connection.queue(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
    Ok(from_redis_value(connection.exchange().await?.remove(0))?)
}

/// Makes the first three servers primaries and the others their replicas. Waits until all replicas are online.
async fn form_cluster(ports: &[u16]) -> Result<()> {
    let (primaries, replicas) = ports.split_at(PRIMARIES);
    for (index, &primary) in primaries.iter().enumerate() {
        let slots = (0..SLOTS).filter(|slot| owner(*slot) == index);
        let slots: Vec<String> = slots.map(|slot| slot.to_string()).collect();
        command(primary, &format!("CLUSTER ADDSLOTS {}", slots.join(" "))).await?;
        for &other in &ports[index + 1..] {
            command(other, &format!("CLUSTER MEET 127.0.0.1 {primary}")).await?;
        }
    }
    for (&replica, &primary) in replicas.iter().zip(primaries.iter().cycle()) {
        let replicate = format!("CLUSTER REPLICATE {}", command(primary, "CLUSTER MYID").await?);
        until_ready("a Redis replica", async || command(replica, &replicate).await).await?;
    }
    for &primary in primaries {
        until_ready("a Redis primary", async || check_primary(primary).await).await?;
    }
    Ok(())
}

async fn check_primary(port: u16) -> Result<()> {
    let cluster = command(port, "CLUSTER INFO").await?;
    ensure!(cluster.contains("cluster_state:ok"), "the cluster does not serve all slots");
    check_replicas(port).await
}

async fn check_replicas(port: u16) -> Result<()> {
    let online = command(port, "INFO replication").await?.matches("state=online").count();
    ensure!(online == REPLICAS, "{online} of {REPLICAS} replicas are online");
    Ok(())
}

/// Returns the hash slot of a key without a hash tag: its CRC-16/XMODEM modulo 16,384.
fn slot(key: &[u8]) -> usize {
    let mut crc = 0_u16;
    for &byte in key {
        crc ^= u16::from(byte) << 8;
        for _ in 0..8 {
            crc = (crc << 1) ^ ((crc >> 15) * 0x1021);
        }
    }
    usize::from(crc) % SLOTS
}

/// Returns the index of the primary that owns a slot.
fn owner(slot: usize) -> usize {
    slot * PRIMARIES / SLOTS
}

async fn fill(primary: &Primary) -> Result<()> {
    let mut connection = Connection::open(primary.port).await?;
    for batch in primary.keys.chunks(BATCH) {
        set_all(&mut connection, batch.iter().copied()).await?;
    }
    Ok(())
}

/// Writes the keys, and waits up to 20 s for both replicas.
async fn set_all(connection: &mut Connection, numbers: impl Iterator<Item = u64>) -> Result<()> {
    for number in numbers {
        connection.queue(&[b"SET", scenario::key(number).as_bytes(), &VALUE]);
    }
    replicate(connection).await
}

/// Sends the queued writes. Waits up to 20 s until both replicas have received them.
async fn replicate(connection: &mut Connection) -> Result<()> {
    connection.queue(&[b"WAIT", b"2", b"20000"]);
    let mut copies = 0;
    for reply in connection.exchange().await? {
        match reply {
            // `XADD` returns the id of its entry.
            Value::Okay | Value::BulkString(_) => {}
            Value::Int(count) => copies += count,
            other => bail!("expected OK or a number of copies, got {other:?}"),
        }
    }
    ensure!(copies == 2, "{copies} of 2 replicas acknowledged a write");
    Ok(())
}

async fn get_all(connection: &mut Connection, numbers: impl Iterator<Item = u64>) -> Result<()> {
    for number in numbers {
        connection.queue(&[b"GET", scenario::key(number).as_bytes()]);
    }
    connection.exchange_expecting(&VALUE_REPLY).await
}

/// A client of the unsharded primary, with one call at a time.
pub(super) struct PlainClient(Connection);

impl PlainClient {
    /// Connects to the address from [`Redis::url`].
    pub(super) async fn connect(url: &str) -> Result<Self> {
        let (_, port) = url.rsplit_once(':').context("the URL has no port")?;
        Ok(Self(Connection::open(port.parse()?).await?))
    }

    pub(super) async fn get(&mut self, key: &[u8]) -> Result<()> {
        self.0.queue(&[b"GET", key]);
        self.0.exchange_expecting(&VALUE_REPLY).await
    }

    pub(super) async fn get_many(&mut self, keys: &[Bytes]) -> Result<()> {
        self.0.queue(&Vec::from_iter([&b"MGET"[..]].into_iter().chain(keys.iter().map(|key| &key[..]))));
        let reply = [format!("*{}\r\n", keys.len()).into_bytes(), VALUE_REPLY.repeat(keys.len())].concat();
        self.0.exchange_expecting(&reply).await
    }

    pub(super) async fn put(&mut self, key: &[u8]) -> Result<()> {
        self.0.queue(&[b"SET", key, &VALUE]);
        replicate(&mut self.0).await
    }

    pub(super) async fn append(&mut self, stream: &[u8]) -> Result<()> {
        self.0.queue(&[b"XADD", stream, b"*", b"value", &VALUE]);
        replicate(&mut self.0).await
    }
}

struct RedisCaller {
    connection: Connection,
    keys: Rc<[u64]>,
    work: Work,
}

impl Caller for RedisCaller {
    async fn call(&mut self, draw: &mut Rng) -> Result<()> {
        let keys = &self.keys;
        let numbers = (0..self.work.depth()).map(|_| keys[draw.usize(..keys.len())]);
        if self.work.is_get() {
            get_all(&mut self.connection, numbers).await
        } else {
            set_all(&mut self.connection, numbers).await
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{SLOTS, owner, slot};

    #[test]
    fn keys_hash_to_the_same_slots_as_in_redis() {
        assert_eq!((slot(b"123456789"), slot(b"foo")), (0x31c3, 12_182));
        assert_eq!([0, SLOTS / 2, SLOTS - 1].map(owner), [0, 1, 2]);
    }
}
