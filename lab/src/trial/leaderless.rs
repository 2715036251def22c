//! Events in `leaderless` keyspaces, which have no log to rewind.
//!
//! The proxy reads a key before it passes on a write of it. A stale get returns that response, in the name of replicas
//! that have not acknowledged the write. The proxy never adds a sibling. It only delays writes, so that others overlap.

use super::EventKind;
use super::call::Call;
use super::reads::{Anomaly, WeakRead};
use super::writes::Write;
use crate::mutex::lock;
use bytes::Bytes;
use fulcrum_api::wire::types::micros;
use fulcrum_api::wire::v1;
use fulcrum_keys::text::show_key;
use fulcrum_terminal::span;
use fulcrum_types::{Conflicts, GroupId, KeyspaceId, Level, RequestError};
use prost::Message;
use std::collections::HashMap;
use std::time::Duration;
use tokio::time::Instant;

/// The delay of the first slow write of a trial. The n-th takes 1/n of it, so that a long program stays fast.
const DELAY_MAX: Duration = Duration::from_millis(600);
/// The delay of later writes.
const DELAY_MIN: Duration = Duration::from_millis(60);
/// Above this size, the replaced values are forgotten.
const REPLACED_BYTES_MAX: usize = 64 << 20;

/// What each key had before its last write.
#[derive(Default)]
pub(super) struct ReplacedValues {
    keys: HashMap<(KeyspaceId, Bytes), Replaced>,
    bytes: usize,
}

struct Replaced {
    response: v1::GetResponse,
    /// The response has every write that was acknowledged before this time.
    read_at: Instant,
    operation: &'static str,
    /// The replicas that have not acknowledged the write.
    lagging: Vec<u64>,
    first_missed: Option<Instant>,
}

impl Call {
    /// Passes on the write of one key in a `leaderless` keyspace.
    pub(super) async fn leaderless_write(
        &self,
        write: &Write,
        send: impl Future<Output = Result<v1::WriteResponse, RequestError>>,
    ) -> Result<v1::WriteResponse, RequestError> {
        let Write { keyspace, key, operation, .. } = write;
        if keyspace.options.conflicts != Conflicts::Counter
            && self.state.choices.selects(EventKind::ConcurrentWrites, keyspace, operation, b"")
        {
            let delay = DELAY_MAX.div_f64((self.state.report().count(EventKind::ConcurrentWrites) + 1) as f64);
            let delay = self.shorten(delay.max(DELAY_MIN));
            let text =
                format!("a {operation} of `{}` took {}, so other writes could overlap it", show_key(key), span(delay));
            self.state.report().record(EventKind::ConcurrentWrites, keyspace, text);
            tokio::time::sleep(delay).await;
        }
        if !self.state.choices.causes(EventKind::StaleReads, keyspace) {
            return send.await;
        }

        let read_at = Instant::now();
        let options = Some(v1::ReadOptions {
            consistency: Some(Level::Session.into()),
            read_quorum: keyspace.options.replication_factor,
            ..v1::ReadOptions::default()
        });
        let get = v1::GetRequest { keyspace: keyspace.name.clone(), key: key.clone(), options };
        let before = self.send::<v1::GetResponse>("Kv/Get", &get).await;
        let written = send.await?;
        let (Ok(response), Some(receipt)) = (before, &written.receipt) else { return Ok(written) };

        let mut lagging = Vec::from_iter(self.state.map().replicas(GroupId(receipt.group)).iter().map(|node| node.0));
        lagging.retain(|node| !receipt.acknowledged_by.contains(node));
        let mut replaced = lock(&self.state.replaced);
        if replaced.bytes > REPLACED_BYTES_MAX {
            *replaced = ReplacedValues::default();
        }
        replaced.bytes += key.len() + response.encoded_len() + size_of::<Replaced>();
        let entry = Replaced { response, read_at, operation, lagging, first_missed: None };
        replaced.keys.insert((keyspace.id, Bytes::copy_from_slice(key)), entry);
        Ok(written)
    }

    /// Returns what the key had before its last write, if the read's level and quorum allow that.
    pub(super) fn replaced_value(&self, read: &WeakRead, key: &Bytes) -> Option<v1::GetResponse> {
        // Packages accept `eventual` for the read before a put. A stale one would give siblings without overlap.
        if read.is_lowered() {
            return None;
        }
        let mut all = lock(&self.state.replaced);
        let replaced = all.keys.get_mut(&(read.keyspace.id, key.clone()))?;
        let mut response = replaced.response.clone();
        let receipt = response.receipt.as_mut()?;
        if self.state.setup_writes.last(receipt.group).is_some_and(|write| write.at >= replaced.read_at) {
            return None;
        }
        let quorum = receipt.quorum.as_mut()?;

        let least = if read.level == Level::Session { read.keyspace.options.read_quorum } else { 1 };
        quorum.required = read.options.read_quorum.max(least);
        let answering = replaced.lagging.get(..quorum.required as usize)?.to_vec();
        let clock = read.options.session.as_ref().and_then(|token| token.clocks.get(&receipt.group));
        let has =
            |seen: &v1::Dot| quorum.clock.iter().any(|dot| dot.actor == seen.actor && dot.counter >= seen.counter);
        let has_session = read.level != Level::Session || clock.is_none_or(|clock| clock.dots.iter().all(has));
        let age = replaced.read_at.elapsed();
        if !has_session
            || !read.allows_staleness(Some(micros(age)))
            || !self.state.choices.misses(&read.keyspace, &mut replaced.first_missed)
        {
            return None;
        }

        read.label(receipt);
        receipt.replica = *answering.first()?;
        receipt.rounds = u32::from(answering.len() > 1);
        receipt.acknowledged_by = answering;
        receipt.staleness_us = Some(micros(age));
        receipt.set_basis(v1::StalenessBasis::Repair);
        let has_value = response.value.is_some() || !response.siblings.is_empty();
        read.record(&self.state, "get", &Anomaly::old_value(key, has_value, replaced.operation, &span(age)));
        Some(response)
    }

    pub(super) fn record_siblings(&self, request: &v1::GetRequest, response: &v1::GetResponse) {
        if !response.siblings.is_empty()
            && let Some(keyspace) = self.keyspace(&request.keyspace)
            && self.state.choices.causes(EventKind::ConcurrentWrites, &keyspace)
        {
            let count = response.siblings.len();
            let text =
                format!("a get of `{}` returned {count} siblings from concurrent writes", show_key(&request.key));
            self.state.report().record(EventKind::ConcurrentWrites, &keyspace, text);
        }
    }
}
