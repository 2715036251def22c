//! Runs a server as a process of its own.

use super::Server;
use fulcrum_server::process::{ExitReason, Registration, Signals};

impl<T: Send + 'static> Server<T> {
    /// Registers the process until a signal arrives, then drops `console` and shuts the server down.
    ///
    /// # Errors
    /// The server failed, or did not shut down cleanly.
    pub async fn supervise(self, mut signals: Signals, console: impl Send + 'static) -> Result<(), ExitReason> {
        let mut registration = Registration::new(self.store.clone(), self.kind, self.address());
        tokio::select! {
            ended = self.ended() => return Err(ExitReason::of_unexpected_end(ended)),
            never = registration.keep_registered() => match never {},
            () = signals.next() => {}
        }

        // Dropping the console blocks. Calls in flight may still need this thread for their requests to etcd.
        let stopping = async move {
            let dropped = fulcrum_api::platform::run_blocking(move || drop(console)).await;
            self.shutdown().await;
            dropped
        };
        let (stopped, ()) = signals.while_stopping(async { tokio::join!(stopping, registration.end()) }).await?;
        stopped.map_err(|error| ExitReason::Service(format!("the service did not shut down cleanly: {error}")))
    }
}
