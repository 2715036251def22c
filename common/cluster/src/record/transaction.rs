//! Encoding of transactions: their ids, parts, decisions and abort causes.

use super::write::{get_condition, get_mutation, put_condition, put_mutation};
use super::{Decoder, Malformed, get_list, get_option, put_bytes, put_list, put_option, put_varint};
use bytes::{BufMut, BytesMut};
use fulcrum_types::{
    AbortCause, ClientId, CommittedPart, Fingerprint, GroupId, KeyCondition, KeyWrite, KeyspaceId, Part, Participant,
    ReadCheck, Resolution, Sequence, TransactionId, Verdict, Version,
};

/// Tags of [`AbortCause`].
mod cause {
    pub(super) const CONFLICT: u8 = 1;
    pub(super) const LOCK_TIMEOUT: u8 = 2;
    pub(super) const READ_INVALIDATED: u8 = 3;
    pub(super) const CONDITION_FAILED: u8 = 4;
    pub(super) const NOT_PREPARED: u8 = 5;
    pub(super) const OUT_OF_TIME: u8 = 6;
    pub(super) const ABANDONED: u8 = 7;
    pub(super) const CLIENT: u8 = 8;
    pub(super) const OPERATOR: u8 = 9;
    pub(super) const EXPIRED: u8 = 10;
}

/// Tags of [`Verdict`].
mod verdict {
    pub(super) const COMMIT: u8 = 1;
    pub(super) const ABORT: u8 = 2;
}

/// Writes a transaction id.
pub fn put_id(buffer: &mut BytesMut, id: TransactionId) {
    put_varint(buffer, id.begun_at_ms);
    put_varint(buffer, id.client.0);
    put_varint(buffer, id.sequence.0);
}

/// Reads a transaction id.
///
/// # Errors
/// The data is malformed.
pub fn get_id(decoder: &mut Decoder) -> Result<TransactionId, Malformed> {
    Ok(TransactionId {
        begun_at_ms: decoder.varint()?,
        client: ClientId(decoder.varint()?),
        sequence: Sequence(decoder.varint()?),
    })
}

/// Writes the fingerprint of a transaction.
pub fn put_fingerprint(buffer: &mut BytesMut, fingerprint: Fingerprint) {
    buffer.put_u128(fingerprint.0);
}

/// Reads the fingerprint of a transaction.
///
/// # Errors
/// The data is malformed.
pub fn get_fingerprint(decoder: &mut Decoder) -> Result<Fingerprint, Malformed> {
    let (high, low) = (decoder.u64()?, decoder.u64()?);
    Ok(Fingerprint(u128::from(high) << 64 | u128::from(low)))
}

/// Writes a participant.
pub fn put_participant(buffer: &mut BytesMut, participant: &Participant) {
    put_varint(buffer, participant.keyspace.0);
    put_varint(buffer, participant.group.0);
}

/// Reads a participant.
///
/// # Errors
/// The data is malformed.
pub fn get_participant(decoder: &mut Decoder) -> Result<Participant, Malformed> {
    Ok(Participant { keyspace: KeyspaceId(decoder.varint()?), group: GroupId(decoder.varint()?) })
}

pub(super) fn put_part(buffer: &mut BytesMut, part: &Part) {
    put_list(buffer, &part.reads, |buffer, read| {
        put_bytes(buffer, &read.key);
        put_varint(buffer, read.version.0);
        buffer.put_u8(read.exists.into());
    });
    put_list(buffer, &part.conditions, |buffer, condition| {
        put_bytes(buffer, &condition.key);
        put_condition(buffer, &condition.condition);
    });
    put_list(buffer, &part.writes, |buffer, write| {
        put_bytes(buffer, &write.key);
        put_mutation(buffer, &write.mutation);
    });
}

pub(super) fn get_part(decoder: &mut Decoder) -> Result<Part, Malformed> {
    Ok(Part {
        reads: get_list(decoder, |decoder| {
            Ok(ReadCheck { key: decoder.bytes()?, version: Version(decoder.varint()?), exists: decoder.flag()? })
        })?,
        conditions: get_list(decoder, |decoder| {
            Ok(KeyCondition { key: decoder.bytes()?, condition: get_condition(decoder)? })
        })?,
        writes: get_list(decoder, |decoder| Ok(KeyWrite { key: decoder.bytes()?, mutation: get_mutation(decoder)? }))?,
    })
}

/// Writes the participants of a committed transaction, with the versions of their writes.
pub fn put_parts(buffer: &mut BytesMut, parts: &[CommittedPart]) {
    put_list(buffer, parts, |buffer, part| {
        put_participant(buffer, &part.participant);
        put_varint(buffer, part.version.0);
    });
}

/// Reads the participants of a committed transaction, with the versions of their writes.
///
/// # Errors
/// The data is malformed.
pub fn get_parts(decoder: &mut Decoder) -> Result<Vec<CommittedPart>, Malformed> {
    get_list(decoder, |decoder| {
        Ok(CommittedPart { participant: get_participant(decoder)?, version: Version(decoder.varint()?) })
    })
}

pub(super) fn put_resolution(buffer: &mut BytesMut, resolution: &Resolution) {
    put_id(buffer, resolution.id);
    match resolution.verdict {
        Verdict::Commit(fingerprint) => {
            buffer.put_u8(verdict::COMMIT);
            put_fingerprint(buffer, fingerprint);
        }
        Verdict::Abort { of, cause } => {
            buffer.put_u8(verdict::ABORT);
            put_option(buffer, of, put_fingerprint);
            put_cause(buffer, cause);
        }
    }
}

pub(super) fn get_resolution(decoder: &mut Decoder) -> Result<Resolution, Malformed> {
    let id = get_id(decoder)?;
    let verdict = match decoder.u8()? {
        verdict::COMMIT => Verdict::Commit(get_fingerprint(decoder)?),
        verdict::ABORT => Verdict::Abort { of: get_option(decoder, get_fingerprint)?, cause: get_cause(decoder)? },
        other => return Err(Malformed::Tag(other)),
    };
    Ok(Resolution { id, verdict })
}

/// Writes the cause of an abort.
pub fn put_cause(buffer: &mut BytesMut, cause: AbortCause) {
    match cause {
        AbortCause::Conflict { with } => {
            buffer.put_u8(cause::CONFLICT);
            put_id(buffer, with);
        }
        AbortCause::LockTimeout { by } => {
            buffer.put_u8(cause::LOCK_TIMEOUT);
            put_id(buffer, by);
        }
        AbortCause::ReadInvalidated { group, read } => {
            buffer.put_u8(cause::READ_INVALIDATED);
            put_varint(buffer, group.0);
            put_varint(buffer, read.into());
        }
        AbortCause::ConditionFailed { group, condition, current } => {
            buffer.put_u8(cause::CONDITION_FAILED);
            put_varint(buffer, group.0);
            put_varint(buffer, condition.into());
            put_option(buffer, current, |buffer, version| put_varint(buffer, version.0));
        }
        AbortCause::NotPrepared { group } => {
            buffer.put_u8(cause::NOT_PREPARED);
            put_varint(buffer, group.0);
        }
        AbortCause::OutOfTime => buffer.put_u8(cause::OUT_OF_TIME),
        AbortCause::Abandoned => buffer.put_u8(cause::ABANDONED),
        AbortCause::Client => buffer.put_u8(cause::CLIENT),
        AbortCause::Operator => buffer.put_u8(cause::OPERATOR),
        AbortCause::Expired => buffer.put_u8(cause::EXPIRED),
    }
}

/// Reads the cause of an abort.
///
/// # Errors
/// The data is malformed.
pub fn get_cause(decoder: &mut Decoder) -> Result<AbortCause, Malformed> {
    Ok(match decoder.u8()? {
        cause::CONFLICT => AbortCause::Conflict { with: get_id(decoder)? },
        cause::LOCK_TIMEOUT => AbortCause::LockTimeout { by: get_id(decoder)? },
        cause::READ_INVALIDATED => {
            AbortCause::ReadInvalidated { group: GroupId(decoder.varint()?), read: get_u32(decoder)? }
        }
        cause::CONDITION_FAILED => AbortCause::ConditionFailed {
            group: GroupId(decoder.varint()?),
            condition: get_u32(decoder)?,
            current: get_option(decoder, |decoder| decoder.varint().map(Version))?,
        },
        cause::NOT_PREPARED => AbortCause::NotPrepared { group: GroupId(decoder.varint()?) },
        cause::OUT_OF_TIME => AbortCause::OutOfTime,
        cause::ABANDONED => AbortCause::Abandoned,
        cause::CLIENT => AbortCause::Client,
        cause::OPERATOR => AbortCause::Operator,
        cause::EXPIRED => AbortCause::Expired,
        other => return Err(Malformed::Tag(other)),
    })
}

fn get_u32(decoder: &mut Decoder) -> Result<u32, Malformed> {
    u32::try_from(decoder.varint()?).map_err(|_| Malformed::Number)
}
