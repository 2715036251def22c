//! Transaction records. Each group that a transaction touches stores one record for that transaction.

use bytes::{BufMut, Bytes, BytesMut};
use fulcrum_cluster::record::transaction::{
    get_cause, get_fingerprint, get_id, get_participant, get_parts, put_cause, put_fingerprint, put_id,
    put_participant, put_parts,
};
use fulcrum_cluster::record::{Decoder, Malformed, get_list, put_bytes, put_list, put_varint};
use fulcrum_types::{AbortCause, CommittedPart, Decision, Fingerprint, Participant, Priority, Version};

/// State of a transaction in this group. `Committed` and `Aborted` occur only in the home group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum TransactionRecord {
    /// Prepared. Its locks and intents stay until the decision is known.
    Prepared(Prepared),
    /// Marker of an attempt that can never commit: this group rejected the attempt's prepare, or learned of its abort.
    Refused(AbortCause),
    /// Marker of a committed transaction. Its writes have become values.
    Resolved { version: Version, fingerprint: Fingerprint, home: Participant },
    /// The transaction was committed.
    Committed(Committed),
    /// The transaction was aborted.
    Aborted(AbortCause),
}

/// A prepared transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Prepared {
    /// Version of its writes: the version of the prepare entry.
    pub version: Version,
    /// Priority for wait-die. It decides which transaction waits for a lock and which one is aborted.
    pub priority: Priority,
    /// Fingerprint of the whole transaction.
    pub fingerprint: Fingerprint,
    /// The group that records the decision.
    pub home: Participant,
    /// All participants.
    pub participants: Vec<Participant>,
    /// Replicated time of the prepare, in milliseconds.
    pub at_ms: u64,
    /// Size of its writes, in bytes.
    pub bytes: u64,
    /// Written keys, in order.
    pub(in crate::kv::state_machine) exclusive: Vec<Bytes>,
    /// Keys that were only read or tested, in order.
    pub(in crate::kv::state_machine) shared: Vec<Bytes>,
}

impl Prepared {
    /// Number of locked keys.
    #[must_use]
    pub fn keys(&self) -> usize {
        self.exclusive.len() + self.shared.len()
    }
}

/// A recorded commit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Committed {
    /// Fingerprint of the whole transaction.
    pub fingerprint: Fingerprint,
    /// All participants, with the versions of their writes.
    pub parts: Vec<CommittedPart>,
    /// Replicated time of the decision, in milliseconds.
    pub at_ms: u64,
    /// Some participant may not have resolved the transaction yet.
    pub unresolved: bool,
}

impl Committed {
    /// Returns the `Decision` to send in responses.
    #[must_use]
    pub fn decision(&self) -> Decision {
        Decision::Committed { fingerprint: self.fingerprint, parts: self.parts.clone() }
    }
}

const PREPARED: u8 = 1;
const REFUSED: u8 = 2;
const RESOLVED: u8 = 3;
const COMMITTED: u8 = 4;
const ABORTED: u8 = 5;

impl TransactionRecord {
    pub(super) fn encode(&self) -> Bytes {
        let mut buffer = BytesMut::with_capacity(64);
        match self {
            TransactionRecord::Prepared(prepared) => {
                buffer.put_u8(PREPARED);
                put_prepared(&mut buffer, prepared);
            }
            TransactionRecord::Refused(cause) => {
                buffer.put_u8(REFUSED);
                put_cause(&mut buffer, *cause);
            }
            TransactionRecord::Resolved { version, fingerprint, home } => {
                buffer.put_u8(RESOLVED);
                put_varint(&mut buffer, version.0);
                put_fingerprint(&mut buffer, *fingerprint);
                put_participant(&mut buffer, home);
            }
            TransactionRecord::Committed(committed) => {
                buffer.put_u8(COMMITTED);
                put_fingerprint(&mut buffer, committed.fingerprint);
                put_parts(&mut buffer, &committed.parts);
                put_varint(&mut buffer, committed.at_ms);
                buffer.put_u8(committed.unresolved.into());
            }
            TransactionRecord::Aborted(cause) => {
                buffer.put_u8(ABORTED);
                put_cause(&mut buffer, *cause);
            }
        }
        buffer.freeze()
    }

    /// Decodes the output of [`TransactionRecord::encode`]. Keys share the memory of `bytes`.
    pub(super) fn decode(bytes: Bytes) -> Result<Self, Malformed> {
        let mut decoder = Decoder::new(bytes);
        let record = match decoder.u8()? {
            PREPARED => TransactionRecord::Prepared(get_prepared(&mut decoder)?),
            REFUSED => TransactionRecord::Refused(get_cause(&mut decoder)?),
            RESOLVED => TransactionRecord::Resolved {
                version: Version(decoder.varint()?),
                fingerprint: get_fingerprint(&mut decoder)?,
                home: get_participant(&mut decoder)?,
            },
            COMMITTED => TransactionRecord::Committed(Committed {
                fingerprint: get_fingerprint(&mut decoder)?,
                parts: get_parts(&mut decoder)?,
                at_ms: decoder.varint()?,
                unresolved: decoder.flag()?,
            }),
            ABORTED => TransactionRecord::Aborted(get_cause(&mut decoder)?),
            other => return Err(Malformed::Tag(other)),
        };
        decoder.finish()?;
        Ok(record)
    }
}

fn put_prepared(buffer: &mut BytesMut, prepared: &Prepared) {
    put_varint(buffer, prepared.version.0);
    put_id(buffer, prepared.priority.0);
    put_fingerprint(buffer, prepared.fingerprint);
    put_participant(buffer, &prepared.home);
    put_list(buffer, &prepared.participants, put_participant);
    put_varint(buffer, prepared.at_ms);
    put_varint(buffer, prepared.bytes);
    put_keys(buffer, &prepared.exclusive);
    put_keys(buffer, &prepared.shared);
}

fn get_prepared(decoder: &mut Decoder) -> Result<Prepared, Malformed> {
    Ok(Prepared {
        version: Version(decoder.varint()?),
        priority: Priority(get_id(decoder)?),
        fingerprint: get_fingerprint(decoder)?,
        home: get_participant(decoder)?,
        participants: get_list(decoder, get_participant)?,
        at_ms: decoder.varint()?,
        bytes: decoder.varint()?,
        exclusive: get_keys(decoder)?,
        shared: get_keys(decoder)?,
    })
}

fn put_keys(buffer: &mut BytesMut, keys: &[Bytes]) {
    put_list(buffer, keys, |buffer, key| put_bytes(buffer, key));
}

fn get_keys(decoder: &mut Decoder) -> Result<Vec<Bytes>, Malformed> {
    get_list(decoder, Decoder::bytes)
}
