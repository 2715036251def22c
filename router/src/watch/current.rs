//! Loads the initial state of a watch. Sends the current values page by page, together with the changes that happen
//! during the load.
//!
//! **Guarantee.** The client receives each key's value as of one log entry, and then exactly the changes of later
//! entries.
//!
//! **Protocol.** For each page:
//!
//! 1. Read the rows after the last key sent, exactly as of some log entry P.
//! 2. Follow the log up to an entry C, which is P or slightly later. Send the changes to keys of earlier pages. Drop
//!    the changes to keys of later pages, because those pages will be read at C or later.
//! 3. Send the page together with the changes of its own keys between P and C. The cursor is now at C.
//!
//! The cursor thus keeps up with the log, however large the keyspace is. A watch token issued between two pages resumes
//! the watch at the next page. The idea comes from watermark-based snapshots in change data capture: Andreakis and
//! Papapanagiotou, *DBLog*, 2019.

use super::follow::{FRESH, GroupWatcher, WatchPage};
use crate::scan::{after_prefix, successor};
use crate::service::unexpected;
use bytes::Bytes;
use fulcrum_common::wire::v1;
use fulcrum_types::{Answer, Change, Cursor, Level, LogPosition, Query, Receipt, RequestError, Selection, Versioned};
use std::time::Duration;

const PAGE_ROWS: u32 = 512;
const PAGE_BYTES: u32 = 512 * 1024;

/// The rows after the last key sent, as of one log entry.
struct CurrentPage {
    rows: Vec<(Bytes, Versioned)>,
    complete: bool,
    receipt: Receipt,
}

impl CurrentPage {
    /// Returns the last key that the page covers, or `None` if it covers the rest of the range.
    fn through(&self) -> Option<&Bytes> {
        if self.complete {
            return None;
        }
        self.rows.last().map(|(key, _)| key)
    }
}

impl GroupWatcher {
    /// Sends the next page of current values, which starts after the key `sent_through`. Also sends the changes that
    /// happened while the page was loading.
    pub(super) async fn load_page(&mut self, sent_through: &Bytes) -> Result<(), RequestError> {
        let page = self.page(sent_through).await?;
        let mut since = Vec::new();
        if !self.has_begun() {
            self.position.cursor = Cursor::behind(page.receipt.position());
        }
        let mut time = None;
        while is_before(self.position.cursor, page.receipt.position()) {
            let watch_page = self.poll(Duration::ZERO).await?;
            self.position.cursor = watch_page.reached;
            time = Some(watch_page.time());
            since = self.send_changes_of_sent_keys(sent_through, &page, watch_page).await;
        }
        self.position.loading = page.through().cloned();
        let receipt = page.receipt;
        let rows = page.rows.into_iter().map(|(key, value)| v1::scan_page::Row {
            key,
            value: Some(value.into()),
        });
        self.send(rows.collect(), since, time.unwrap_or_default(), &receipt)
            .await;
        Ok(())
    }

    /// Sends the changes to keys that the client already has (up to `sent_through`). Returns the changes to keys in
    /// `page` that were applied after `page` was read.
    async fn send_changes_of_sent_keys(
        &self,
        sent_through: &Bytes,
        page: &CurrentPage,
        watch_page: WatchPage,
    ) -> Vec<Change> {
        let (time, receipt) = (watch_page.time(), watch_page.receipt().clone());
        let (of_sent_keys, to_come): (Vec<_>, Vec<_>) = watch_page
            .changes
            .into_iter()
            .partition(|change| change.key <= *sent_through);
        if !of_sent_keys.is_empty() {
            self.send(Vec::new(), of_sent_keys, time, &receipt).await;
        }
        let of_page = |change: &Change| page.through().is_none_or(|through| change.key <= *through);
        let newer = |change: &Change| change.position.index > page.receipt.index;
        to_come.into_iter().filter(|c| of_page(c) && newer(c)).collect()
    }

    async fn page(&self, sent_through: &Bytes) -> Result<CurrentPage, RequestError> {
        let (start, end) = self.range(sent_through);
        // Do not read an older state than the client has seen. `ask` adds the cursor's position to the request.
        let level = match self.keyspace.options.mode.may_lose_writes() {
            false => Level::Linearizable,
            true if self.has_begun() => Level::Session,
            true => FRESH,
        };
        let query = Query::Current {
            start,
            end,
            limit: PAGE_ROWS,
            max_bytes: PAGE_BYTES,
        };
        let answered = self.ask(level, query).await?;
        match answered.answer {
            Answer::Rows { rows, complete } if complete || !rows.is_empty() => Ok(CurrentPage {
                rows,
                complete,
                receipt: answered.receipt,
            }),
            other => Err(unexpected(&other)),
        }
    }

    fn range(&self, sent_through: &Bytes) -> (Bytes, Bytes) {
        let (start, end) = match &self.selection {
            Selection::All => (Bytes::new(), Bytes::new()),
            Selection::Prefix(prefix) => (prefix.clone(), after_prefix(prefix)),
            Selection::Key(key) => (key.clone(), successor(key)),
        };
        if sent_through.is_empty() {
            return (start, end);
        }
        (successor(sent_through), end)
    }
}

/// Returns whether the cursor has not yet passed all changes of the log entry at `position`.
fn is_before(cursor: Cursor, position: LogPosition) -> bool {
    let at = cursor.position.index;
    at < position.index || (at == position.index && cursor.part.is_some())
}
