//! Startup and shutdown code shared by all processes: settings, telemetry, the runtime, signals and exit codes.
//!
//! Processes find each other through etcd, so their settings need no other remote address. The first process of a new
//! cluster creates an empty cluster map.

pub mod arguments;
mod declare_settings;
mod registration;
pub mod waiting;

pub use registration::Registration;

use crate::messages::{harmless_line, write_message};
use crate::telemetry::{self, TelemetryConfig};
use fulcrum_api::config::ConfigError;
use fulcrum_metadata::StartError;
use std::future::Future;
use std::io::Write;
use std::net::SocketAddr;
use std::process::ExitCode;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// Why a process stopped unexpectedly.
#[derive(Debug, thiserror::Error)]
pub enum ExitReason {
    /// Invalid arguments or settings. Exit code 2.
    #[error("{0}")]
    Settings(String),
    /// The service cannot start or continue. Exit code 1.
    #[error("{0}")]
    Service(String),
}

impl From<StartError> for ExitReason {
    fn from(error: StartError) -> Self {
        match error {
            StartError::Config(_) => ExitReason::Settings(error.to_string()),
            other => ExitReason::Service(other.to_string()),
        }
    }
}

impl From<ConfigError> for ExitReason {
    fn from(error: ConfigError) -> Self {
        StartError::from(error).into()
    }
}

impl ExitReason {
    /// The error for a service that stopped unexpectedly.
    #[must_use]
    pub fn of_unexpected_end(ended: anyhow::Result<()>) -> Self {
        let reason = ended.err().map(|error| format!("{error:#}"));
        ExitReason::Service(reason.unwrap_or_else(|| "the service stopped without a reason".to_owned()))
    }

    fn exit_code(&self) -> ExitCode {
        match self {
            ExitReason::Settings(_) => ExitCode::from(2),
            ExitReason::Service(_) => ExitCode::FAILURE,
        }
    }
}

/// Runs a service until it ends, and returns the exit code. Sets up the runtime and telemetry. With `check_only`, it
/// only reports whether the settings are valid.
///
/// A single-threaded runtime suffices, because services have their own threads. Only the etcd client uses this runtime.
pub fn run<S, F>(
    name: &'static str,
    settings: Result<S, ConfigError>,
    check_only: bool,
    telemetry: fn(&S) -> TelemetryConfig,
    serve: fn(S, Signals) -> F,
) -> ExitCode
where
    F: Future<Output = Result<(), ExitReason>>,
{
    let ended = match settings {
        Err(error) => Err(ExitReason::from(error)),
        Ok(_) if check_only => Ok(()),
        Ok(settings) => run_service(name, &telemetry(&settings), |signals| serve(settings, signals)),
    };

    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            write_message(&harmless_line(&format!("{name}: {failure}")));
            failure.exit_code()
        }
    }
}

/// Runs `serve` on a new runtime, with logs and traces.
fn run_service<F>(
    name: &'static str,
    config: &TelemetryConfig,
    serve: impl FnOnce(Signals) -> F,
) -> Result<(), ExitReason>
where
    F: Future<Output = Result<(), ExitReason>>,
{
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| ExitReason::Service(format!("cannot start the async runtime: {error}")))?;

    // Log a failure before telemetry shuts down.
    let ended = runtime.block_on(async {
        let guard = telemetry::init(name, config)?;
        let ended = serve(Signals::listen()?).await;
        if let Err(failure) = &ended {
            tracing::error!(%failure, "service stopped after an error");
        }
        guard.shutdown().await;
        ended
    });

    // Do not wait for blocking tasks, which could delay the exit without limit.
    runtime.shutdown_background();
    ended
}

/// Listens for `SIGTERM` and `SIGINT` (Ctrl-C).
#[derive(Debug)]
pub struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

impl Signals {
    fn listen() -> Result<Self, ExitReason> {
        let listen = |kind| {
            signal(kind).map_err(|error| ExitReason::Service(format!("cannot install a signal handler: {error}")))
        };
        Ok(Self { terminate: listen(SignalKind::terminate())?, interrupt: listen(SignalKind::interrupt())? })
    }

    /// Waits for the next signal.
    pub async fn next(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }

    /// Waits for an orderly shutdown.
    ///
    /// # Errors
    /// A second signal arrived before the shutdown was complete.
    pub async fn while_stopping<T>(&mut self, stopping: impl Future<Output = T>) -> Result<T, ExitReason> {
        tracing::info!("shutting down");
        tokio::select! {
            ended = stopping => Ok(ended),
            () = self.next() => Err(ExitReason::Service("stopped by a second signal during shutdown".to_owned())),
        }
    }
}

/// The line with which a service reports that it is ready. Scripts parse it.
#[derive(serde::Serialize)]
struct Announcement<'a> {
    serving: &'a str,
    address: SocketAddr,
    metrics: Option<SocketAddr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    console: Option<SocketAddr>,
}

/// Prints the addresses of a service that is ready, as one line of JSON on standard output.
///
/// # Errors
/// Standard output is closed.
pub fn announce(
    what: &str,
    address: SocketAddr,
    metrics: Option<SocketAddr>,
    console: Option<SocketAddr>,
) -> Result<(), ExitReason> {
    let announcement = Announcement { serving: what, address, metrics, console };
    let line = serde_json::to_string(&announcement).expect("JSON can hold every name and address") + "\n";
    let mut stdout = std::io::stdout().lock();
    let written = stdout.write_all(line.as_bytes()).and_then(|()| stdout.flush());
    written.map_err(|error| ExitReason::Service(format!("cannot write to standard output: {error}")))
}

#[cfg(test)]
mod tests {
    use crate::config::{Overrides, load_from};
    use fulcrum_api::config::{ConfigError, Validate};
    use fulcrum_metadata::etcd::EtcdConfig;
    use serde::{Deserialize, Serialize};

    #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
    #[serde(default, deny_unknown_fields)]
    struct TestSettings {
        etcd: EtcdConfig,
    }

    impl Validate for TestSettings {
        fn validate(&self) -> Result<(), ConfigError> {
            self.etcd.validate()
        }
    }

    #[test]
    fn the_endpoints_of_etcd_can_be_a_list_or_a_comma_separated_string() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("fulcrum.toml");
        std::fs::write(&file, "[etcd]\nendpoints = ['http://a:1', 'http://b:2']\n").unwrap();
        let two = ["http://a:1", "http://b:2"];
        let settings: TestSettings = load_from(Some(&file), [], &Overrides::default()).unwrap();
        assert_eq!(settings.etcd.endpoints, two);
        let environment = [("FULCRUM__ETCD__ENDPOINTS".to_owned(), "http://a:1, http://b:2".to_owned())];
        let settings: TestSettings = load_from(None, environment, &Overrides::default()).unwrap();
        assert_eq!(settings.etcd.endpoints, two);
        let flags = Overrides::default().set("etcd.endpoints", Some("http://c:3"));
        let settings: TestSettings = load_from(Some(&file), [], &flags).unwrap();
        assert_eq!(settings.etcd.endpoints, ["http://c:3"]);
    }
}
