//! Derives the changes of an applied entry from the entry and its annotation.
//!
//! Watches read these changes from the log. The *annotation* is a note that the state machine stores beside an entry.
//! It holds what the command does not show, such as a failed condition or the result of an increment.
//!
//! A change is an effect that a reader can observe: a value was set, deleted or expired. Only a continuous backup needs
//! renewals. Changes from writes come first, then changes from expiries. The writes of a cross-group transaction become
//! changes at the entry that resolves the transaction, because they become visible there. Its annotation contains them.

use super::annotation::{CommittedWrite, EntryAnnotation};
use super::value::{Content, ValueRecord};
use super::{Command, VersionBases};
use bytes::Bytes;
use fulcrum_storage::AnnotatedEntry;
use fulcrum_types::codec::Malformed;
use fulcrum_types::{Change, ChangeKind, Entry, Payload, Split, TransactionId, Version, VersionedValue, WriteOp};

/// Returns the changes of an applied entry in order, without its renewals.
///
/// # Errors
/// The entry or its annotation is damaged.
pub fn changes_of(annotated: &AnnotatedEntry, bases: &VersionBases) -> Result<Vec<Change>, Malformed> {
    let mut changes = effects_of(annotated, bases)?.changes;
    changes.retain(|change| !matches!(change.kind, ChangeKind::Renew { .. }));
    Ok(changes)
}

/// All that an entry has done to keys.
pub(crate) struct EntryEffects {
    /// Its changes and renewals.
    pub(crate) changes: Vec<Change>,
    /// The transactions whose intents it has committed, even if these have changed nothing.
    pub(crate) resolved: Vec<(Version, TransactionId)>,
}

pub(crate) fn effects_of(annotated: &AnnotatedEntry, bases: &VersionBases) -> Result<EntryEffects, Malformed> {
    let entry = &annotated.entry;
    let annotation = annotated.annotation.as_deref().map(EntryAnnotation::decode).transpose()?.unwrap_or_default();

    let mut list = ChangeList { entry, transaction: None, changes: Vec::new() };
    if let Payload::Command(bytes) = &entry.payload
        && !annotation.has_no_effect
    {
        let version = bases.version_at(entry.position.index);
        let mut command = Command::decode(bytes)?;
        if let Some(first) = annotation.first_appended {
            command.number_appends(first);
        }
        list.transaction = transaction_of(&command);
        list.add_writes(command.into_writes(), version, &annotation);
    }
    let mut resolved = Vec::from_iter(annotation.committed.iter().map(|write| (write.version, write.transaction)));
    resolved.dedup();
    for write in annotation.committed {
        list.add_committed(write);
    }

    list.transaction = None;
    for (key, version) in annotation.expired {
        list.push(key, ChangeKind::Expire { version });
    }
    Ok(EntryEffects { changes: list.changes, resolved })
}

/// Returns the transaction whose writes a command holds, by the id that its client knows.
fn transaction_of(command: &Command) -> Option<TransactionId> {
    match command {
        Command::Transact { request, .. } => Some(request.id),
        Command::Prepare { request, .. } => Some(request.id.of_client(request.priority)),
        _ => None,
    }
}

/// Returns the split whose slots an applied entry gave up, if any.
///
/// # Errors
/// The entry's annotation is damaged.
pub fn split_of(annotated: &AnnotatedEntry) -> Result<Option<Split>, Malformed> {
    let split = split_annotation(annotated)?.and_then(|annotation| annotation.split);
    Ok(split.map(|split| *split))
}

/// Returns whether an applied entry gave up slots that it had not sealed. A watch cannot follow those slots.
///
/// # Errors
/// The annotation is damaged.
pub fn resets_slots(annotated: &AnnotatedEntry) -> Result<bool, Malformed> {
    Ok(split_annotation(annotated)?.is_some_and(|annotation| annotation.slots_reset))
}

/// Decodes the annotation of an entry if the entry is a step of a split.
fn split_annotation(annotated: &AnnotatedEntry) -> Result<Option<EntryAnnotation>, Malformed> {
    match &annotated.entry.payload {
        Payload::Command(bytes) if Command::is_split(bytes) => {
            annotated.annotation.as_deref().map(EntryAnnotation::decode).transpose()
        }
        _ => Ok(None),
    }
}

/// Collects the changes of one entry, and numbers them.
struct ChangeList<'a> {
    entry: &'a Entry,
    /// The transaction of the next changes.
    transaction: Option<TransactionId>,
    changes: Vec<Change>,
}

impl ChangeList<'_> {
    /// Adds the changes of a command's writes. The annotation refers to each write by its number.
    fn add_writes(&mut self, ops: Vec<WriteOp>, version: Version, annotation: &EntryAnnotation) {
        let mut incremented = annotation.incremented.iter().peekable();
        let mut kept_expiries = annotation.kept_expiries.iter().peekable();
        let mut renewed = annotation.renewed.iter().peekable();
        for (number, op) in (0u32..).zip(ops) {
            // A write can replace an expired value that the sweep has not removed yet. Watches see that expiry first.
            for (_, version) in annotation.upon_expired.iter().filter(|(write, _)| *write == number) {
                self.push(op.key.clone(), ChangeKind::Expire { version: *version });
            }
            if let Some(&(_, version, expires_at_ms)) = renewed.next_if(|(write, ..)| *write == number) {
                self.push(op.key.clone(), ChangeKind::Renew { version, expires_at_ms });
            }
            if op.is_renewal() || annotation.unchanged.contains(&number) {
                continue;
            }

            // The command does not show the result of an increment.
            if let Some((_, record)) = incremented.next_if(|(write, _)| *write == number) {
                self.add_record(op.key, record.clone());
                continue;
            }

            let kept_ms = kept_expiries.next_if(|(write, _)| *write == number).map(|(_, kept_ms)| *kept_ms);
            let kind = match op.mutation.value() {
                Some(value) => ChangeKind::Put(VersionedValue {
                    value: value.clone(),
                    version,
                    expires_at_ms: op.mutation.expires_at_ms(self.entry.time.0, kept_ms),
                }),
                None => ChangeKind::Delete { version },
            };
            self.push(op.key, kind);
        }
    }

    fn add_committed(&mut self, write: CommittedWrite) {
        let CommittedWrite { transaction, key, upon_expired, record, .. } = write;
        self.transaction = Some(transaction);
        if let Some(version) = upon_expired {
            self.push(key.clone(), ChangeKind::Expire { version });
        }
        if let Some(record) = record {
            self.add_record(key, record);
        }
    }

    fn add_record(&mut self, key: Bytes, record: ValueRecord) {
        let version = record.version;
        let kind = match record.content {
            Content::Value { value, expires_at_ms } => {
                ChangeKind::Put(VersionedValue { value, version, expires_at_ms })
            }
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
            transaction: self.transaction,
            ends_entry: false,
        });
    }
}
