//! `fulcrum console`: serves an encrypted console in plain text on loopback, so that a browser needs no certificate.

use crate::args::ConsoleArgs;
use crate::context::{CommandResult, Context, note};
use crate::exit::{CliError, Exit, OrFail};
use crate::stop_signals::StopSignals;
use anyhow::{anyhow, ensure};
use fulcrum_api::error::Unreachable;
use fulcrum_api::tls::{ClientFiles, ClientTls, EncryptedStream, handshake};
use fulcrum_api::{sockets, task};
use std::net::Ipv4Addr;
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::timeout;

/// The limit of the console itself. Further connections wait.
const CONNECTIONS_MAX: usize = 256;
/// The headers of a console's response fit in this size.
const HEADER_BYTES: u64 = 2048;

/// Forwards connections until a signal ends the process.
pub async fn run(context: &Context, args: ConsoleArgs) -> CommandResult {
    const WHAT: &str = "cannot set up encryption";
    let global = &context.global;
    let files = ClientFiles {
        ca: global.tls_ca.clone().ok_or_else(|| CliError::usage(WHAT, "--tls-ca is missing"))?,
        identity: global.tls_cert.clone().zip(global.tls_key.clone()),
        server_name: global.tls_server_name.clone(),
    };
    let tls = ClientTls::open(files).map_err(|error| CliError::usage(WHAT, error))?;
    let console = Arc::new(Console { args, tls });
    if !console.args.no_check {
        let checked = timeout(global.deadline, console.check()).await;
        let what = format!("cannot reach the console at {}, port {}", console.args.host, console.args.port);
        let failure = |error| CliError::new(Exit::Unreachable, "UNREACHABLE", what, error);
        checked.unwrap_or_else(|_| Err(anyhow!("no response before the deadline"))).map_err(failure)?;
    }

    let what = format!("cannot listen on port {}", console.args.listen_port);
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, console.args.listen_port)).await.or_fail(&what)?;
    note(format!("the console is at http://{}/", listener.local_addr().or_fail(&what)?));

    // The first process of a container ignores signals for which it has no handler.
    let mut signals = StopSignals::listen()?;
    tokio::select! {
        () = signals.received() => Ok(Exit::Ok),
        failed = serve(&listener, &console) => failed,
    }
}

async fn serve(listener: &TcpListener, console: &Arc<Console>) -> CommandResult {
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        let permit = permits.clone().acquire_owned().await;
        let (browser, _) = listener.accept().await.or_fail("cannot accept a connection")?;
        let console = console.clone();
        task::spawn(async move {
            if let Err(error) = console.forward(browser).await {
                note(format!("cannot reach the console: {error:#}"));
            }
            drop(permit);
        });
    }
}

struct Console {
    args: ConsoleArgs,
    tls: ClientTls,
}

impl Console {
    /// `report` gets the outcome of the first read. Only that read shows whether the router accepts the certificate.
    async fn connect(
        &self,
        report: impl FnOnce(Result<(), Unreachable>) + Send + 'static,
    ) -> anyhow::Result<EncryptedStream> {
        // The console speaks only HTTP/1.1.
        let mut config = self.tls.config().as_ref().clone();
        config.alpn_protocols.clear();
        let socket = sockets::connect((self.args.host.as_str(), self.args.port)).await?;
        Ok(handshake(Arc::new(config), self.tls.server_name(&self.args.host)?, socket, report).await?)
    }

    /// Sends one request. The other ports of a router accept the same certificates, so a handshake proves too little.
    async fn check(&self) -> anyhow::Result<()> {
        let (report, first_read) = oneshot::channel();
        let mut router = self.connect(|outcome| _ = report.send(outcome)).await?;
        // The first read explains a failure better than these calls do.
        let _ = router.write_all(b"GET / HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n").await;
        let mut response = Vec::new();
        let _ = router.take(HEADER_BYTES).read_to_end(&mut response).await;
        first_read.await??;

        let is_console = String::from_utf8_lossy(&response).contains("content-security-policy");
        ensure!(is_console, "another service listens there; pass the port of the router's --console-listen as --port");
        Ok(())
    }

    async fn forward(&self, mut browser: TcpStream) -> anyhow::Result<()> {
        let mut router = self.connect(|first_read| first_read.unwrap_or_else(|error| note(format!("{error}")))).await?;
        // A browser that closes its page resets the connection.
        let _ = tokio::io::copy_bidirectional(&mut browser, &mut router).await;
        Ok(())
    }
}
