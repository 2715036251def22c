//! The lifecycle of a service that stores no data itself: starting, serving, stopping.
//!
//! The readiness probe reports whether the service is starting, serving or stopping, for example during a rolling
//! restart. Long-lived streams end by themselves when the service stops.
//!
//! The service starts to listen only after it has loaded the cluster map. It then serves from that map even if the
//! metadata store is down.
//!
//! [`Lifecycle`] holds the stage. [`ServiceThread`] runs a service on its own thread, and reports how it has ended.

use crate::metrics_server::Readiness;
use anyhow::bail;
use fulcrum_api::platform::{self, Job, Thread};
use fulcrum_metadata::error::StartError;
use futures::FutureExt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{oneshot, watch};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Starting,
    Serving,
    Stopping,
}

/// The current stage of a service. Clones share the same stage.
#[derive(Clone, Debug)]
pub struct Lifecycle {
    service: &'static str,
    stage: Arc<watch::Sender<Stage>>,
    failure: Arc<OnceLock<String>>,
}

impl Lifecycle {
    /// Creates the state of a starting service. `service` is its name in messages, for example `router`.
    #[must_use]
    pub fn of(service: &'static str) -> Self {
        let stage = Arc::new(watch::Sender::new(Stage::Starting));
        Self { service, stage, failure: Arc::default() }
    }

    /// Marks the service as serving, unless it is already stopping.
    pub fn mark_serving(&self) {
        self.stage.send_if_modified(|stage| {
            let starts = *stage == Stage::Starting;
            if starts {
                *stage = Stage::Serving;
            }
            starts
        });
    }

    /// Marks the service as stopping. It never serves again.
    pub fn stop(&self) {
        self.stage.send_replace(Stage::Stopping);
    }

    /// Stops the service because it cannot continue.
    pub fn fail(&self, reason: String) {
        self.failure.get_or_init(|| reason);
        self.stop();
    }

    /// Returns the first reason that was passed to [`Self::fail`].
    #[must_use]
    pub fn failure(&self) -> Option<String> {
        self.failure.get().cloned()
    }

    /// Waits until the service stops.
    pub async fn stopped(&self) {
        let mut stage = self.stage.subscribe();
        // This cannot fail: `self` keeps the sender alive.
        let _ = stage.wait_for(|stage| *stage == Stage::Stopping).await;
    }

    /// Returns the function for the readiness probe.
    #[must_use]
    pub fn readiness(&self) -> Readiness {
        let lifecycle = self.clone();
        Arc::new(move || match *lifecycle.stage.borrow() {
            Stage::Starting => bail!("the {} is starting", lifecycle.service),
            Stage::Serving => Ok(()),
            Stage::Stopping => bail!("the {} is stopping", lifecycle.service),
        })
    }
}

/// The thread that runs a service.
pub struct ServiceThread {
    join: Option<Job>,
    /// The result of the service. `None` while it runs.
    outcome: watch::Receiver<Option<anyhow::Result<()>>>,
}

impl ServiceThread {
    /// Starts a thread with a single-threaded runtime, and waits until `open` has completed on it. `open` returns a
    /// value for the caller, and the future that runs the service. That future returns the failure that ended the
    /// service, if any. The thread then waits up to `blocking_wait` for the runtime's blocking tasks.
    ///
    /// # Errors
    /// The error of `open`, or the operating system cannot provide the thread or the runtime.
    pub async fn start<T, O, S>(
        name: String,
        blocking_wait: Duration,
        open: impl FnOnce() -> O + Send + 'static,
    ) -> Result<(T, Self), StartError>
    where
        T: Send + 'static,
        O: Future<Output = Result<(T, S), StartError>> + 'static,
        S: Future<Output = anyhow::Result<()>> + 'static,
    {
        let (open_sender, open_result) = oneshot::channel();
        let (outcome_sender, outcome) = watch::channel(None);

        // A send fails only if the caller has stopped waiting. The service then does not run.
        let run = move || async move {
            let result = match open().await {
                Ok((value, service)) => match open_sender.send(Ok(value)) {
                    Ok(()) => Some(service.await),
                    Err(_) => None,
                },
                Err(error) => {
                    let _ = open_sender.send(Err(error));
                    None
                }
            };
            Box::new(move || drop(outcome_sender.send_replace(result))) as Job
        };

        // Start the thread, and wait for the result of `open`.
        let thread = Thread { name: name.clone(), main: Box::new(move || run().boxed_local()), blocking_wait };
        let cannot_start = |source| StartError::Io { action: "start thread", target: name.clone(), source };
        let join = platform::current().start_thread(thread).map_err(cannot_start)?;
        let value = open_result
            .await
            .map_err(|_| StartError::Config(format!("{name} failed during startup; see its log")))??;
        Ok((value, Self { join: Some(join), outcome }))
    }

    /// Waits until the service has ended.
    ///
    /// # Errors
    /// The failure that ended the service.
    pub async fn ended(&self) -> anyhow::Result<()> {
        let mut outcome = self.outcome.clone();
        let Ok(outcome) = outcome.wait_for(Option::is_some).await else {
            bail!("the service's thread panicked; see its log");
        };
        match &*outcome {
            Some(Err(failure)) => bail!("{failure:#}"),
            _ => Ok(()),
        }
    }

    /// Blocks until the thread has ended.
    pub fn join(&mut self) {
        if let Some(join) = self.join.take() {
            join();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_service_thread_reports_how_it_ended() {
        let end_of = async |run: fn() -> anyhow::Result<()>| {
            let open = move || async move { Ok(((), async move { run() })) };
            let ((), thread) = ServiceThread::start("test".to_owned(), Duration::ZERO, open).await.unwrap();
            thread.ended().await.map_err(|failure| failure.to_string())
        };
        assert_eq!(end_of(|| Ok(())).await, Ok(()));
        assert_eq!(end_of(|| bail!("the port was closed")).await, Err("the port was closed".to_owned()));
        let panicked = end_of(|| panic!("a bug")).await;
        assert!(panicked.is_err_and(|reason| reason.contains("panicked")));
    }

    #[test]
    fn a_service_is_ready_only_after_its_start_and_before_its_stop() {
        let lifecycle = Lifecycle::of("router");
        let ready = || lifecycle.readiness()().map_err(|reason| reason.to_string());
        assert_eq!(ready(), Err("the router is starting".to_owned()));
        lifecycle.mark_serving();
        assert_eq!(ready(), Ok(()));
        assert_eq!(lifecycle.stopped().now_or_never(), None);
        lifecycle.clone().stop();
        assert_eq!(ready(), Err("the router is stopping".to_owned()));
        assert_eq!(lifecycle.stopped().now_or_never(), Some(()));
        lifecycle.mark_serving();
        assert_eq!(ready(), Err("the router is stopping".to_owned()), "a stopping service must not become ready");
    }
}
