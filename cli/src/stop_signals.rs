//! The signals that stop a command.

use crate::exit::{CliError, OrFail};
use tokio::signal::unix::{Signal, SignalKind, signal};

/// Listener for the signals that stop a command: SIGINT (Ctrl-C) and SIGTERM.
pub(crate) struct StopSignals {
    interrupt: Signal,
    terminate: Signal,
}

impl StopSignals {
    /// Installs the handlers. From then on, these signals no longer end the process.
    pub(crate) fn listen() -> Result<Self, CliError> {
        let listen = |kind| signal(kind).or_fail("cannot handle signals");
        Ok(StopSignals { interrupt: listen(SignalKind::interrupt())?, terminate: listen(SignalKind::terminate())? })
    }

    /// Waits for the next signal. It is safe to cancel.
    pub(crate) async fn received(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }
}
