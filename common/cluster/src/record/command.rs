//! Commands of the state machine. Routers and coordinators send them to shard-nodes, and log entries contain them.
//!
//! A command begins with a format version and a kind. A replica that finds an unknown kind in its log stops with an
//! error, because skipping the command would make the replica differ from its peers. A shard-node therefore rejects a
//! request with an unknown kind before it proposes the command.

use super::slot_move::{get_operation, get_slot, put_operation, put_slot};
use super::transaction::{
    get_cause, get_fingerprint, get_id, get_part, get_participant, get_parts, get_resolution, put_cause,
    put_fingerprint, put_id, put_part, put_participant, put_parts, put_resolution,
};
use super::write::{get_idempotency, get_op, millis, op_size, put_idempotency, put_op};
use super::{Decoder, Malformed, get_list, get_option, put_list, put_option, put_varint};
use bytes::{BufMut, Bytes, BytesMut};
use fulcrum_types::{
    CutId, CutStep, Decide, IdempotencyKey, KeyWrite, MoveOperation, Part, Participant, PrepareRequest, Priority,
    Resolution, Transact, TransactionId, WriteOp, WriteRequest,
};
use std::time::Duration;

const FORMAT: u8 = 1;

/// Tags of [`Command`].
mod kind {
    pub(super) const WRITE: u8 = 1;
    pub(super) const TRANSACT: u8 = 2;
    pub(super) const PREPARE: u8 = 3;
    pub(super) const DECIDE: u8 = 4;
    pub(super) const RESOLVE: u8 = 5;
    pub(super) const FORGET: u8 = 6;
    pub(super) const CUT: u8 = 8;
    pub(super) const MOVE: u8 = 9;
}

/// Flags at the beginning of each request in [`Command::Write`].
mod request_flag {
    /// The request has an idempotency key.
    pub(super) const IDEMPOTENT: u8 = 1;
    /// Another request follows.
    pub(super) const MORE: u8 = 2;
    /// The request has its own quorum.
    pub(super) const QUORUM: u8 = 4;
}

/// Tags of [`CutStep`].
mod cut_step {
    pub(super) const PAUSE: u8 = 1;
    pub(super) const RESUME: u8 = 2;
    pub(super) const KEEP: u8 = 3;
    pub(super) const END: u8 = 4;
}

/// A command of the state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// One or more write requests. Multiple requests form a coalesced request: they write different keys, and each is
    /// evaluated independently. Each request carries the log position that its client has seen. The primary checks that
    /// position before it proposes the command. The entry does not store the position.
    Write(Vec<WriteRequest>),
    /// A transaction that touches only this group. The request carries the log position that the client has seen. The
    /// primary checks that its own history contains this position, then proposes the command. The log entry does not
    /// store the position.
    Transact {
        /// The group that runs the transaction.
        at: Participant,
        /// The transaction.
        request: Box<Transact>,
    },
    /// Prepares a transaction. The request carries the log position that the client has seen. The primary checks that
    /// its own history contains this position, then proposes the command.
    Prepare {
        /// The transaction's part in this group.
        request: Box<PrepareRequest>,
        /// An older transaction that is waiting for a lock that this prepare needs. If this field is set, the group
        /// rejects the prepare, so that the prepare does not take the lock ahead of the older transaction.
        give_way: Option<TransactionId>,
    },
    /// Records the decision to abort a transaction, unless the transaction is already decided.
    Decide(Decide),
    /// Applies decisions to prepared transactions.
    Resolve(Vec<Resolution>),
    /// Records that all participants have resolved these committed transactions.
    Forget(Vec<TransactionId>),
    /// A step of a backup cut.
    Cut(CutStep),
    /// A request of a slot move. Only steps enter the log.
    Move(Box<MoveOperation>),
}

/// Why a command could not be decoded. A replica with such a command in its log must stop, because it cannot apply what
/// the group has committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CommandError {
    /// A newer version of Fulcrum encoded the command.
    #[error("unknown command format {0}: a newer version of Fulcrum encoded the command; upgrade the shard-node")]
    UnknownFormat(u8),
    /// A newer version of Fulcrum encoded the command.
    #[error("unknown command kind {0}: a newer version of Fulcrum encoded the command; upgrade the shard-node")]
    UnknownKind(u8),
    /// The command is damaged.
    #[error("the command is damaged: {0}")]
    Malformed(#[from] Malformed),
}

impl Command {
    /// Whether an encoded command is a step of a transaction or of a backup cut.
    #[must_use]
    pub fn is_transactional(encoded: &[u8]) -> bool {
        !encoded.starts_with(&[FORMAT, kind::WRITE])
    }

    /// Whether an encoded command is a step of a slot move.
    #[must_use]
    pub fn is_move(encoded: &[u8]) -> bool {
        encoded.starts_with(&[FORMAT, kind::MOVE])
    }

    /// Encodes the command for a log entry.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        match self {
            Command::Write(requests) => encode_writes(requests),
            Command::Transact { at, request } => headed(kind::TRANSACT, |buffer| {
                put_participant(buffer, at);
                put_id(buffer, request.id);
                put_fingerprint(buffer, request.fingerprint);
                put_part(buffer, &request.part);
            }),
            Command::Prepare { request, give_way } => headed(kind::PREPARE, |buffer| {
                put_prepare(buffer, request);
                put_option(buffer, *give_way, put_id);
            }),
            Command::Decide(decide) => headed(kind::DECIDE, |buffer| {
                put_id(buffer, decide.id);
                put_option(buffer, decide.fingerprint, put_fingerprint);
                put_cause(buffer, decide.cause);
                put_option(buffer, decide.home_slot, put_slot);
            }),
            Command::Resolve(all) => headed(kind::RESOLVE, |buffer| put_list(buffer, all, put_resolution)),
            Command::Forget(ids) => headed(kind::FORGET, |buffer| {
                put_list(buffer, ids, |buffer, id| put_id(buffer, *id));
            }),
            Command::Cut(step) => headed(kind::CUT, |buffer| put_cut(buffer, *step)),
            Command::Move(operation) => encode_move(operation),
        }
    }

    /// Returns the writes that take effect when this command is applied. A prepare returns its writes only in the
    /// transaction's home group, where the prepare is also the commit.
    #[must_use]
    pub fn into_writes(self) -> Vec<WriteOp> {
        self.into_keyed_writes().into_iter().map(|(_, op)| op).collect()
    }

    /// Like [`Command::into_writes`], with the idempotency key of each write.
    #[must_use]
    pub fn into_keyed_writes(self) -> Vec<(Option<IdempotencyKey>, WriteOp)> {
        match self {
            Command::Write(requests) => {
                let keyed = |WriteRequest { idempotency, ops, .. }| ops.into_iter().map(move |op| (idempotency, op));
                requests.into_iter().flat_map(keyed).collect()
            }
            Command::Transact { request, .. } => writes_of(&request.part).into_iter().map(|op| (None, op)).collect(),
            Command::Prepare { request, .. } if request.decides() => {
                writes_of(&request.part).into_iter().map(|op| (None, op)).collect()
            }
            Command::Prepare { .. }
            | Command::Decide(_)
            | Command::Resolve(_)
            | Command::Forget(_)
            | Command::Cut(_)
            | Command::Move(_) => Vec::new(),
        }
    }

    /// Decodes the output of [`Command::encode`]. Byte strings share the memory of `bytes`.
    ///
    /// # Errors
    /// The command is damaged, or a newer version of Fulcrum encoded it.
    pub fn decode(bytes: Bytes) -> Result<Self, CommandError> {
        let mut decoder = Decoder::new(bytes);
        let format = decoder.u8()?;
        if format != FORMAT {
            return Err(CommandError::UnknownFormat(format));
        }
        let command = match decoder.u8()? {
            kind::WRITE => Command::Write(get_write_requests(&mut decoder)?),
            kind::TRANSACT => {
                Command::Transact { at: get_participant(&mut decoder)?, request: Box::new(get_transact(&mut decoder)?) }
            }
            kind::PREPARE => Command::Prepare {
                request: Box::new(get_prepare(&mut decoder)?),
                give_way: get_option(&mut decoder, get_id)?,
            },
            kind::DECIDE => Command::Decide(Decide {
                id: get_id(&mut decoder)?,
                fingerprint: get_option(&mut decoder, get_fingerprint)?,
                cause: get_cause(&mut decoder)?,
                home_slot: get_option(&mut decoder, get_slot)?,
            }),
            kind::RESOLVE => Command::Resolve(get_list(&mut decoder, get_resolution)?),
            kind::FORGET => Command::Forget(get_list(&mut decoder, get_id)?),
            kind::CUT => Command::Cut(get_cut(&mut decoder)?),
            kind::MOVE => Command::Move(Box::new(get_operation(&mut decoder)?)),
            other => return Err(CommandError::UnknownKind(other)),
        };
        decoder.finish()?;
        Ok(command)
    }
}

/// Converts the writes of one participant's part of a transaction to unconditional write operations.
#[must_use]
pub fn writes_of(part: &Part) -> Vec<WriteOp> {
    let op = |write: &KeyWrite| WriteOp::new(write.key.clone(), write.mutation.clone());
    part.writes.iter().map(op).collect()
}

/// Encodes a request of a slot move without building a [`Command`] first.
#[must_use]
pub fn encode_move(operation: &MoveOperation) -> Bytes {
    headed(kind::MOVE, |buffer| put_operation(buffer, operation))
}

/// Encodes the format byte and `kind`, followed by the content that `fill` writes.
fn headed(kind: u8, fill: impl FnOnce(&mut BytesMut)) -> Bytes {
    let mut buffer = BytesMut::with_capacity(128);
    buffer.put_u8(FORMAT);
    buffer.put_u8(kind);
    fill(&mut buffer);
    buffer.freeze()
}

fn put_cut(buffer: &mut BytesMut, step: CutStep) {
    let (tag, id) = match step {
        CutStep::Pause { id, .. } => (cut_step::PAUSE, id),
        CutStep::Resume { id } => (cut_step::RESUME, id),
        CutStep::Keep { id } => (cut_step::KEEP, id),
        CutStep::End { id } => (cut_step::END, id),
    };
    buffer.put_u8(tag);
    put_varint(buffer, id.0);
    if let CutStep::Pause { pause, .. } = step {
        put_varint(buffer, millis(pause));
    }
}

fn get_cut(decoder: &mut Decoder) -> Result<CutStep, Malformed> {
    let tag = decoder.u8()?;
    let id = CutId(decoder.varint()?);
    Ok(match tag {
        cut_step::PAUSE => CutStep::Pause { id, pause: Duration::from_millis(decoder.varint()?) },
        cut_step::RESUME => CutStep::Resume { id },
        cut_step::KEEP => CutStep::Keep { id },
        cut_step::END => CutStep::End { id },
        other => return Err(Malformed::Tag(other)),
    })
}

fn put_prepare(buffer: &mut BytesMut, request: &PrepareRequest) {
    put_id(buffer, request.id);
    put_id(buffer, request.priority.0);
    put_fingerprint(buffer, request.fingerprint);
    put_participant(buffer, &request.home);
    put_list(buffer, &request.participants, put_participant);
    put_parts(buffer, &request.votes);
    put_part(buffer, &request.part);
}

fn get_transact(decoder: &mut Decoder) -> Result<Transact, Malformed> {
    Ok(Transact { id: get_id(decoder)?, fingerprint: get_fingerprint(decoder)?, seen: None, part: get_part(decoder)? })
}

fn get_prepare(decoder: &mut Decoder) -> Result<PrepareRequest, Malformed> {
    Ok(PrepareRequest {
        id: get_id(decoder)?,
        priority: Priority(get_id(decoder)?),
        fingerprint: get_fingerprint(decoder)?,
        home: get_participant(decoder)?,
        participants: get_list(decoder, get_participant)?,
        seen: None,
        votes: get_parts(decoder)?,
        part: get_part(decoder)?,
    })
}

/// Encodes write requests without building a [`Command`] first. Every write uses this path.
#[must_use]
pub fn encode_writes(requests: &[WriteRequest]) -> Bytes {
    let size_of = |request: &WriteRequest| 32 + request.ops.iter().map(op_size).sum::<usize>();
    let mut buffer = BytesMut::with_capacity(32 + requests.iter().map(size_of).sum::<usize>());
    buffer.put_u8(FORMAT);
    buffer.put_u8(kind::WRITE);
    for (number, request) in (1..).zip(requests) {
        let more = if number < requests.len() { request_flag::MORE } else { 0 };
        let flags = if request.quorum == 0 { more } else { more | request_flag::QUORUM };
        match &request.idempotency {
            None => buffer.put_u8(flags),
            Some(key) => {
                buffer.put_u8(flags | request_flag::IDEMPOTENT);
                put_idempotency(&mut buffer, key);
            }
        }
        if request.quorum != 0 {
            put_varint(&mut buffer, request.quorum.into());
        }
        put_list(&mut buffer, &request.ops, put_op);
    }
    buffer.freeze()
}

fn get_write_requests(decoder: &mut Decoder) -> Result<Vec<WriteRequest>, Malformed> {
    let mut requests = Vec::new();
    loop {
        let flags = decoder.u8()?;
        if flags & !(request_flag::IDEMPOTENT | request_flag::MORE | request_flag::QUORUM) != 0 {
            return Err(Malformed::Tag(flags));
        }
        let idempotency = match flags & request_flag::IDEMPOTENT {
            0 => None,
            _ => Some(get_idempotency(decoder)?),
        };
        let quorum = match flags & request_flag::QUORUM {
            0 => 0,
            _ => u32::try_from(decoder.varint()?).map_err(|_| Malformed::Number)?,
        };
        requests.push(WriteRequest { quorum, ..WriteRequest::new(idempotency, get_list(decoder, get_op)?) });
        if flags & request_flag::MORE == 0 {
            return Ok(requests);
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
