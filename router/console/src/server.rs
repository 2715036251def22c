//! Starts a console on its own thread. The thread keeps the encoding of events away from the router's requests.

use crate::inspector::Inspector;
use crate::options::ConsoleOptions;
use crate::poll::{Feed, Source};
use crate::routes;
use axum::Extension;
use axum::extract::Request;
use axum::middleware::map_request;
use fulcrum_api::task;
use fulcrum_metadata::StartError;
use fulcrum_routing::server::Server;
use fulcrum_server::http_server::{self, Client, HttpLimits, WhenFull};
use fulcrum_server::lifecycle::ServiceThread;
use futures::FutureExt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// A browser opens up to 6 connections for one page. A connection makes progress when it starts a request or takes an
/// event.
const LIMITS: HttpLimits = HttpLimits {
    connections: 256,
    when_full: WhenFull::ReplaceUnauthenticated,
    header_deadline: Duration::from_secs(10),
    stall_timeout: Duration::from_secs(60),
};

/// Starts consoles.
pub struct Console;

/// A running console. It stops when dropped.
pub struct RunningConsole {
    address: SocketAddr,
    encrypted: bool,
    stop: CancellationToken,
    thread: ServiceThread,
}

impl Console {
    /// Starts the console of a router. Returns when it listens.
    ///
    /// # Errors
    /// The port is in use.
    pub async fn start(
        router: &Server<impl Inspector + Clone>,
        options: ConsoleOptions,
    ) -> Result<RunningConsole, StartError> {
        let inspector = Arc::new(router.services().clone());
        let acceptor = inspector.acceptor();
        let encrypted = acceptor.is_some();
        let source = Source { inspector, registry: router.registry().clone(), router: router.address(), options };

        // The listener and the polls must belong to the runtime of the new thread.
        let stop = CancellationToken::new();
        let stopped = stop.clone().cancelled_owned();
        let open = move || async move {
            let (listener, address) = http_server::bind("the console", source.options.listen)?;
            source.inspector.guard().warn_if_open(address);
            let routes = routes::all(source.inspector.clone(), source.options.clone(), Feed::start(source));
            task::spawn(http_server::serve(listener, acceptor, LIMITS, routes.layer(map_request(record_progress))));
            Ok((address, stopped.map(Ok)))
        };

        let (address, thread) = ServiceThread::start("fulcrum-console".into(), Duration::ZERO, open).await?;
        Ok(RunningConsole { address, encrypted, stop, thread })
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
        self.stop.cancel();
        self.thread.join();
    }
}

/// Restarts the stall timeout of a connection with each of its requests.
async fn record_progress(Extension(client): Extension<Arc<Client>>, request: Request) -> Request {
    client.record_progress();
    request
}
