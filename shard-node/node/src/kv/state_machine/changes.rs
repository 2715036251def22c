//! Derives the changes of an applied entry from the entry and its annotation.
//!
//! A change is an effect that a reader can observe: a value was set, deleted or expired. A renewal is no change.
//! Changes from writes come first, then changes from expiries. The writes of a cross-group transaction become changes
//! at the entry that resolves the transaction, because they become visible there. Its annotation contains the writes.

use super::annotation::{Became, EntryAnnotation};
use super::value::{Content, ValueRecord};
use super::{Command, VersionBases};
use bytes::Bytes;
use fulcrum_storage::Noted;
use fulcrum_types::codec::{self, Malformed};
use fulcrum_types::{Change, ChangeKind, Entry, OwnershipChange, Payload, Version, Versioned, WriteOp};

/// Returns the changes of an applied entry, in order.
///
/// # Errors
/// The entry or its annotation is damaged.
pub fn changes_of(noted: &Noted, bases: &VersionBases) -> Result<Vec<Change>, Malformed> {
    let entry = &noted.entry;
    let annotation = noted.annotation.as_deref().map(codec::decode).transpose()?;
    let annotation: EntryAnnotation = annotation.unwrap_or_default();
    let mut made = Made { entry, changes: Vec::new() };
    if let (Payload::Command(bytes), false) = (&entry.payload, annotation.nothing) {
        let version = bases.version_at(entry.position.index);
        made.writes(Command::decode(bytes)?.into_writes(), version, &annotation);
    }
    for became in annotation.became {
        made.became(became);
    }
    for (key, version) in annotation.expired {
        made.push(key, ChangeKind::Expire { version });
    }
    Ok(made.changes)
}

/// Returns the slots that an applied entry released or adopted, if any.
///
/// # Errors
/// The entry's annotation is damaged.
pub fn ownership_change_of(noted: &Noted) -> Result<Option<OwnershipChange>, Malformed> {
    let ownership = move_annotation(noted)?.and_then(|annotation| annotation.ownership);
    Ok(ownership.map(|change| *change))
}

/// Returns whether an applied entry changed the owned slots without a release or an adoption. A watch cannot follow the
/// slots across such an entry.
///
/// # Errors
/// The annotation is damaged.
pub fn resets_slots(noted: &Noted) -> Result<bool, Malformed> {
    Ok(move_annotation(noted)?.is_some_and(|annotation| annotation.slots_reset))
}

fn move_annotation(noted: &Noted) -> Result<Option<EntryAnnotation>, Malformed> {
    let is_move = matches!(&noted.entry.payload, Payload::Command(bytes) if Command::is_move(bytes));
    let annotation = noted.annotation.as_deref().filter(|_| is_move);
    annotation.map(codec::decode).transpose()
}

struct Made<'a> {
    entry: &'a Entry,
    changes: Vec<Change>,
}

impl Made<'_> {
    fn writes(&mut self, ops: Vec<WriteOp>, version: Version, annotation: &EntryAnnotation) {
        let mut incremented = annotation.incremented.iter().peekable();
        for (number, op) in (0u32..).zip(ops) {
            for (_, version) in annotation.upon_expired.iter().filter(|(op, _)| *op == number) {
                self.push(op.key.clone(), ChangeKind::Expire { version: *version });
            }
            if op.is_renewal() || annotation.unchanged.contains(&number) {
                continue;
            }
            if let Some((_, record)) = incremented.next_if(|(op, _)| *op == number) {
                self.record(op.key, record.clone());
                continue;
            }
            let kind = match op.mutation.value() {
                Some(value) => ChangeKind::Put(Versioned {
                    value: value.clone(),
                    version,
                    expires_at_ms: op.mutation.expires_at_ms(self.entry.time.0, None),
                }),
                None => ChangeKind::Delete { version },
            };
            self.push(op.key, kind);
        }
    }

    fn became(&mut self, became: Became) {
        let Became { key, upon_expired, record } = became;
        if let Some(version) = upon_expired {
            self.push(key.clone(), ChangeKind::Expire { version });
        }
        if let Some(record) = record {
            self.record(key, record);
        }
    }

    fn record(&mut self, key: Bytes, record: ValueRecord) {
        let version = record.version;
        let kind = match record.content {
            Content::Value { value, expires_at_ms } => ChangeKind::Put(Versioned { value, version, expires_at_ms }),
            Content::Tombstone { .. } => ChangeKind::Delete { version },
        };
        self.push(key, kind);
    }

    fn push(&mut self, key: Bytes, kind: ChangeKind) {
        self.changes.push(Change {
            position: self.entry.position,
            // The number of writes and expiries in an entry is bounded and far below this limit.
            ordinal: u32::try_from(self.changes.len()).unwrap_or(u32::MAX),
            time: self.entry.time,
            key,
            kind,
        });
    }
}
