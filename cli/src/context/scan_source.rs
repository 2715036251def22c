//! Selects what `scan` and `export` read: the current values, or a snapshot.

use super::{Context, scan_at_levels};
use crate::args::ReadArgs;
use crate::exit::{CliError, OrFail};
use fulcrum_client::{Keyspace, Range, Scan, Snapshot, WatchToken};
use fulcrum_types::SnapshotToken;

/// A keyspace, and its snapshot if the command has `--snapshot`.
pub struct ScanSource<'a> {
    keyspace: &'a Keyspace,
    snapshot: Option<Snapshot>,
}

impl<'a> ScanSource<'a> {
    /// Takes the snapshot, if one is wanted. A command that prints its watch token must keep the history.
    pub async fn open(
        context: &Context,
        keyspace: &'a Keyspace,
        wants_snapshot: bool,
        keeps_history: bool,
    ) -> Result<Self, CliError> {
        if !wants_snapshot {
            return Ok(Self { keyspace, snapshot: None });
        }

        let what = format!("cannot take a snapshot of '{}'", keyspace.name());
        let client = context.client().await?;
        let names = [keyspace.name()];
        let snapshot =
            if keeps_history { client.snapshot_with_history(names).await } else { client.snapshot(names).await };
        Ok(Self { keyspace, snapshot: Some(snapshot.or_fail(what)?) })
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

    /// Releases the snapshot. If the process exits without this call, the snapshot expires within 60 s.
    pub async fn close(self) {
        if let Some(snapshot) = self.snapshot {
            snapshot.end().await;
        }
    }
}
