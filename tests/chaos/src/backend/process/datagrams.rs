//! Tests links between members. A sender and a receiver run as separate processes in the members' namespaces. Datagrams
//! test one direction.

use super::super::ObservedLink;
use crate::args::Datagram;
use anyhow::{Context, Result, bail};
use std::io::Write;
use std::net::{SocketAddr, UdpSocket};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;

/// Port on which test datagrams are received.
pub(super) const PROBE_PORT: u16 = 7900;

/// Number of datagrams to send, in case some are lost.
const TIMES: u32 = 3;
const APART: Duration = Duration::from_millis(40);
const HEARD_WITHIN: Duration = Duration::from_millis(400);
const WORD: &[u8] = b"fulcrum chaos";

/// Runs the sender or the receiver of a link test. Returns 0 if a datagram was received or sent.
#[must_use]
pub fn run(end: &Datagram) -> u8 {
    let done = match end {
        Datagram::Hear { at } => hear(*at),
        Datagram::Say { to } => say(*to),
    };
    u8::from(done.is_err())
}

/// Sends datagrams from one namespace to another. `from` and `to` are the command prefixes that run a program in these
/// namespaces.
pub(super) async fn passage(from: &[String], to: &[String], at: &str) -> Result<ObservedLink> {
    let own = std::env::current_exe().context("cannot determine the path of this program")?;
    let mut hears =
        inside(&own, to, &["hear", at])?.stdout(Stdio::piped()).spawn().context("cannot start the receiver")?;
    let mut said = BufReader::new(hears.stdout.take().context("the receiver has no standard output")?).lines();
    if said.next_line().await?.is_none() {
        bail!("the receiver at {at} stopped before it was ready");
    }
    let mut says = inside(&own, from, &["say", at])?;
    let (heard, said) = tokio::try_join!(hears.wait(), says.status())?;
    match (heard.code(), said.code()) {
        (Some(0), Some(0)) => Ok(ObservedLink::Open),
        // The link also counts as blocked if the sender's kernel refuses to send.
        (Some(0 | 1), Some(0 | 1)) => Ok(ObservedLink::Closed),
        // A test process could not enter its namespace, so the link is untested.
        _ => bail!("the link test to {at} failed: the receiver ended with {heard}, the sender with {said}"),
    }
}

fn inside(program: &Path, wrapped: &[String], arguments: &[&str]) -> Result<Command> {
    let (first, others) = wrapped.split_first().context("the command prefix for the namespace is empty")?;
    let mut command = Command::new(first);
    command.args(others).arg(program).args(arguments).stdin(Stdio::null()).kill_on_drop(true);
    Ok(command)
}

fn hear(at: SocketAddr) -> std::io::Result<()> {
    let socket = UdpSocket::bind(at)?;
    socket.set_read_timeout(Some(HEARD_WITHIN))?;
    // Signal that the receiver is ready. The sender is started only after this line is printed.
    println!("listening");
    std::io::stdout().flush()?;
    let mut heard = [0; WORD.len()];
    let (read, _) = socket.recv_from(&mut heard)?;
    if &heard[..read] == WORD { Ok(()) } else { Err(std::io::Error::other("unexpected datagram")) }
}

#[expect(clippy::disallowed_methods, reason = "runs in its own process, which does nothing else")]
fn say(to: SocketAddr) -> std::io::Result<()> {
    let socket = UdpSocket::bind(("0.0.0.0", 0))?;
    for _ in 0..TIMES {
        socket.send_to(WORD, to)?;
        std::thread::sleep(APART);
    }
    Ok(())
}
