//! Starts a console on its own thread and accepts its connections. The thread keeps the encoding of events away from
//! the router's requests.

use crate::RunningRouter;
use crate::console::options::ConsoleOptions;
use crate::console::poll::{Feed, Source};
use crate::console::routes::{Client, Routes};
use fulcrum_metadata::StartError;
use fulcrum_server::lifecycle::ServiceThread;
use fulcrum_server::tls::{Acceptor, Connection};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinHandle;

/// Maximum number of connections. A browser opens up to 6 for one page.
const CONNECTIONS: usize = 256;
const HEADER_DEADLINE: Duration = Duration::from_secs(10);
/// A connection is closed if it neither starts a request nor takes an event for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
const PAUSE_AFTER_ERROR: Duration = Duration::from_millis(100);

/// Starts consoles.
pub struct Console;

/// A running console. It stops when dropped.
pub struct RunningConsole {
    address: SocketAddr,
    encrypted: bool,
    /// Dropping the sender stops the thread.
    stop: Option<oneshot::Sender<Infallible>>,
    thread: ServiceThread,
}

impl Console {
    /// Starts the console of a router. Returns when it listens.
    ///
    /// # Errors
    /// The port is in use, or the router has failed.
    pub async fn start(router: &RunningRouter, options: ConsoleOptions) -> Result<RunningConsole, StartError> {
        let failed = || StartError::Config("cannot start the console: its router has failed; see the log".to_owned());
        let inspector = router.inspector().await.ok_or_else(failed)?;
        let cannot = |error| StartError::bind("the console", options.listen, error);
        let listener = std::net::TcpListener::bind(options.listen).map_err(cannot)?;
        let address = listener.local_addr().map_err(cannot)?;
        listener.set_nonblocking(true).map_err(cannot)?;
        inspector.guard().warn_if_open(address);
        let encrypted = inspector.acceptor().is_some();
        let source = Source { inspector, registry: router.registry().clone(), router: router.address(), options };
        let (stop, stopped) = oneshot::channel();
        let thread = ServiceThread::start("fulcrum-console".into(), move || {
            run(source, listener, stopped).map_err(|error| {
                tracing::error!(%error, "the console stopped; the router still serves; restart it to get a console");
                error.to_string()
            })
        })?;
        Ok(RunningConsole { address, encrypted, stop: Some(stop), thread })
    }
}

impl RunningConsole {
    /// The address on which the console listens.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The address of the page, such as `http://127.0.0.1:7480/`.
    #[must_use]
    pub fn url(&self) -> String {
        let scheme = if self.encrypted { "https" } else { "http" };
        format!("{scheme}://{}/", self.address)
    }
}

impl Drop for RunningConsole {
    fn drop(&mut self) {
        self.stop = None;
        self.thread.join();
    }
}

fn run(source: Source, listener: std::net::TcpListener, stopped: oneshot::Receiver<Infallible>) -> std::io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let listener = TcpListener::from_std(listener)?;
        let acceptor = source.inspector.acceptor();
        let routes = Routes::new(source.inspector.clone(), source.options.clone(), Feed::start(source));
        tokio::spawn(accept(listener, acceptor, Arc::new(routes)));
        let _ = stopped.await;
        Ok(())
    })
}

/// Accepts connections. At the limit, a new connection replaces the oldest unauthenticated one, so a client without a
/// token cannot lock others out. If all are authenticated, the new connection is closed.
async fn accept(listener: TcpListener, acceptor: Option<Acceptor>, routes: Arc<Routes>) {
    // Oldest first.
    let mut open: Vec<(Arc<AtomicBool>, JoinHandle<()>)> = Vec::new();
    loop {
        let (stream, peer) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::debug!(%error, "cannot accept a connection to the console");
                tokio::time::sleep(PAUSE_AFTER_ERROR).await;
                continue;
            }
        };
        open.retain(|(_, task)| !task.is_finished());
        if open.len() >= CONNECTIONS {
            let mut authenticated = open.iter().map(|(flag, _)| flag.load(Ordering::Relaxed));
            let Some(oldest) = authenticated.position(|is_authenticated| !is_authenticated) else {
                tracing::debug!(%peer, "closed a new connection to the console: the limit is reached");
                continue;
            };
            open.remove(oldest).1.abort();
        }
        let client = Client { peer, progress: Arc::new(Notify::new()), authenticated: Arc::default() };
        let authenticated = client.authenticated.clone();
        let task = tokio::spawn(serve(stream, client, acceptor.clone(), routes.clone()));
        open.push((authenticated, task));
    }
}

async fn serve(stream: TcpStream, client: Client, acceptor: Option<Acceptor>, routes: Arc<Routes>) {
    let (peer, progress) = (client.peer, client.progress.clone());
    // A failure only delays small responses.
    let _ = stream.set_nodelay(true);
    let connection = match acceptor {
        Some(acceptor) => acceptor.accept(stream, peer).await,
        None => Some(Connection::Plain(stream, None)),
    };
    let Some(connection) = connection else { return };
    let service = service_fn(move |request| {
        let (routes, client) = (routes.clone(), client.clone());
        client.progress.notify_one();
        async move { Ok::<_, Infallible>(routes.answer(request, &client).await) }
    });
    let serving = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_DEADLINE)
        .serve_connection(TokioIo::new(connection), service);
    let stalled = async { while tokio::time::timeout(STALL_TIMEOUT, progress.notified()).await.is_ok() {} };
    tokio::select! {
        served = serving => if let Err(error) = served {
            tracing::debug!(%peer, %error, "a connection to the console failed");
        },
        () = stalled => tracing::debug!(%peer, "closed a stalled connection to the console"),
    }
}
