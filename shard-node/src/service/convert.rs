//! Converts requests of the public API to group requests, and responses back.

use bytes::Bytes;
use fulcrum_api::wire::kv::{KeyValues, SingleKeyWrite};
use fulcrum_api::wire::v1;
use fulcrum_cluster::key::{bytes_of, validate_batch};
use fulcrum_cluster::{ClusterMap, Keyspace};
use fulcrum_server::routing::ReadConsistency;
use fulcrum_types::{
    Answer, Answered, GroupId, GroupRequest, IdempotencyKey, LogPosition, MapVersion, Operation, Query,
    RecordedOutcome, RequestError, SessionToken, WriteOp, WriteRequest,
};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The cluster map and deadline needed to convert a public API request into group requests. The conversion checks the
/// limits of the whole request. The node checks the limits of each group's part.
pub(super) struct Frame {
    pub(super) map: Arc<ClusterMap>,
    pub(super) deadline: Duration,
}

impl Frame {
    fn keyspace(&self, name: &str) -> Result<&Keyspace, RequestError> {
        let unknown = || match self.map.version() {
            // The node has no map yet, so the keyspace may exist.
            MapVersion::ZERO => RequestError::NotReady,
            _ => RequestError::UnknownKeyspace { keyspace: name.to_owned() },
        };
        self.map.keyspace_by_name(name).map(|keyspace| &**keyspace).ok_or_else(unknown)
    }

    /// Rejects a session token that names a cluster map newer than this node's. With the node's older map, the request
    /// could reach a group that no longer owns the key.
    fn check_session(&self, token: Option<&SessionToken>) -> Result<(), RequestError> {
        match token {
            Some(token) if token.map_version > self.map.version() => {
                Err(RequestError::WrongGroup { map_version: self.map.version() })
            }
            _ => Ok(()),
        }
    }

    fn request(&self, keyspace: &Keyspace, group: GroupId, operation: Operation) -> Result<GroupRequest, RequestError> {
        keyspace.check_operation(&operation)?;
        let map_version = self.map.version();
        Ok(GroupRequest { keyspace: keyspace.id, group, map_version, deadline: self.deadline, operation })
    }

    pub(super) fn get(&self, wire: v1::GetRequest) -> Result<GroupRequest, RequestError> {
        let keyspace = self.keyspace(&wire.keyspace)?;
        let consistency = self.consistency(keyspace, wire.options)?;
        let group = keyspace.group_of(&wire.key);
        self.request(keyspace, group, consistency.request(group, Query::get(vec![wire.key])))
    }

    fn consistency(
        &self,
        keyspace: &Keyspace,
        options: Option<v1::ReadOptions>,
    ) -> Result<ReadConsistency, RequestError> {
        let consistency = ReadConsistency::decode(keyspace, options)?;
        self.check_session(consistency.session.as_ref())?;
        Ok(consistency)
    }

    /// Converts a put, delete or increment.
    pub(super) fn write(
        &self,
        wire: impl TryInto<SingleKeyWrite, Error = RequestError>,
    ) -> Result<GroupRequest, RequestError> {
        let write = wire.try_into()?;
        let keyspace = self.keyspace(&write.keyspace)?;
        let group = keyspace.group_of(&write.op.key);
        self.check_session(write.session.as_ref())?;
        write.check(keyspace)?;
        let (operation, _) = write.into_operation(group);
        self.request(keyspace, group, operation)
    }

    pub(super) fn batch_get(&self, wire: v1::BatchGetRequest) -> Result<Vec<Part>, RequestError> {
        let keyspace = self.keyspace(&wire.keyspace)?;
        validate_batch(wire.keys.len(), wire.keys.iter().map(Bytes::len).sum())?;
        let consistency = self.consistency(keyspace, wire.options)?;
        let parts = split(wire.keys, |key| keyspace.group_of(key));
        let part = |(group, (at, keys))| {
            let request = self.request(keyspace, group, consistency.request(group, Query::get(keys)))?;
            Ok(Part { at, request })
        };
        parts.into_iter().map(part).collect()
    }

    pub(super) fn batch_write(&self, wire: v1::BatchWriteRequest) -> Result<Vec<Part>, RequestError> {
        let keyspace = self.keyspace(&wire.keyspace)?;
        let session: Option<SessionToken> = wire.session.map(Into::into);
        self.check_session(session.as_ref())?;
        let idempotency: Option<IdempotencyKey> = wire.idempotency.map(TryInto::try_into).transpose()?;
        let ops = wire.writes.into_iter().map(TryInto::try_into).collect::<Result<Vec<WriteOp>, _>>()?;
        validate_batch(ops.len(), ops.iter().map(bytes_of).sum())?;
        keyspace.check_batch(&ops, wire.write_quorum)?;
        let parts = split(ops, |op| keyspace.group_of(&op.key));
        let part = |(group, (at, ops))| {
            let operation = Operation::Write(vec![WriteRequest {
                idempotency,
                seen: seen(session.as_ref(), group),
                ops,
                quorum: wire.write_quorum,
            }]);
            let request = self.request(keyspace, group, operation)?;
            Ok(Part { at, request })
        };
        parts.into_iter().map(part).collect()
    }

    pub(super) fn outcome(&self, wire: v1::GetOutcomeRequest) -> Result<GroupRequest, RequestError> {
        let keyspace = self.keyspace(&wire.keyspace)?;
        let reason = "idempotency is missing; set it to the write's idempotency key".to_owned();
        let key = wire.idempotency.ok_or(RequestError::Invalid { reason })?;
        self.request(
            keyspace,
            keyspace.group_of(&wire.key),
            Operation::Outcome { key: key.try_into()?, slot: keyspace.slot_of(&wire.key) },
        )
    }
}

fn seen(session: Option<&SessionToken>, group: GroupId) -> Option<LogPosition> {
    session.and_then(|token| token.groups.get(&group).copied())
}

/// The part of a batch for one group, with the positions of its items in the batch.
#[derive(Debug)]
pub(super) struct Part {
    pub(super) at: Vec<usize>,
    pub(super) request: GroupRequest,
}

/// Splits the items of a batch by group, and records each item's position in the batch.
fn split<T>(items: Vec<T>, group_of: impl Fn(&T) -> GroupId) -> BTreeMap<GroupId, (Vec<usize>, Vec<T>)> {
    let mut parts: BTreeMap<GroupId, (Vec<usize>, Vec<T>)> = BTreeMap::new();
    for (at, item) in items.into_iter().enumerate() {
        let (places, items) = parts.entry(group_of(&item)).or_default();
        places.push(at);
        items.push(item);
    }
    parts
}

/// Error for a response of the wrong type. It indicates a bug in the node, not in the client.
fn mismatch() -> RequestError {
    RequestError::Unknown { reason: "internal error: unexpected response type from the node".to_owned() }
}

pub(super) fn get_response(answered: Answered) -> Result<v1::GetResponse, RequestError> {
    let found = match answered.answer {
        Answer::Values(mut values) => KeyValues::from(values.pop().flatten()),
        Answer::Objects(mut objects) => objects.pop().unwrap_or_default().into(),
        _ => return Err(mismatch()),
    };
    Ok(found.into_response(Some(answered.receipt.into())))
}

pub(super) fn write_response(answered: Answered) -> Result<v1::WriteResponse, RequestError> {
    let outcome = answered.answer.written().and_then(<[_]>::last).ok_or_else(mismatch)?;
    Ok(v1::WriteResponse {
        outcome: Some(outcome.clone().into_result()?.into()),
        receipt: Some(answered.receipt.into()),
    })
}

pub(super) fn outcome_response(answered: Answered) -> Result<v1::GetOutcomeResponse, RequestError> {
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

/// The items of one part of a batch, and its receipt.
pub(super) type PartAnswer<Item> = Result<(Vec<Item>, v1::Receipt), RequestError>;

/// Converts the values of one part of a batch, with its receipt.
pub(super) fn values(answered: Answered) -> PartAnswer<v1::batch_get_response::Item> {
    let values = KeyValues::of_answer(answered.answer).map_err(|_| mismatch())?;
    let items = values.into_iter().map(KeyValues::into_item);
    Ok((items.collect(), answered.receipt.into()))
}

/// Converts the outcomes of one part of a batch, with its receipt.
pub(super) fn outcomes(answered: Answered) -> PartAnswer<v1::batch_write_response::Item> {
    let outcomes = answered.answer.written().ok_or_else(mismatch)?;
    let items = outcomes.iter().cloned().map(Into::into).collect();
    Ok((items, answered.receipt.into()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_cluster::{ClusterId, KeyspaceOptions, NodeInfo};
    use fulcrum_types::ReadRequest;
    use fulcrum_types::{MapVersion, Mode, NodeId};

    fn map() -> ClusterMap {
        let mut map = ClusterMap::new(ClusterId::new("test").unwrap());
        map.set_node(NodeId(1), NodeInfo::new("127.0.0.1:1"));
        map.add_keyspace("users", KeyspaceOptions::of(Mode::Sync, 1)).unwrap();
        map.with_version(MapVersion(5))
    }

    fn frame(map: &ClusterMap) -> Frame {
        Frame { map: Arc::new(map.clone()), deadline: Duration::from_secs(1) }
    }

    #[test]
    fn a_node_without_a_map_does_not_deny_that_a_keyspace_exists() {
        let frame = Frame {
            map: Arc::new(ClusterMap::new(fulcrum_cluster::ClusterId::new("test").unwrap())),
            deadline: Duration::from_secs(1),
        };
        assert_eq!(frame.keyspace("orders").err(), Some(RequestError::NotReady));
    }

    #[test]
    fn an_unknown_keyspace_is_named() {
        let map = map();
        let get = |keyspace: &str| frame(&map).get(v1::GetRequest { keyspace: keyspace.into(), ..Default::default() });
        assert_eq!(get("nope"), Err(RequestError::UnknownKeyspace { keyspace: "nope".into() }));
        assert!(get("users").is_ok());
    }

    #[test]
    fn a_session_that_has_seen_a_newer_map_is_redirected() {
        let map = map();
        let token = v1::SessionToken { map_version: 6, ..Default::default() };
        let wire = v1::DeleteRequest { keyspace: "users".into(), session: Some(token), ..Default::default() };
        assert_eq!(frame(&map).write(wire), Err(RequestError::WrongGroup { map_version: MapVersion(5) }));
    }

    #[test]
    fn a_batch_is_split_by_group_and_items_keep_their_positions() {
        let map = map();
        let keys: Vec<Bytes> = (0..100).map(|i| format!("key{i}").into()).collect();
        let wire = v1::BatchGetRequest { keyspace: "users".into(), keys: keys.clone(), options: None };
        let parts = frame(&map).batch_get(wire).unwrap();
        assert!(parts.len() > 1);
        let mut seen = vec![0; keys.len()];
        for Part { at, request } in parts {
            let Operation::Read(ReadRequest { query: Query::Get { keys: asked, .. }, .. }) = request.operation else {
                panic!()
            };
            for (at, key) in at.into_iter().zip(asked) {
                assert_eq!(key, keys[at]);
                seen[at] += 1;
            }
        }
        assert_eq!(seen, vec![1; keys.len()]);
    }

    #[test]
    fn a_batch_above_the_limits_is_rejected() {
        let map = map();
        let wire = v1::BatchGetRequest { keyspace: "users".into(), keys: vec![Bytes::new(); 2000], options: None };
        assert!(matches!(frame(&map).batch_get(wire), Err(RequestError::Invalid { .. })));
    }
}
