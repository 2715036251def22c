//! Requests and responses of the public key-value API. Routers and shard-nodes both serve it.

use super::status::error_to_wire;
use super::{types, v1};
use bytes::Bytes;
use fulcrum_cluster::key::validate_write;
use fulcrum_cluster::keyspace::Keyspace;
use fulcrum_cluster::locks;
use fulcrum_types::{
    Answer, Answered, GroupId, IdempotencyKey, Increment, Mutation, Operation, RecordedOutcome, RequestError,
    SessionToken, Siblings, VersionedValue, WriteOp, WriteOutcome, WriteRequest,
};

/// A decoded put, delete or increment.
#[derive(Debug)]
pub struct SingleKeyWrite {
    /// Name of the keyspace.
    pub keyspace: String,
    /// The write.
    pub op: WriteOp,
    /// The client's idempotency key.
    pub idempotency: Option<IdempotencyKey>,
    /// The client's session.
    pub session: Option<SessionToken>,
    /// See [`WriteRequest::quorum`].
    pub quorum: u32,
}

impl SingleKeyWrite {
    /// Checks the limits, and that the mode of the key's group has everything that the write uses.
    ///
    /// # Errors
    /// Names the limit or the feature.
    pub fn check(&self, keyspace: &Keyspace) -> Result<(), RequestError> {
        validate_write(&self.op)?;
        keyspace.check_write(&self.op, self.quorum)
    }

    /// Returns the operation for the key's group, and the session.
    #[must_use]
    pub fn into_operation(self, keyspace: &Keyspace, group: GroupId) -> (Operation, Option<SessionToken>) {
        let seen = keyspace.session_position(group, self.session.as_ref());
        let request = WriteRequest { seen, quorum: self.quorum, ..request_of(self.idempotency, self.op) };
        (Operation::Write(vec![request]), self.session)
    }
}

/// Returns the request for one write. All attempts of a call get the same fingerprint, at any router.
#[must_use]
#[inline]
pub fn request_of(idempotency: Option<IdempotencyKey>, op: WriteOp) -> WriteRequest {
    let of_lock = locks::fingerprint_of(&op);
    let request = WriteRequest::new(idempotency, vec![op]);
    WriteRequest { fingerprint: of_lock.unwrap_or(request.fingerprint), ..request }
}

impl TryFrom<v1::PutRequest> for SingleKeyWrite {
    type Error = RequestError;
    fn try_from(wire: v1::PutRequest) -> Result<Self, RequestError> {
        let v1::PutRequest { value, ttl_ms, expires_at_ms, keep_expiry, .. } = wire;
        let put = v1::write::Put { value, ttl_ms, expires_at_ms, keep_expiry };
        Ok(Self {
            keyspace: wire.keyspace,
            op: WriteOp {
                key: wire.key,
                condition: types::condition(wire.condition),
                mutation: types::mutation(put)?,
                context: wire.context,
            },
            idempotency: wire.idempotency.map(TryInto::try_into).transpose()?,
            session: wire.session.map(Into::into),
            quorum: wire.write_quorum,
        })
    }
}

impl TryFrom<v1::DeleteRequest> for SingleKeyWrite {
    type Error = RequestError;
    fn try_from(wire: v1::DeleteRequest) -> Result<Self, RequestError> {
        Ok(Self {
            keyspace: wire.keyspace,
            op: WriteOp {
                key: wire.key,
                condition: types::condition(wire.condition),
                mutation: Mutation::Delete,
                context: wire.context,
            },
            idempotency: wire.idempotency.map(TryInto::try_into).transpose()?,
            session: wire.session.map(Into::into),
            quorum: wire.write_quorum,
        })
    }
}

impl TryFrom<v1::IncrementRequest> for SingleKeyWrite {
    type Error = RequestError;
    fn try_from(wire: v1::IncrementRequest) -> Result<Self, RequestError> {
        let v1::IncrementRequest { by, ttl_ms, at_least, at_most, .. } = wire;
        let increment = Increment { by, ttl: types::ttl(ttl_ms), at_least, at_most };
        Ok(Self {
            keyspace: wire.keyspace,
            op: WriteOp::new(wire.key, increment.into()),
            idempotency: wire.idempotency.map(TryInto::try_into).transpose()?,
            session: wire.session.map(Into::into),
            quorum: wire.write_quorum,
        })
    }
}

impl TryFrom<v1::AppendRequest> for SingleKeyWrite {
    type Error = RequestError;
    fn try_from(wire: v1::AppendRequest) -> Result<Self, RequestError> {
        Ok(Self {
            keyspace: wire.keyspace,
            op: WriteOp::new(wire.prefix, Mutation::Append { value: wire.value, ttl: types::ttl(wire.ttl_ms) }),
            idempotency: wire.idempotency.map(TryInto::try_into).transpose()?,
            session: wire.session.map(Into::into),
            quorum: 0,
        })
    }
}

/// What a read found for one key, in the fields that all responses share.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct KeyValues {
    /// The value, if the key has exactly one.
    pub value: Option<v1::Value>,
    /// The values, if the key has two or more.
    pub siblings: Vec<v1::Value>,
    /// The causal context. Empty if an ordered group answered.
    pub context: Bytes,
}

impl From<Option<VersionedValue>> for KeyValues {
    fn from(value: Option<VersionedValue>) -> Self {
        Self { value: value.map(Into::into), ..Self::default() }
    }
}

impl From<Siblings> for KeyValues {
    fn from(Siblings { mut values, context }: Siblings) -> Self {
        let value = if values.len() == 1 { values.pop() } else { None };
        Self { value: value.map(Into::into), siblings: values.iter().cloned().map(Into::into).collect(), context }
    }
}

impl KeyValues {
    /// Converts the response to a get, from either kind of group.
    ///
    /// # Errors
    /// Returns a response of another type unchanged.
    pub fn of_answer(answer: Answer) -> Result<Vec<Self>, Answer> {
        match answer {
            Answer::Values(values) => Ok(values.into_iter().map(Into::into).collect()),
            Answer::Objects(objects) => Ok(objects.into_iter().map(Into::into).collect()),
            other => Err(other),
        }
    }

    /// Returns the response to a `Get`.
    #[must_use]
    pub fn into_response(self, receipt: Option<v1::Receipt>) -> v1::GetResponse {
        v1::GetResponse { value: self.value, receipt, siblings: self.siblings, context: self.context }
    }

    /// Returns the item of a `BatchGet`.
    #[must_use]
    pub fn into_item(self) -> v1::batch_get_response::Item {
        use v1::batch_get_response::{Item, Missing, Siblings, item::Result as ItemResult};
        let result = match self.value {
            Some(value) => ItemResult::Value(value),
            None if self.siblings.is_empty() => ItemResult::Missing(Missing {}),
            None => ItemResult::Siblings(Siblings { values: self.siblings }),
        };
        Item { result: Some(result), context: self.context }
    }

    /// Returns the row of a `Scan`.
    #[must_use]
    pub fn into_row(self, key: Bytes) -> v1::scan_page::Row {
        v1::scan_page::Row { key, value: self.value, siblings: self.siblings, context: self.context }
    }
}

/// The error for a response of the wrong type or length. It indicates a bug in the node, not in the client.
#[must_use]
pub fn mismatch() -> RequestError {
    RequestError::Unknown { reason: "internal error: the shard-node's response does not match the request".to_owned() }
}

/// Converts a group's response to the get of one key.
///
/// # Errors
/// The response has another type, or not exactly one result.
pub fn get_response(answered: Answered) -> Result<v1::GetResponse, RequestError> {
    let found = match answered.answer {
        Answer::Values(mut values) if values.len() == 1 => KeyValues::from(values.swap_remove(0)),
        Answer::Objects(mut objects) if objects.len() == 1 => KeyValues::from(objects.swap_remove(0)),
        _ => return Err(mismatch()),
    };
    Ok(found.into_response(Some(answered.receipt.into())))
}

/// Converts a group's response to a put, delete or increment.
///
/// # Errors
/// The response has another type, or its outcome stands for an error.
pub fn write_response(answered: Answered) -> Result<v1::WriteResponse, RequestError> {
    let outcome = answered.answer.written().and_then(<[_]>::last).ok_or_else(mismatch)?;
    Ok(v1::WriteResponse {
        outcome: Some(outcome.clone().into_result()?.into()),
        receipt: Some(answered.receipt.into()),
    })
}

/// Converts a group's response to the lookup of a write's outcome.
///
/// # Errors
/// The response has another type.
pub fn outcome_response(answered: Answered) -> Result<v1::GetOutcomeResponse, RequestError> {
    use v1::get_outcome_response::State;
    let Answer::Outcome(recorded) = answered.answer else {
        return Err(mismatch());
    };

    let (state, outcomes) = match recorded {
        RecordedOutcome::Known(outcomes) => (State::Known, outcomes),
        RecordedOutcome::NotSeen => (State::NotSeen, Vec::new()),
        RecordedOutcome::Expired => (State::Expired, Vec::new()),
    };
    Ok(v1::GetOutcomeResponse {
        state: state.into(),
        outcomes: outcomes.into_iter().map(Into::into).collect(),
        receipt: Some(answered.receipt.into()),
    })
}

impl From<&RequestError> for v1::batch_get_response::Item {
    fn from(error: &RequestError) -> Self {
        Self { result: Some(v1::batch_get_response::item::Result::Error(error_to_wire(error))), context: Bytes::new() }
    }
}

impl From<&RequestError> for v1::batch_write_response::Item {
    fn from(error: &RequestError) -> Self {
        Self { result: Some(v1::batch_write_response::item::Result::Error(error_to_wire(error))) }
    }
}

impl From<WriteOutcome> for v1::batch_write_response::Item {
    fn from(outcome: WriteOutcome) -> Self {
        match outcome.into_result() {
            Ok(outcome) => Self { result: Some(v1::batch_write_response::item::Result::Outcome(outcome.into())) },
            Err(error) => Self::from(&error),
        }
    }
}
