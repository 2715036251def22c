//! Weak reads, with the responses of a replica that lags.
//!
//! The proxy first reads from the primaries, so that only a chosen event makes a read stale. It then **rewinds** one
//! group to the log index before a write, with the values of the [history](super::history), and states that index in
//! the receipt. The other groups stay current, which shows half of a transaction across groups. In any doubt, the
//! router gets the program's own request.

use super::call::Call;
use super::history::{History, Phase, Revision, Rows, Selection, has_expired};
use super::{EventKind, State, weaker_levels};
use bytes::Bytes;
use fulcrum_api::wire::v1;
use fulcrum_api::wire::v1::batch_get_response::{Item, Missing, item};
use fulcrum_cluster::Keyspace;
use fulcrum_cluster::limits::{DEFAULT_SCAN_ROWS, MAX_SCAN_BYTES};
use fulcrum_keys::text::show_key;
use fulcrum_os::clock::{Clock, SystemClock};
use fulcrum_router::resume_token;
use fulcrum_terminal::span;
use fulcrum_types::{Direction, GroupId, KeyRange, Level, RequestError};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// A read waits at most this long for the history to reach it. Otherwise it stays current.
const CATCH_UP_WITHIN: Duration = Duration::from_millis(500);
/// Staleness bounds add this to the age of the missed write, which compares replicated time with a wall clock.
const CLOCK_MARGIN: Duration = Duration::from_millis(10);

/// A read that may be stale.
pub(super) struct WeakRead {
    pub(super) keyspace: Arc<Keyspace>,
    pub(super) options: v1::ReadOptions,
    asked: Level,
    /// The weakest level that the read accepts.
    pub(super) level: Level,
    has_default_level: bool,
}

/// What a stale read has returned.
pub(super) struct Anomaly {
    text: String,
    /// Whether it has shown half of a transaction.
    is_torn: bool,
}

impl Anomaly {
    pub(super) fn old_value(key: &[u8], has_value: bool, write: &str, age: &str) -> Self {
        let value = if has_value { "the value" } else { "no value, as" };
        Self {
            text: format!("`{}` returned {value} before your {write} of {age} earlier", show_key(key)),
            is_torn: false,
        }
    }
}

impl WeakRead {
    /// The options with which the primaries serve the read.
    fn at_primaries(&self) -> Option<v1::ReadOptions> {
        let map_version = self.options.session.as_ref().map_or(0, |token| token.map_version);
        Some(v1::ReadOptions {
            consistency: Some(Level::Session.into()),
            session: Some(v1::SessionToken { map_version, ..v1::SessionToken::default() }),
            read_quorum: self.options.read_quorum,
            ..v1::ReadOptions::default()
        })
    }

    /// The position that the session has seen in a group, if it knows one.
    fn seen(&self, group: u64) -> Option<&v1::LogPosition> {
        self.options.session.as_ref()?.groups.get(&group).filter(|position| position.index > 0)
    }

    /// Whether the level allows a replica with this staleness.
    pub(super) fn allows_staleness(&self, staleness_us: Option<u64>) -> bool {
        let Level::Bounded(bound) = self.level else { return true };
        staleness_us.is_some_and(|staleness| Duration::from_micros(staleness) <= bound)
    }

    /// Whether the level allows a replica that lacks this revision. Only a primary serves a session without a position.
    fn may_miss(&self, revision: &Revision, now_ms: u64) -> bool {
        let is_unseen = self.seen(revision.group).is_some_and(|seen| seen.index < revision.index);
        (is_unseen || self.level != Level::Session) && self.allows_staleness(Some(staleness_us(revision, now_ms)))
    }

    /// Whether a stale response would have a weaker level than the requested one.
    pub(super) fn is_lowered(&self) -> bool {
        self.asked != self.level
    }

    /// States the levels of this read in a receipt.
    pub(super) fn label(&self, receipt: &mut v1::Receipt) {
        receipt.asked = Some(self.asked.into());
        receipt.achieved = Some(self.level.into());
        receipt.set_lowered(if self.is_lowered() { v1::LoweredBy::Silence } else { v1::LoweredBy::Unspecified });
    }

    /// Records that the read was stale.
    pub(super) fn record(&self, state: &State, operation: &str, anomaly: &Anomaly) {
        let rule = match self.level {
            _ if anomaly.is_torn => "; `linearizable` would not",
            Level::Bounded(_) if self.keyspace.options.mode.is_strict() => "; `linearizable` would not",
            Level::Session if self.keyspace.options.mode.is_strict() => " across clients; `linearizable` would not",
            Level::Session => " across clients, unless they share a session token",
            _ => "; `session` would not, in the client that wrote",
        };
        // A batch or a scan has further keys than those of the anomaly.
        let subject = if operation == "get" { "a get of".to_owned() } else { format!("in a {operation},") };
        let text = format!("{subject} {}; `{}` allows that{rule}", anomaly.text, self.level);
        if self.has_default_level && !self.is_lowered() {
            state.report().usage(&self.keyspace).stale_default_read = Some(text.clone());
        }
        state.report().record(EventKind::StaleReads, &self.keyspace, text);
    }
}

/// A true staleness bound of a replica that lacks this revision and all later ones.
fn staleness_us(revision: &Revision, now_ms: u64) -> u64 {
    // A transaction is acknowledged before the entry that applies it, but not before its start.
    let begun_ms = revision.transaction.map_or(u64::MAX, |id| id.begun_at_ms);
    now_ms.saturating_sub(revision.time_ms.min(begun_ms)) * 1000 + CLOCK_MARGIN.as_micros() as u64
}

impl Call {
    /// Applies a lowered default level to `options`. Returns `None` if the read cannot be stale.
    pub(super) fn weak_read(&self, name: &str, options: &mut Option<v1::ReadOptions>) -> Option<WeakRead> {
        let keyspace = self.keyspace(name)?;
        let options = options.get_or_insert_default();
        let default_level = keyspace.options.default_level;
        let has_default_level = options.consistency.is_none();
        let mut lowered = self.state.default_levels.iter();
        if let Some((_, level)) = lowered.find(|(keyspaces, _)| keyspaces.contains(name))
            && has_default_level
            && weaker_levels(default_level).contains(level)
        {
            options.consistency = Some((*level).into());
        }

        let asked = options.consistency.map_or(Ok(default_level), Level::try_from).ok()?;
        let level = options.acceptable.last().map_or(Ok(asked), |level| Level::try_from(*level)).ok()?;
        let is_weak = options.snapshot.is_empty() && !matches!(level, Level::Linearizable | Level::Snapshot);
        is_weak.then(|| WeakRead { keyspace, options: options.clone(), asked, level, has_default_level })
    }

    /// Like [`Self::weak_read`], for a batch or scan. Only the router lowers one, because it can span several calls.
    pub(super) fn weak_read_of_many(&self, name: &str, options: &mut Option<v1::ReadOptions>) -> Option<WeakRead> {
        let read = self.weak_read(name, options)?;
        if read.keyspace.options.mode.is_ordered() && !read.is_lowered() {
            return Some(read);
        }
        self.record_gap(EventKind::StaleReads, &read.keyspace, "batches and scans in `leaderless` or with `accept`");
        None
    }

    pub(super) async fn get(&self, mut request: v1::GetRequest) -> Result<v1::GetResponse, RequestError> {
        let weak = match self.weak_read(&request.keyspace, &mut request.options) {
            Some(read) if read.keyspace.options.mode.is_ordered() => self.weak_get(&read, &request).await,
            Some(read) => self.replaced_value(&read, &request.key),
            None => None,
        };
        let response = match weak {
            Some(response) => response,
            None => self.send("Kv/Get", &request).await?,
        };
        self.record_siblings(&request, &response);
        Ok(response)
    }

    async fn weak_get(&self, read: &WeakRead, request: &v1::GetRequest) -> Option<v1::GetResponse> {
        let current = v1::GetRequest { options: read.at_primaries(), ..request.clone() };
        let mut response: v1::GetResponse = self.send("Kv/Get", &current).await.ok()?;
        let mut rows = Rows::from_iter(response.value.take().map(|value| (request.key.clone(), value)));
        let keys = Selection::Keys(std::slice::from_ref(&request.key));
        self.rewind(read, "get", &keys, &mut rows, response.receipt.as_mut_slice()).await?;
        response.value = rows.remove(&request.key);
        Some(response)
    }

    pub(super) async fn batch_get(
        &self,
        mut request: v1::BatchGetRequest,
    ) -> Result<v1::BatchGetResponse, RequestError> {
        if let Some(read) = self.weak_read_of_many(&request.keyspace, &mut request.options)
            && let Some(response) = self.weak_batch_get(&read, &request).await
        {
            return Ok(response);
        }
        self.send("Kv/BatchGet", &request).await
    }

    async fn weak_batch_get(&self, read: &WeakRead, request: &v1::BatchGetRequest) -> Option<v1::BatchGetResponse> {
        let current = v1::BatchGetRequest { options: read.at_primaries(), ..request.clone() };
        let mut response: v1::BatchGetResponse = self.send("Kv/BatchGet", &current).await.ok()?;
        let mut rows = Rows::new();
        for (key, item) in request.keys.iter().zip(response.items) {
            match item.result? {
                item::Result::Value(value) => rows.insert(key.clone(), value),
                item::Result::Missing(_) => None,
                item::Result::Error(_) | item::Result::Siblings(_) => return None,
            };
        }

        self.rewind(read, "batch get", &Selection::Keys(&request.keys), &mut rows, &mut response.receipts).await?;
        let result = |key| rows.get(key).cloned().map_or(item::Result::Missing(Missing {}), item::Result::Value);
        response.items = request.keys.iter().map(|key| Item { result: Some(result(key)), ..Item::default() }).collect();
        Some(response)
    }

    pub(super) async fn scan_page(&self, mut request: v1::ScanRequest) -> Result<v1::ScanPage, RequestError> {
        if let Some(read) = self.weak_read_of_many(&request.keyspace, &mut request.options)
            && let Some(page) = self.weak_page(&read, &request).await
        {
            return Ok(page);
        }
        self.first_page(&request).await
    }

    /// Rewinds the range that the router's page covers. The page can become shorter, or even empty, before the end.
    async fn weak_page(&self, read: &WeakRead, request: &v1::ScanRequest) -> Option<v1::ScanPage> {
        let page_rows = u64::from(DEFAULT_SCAN_ROWS);
        let limit = if request.limit == 0 { page_rows } else { request.limit.min(page_rows) };
        let keys_only = request.keys_only || request.count_only;
        let options = read.at_primaries();
        let current = v1::ScanRequest { options, limit, keys_only, count_only: false, ..request.clone() };
        let mut page = self.first_page(&current).await.ok()?;

        let direction = Direction::reverse_if(request.reverse);
        let boundary = |token| resume_token::decode(token, direction).map(|(_, boundary)| boundary);
        let range = KeyRange::prefix(&request.prefix).intersect(KeyRange::new(current.start, current.end));
        let range = range.rest(direction, boundary(&request.resume_token).unwrap_or_default());
        let range = Selection::Range(range.covered(direction, boundary(&page.resume_token).as_ref()));
        let mut rows: Rows = page.rows.drain(..).filter_map(|row| Some((row.key, row.value?))).collect();
        self.rewind(read, "scan", &range, &mut rows, &mut page.receipts).await?;

        // Deleted keys have returned, so the rows may no longer fit.
        let mut rows = Vec::from_iter(rows);
        rows.sort_by(|(one, _), (other, _)| direction.compare(one, other));
        let mut bytes = 0;
        for (key, mut value) in rows {
            if let Some(last) = page.rows.last()
                && (page.rows.len() as u64 == limit || bytes > MAX_SCAN_BYTES as usize)
            {
                page.resume_token = resume_token::after(read.keyspace.id, &last.key);
                break;
            }
            if keys_only {
                value.value.clear();
            }
            bytes += key.len() + value.value.len();
            page.rows.push(v1::scan_page::Row { key, value: Some(value), ..v1::scan_page::Row::default() });
        }

        page.count = page.rows.len() as u64;
        if request.count_only {
            page.rows.clear();
        }
        Some(page)
    }

    /// Turns the response of the primaries into that of `read`. Returns `None` if the router must serve the read.
    async fn rewind(
        &self,
        read: &WeakRead,
        operation: &str,
        selection: &Selection<'_>,
        rows: &mut Rows,
        receipts: &mut [v1::Receipt],
    ) -> Option<()> {
        for receipt in receipts.iter_mut() {
            // After a failover, only the node knows whether the session has seen a lost write.
            let seen = read.seen(receipt.group);
            let has_seen_more = seen.is_some_and(|seen| seen.epoch != receipt.epoch || seen.index > receipt.index);
            if has_seen_more || !read.allows_staleness(receipt.staleness_us) {
                return None;
            }
            read.label(receipt);
        }

        let mut stale = None;
        match self.covering_history(read, selection, rows, receipts).await {
            Ok(history) => {
                history.send_if_modified(|history| {
                    stale = self.miss_a_write(read, history, selection, rows, receipts);
                    false
                });
            }
            Err(calls) => self.record_gap(EventKind::StaleReads, &read.keyspace, calls),
        }

        match stale {
            Some(anomaly) => read.record(&self.state, operation, &anomaly),
            None if read.is_lowered() => return None,
            None => {}
        }
        Some(())
    }

    /// Waits until the history has every change that the read has seen. The error describes a [gap](super::Gap).
    async fn covering_history(
        &self,
        read: &WeakRead,
        selection: &Selection<'_>,
        rows: &Rows,
        receipts: &[v1::Receipt],
    ) -> Result<watch::Sender<History>, &'static str> {
        // A split separates versions from log indices.
        if !read.keyspace.scaling.parents.is_empty() {
            return Err("reads after a split");
        }
        let indices = HashMap::from_iter(receipts.iter().map(|receipt| (receipt.group, receipt.index)));
        let is_ready = |history: &History| {
            history.phase == Phase::Ended || history.covers(selection, rows, &indices, SystemClock.now().wall_ms)
        };
        let catch_up = async {
            let history = self.state.history(&read.keyspace).await?;
            history.subscribe().wait_for(is_ready).await.ok()?;
            Some(history)
        };
        let Ok(Some(history)) = tokio::time::timeout(self.shorten(CATCH_UP_WITHIN), catch_up).await else {
            return Err("reads whose deadline was too short for this machine");
        };
        if history.borrow().phase == Phase::Ended {
            return Err("reads after a lost write or 256 MiB of writes");
        }
        Ok(history)
    }

    /// Rewinds one group, if the level allows that. Returns what the read then shows.
    fn miss_a_write(
        &self,
        read: &WeakRead,
        history: &mut History,
        selection: &Selection,
        rows: &mut Rows,
        receipts: &mut [v1::Receipt],
    ) -> Option<Anomaly> {
        let now_ms = SystemClock.now().wall_ms;
        let positions: HashMap<_, _> =
            receipts.iter().map(|receipt| (receipt.group, (receipt.epoch, receipt.index))).collect();

        // The candidates are the newest write that the read has seen in each group.
        let mut current: Vec<(Bytes, Revision)> = Vec::new();
        for (key, revisions) in history.select(selection) {
            let is_seen =
                |revision: &&Revision| positions.get(&revision.group).is_some_and(|at| revision.index <= at.1);
            current.extend(revisions.iter().rfind(is_seen).map(|revision| (key.clone(), revision.clone())));
        }
        current.sort_by_key(|(_, revision)| revision.index);
        let newest = BTreeMap::from_iter(current.iter().map(|written| (written.1.group, written)));
        let mut candidates = Vec::from_iter(newest.into_values());
        candidates.retain(|(_, revision)| {
            self.state.setup_writes.last(revision.group).is_none_or(|write| write.index < revision.index)
        });
        candidates.retain(|(key, revision)| {
            let may_miss = revision.epoch == positions[&revision.group].0 && read.may_miss(revision, now_ms);
            let stored = history.revision_mut(key, revision.index);
            may_miss && stored.is_some_and(|stored| self.state.choices.misses(&read.keyspace, &mut stored.first_missed))
        });

        // Half a transaction is worse than an old value.
        let other_half = |missed: &Revision| {
            let id = missed.transaction?;
            current.iter().find(|(_, other)| other.transaction == Some(id) && other.group != missed.group)
        };
        if candidates.iter().any(|(_, revision)| other_half(revision).is_some()) {
            candidates.retain(|(_, revision)| other_half(revision).is_some());
        }
        let (_, random) = self.state.choices.draw(&read.keyspace, "group");
        let (key, missed) = *candidates.get((random as usize).checked_rem(candidates.len())?)?;

        let mut old_rows = Vec::new();
        for (key, revisions) in history.select(selection) {
            if revisions.last().is_some_and(|last| last.group == missed.group && last.index >= missed.index) {
                let old = revisions.iter().rfind(|revision| revision.index < missed.index);
                old_rows.push((key, old.and_then(|revision| revision.value.clone())));
            }
        }
        // The history does not show the index at which such a value has become invisible.
        if old_rows.iter().flat_map(|(_, value)| value).any(|value| has_expired(value, missed.time_ms)) {
            return None;
        }

        let receipt = receipts.iter_mut().find(|receipt| receipt.group == missed.group)?;
        let backup = *self.state.map().replicas(GroupId(missed.group)).iter().find(|node| node.0 != receipt.replica)?;
        receipt.replica = backup.0;
        receipt.set_role(v1::Role::Backup);
        receipt.index = missed.index - 1;
        receipt.staleness_us = Some(staleness_us(missed, now_ms));
        receipt.set_basis(v1::StalenessBasis::HeartbeatAck);
        receipt.rounds = 0;
        for (key, value) in old_rows {
            match value {
                Some(value) => rows.insert(key.clone(), value),
                None => rows.remove(key),
            };
        }

        let age = span(Duration::from_millis(now_ms.saturating_sub(missed.time_ms).max(1)));
        if let Some((other, _)) = other_half(missed) {
            let [old, new] = [key, other].map(|key| show_key(key));
            let text =
                format!("`{old}` and `{new}` returned half of your transaction of {age} earlier: `{old}` was old");
            return Some(Anomaly { text, is_torn: true });
        }
        let write = match (missed.transaction, &missed.value) {
            (Some(_), _) => "transaction",
            (None, Some(_)) => "put",
            (None, None) => "delete",
        };
        Some(Anomaly::old_value(key, rows.contains_key(key), write, &age))
    }
}
