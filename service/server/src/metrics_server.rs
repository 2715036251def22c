//! Serves `/metrics`, `/healthz` (the process responds) and `/readyz` (the service is ready).
//!
//! The server accepts at most 16 connections at a time, each for at most 60 s. Further connections wait in the kernel's
//! queue. The server is unencrypted by default, because many probes and scrapers support nothing else. It reveals no
//! stored data.

use crate::http_server::{self, HttpLimits, WhenFull};
use crate::tls::Tls;
use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use fulcrum_api::task;
use fulcrum_metadata::StartError;
use prometheus::{Registry, TextEncoder};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::task::AbortOnDropHandle;

/// Requests report no progress, so the stall timeout limits the lifetime of a connection.
const LIMITS: HttpLimits = HttpLimits {
    connections: 16,
    when_full: WhenFull::Wait,
    header_deadline: Duration::from_secs(5),
    stall_timeout: Duration::from_secs(60),
};

/// Returns whether the service is ready, or the reason why it is not.
pub type Readiness = Arc<dyn Fn() -> anyhow::Result<()> + Send + Sync>;

/// A metrics server. It stops when dropped.
#[derive(Debug)]
pub struct MetricsServer {
    address: SocketAddr,
    task: AbortOnDropHandle<()>,
}

impl MetricsServer {
    /// Starts a server if `address` is set. The server is encrypted if `tls` enables that for metrics. Call this within
    /// a Tokio runtime.
    pub async fn start_if(
        address: Option<SocketAddr>,
        tls: Option<&Arc<Tls>>,
        registry: Registry,
        ready: Readiness,
    ) -> Result<Option<Self>, StartError> {
        let Some(address) = address else { return Ok(None) };
        let (listener, address) = http_server::bind("metrics", address)?;

        let routes = Router::new()
            .route("/metrics", get(metrics).with_state(registry))
            .route("/healthz", get(async || text(StatusCode::OK, "ok\n")))
            .route("/readyz", get(readiness).with_state(ready))
            .method_not_allowed_fallback(async || text(StatusCode::METHOD_NOT_ALLOWED, "use GET\n"))
            .fallback(async || text(StatusCode::NOT_FOUND, "use /metrics, /healthz or /readyz\n"));
        let task = task::spawn(http_server::serve(listener, tls.and_then(Tls::of_metrics), LIMITS, routes));
        Ok(Some(Self { address, task: AbortOnDropHandle::new(task) }))
    }

    /// Returns the address on which the server listens.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Stops the server. Returns once the port is free.
    pub async fn stop(self) {
        self.task.abort();
        // The task was aborted, so its result contains nothing useful.
        let _ = self.task.await;
    }
}

async fn metrics(State(registry): State<Registry>) -> Response {
    // The default registry has only the `process_*` metrics. They need Linux, and the feature of the programs.
    let mut families = registry.gather();
    families.extend(prometheus::gather());
    match TextEncoder::new().encode_to_string(&families) {
        Ok(metrics) => text(StatusCode::OK, metrics),
        Err(error) => text(StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")),
    }
}

async fn readiness(State(ready): State<Readiness>) -> Response {
    match ready() {
        Ok(()) => text(StatusCode::OK, "ready\n"),
        Err(reason) => text(StatusCode::SERVICE_UNAVAILABLE, format!("{reason:#}\n")),
    }
}

/// A response with the content type that Prometheus expects.
fn text(status: StatusCode, body: impl IntoResponse) -> Response {
    (status, [(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], body).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metric;
    use crate::metrics::Metrics;
    use fulcrum_test_support::async_http::{self, Request};
    use std::sync::atomic::{AtomicBool, Ordering};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;

    /// Returns the status code and the body.
    async fn get(address: SocketAddr, path: &str) -> (u16, String) {
        let response = async_http::get(address, path).await.unwrap();
        (response.status, response.text().await.unwrap())
    }

    async fn server(ready: Readiness) -> (MetricsServer, Metrics) {
        let metrics = Metrics::new();
        let local = SocketAddr::from(([127, 0, 0, 1], 0));
        let server =
            MetricsServer::start_if(Some(local), None, metrics.registry().clone(), ready).await.unwrap().unwrap();
        (server, metrics)
    }

    #[tokio::test]
    async fn a_scrape_returns_metrics_with_their_help_texts() {
        let (server, metrics) = server(Arc::new(|| Ok(()))).await;
        let counter: prometheus::IntCounterVec =
            metrics.add(metric!("fulcrum_tests_total", IntCounterVec[kind], "Tests run."));
        counter.with_label_values(&["unit"]).inc_by(3);
        let (status, answer) = get(server.address(), "/metrics").await;
        assert_eq!(status, 200, "{answer}");
        assert!(answer.contains("# HELP fulcrum_tests_total Tests run."), "{answer}");
        assert!(answer.contains("fulcrum_tests_total{kind=\"unit\"} 3"), "{answer}");
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn a_scrape_returns_the_standard_metrics_of_the_process() {
        let (server, _) = server(Arc::new(|| Ok(()))).await;
        let (_, answer) = get(server.address(), "/metrics").await;
        for name in ["cpu_seconds_total", "resident_memory_bytes", "open_fds", "max_fds", "start_time_seconds"] {
            assert!(answer.contains(&format!("\nprocess_{name} ")), "{name} is missing in {answer}");
        }
    }

    #[tokio::test]
    async fn readiness_returns_503_with_the_reason() {
        let up = Arc::new(AtomicBool::new(false));
        let seen = Arc::clone(&up);
        let ready: Readiness =
            Arc::new(move || seen.load(Ordering::SeqCst).then_some(()).ok_or(anyhow::anyhow!("no cluster map yet")));
        let (server, _) = server(ready).await;
        assert_eq!(get(server.address(), "/healthz").await.0, 200);
        let (status, answer) = get(server.address(), "/readyz").await;
        assert!(status == 503 && answer.contains("no cluster map yet"), "{answer}");
        up.store(true, Ordering::SeqCst);
        assert_eq!(get(server.address(), "/readyz").await.0, 200);
    }

    #[tokio::test]
    async fn malformed_requests_do_not_stop_the_server() {
        let (server, _) = server(Arc::new(|| Ok(()))).await;
        assert_eq!(get(server.address(), "/else").await.0, 404);
        assert_eq!(async_http::send(server.address(), Request::post("/metrics"), "").await.unwrap().status, 405);
        for noise in ["\u{0}\u{1}\u{2}", "GET", "GET /metrics SPDY/9"] {
            let mut stream = TcpStream::connect(server.address()).await.unwrap();
            let head = format!("{noise} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
            stream.write_all(head.as_bytes()).await.unwrap();
            stream.read_to_end(&mut Vec::new()).await.unwrap();
        }
        assert_eq!(get(server.address(), "/healthz").await.0, 200);
    }

    #[tokio::test]
    async fn a_connection_above_the_limit_waits_until_another_closes() {
        let (server, _) = server(Arc::new(|| Ok(()))).await;
        let mut idle = Vec::new();
        for _ in 0..LIMITS.connections {
            idle.push(TcpStream::connect(server.address()).await.unwrap());
        }
        let waiting = task::spawn(get(server.address(), "/healthz"));
        drop(idle);
        let (status, answer) = tokio::time::timeout(Duration::from_secs(10), waiting).await.unwrap().unwrap();
        assert_eq!(status, 200, "{answer}");
    }

    #[tokio::test]
    async fn the_port_is_free_after_the_server_has_stopped() {
        let (first, metrics) = server(Arc::new(|| anyhow::bail!("waiting"))).await;
        let at = first.address();
        assert!(get(at, "/readyz").await.1.contains("waiting"));
        first.stop().await;
        let second = MetricsServer::start_if(Some(at), None, metrics.registry().clone(), Arc::new(|| Ok(()))).await;
        let second = second.unwrap().unwrap();
        assert_eq!(get(second.address(), "/readyz").await.0, 200);
    }

    #[tokio::test]
    async fn a_port_in_use_is_reported() {
        let (first, metrics) = server(Arc::new(|| Ok(()))).await;
        let second =
            MetricsServer::start_if(Some(first.address()), None, metrics.registry().clone(), Arc::new(|| Ok(()))).await;
        assert!(matches!(second, Err(StartError::PortInUse { .. })));
    }
}
