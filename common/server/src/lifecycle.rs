//! The lifecycle of a service that stores no data itself: starting, serving, stopping.
//!
//! The readiness probe reports whether the service is starting, serving or stopping, for example during a rolling
//! restart. Long-lived streams end by themselves when the service stops.
//!
//! Readiness depends only on the lifecycle stage. The service starts to listen only after it has loaded the cluster
//! map. It then serves from that map even if the metadata store is down.

use crate::metrics_server::Readiness;
use fulcrum_metadata::error::StartError;
use std::sync::Arc;
use std::thread::JoinHandle;
use tokio::sync::watch;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Starts,
    Serves,
    Stops,
}

/// The current stage of a service. Clones share the same stage.
#[derive(Clone, Debug)]
pub struct Lifecycle {
    service: &'static str,
    stage: Arc<watch::Sender<Stage>>,
}

impl Lifecycle {
    /// Creates the state of a starting service. `service` is its name in messages, for example `router`.
    #[must_use]
    pub fn of(service: &'static str) -> Self {
        let stage = Arc::new(watch::Sender::new(Stage::Starts));
        Self { service, stage }
    }

    /// Marks the service as serving, unless it is already stopping.
    pub fn serves(&self) {
        self.stage.send_if_modified(|stage| {
            let starts = *stage == Stage::Starts;
            if starts {
                *stage = Stage::Serves;
            }
            starts
        });
    }

    /// Marks the service as stopping. It never serves again.
    pub fn stops(&self) {
        self.stage.send_replace(Stage::Stops);
    }

    /// Waits until the service stops.
    pub async fn stopped(&self) {
        let mut stage = self.stage.subscribe();
        // This cannot fail: `self` keeps the sender alive.
        let _ = stage.wait_for(|stage| *stage == Stage::Stops).await;
    }

    /// Returns the function for the readiness probe.
    #[must_use]
    pub fn readiness(&self) -> Readiness {
        let lifecycle = self.clone();
        Arc::new(move || match *lifecycle.stage.borrow() {
            Stage::Starts => Err(format!("the {} is starting", lifecycle.service)),
            Stage::Serves => Ok(()),
            Stage::Stops => Err(format!("the {} is stopping", lifecycle.service)),
        })
    }
}

/// The thread that runs a service.
#[derive(Debug)]
pub struct ServiceThread {
    thread: Option<JoinHandle<()>>,
    /// The result of the service. `None` while it runs.
    end: watch::Receiver<Option<Result<(), String>>>,
}

impl ServiceThread {
    /// Starts the thread. `run` returns the failure that ended the service, if any.
    ///
    /// # Errors
    /// The operating system cannot start a thread.
    pub fn start(name: String, run: impl FnOnce() -> Result<(), String> + Send + 'static) -> Result<Self, StartError> {
        let (ended, end) = watch::channel(None);
        let thread = std::thread::Builder::new().name(name.clone()).spawn(move || {
            ended.send_replace(Some(run()));
        });
        let thread = Some(thread.map_err(|source| StartError::Io { action: "start thread", target: name, source })?);
        Ok(Self { thread, end })
    }

    /// Waits until the service has ended.
    ///
    /// # Errors
    /// The failure that ended the service.
    pub async fn ended(&self) -> Result<(), String> {
        let mut end = self.end.clone();
        match end.wait_for(Option::is_some).await {
            Ok(end) => end.clone().unwrap_or(Ok(())),
            Err(_) => Err("the service's thread panicked; see its log".to_owned()),
        }
    }

    /// Blocks until the thread has ended.
    pub fn join(&mut self) {
        if let Some(thread) = self.thread.take() {
            // Ignore the result: if the thread panicked, the panic is already in the log.
            let _ = thread.join();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[tokio::test]
    async fn a_service_thread_reports_how_it_ended() {
        let start = |run: fn() -> Result<(), String>| ServiceThread::start("test".to_owned(), run).unwrap();
        assert_eq!(start(|| Ok(())).ended().await, Ok(()));
        let failed = || Err("the port was closed".to_owned());
        assert_eq!(start(failed).ended().await, failed());
        let panicked = start(|| panic!("a bug")).ended().await;
        assert!(panicked.is_err_and(|reason| reason.contains("panicked")));
    }

    #[test]
    fn a_service_is_ready_only_after_its_start_and_before_its_stop() {
        let lifecycle = Lifecycle::of("router");
        let ready = lifecycle.readiness();
        assert_eq!(ready(), Err("the router is starting".to_owned()));
        lifecycle.serves();
        assert_eq!(ready(), Ok(()));
        assert_eq!(lifecycle.stopped().now_or_never(), None);
        lifecycle.clone().stops();
        assert_eq!(ready(), Err("the router is stopping".to_owned()));
        assert_eq!(lifecycle.stopped().now_or_never(), Some(()));
        lifecycle.serves();
        assert_eq!(ready(), Err("the router is stopping".to_owned()), "a stopping service must not become ready");
    }
}
