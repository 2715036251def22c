//! Holds a consistent cut while a backup reads it.
//!
//! A cut pins a snapshot of each group on the nodes, which costs disk space. The guard renews the cut while it lives,
//! and releases it when it is dropped. If this process is killed, the nodes release the cut after 60 s.

use super::{BackgroundTasks, BackupError};
use crate::context::note;
use crate::exit::{CliError, Exit};
use backon::{ConstantBuilder, Retryable};
use fulcrum_api::task;
use fulcrum_client::{Client, Cut, Error, RequestError};
use fulcrum_os::entropy::random_u64;
use fulcrum_types::cut::{KEEP_EVERY, PIN_LEASE};
use fulcrum_types::{CutId, CutRetention};
use std::time::Duration;
use tokio::task::JoinHandle;

/// Pause after a failed renewal.
const RENEW_RETRY_PAUSE: Duration = Duration::from_secs(2);

/// Guard for a consistent cut that has been requested or made. Dropping the guard releases the cut.
///
/// The cut's id is chosen before the request. The cut can therefore be released even if the response never arrives.
pub(super) struct CutGuard {
    client: Client,
    name: CutId,
    background: BackgroundTasks,
    /// The cut and the task that renews it. Both are `None` until the router has responded.
    cut: Option<Cut>,
    renewal: Option<JoinHandle<()>>,
    /// Whether the cluster may have a cut that must be released.
    needs_release: bool,
}

impl CutGuard {
    pub(super) fn new(client: &Client, background: &BackgroundTasks) -> Self {
        CutGuard {
            client: client.clone(),
            name: CutId(random_u64()),
            background: background.clone(),
            cut: None,
            renewal: None,
            needs_release: false,
        }
    }

    /// Requests the cut and starts to renew it.
    pub(super) async fn begin(&mut self, keyspaces: &[String], retention: CutRetention) -> Result<Cut, BackupError> {
        // Set the flag first, because a signal can cancel this function during the request.
        self.needs_release = true;
        match self.client.cut_as(self.name, keyspaces, retention).await {
            Ok(cut) => {
                self.renewal = Some(task::spawn(renew_forever(cut.clone())));
                Ok(self.cut.insert(cut).clone())
            }
            Err(error) => {
                self.needs_release = !error.nothing_applied();
                Err(cut_error(&error))
            }
        }
    }
}

/// Renews the cut forever. If no renewal arrives within 60 s, reading the cut fails.
async fn renew_forever(cut: Cut) {
    let pauses = ConstantBuilder::new().with_delay(RENEW_RETRY_PAUSE).without_max_times();
    let warn = |error: &Error, pause: Duration| {
        note(format!("cannot renew {} on all nodes, retrying in {} s: {error}", cut.name(), pause.as_secs()));
    };
    loop {
        tokio::time::sleep(KEEP_EVERY).await;
        // The attempts end only with a success.
        let _ = (|| cut.keep()).retry(pauses).notify(warn).await;
    }
}

impl Drop for CutGuard {
    fn drop(&mut self) {
        if let Some(renewal) = &self.renewal {
            renewal.abort();
        }
        if !self.needs_release {
            return;
        }

        // A drop cannot wait. The command waits for this task before it exits.
        let client = self.client.clone();
        let name = self.name;
        let cut = self.cut.take();
        self.background.releases.spawn(async move {
            let ended = match cut {
                Some(cut) => cut.end().await,
                None => client.end_cut(name).await,
            };
            if let Err(error) = ended {
                note(format!("cannot release {name} ({error}); the nodes release it within {} s", PIN_LEASE.as_secs()));
            }
        });
    }
}

fn cut_error(error: &Error) -> BackupError {
    let what = "cannot make a consistent cut";
    match error.request_error() {
        Some(RequestError::Unknown { reason }) => {
            let why = format!("the response of the router was lost ({reason})");
            let failure = CliError::new(Exit::Unreachable, "UNREACHABLE", what, why);
            BackupError::Temporary(failure.remedy("check `fulcrum status`, and repeat the command"))
        }
        _ => BackupError::classify(what, error),
    }
}
