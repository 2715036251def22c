//! The copy of a mirror, its proof, and the rules for reading it. It does no I/O, and reads no clock.
//!
//! `internals/mirror.md` explains the algorithm, which all packages share.

#[cfg(test)]
mod tests;

use crate::values::answer::receipt;
use crate::values::error::Error;
use bytes::Bytes;
use fulcrum_api::wire::{Malformed, v1};
use fulcrum_cluster::keyspace::RATE_DRIFT_PPM;
use fulcrum_types::{
    ErrorAction, KeyRange, Level, LoweredBy, Mono, Now, Receipt, RequestError, Version, VersionedValue,
};
use std::collections::BTreeMap;
use std::time::Duration;

/// What an entry counts towards `max_bytes`, besides its key and value.
const ENTRY_BYTES: usize = 100;
/// Above this number of pending keys, all keys count as pending.
const PENDING_MAX: usize = 100_000;
/// This many consecutive calls without a response are an outage.
const FAILURES_OF_OUTAGE: u32 = 2;

/// The options of a mirror.
#[derive(Clone, Copy)]
pub(crate) struct MirrorLimits {
    pub(crate) max_stale: Duration,
    pub(crate) if_unreachable: Option<Duration>,
    pub(crate) max_bytes: usize,
}

/// A decoded response of `Kv.Mirror`.
pub(crate) struct MirrorUpdate {
    /// A row without a value removes its key.
    pub(crate) rows: Vec<(Bytes, Option<VersionedValue>)>,
    token: Bytes,
    proven_us: Option<i64>,
    receipt: Receipt,
    fallback: v1::ReadOptions,
    silent_groups: Vec<u64>,
}

impl MirrorUpdate {
    /// Copies all bytes, because a slice would keep the whole response in memory.
    pub(crate) fn from_wire(wire: v1::MirrorResponse) -> Result<Self, Malformed> {
        let detached = |value: v1::Value| v1::Value { value: Bytes::copy_from_slice(&value.value), ..value }.into();
        let rows = wire.rows.into_iter().map(|row| (Bytes::copy_from_slice(&row.key), row.value.map(detached)));
        Ok(Self {
            rows: rows.collect(),
            token: Bytes::copy_from_slice(&wire.token),
            proven_us: wire.proven_us,
            receipt: receipt(wire.receipt)?,
            fallback: wire.fallback.ok_or_else(|| Malformed::missing("fallback"))?,
            silent_groups: wire.silent_groups,
        })
    }
}

/// The copy has every write that was acknowledged until `proven_us` after `sent`.
#[derive(Clone, Copy)]
struct Proof {
    sent: Now,
    proven_us: i64,
}

impl Proof {
    /// The age in microseconds. The wall clock covers a suspend that stops the monotonic one, as that of a virtual
    /// machine can.
    fn age_us(self, now: Now) -> i64 {
        let wall_us = now.wall_ms.saturating_sub(self.sent.wall_ms).saturating_mul(1_000);
        let elapsed_us = now.mono.0.saturating_sub(self.sent.mono.0).div_ceil(1_000).max(wall_us);
        let drift_us = elapsed_us.div_ceil(u64::from(1_000_000 / RATE_DRIFT_PPM));
        self.proven_us.saturating_neg().saturating_add_unsigned(elapsed_us.saturating_add(drift_us))
    }
}

/// What the client knows of a key, and the copy may lack.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Known {
    OwnWrite,
    /// A router has answered with this version, or without a value.
    Read(Option<Version>),
}

/// The keys of a read.
#[derive(Clone, Copy)]
pub(crate) enum ReadKeys<'a> {
    Named(&'a [Bytes]),
    Range(&'a KeyRange),
}

/// What answers a read.
pub(crate) enum Source {
    Copy(Receipt),
    Router(Miss),
}

/// A read that asks a router.
pub(crate) struct Miss {
    pub(crate) options: Box<v1::ReadOptions>,
    /// Whether the copy could answer if the router does not. The read must then not wait long.
    pub(crate) may_lower: bool,
    /// The number of updates before the read.
    updates: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Following,
    /// The prefix has exceeded `max_bytes`. All reads ask a router.
    Outgrown,
    Closed,
}

/// The state of one mirror.
pub(crate) struct MirrorState {
    limits: MirrorLimits,
    stage: Stage,
    /// Nothing expires here, because updates omit renewals.
    copy: BTreeMap<Bytes, VersionedValue>,
    copy_bytes: usize,
    token: Bytes,
    /// `None` until the copy is loaded.
    proof: Option<Proof>,
    /// The last update, without its rows.
    latest: Option<MirrorUpdate>,
    updates: u64,
    /// The copy has all that this client wrote or read before this time.
    cleared: Mono,
    /// The keys that only a router may answer, until `cleared` passes their times.
    pending: BTreeMap<Bytes, (Mono, Known)>,
    /// The same time for all keys.
    barrier: Option<Mono>,
    failures: u32,
    /// Whether reads that accept an older copy skip the router.
    is_outage: bool,
}

impl MirrorState {
    pub(crate) fn new(limits: MirrorLimits) -> Self {
        Self {
            limits,
            stage: Stage::Following,
            copy: BTreeMap::new(),
            copy_bytes: 0,
            token: Bytes::new(),
            proof: None,
            latest: None,
            updates: 0,
            cleared: Mono(0),
            pending: BTreeMap::new(),
            barrier: None,
            failures: 0,
            is_outage: false,
        }
    }

    /// Only read it for [`Source::Copy`], and under the same lock.
    pub(crate) fn copy(&self) -> &BTreeMap<Bytes, VersionedValue> {
        &self.copy
    }

    pub(crate) fn is_following(&self) -> bool {
        self.stage == Stage::Following
    }

    pub(crate) fn has_outgrown(&self) -> bool {
        self.stage == Stage::Outgrown
    }

    pub(crate) fn is_loaded(&self) -> bool {
        self.proof.is_some()
    }

    /// Returns the token for a call that is sent now.
    pub(crate) fn begin_call(&mut self, now: Now) -> Bytes {
        // A load has every write that was acknowledged before it.
        if self.token.is_empty() {
            self.clear(now.mono);
        }
        self.token.clone()
    }

    /// Applies the response to the call that began at `sent`. The mirror stops following if the copy becomes too large.
    pub(crate) fn apply(&mut self, sent: Now, mut update: MirrorUpdate) {
        if !self.is_following() {
            return;
        }
        for (key, value) in std::mem::take(&mut update.rows) {
            self.store(key, value);
        }
        self.token = update.token.clone();
        self.updates += 1;
        self.failures = 0;
        self.is_outage = false;

        if let Some(proven_us) = update.proven_us {
            let proof = Proof { sent, proven_us };
            self.proof = Some(self.proof.filter(|old| old.age_us(sent) < proof.age_us(sent)).unwrap_or(proof));
            // A suspend can make a later write look earlier, so the time after `sent` does not count here.
            self.clear(sent.mono - Duration::from_micros(proven_us.min(0).unsigned_abs()));
        }
        self.latest = Some(update);
        if self.copy_bytes > self.limits.max_bytes {
            self.end(Stage::Outgrown);
        }
    }

    fn store(&mut self, key: Bytes, value: Option<VersionedValue>) {
        let key_bytes = key.len();
        let bytes_of = |value: &VersionedValue| key_bytes + value.value.len() + ENTRY_BYTES;
        self.copy_bytes += value.as_ref().map_or(0, bytes_of);
        let old = match value {
            Some(value) => self.copy.insert(key, value),
            None => self.copy.remove(&key),
        };
        self.copy_bytes -= old.as_ref().map_or(0, bytes_of);
    }

    fn clear(&mut self, time: Mono) {
        self.cleared = self.cleared.max(time);
        self.pending.retain(|_, (since, _)| *since >= self.cleared);
        self.barrier.take_if(|since| *since < self.cleared);
    }

    /// Records that a call has failed. Returns the number of consecutive failures.
    pub(crate) fn fail_call(&mut self, error: &Error) -> u32 {
        // The token is useless, the copy has lost writes, or the client may no longer read it.
        if error.action() == ErrorAction::FixRequest && !is_unimplemented(error) {
            self.drop_copy();
        }
        self.failures = self.failures.saturating_add(1);
        self.is_outage |= self.failures >= FAILURES_OF_OUTAGE;
        self.failures
    }

    fn drop_copy(&mut self) {
        self.copy.clear();
        self.copy_bytes = 0;
        self.token.clear();
        self.proof = None;
    }

    pub(crate) fn close(&mut self) {
        self.end(Stage::Closed);
    }

    fn end(&mut self, stage: Stage) {
        self.stage = stage;
        self.drop_copy();
        self.pending.clear();
    }

    /// Records that the client may have written a key.
    pub(crate) fn note_write(&mut self, key: &[u8], now: Mono) {
        self.add_pending(key, Known::OwnWrite, now);
    }

    /// Records that the client may have written any key.
    pub(crate) fn note_write_of_all(&mut self, now: Mono) {
        self.barrier = self.barrier.max(Some(now));
    }

    fn add_pending(&mut self, key: &[u8], known: Known, now: Mono) {
        if !self.is_following() {
            return;
        }
        self.pending.insert(Bytes::copy_from_slice(key), (now, known));
        if self.pending.len() > PENDING_MAX {
            self.pending.clear();
            self.note_write_of_all(now);
        }
    }

    /// Records the answer of a router to a read that began at `began`. The copy must not serve an older one afterwards.
    pub(crate) fn note_read(&mut self, key: &[u8], answer: Option<&VersionedValue>, began: Mono, now: Mono) {
        // A greater version proves nothing, because the copy can be of a lost history.
        let is_same = match (answer, self.copy.get(key)) {
            (Some(answer), Some(own)) => answer.version == own.version && answer.value == own.value,
            (None, None) => self.is_loaded(),
            _ => false,
        };
        let known = Known::Read(answer.map(|value| value.version));
        match self.pending.get(key) {
            None if is_same => {}
            Some((since, _)) if is_same && answer.is_some() && *since < began => drop(self.pending.remove(key)),
            // A new time for each repeated answer would keep a hot key at the router for ever.
            Some((_, earlier)) if *earlier == known => {}
            _ => self.add_pending(key, known, now),
        }
    }

    /// Like [`Self::note_read`], for all keys of a range that a scan has covered.
    pub(crate) fn note_scan(
        &mut self,
        range: &KeyRange,
        rows: &BTreeMap<&Bytes, &VersionedValue>,
        began: Mono,
        now: Mono,
    ) {
        let copied = self.copy.range::<Bytes, _>(range.bounds()).map(|(key, _)| key);
        let pending = self.pending.range::<Bytes, _>(range.bounds()).map(|(key, _)| key);
        let absent = Vec::from_iter(copied.chain(pending).filter(|key| !rows.contains_key(key)).cloned());
        for key in absent {
            self.note_read(&key, None, began, now);
        }
        for (key, value) in rows {
            self.note_read(key, Some(value), began, now);
        }
    }

    /// Decides what answers a read.
    pub(crate) fn source(&self, keys: ReadKeys<'_>, now: Now) -> Result<Source, Error> {
        let (Stage::Following | Stage::Outgrown, Some(latest)) = (self.stage, &self.latest) else {
            return Err(Error::invalid("the mirror is closed; nothing was read; open a new mirror"));
        };
        let may_lower = match self.receipt(keys, now) {
            Some(receipt) if receipt.lowered.is_none() || self.is_outage => return Ok(Source::Copy(receipt)),
            lowered => lowered.is_some(),
        };
        let silent_groups = if may_lower { latest.silent_groups.clone() } else { Vec::new() };
        let options = Box::new(v1::ReadOptions { silent_groups, ..latest.fallback.clone() });
        Ok(Source::Router(Miss { options, may_lower, updates: self.updates }))
    }

    /// Records that a router has not served a read. Returns a receipt if the copy may answer instead.
    pub(crate) fn fail_read(&mut self, miss: &Miss, error: &Error, keys: ReadKeys<'_>, now: Now) -> Option<Receipt> {
        if !matches!(error, Error::Request(RequestError::GroupSilent { .. })) {
            if error.action() == ErrorAction::FixRequest {
                return None;
            }
            self.is_outage |= miss.may_lower && miss.updates == self.updates;
        }
        self.receipt(keys, now)
    }

    /// Returns the receipt of an answer from the copy. `None` if the copy is too old, or may lack what the client knows.
    fn receipt(&self, keys: ReadKeys<'_>, now: Now) -> Option<Receipt> {
        let age = Duration::from_micros(self.proof?.age_us(now).max(0).unsigned_abs());
        let is_pending = match keys {
            ReadKeys::Named(keys) => keys.iter().any(|key| self.pending.contains_key(key)),
            ReadKeys::Range(range) => self.pending.range::<Bytes, _>(range.bounds()).next().is_some(),
        };
        if is_pending || self.barrier.is_some() {
            return None;
        }

        let receipt = Receipt { staleness: Some(age), ..self.latest.as_ref()?.receipt.clone() };
        if age <= self.limits.max_stale {
            return Some(receipt);
        }
        let limit = self.limits.if_unreachable.filter(|limit| age <= *limit)?;
        Some(Receipt { achieved: Level::Bounded(limit), lowered: Some(LoweredBy::Silence), ..receipt })
    }
}

/// Whether the router does not know the method, as those of 0.2.0. That says nothing about the copy.
pub(crate) fn is_unimplemented(error: &Error) -> bool {
    matches!(error, Error::Request(RequestError::Invalid { reason }) if reason.starts_with("Unimplemented"))
}
