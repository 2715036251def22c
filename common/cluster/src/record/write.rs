//! Encoding of writes: idempotency keys, causal contexts, conditions and mutations.

use super::{Decoder, Malformed, put_bytes, put_signed, put_varint};
use crate::key::bytes_of;
use bytes::{BufMut, Bytes, BytesMut};
use fulcrum_types::{ClientId, Condition, IdempotencyKey, Mutation, Sequence, Version, WriteOp};
use std::time::Duration;

/// Tags of [`Condition`].
mod condition {
    pub(super) const NONE: u8 = 0;
    pub(super) const ABSENT: u8 = 1;
    pub(super) const EXISTS: u8 = 2;
    pub(super) const VERSION_IS: u8 = 3;
    pub(super) const VALUE_IS: u8 = 4;
    pub(super) const UNCHANGED_SINCE: u8 = 5;
}

/// Tag of a causal context. A write with a context has it before its condition. No condition may use this tag.
const CONTEXT: u8 = 0x80;

/// Tags of [`Mutation`].
mod mutation {
    pub(super) const PUT: u8 = 0;
    pub(super) const PUT_WITH_TTL: u8 = 1;
    pub(super) const DELETE: u8 = 2;
    pub(super) const PUT_UNTIL: u8 = 3;
    pub(super) const INCREMENT: u8 = 4;
}

pub(super) fn put_idempotency(buffer: &mut BytesMut, key: &IdempotencyKey) {
    put_varint(buffer, key.client.0);
    put_varint(buffer, key.sequence.0);
    put_varint(buffer, key.issued_at_ms);
    put_varint(buffer, key.low_water.0);
}

/// Estimates the encoded size of a write, in bytes.
pub(super) fn op_size(op: &WriteOp) -> usize {
    bytes_of(op) + 32
}

pub(super) fn put_op(buffer: &mut BytesMut, op: &WriteOp) {
    put_bytes(buffer, &op.key);
    if !op.context.is_empty() {
        buffer.put_u8(CONTEXT);
        put_bytes(buffer, &op.context);
    }
    put_condition(buffer, &op.condition);
    put_mutation(buffer, &op.mutation);
}

pub(super) fn put_condition(buffer: &mut BytesMut, condition: &Condition) {
    match condition {
        Condition::None => buffer.put_u8(condition::NONE),
        Condition::Absent => buffer.put_u8(condition::ABSENT),
        Condition::Exists => buffer.put_u8(condition::EXISTS),
        Condition::VersionIs(version) => {
            buffer.put_u8(condition::VERSION_IS);
            put_varint(buffer, version.0);
        }
        Condition::ValueIs(value) => {
            buffer.put_u8(condition::VALUE_IS);
            put_bytes(buffer, value);
        }
        Condition::UnchangedSince(version) => {
            buffer.put_u8(condition::UNCHANGED_SINCE);
            put_varint(buffer, version.0);
        }
    }
}

pub(super) fn put_mutation(buffer: &mut BytesMut, mutation: &Mutation) {
    match mutation {
        Mutation::Put { value, ttl: None } => {
            buffer.put_u8(mutation::PUT);
            put_bytes(buffer, value);
        }
        Mutation::Put { value, ttl: Some(ttl) } => {
            buffer.put_u8(mutation::PUT_WITH_TTL);
            put_varint(buffer, millis(*ttl));
            put_bytes(buffer, value);
        }
        Mutation::PutUntil { value, expires_at_ms } => {
            buffer.put_u8(mutation::PUT_UNTIL);
            put_varint(buffer, *expires_at_ms);
            put_bytes(buffer, value);
        }
        Mutation::Delete => buffer.put_u8(mutation::DELETE),
        Mutation::Increment { by } => {
            buffer.put_u8(mutation::INCREMENT);
            put_signed(buffer, *by);
        }
    }
}

/// Converts to milliseconds, rounded up, so that a short time to live never becomes zero.
pub(super) fn millis(ttl: Duration) -> u64 {
    u64::try_from(ttl.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}

pub(super) fn get_idempotency(decoder: &mut Decoder) -> Result<IdempotencyKey, Malformed> {
    Ok(IdempotencyKey {
        client: ClientId(decoder.varint()?),
        sequence: Sequence(decoder.varint()?),
        issued_at_ms: decoder.varint()?,
        low_water: Sequence(decoder.varint()?),
    })
}

pub(super) fn get_op(decoder: &mut Decoder) -> Result<WriteOp, Malformed> {
    let key = decoder.bytes()?;
    let (context, tag) = match decoder.u8()? {
        CONTEXT => (decoder.bytes()?, decoder.u8()?),
        tag => (Bytes::new(), tag),
    };
    Ok(WriteOp { key, context, condition: get_tagged_condition(tag, decoder)?, mutation: get_mutation(decoder)? })
}

pub(super) fn get_condition(decoder: &mut Decoder) -> Result<Condition, Malformed> {
    get_tagged_condition(decoder.u8()?, decoder)
}

fn get_tagged_condition(tag: u8, decoder: &mut Decoder) -> Result<Condition, Malformed> {
    Ok(match tag {
        condition::NONE => Condition::None,
        condition::ABSENT => Condition::Absent,
        condition::EXISTS => Condition::Exists,
        condition::VERSION_IS => Condition::VersionIs(Version(decoder.varint()?)),
        condition::VALUE_IS => Condition::ValueIs(decoder.bytes()?),
        condition::UNCHANGED_SINCE => Condition::UnchangedSince(Version(decoder.varint()?)),
        other => return Err(Malformed::Tag(other)),
    })
}

pub(super) fn get_mutation(decoder: &mut Decoder) -> Result<Mutation, Malformed> {
    Ok(match decoder.u8()? {
        mutation::PUT => Mutation::Put { value: decoder.bytes()?, ttl: None },
        mutation::PUT_WITH_TTL => {
            Mutation::Put { ttl: Some(Duration::from_millis(decoder.varint()?)), value: decoder.bytes()? }
        }
        mutation::PUT_UNTIL => Mutation::PutUntil { expires_at_ms: decoder.varint()?, value: decoder.bytes()? },
        mutation::DELETE => Mutation::Delete,
        mutation::INCREMENT => Mutation::Increment { by: decoder.signed()? },
        other => return Err(Malformed::Tag(other)),
    })
}
