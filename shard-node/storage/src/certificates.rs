//! Loss certificates: records of the entries that an `async` failover or a forced start lost. Every loss is reported.
//!
//! A certificate is stored under the epoch that the promotion started. The promoted replica records the certificate's
//! `Opening` when it is promoted. Replicas with the old history record their diverged entries before they truncate
//! them.
//!
//! A node stores two more records next to the certificate. One marks the certificate's epoch as empty, which means that
//! no write was acknowledged in it. The other lists a range of epochs that this node never led. This range ends at the
//! certificate's epoch. [`fulcrum_types::LossReports`] explains the use of both records.
//!
//! Compactions and snapshots do not touch these records. They are deleted only with the group.

use super::error::StorageError;
use super::keys::{GROUP_BYTES, certificate_key, group_range};
use super::reader::Reader;
use super::record::{decode_record, encode_record};
use super::space::Space;
use super::store::Store;
use bytes::{Buf, Bytes};
use fulcrum_replication::contract::Divergence;
use fulcrum_types::{Epoch, GroupId, KeyRange, LogPosition, Member};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Record number of the certificate's `Opening`. The records of diverged entries follow it.
const OPENING: u64 = 0;
/// Record number of [`EpochNeverLed`], after all diverged entries.
const NEVER_LED: u64 = u64::MAX - 1;
/// Record number of the marker for an empty epoch: an epoch in which no write was acknowledged.
const EMPTY: u64 = u64::MAX;

/// What this node knows about the losses of one failover.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// The group.
    pub group: GroupId,
    /// The epoch that began with the failover.
    pub new_epoch: Epoch,
    /// The opening, recorded by the promoted replica.
    pub opening: Option<Opening>,
    /// Diverged entries, recorded by replicas with the old history.
    pub diverged: Vec<Divergence>,
    /// Whether the new epoch was empty: nothing was acknowledged in it.
    pub empty: bool,
    /// The range of epochs, ending at `new_epoch`, that this node never led.
    pub never_led: Option<EpochNeverLed>,
}

/// The first record of a certificate. It describes the promotion that started the new epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Opening {
    /// The epoch that ended.
    pub old_epoch: Epoch,
    /// Last entry of the new primary at its promotion. Later entries of the old epoch may be lost.
    pub promotion: LogPosition,
    /// The primary of the old epoch, as far as known.
    pub deposed: Option<Member>,
}

/// A range of epochs that a replica never led.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EpochNeverLed {
    /// The replica, with its data id.
    pub member: Member,
    /// The first epoch of the range. The range ends at the epoch of the certificate.
    pub first: Epoch,
    /// The primary of the epoch before `first`, if any.
    pub before: Option<Member>,
}

/// Stores the opening of a certificate.
pub(super) fn open(store: &mut Store, group: GroupId, new_epoch: Epoch, opening: &Opening) {
    let key = certificate_key(group, new_epoch, OPENING);
    store.put_certificate(key, encode_record(opening));
}

/// Records that no write was acknowledged in an epoch.
pub(super) fn note_empty(store: &mut Store, group: GroupId, epoch: Epoch) {
    let key = certificate_key(group, epoch, EMPTY);
    store.put_certificate(key, encode_record(&epoch));
}

/// Records that this node led no epoch from `never_led.first` through `last`.
pub(super) fn note_never_led(store: &mut Store, group: GroupId, last: Epoch, never_led: &EpochNeverLed) {
    let key = certificate_key(group, last, NEVER_LED);
    store.put_certificate(key, encode_record(never_led));
}

/// Stores diverged entries, unless the same record exists already.
pub(super) fn record(store: &mut Store, group: GroupId, divergence: &Divergence) -> Result<(), StorageError> {
    let record = encode_record(divergence);
    let first = certificate_key(group, divergence.new_epoch, OPENING + 1);
    let end = certificate_key(group, divergence.new_epoch, NEVER_LED);

    // The new record follows the existing ones.
    let mut count = 0;
    for stored in store.range(Space::Certificates, &first, &end) {
        let (_, stored) = stored?;
        if stored == record {
            return Ok(());
        }
        count += 1;
    }

    let key = certificate_key(group, divergence.new_epoch, OPENING + 1 + count);
    store.put_certificate(key, record);
    Ok(())
}

/// Returns all certificates of a group on this node, oldest first.
pub fn certificates(reader: &impl Reader, group: GroupId) -> Result<Vec<Certificate>, StorageError> {
    let KeyRange { start, end } = group_range(group);
    let mut by_epoch: BTreeMap<Epoch, Certificate> = BTreeMap::new();
    for record in reader.range(Space::Certificates, &start, &end) {
        let (key, value) = record?;
        let (epoch, number) = parse_key(&key)?;
        let certificate = by_epoch.entry(epoch).or_insert_with(|| Certificate {
            group,
            new_epoch: epoch,
            opening: None,
            diverged: Vec::new(),
            empty: false,
            never_led: None,
        });

        // The record number tells the kind of the record.
        match number {
            OPENING => certificate.opening = Some(decode_record(&value).map_err(undecodable)?),
            NEVER_LED => certificate.never_led = Some(decode_record(&value).map_err(undecodable)?),
            EMPTY => certificate.empty = decode_record::<Epoch>(&value).map_err(undecodable)? == epoch,
            _ => certificate.diverged.push(decode_record(&value).map_err(undecodable)?),
        }
    }
    Ok(by_epoch.into_values().collect())
}

/// Returns the epoch and the record number of a [`certificate_key`].
fn parse_key(key: &Bytes) -> Result<(Epoch, u64), StorageError> {
    if key.len() != GROUP_BYTES + 2 * size_of::<u64>() {
        return Err(undecodable("a key has the wrong length"));
    }
    let mut key = key.slice(GROUP_BYTES..);
    Ok((Epoch(key.get_u64()), key.get_u64()))
}

fn undecodable(reason: impl ToString) -> StorageError {
    StorageError::Undecodable { space: Space::Certificates, reason: reason.to_string() }
}
