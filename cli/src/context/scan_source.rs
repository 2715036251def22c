//! Selects what `scan` and `export` read: the current values, or a snapshot.

use super::scan_at_levels;
use crate::args::ReadArgs;
use crate::exit::{CliError, OrFail};
use fulcrum_client::{Client, Keyspace, Range, Scan, Snapshot, WatchToken};
use fulcrum_types::SnapshotToken;
use std::time::Duration;

/// How long a command waits for the end of the snapshot that a router has taken for its scan.
const END_WITHIN: Duration = Duration::from_millis(500);

/// A keyspace, and its snapshot if the command has `--snapshot`.
pub struct ScanSource<'a> {
    client: &'a Client,
    keyspace: &'a Keyspace,
    snapshot: Option<Snapshot>,
}

impl<'a> ScanSource<'a> {
    /// Takes the snapshot, if one is wanted. A command that prints its watch token must keep the history.
    pub async fn open(
        client: &'a Client,
        keyspace: &'a Keyspace,
        wants_snapshot: bool,
        keeps_history: bool,
    ) -> Result<Self, CliError> {
        if !wants_snapshot {
            return Ok(Self { client, keyspace, snapshot: None });
        }

        let what = format!("cannot take a snapshot of '{}'", keyspace.name());
        let names = [keyspace.name()];
        let snapshot =
            if keeps_history { client.snapshot_with_history(names).await } else { client.snapshot(names).await };
        Ok(Self { client, keyspace, snapshot: Some(snapshot.or_fail(what)?) })
    }

    /// Returns the scan of a range.
    pub fn scan(&self, range: Range, read: &ReadArgs, allows_torn: bool) -> Scan {
        match &self.snapshot {
            Some(snapshot) => snapshot.keyspace(self.keyspace.name()).scan(range),
            None if allows_torn => scan_at_levels(self.keyspace.scan(range), read).allow_torn(),
            None => scan_at_levels(self.keyspace.scan(range), read),
        }
    }

    /// Returns the token of a watch that reports the changes after the snapshot, if there is one.
    pub fn watch_token(&self) -> Option<WatchToken> {
        let snapshot = SnapshotToken::decode(self.snapshot.as_ref()?.token()).ok()?;
        Some(WatchToken::after(&snapshot, snapshot.groups.keys().copied()))
    }

    /// Releases the snapshot, also one that a router has taken for a scan. Without this call, it has to expire.
    pub async fn close(self) {
        if let Some(snapshot) = self.snapshot {
            snapshot.end().await;
        }
        let _ = tokio::time::timeout(END_WITHIN, self.client.await_background_calls()).await;
    }
}
