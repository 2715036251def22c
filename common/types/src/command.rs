//! Commands of the state machine. Log entries contain them.
//!
//! A replica that finds an unknown command in its log stops with an error, because skipping the command would make the
//! replica differ from its peers. The primary checks the field `seen` of a request before it proposes the command. The
//! state machine ignores that field.

use crate::codec::{self, FORMAT, Malformed};
use crate::{
    Close, ClusterVersion, CutStep, IdempotencyKey, KeyWrite, Mutation, Part, Participant, PrepareRequest, Resolution,
    SplitStep, Transact, TransactionId, WriteOp, WriteRequest, append,
};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// Positions of [`Command::Write`], [`Command::Split`] and [`Command::Sweep`] among the variants.
const WRITE: u8 = 0;
const SPLIT: u8 = 7;
const SWEEP: u8 = 9;

/// The stated length of a list reserves memory for at most this many items, because it can be damaged.
const RESERVED_MAX: usize = 1024;

/// A command of the state machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// One or more write requests. Multiple requests form a coalesced request: they write different keys, and each is
    /// evaluated independently.
    Write(#[serde(deserialize_with = "codec::non_empty")] Vec<WriteRequest>),
    /// A transaction that touches only this group.
    Transact {
        /// The group that runs the transaction.
        at: Participant,
        /// The transaction.
        request: Box<Transact>,
    },
    /// Prepares a transaction.
    Prepare {
        /// The group that prepares the transaction.
        at: Participant,
        /// The transaction's part in this group.
        request: Box<PrepareRequest>,
        /// An older transaction that is waiting for a lock that this prepare needs. If this field is set, the group
        /// rejects the prepare, so that the prepare does not take the lock ahead of the older transaction.
        give_way: Option<TransactionId>,
    },
    /// Records a no vote, unless the group has voted.
    Close(Close),
    /// Applies decisions to prepared transactions.
    Resolve(Vec<Resolution>),
    /// Records that all participants have resolved these committed transactions.
    Forget(Vec<TransactionId>),
    /// A step of a backup cut.
    Cut(CutStep),
    /// A step of a split.
    Split(Box<SplitStep>),
    /// Raises the cluster version by which the group applies all later entries.
    Upgrade(ClusterVersion),
    /// Removes old records of retries and transactions in a group with too few other entries.
    Sweep {
        /// The time that the clock of the retry table has reached, according to the primary's monotonic clock.
        retry_clock_ms: u64,
    },
}

impl Command {
    /// Whether an encoded command is anything but a [`Command::Write`], for example a step of a transaction.
    #[must_use]
    pub fn is_transactional(encoded: &[u8]) -> bool {
        !encoded.starts_with(&[FORMAT, WRITE])
    }

    /// Whether an encoded command is a step of a split.
    #[must_use]
    pub fn is_split(encoded: &[u8]) -> bool {
        encoded.starts_with(&[FORMAT, SPLIT])
    }

    /// Whether an encoded command is a [`Command::Sweep`].
    #[must_use]
    pub fn is_sweep(encoded: &[u8]) -> bool {
        encoded.starts_with(&[FORMAT, SWEEP])
    }

    /// Encodes the command for a log entry.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        codec::encode_versioned(self)
    }

    /// Decodes the output of [`Command::encode`].
    ///
    /// # Errors
    /// The command is damaged, or a newer release encoded it.
    pub fn decode(bytes: &Bytes) -> Result<Self, Malformed> {
        codec::sharing(bytes, codec::decode_versioned)
    }

    /// Returns the key and the mutation of each write in the command, also of those that only become intents.
    pub fn writes(&self) -> impl Iterator<Item = (&Bytes, &Mutation)> + Clone {
        let (requests, writes): (&[WriteRequest], &[KeyWrite]) = match self {
            Command::Write(requests) => (requests, &[]),
            Command::Transact { request, .. } => (&[], &request.part.writes),
            Command::Prepare { request, .. } => (&[], &request.part.writes),
            _ => (&[], &[]),
        };
        let plain = requests.iter().flat_map(|request| &request.ops).map(|op| (&op.key, &op.mutation));
        plain.chain(writes.iter().map(|write| (&write.key, &write.mutation)))
    }

    /// Turns the appends into puts, whose numbers count from `first`. Returns their indexes among the writes.
    pub fn number_appends(&mut self, first: u64) -> Vec<u32> {
        let (requests, writes): (&mut [WriteRequest], &mut [KeyWrite]) = match self {
            Command::Write(requests) => (requests, &mut []),
            Command::Transact { request, .. } => (&mut [], &mut request.part.writes),
            Command::Prepare { request, .. } => (&mut [], &mut request.part.writes),
            _ => (&mut [], &mut []),
        };
        let plain = requests.iter_mut().flat_map(|request| &mut request.ops).map(|op| (&mut op.key, &mut op.mutation));
        let writes = plain.chain(writes.iter_mut().map(|write| (&mut write.key, &mut write.mutation)));

        let mut indexes = Vec::new();
        for (index, (key, mutation)) in (0..).zip(writes) {
            let Mutation::Append { value, ttl } = mutation else { continue };
            *key = append::key_of(key, first + indexes.len() as u64);
            *mutation = Mutation::Put { value: std::mem::take(value), ttl: *ttl };
            indexes.push(index);
        }
        indexes
    }

    /// Returns the writes that take effect when this command is applied. A prepare returns its writes only if it
    /// carries all other votes, because it is then also the commit.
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
            | Command::Close(_)
            | Command::Resolve(_)
            | Command::Forget(_)
            | Command::Cut(_)
            | Command::Split(_)
            | Command::Sweep { .. }
            | Command::Upgrade(_) => Vec::new(),
        }
    }
}

/// Converts the writes of one participant's part of a transaction to unconditional write operations.
#[must_use]
pub fn writes_of(part: &Part) -> Vec<WriteOp> {
    let op = |write: &KeyWrite| WriteOp::new(write.key.clone(), write.mutation.clone());
    part.writes.iter().map(op).collect()
}

/// Encodes write requests as a [`Command::Write`].
#[must_use]
pub fn encode_writes(requests: &[WriteRequest]) -> Bytes {
    codec::encode_versioned(&(WRITE, requests))
}

/// Decodes a [`Command::Write`] into the memory of earlier requests. Keys and values are [borrowed](codec::borrowing).
///
/// # Errors
/// The command is damaged, or of another kind.
pub fn decode_writes(bytes: &Bytes, requests: &mut Vec<WriteRequest>) -> Result<(), Malformed> {
    codec::borrowing(bytes, |mut rest| {
        let (FORMAT, WRITE, count @ 1..) = next::<(u8, u8, usize)>(&mut rest)? else { return Err(Malformed::Invalid) };
        requests.truncate(count);
        requests.reserve_exact((count - requests.len()).min(RESERVED_MAX));
        for position in 0..count {
            if position == requests.len() {
                requests.push(WriteRequest::new(None, Vec::new()));
            }
            decode_request(&mut rest, &mut requests[position])?;
        }
        if rest.is_empty() { Ok(()) } else { Err(Malformed::TooLong) }
    })
}

/// Overwrites a request. The fields follow in the order of their declaration.
fn decode_request(rest: &mut &[u8], request: &mut WriteRequest) -> Result<(), Malformed> {
    let WriteRequest { idempotency, fingerprint, seen, ops, quorum } = request;
    (*idempotency, *fingerprint, *seen) = next::<(_, _, _)>(rest)?;
    let count: usize = next(rest)?;
    ops.clear();
    ops.reserve_exact(count.min(RESERVED_MAX));
    for _ in 0..count {
        ops.push(next(rest)?);
    }
    *quorum = next(rest)?;
    Ok(())
}

/// Removes a value from the start of `rest`.
fn next<T: DeserializeOwned>(rest: &mut &[u8]) -> Result<T, Malformed> {
    let bytes = *rest;
    let (value, left) = codec::decode_prefix(bytes)?;
    *rest = &bytes[bytes.len() - left..];
    Ok(value)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{LogPosition, MapVersion, SlotSet, WriteFingerprint};

    #[test]
    fn decoded_writes_replace_the_earlier_ones_and_reject_wrong_lengths() {
        let request = |number: u32| WriteRequest {
            idempotency: number.is_multiple_of(2).then(IdempotencyKey::default),
            fingerprint: WriteFingerprint(number.into()),
            seen: (number > 2).then(LogPosition::default),
            ops: (0..number).map(|key| WriteOp::new(key.to_string(), Mutation::put("value"))).collect(),
            quorum: number,
        };
        let mut decoded = Vec::new();
        for numbers in [2..5, 1..2, 0..6] {
            let requests = Vec::from_iter(numbers.map(request));
            let encoded = encode_writes(&requests);
            assert_eq!(decode_writes(&encoded, &mut decoded), Ok(()));
            assert_eq!(decoded, requests);
            assert!((0..encoded.len()).all(|end| decode_writes(&encoded.slice(..end), &mut Vec::new()).is_err()));
        }
        assert_eq!(decode_writes(&encode_writes(&[]), &mut decoded), Err(Malformed::Invalid));
        let huge = codec::encode_versioned(&(WRITE, usize::MAX));
        assert_eq!(decode_writes(&huge, &mut decoded), Err(Malformed::TooShort));
    }

    #[test]
    fn the_kind_of_a_command_is_known_without_decoding() {
        let requests = vec![WriteRequest::new(None, Vec::new())];
        let write = encode_writes(&requests);
        assert_eq!(Command::decode(&write), Ok(Command::Write(requests)));
        let step = SplitStep { owned: SlotSet::ALL, map_version: MapVersion(1), plan: None, seals: false };
        let step = Command::Split(Box::new(step)).encode();
        assert!(Command::is_split(&step) && !Command::is_split(&write) && !Command::is_transactional(&write));
        assert!(Command::is_sweep(&Command::Sweep { retry_clock_ms: 1 }.encode()) && !Command::is_sweep(&step));
    }
}
