//! Converts requests of the public API to group requests.

use fulcrum_api::wire::kv::SingleKeyWrite;
use fulcrum_api::wire::v1;
use fulcrum_cluster::{ClusterMap, Keyspace};
use fulcrum_routing::ReadConsistency;
use fulcrum_types::{GroupId, GroupRequest, MapVersion, Operation, Query, RequestError, SessionToken};
use std::sync::Arc;
use std::time::Duration;

/// The cluster map and deadline needed to convert a public API request into a group request.
pub(super) struct RequestConverter {
    pub(super) map: Arc<ClusterMap>,
    pub(super) deadline: Duration,
}

impl RequestConverter {
    fn keyspace(&self, name: &str) -> Result<&Keyspace, RequestError> {
        match self.map.keyspace_by_name(name) {
            Some(keyspace) => Ok(keyspace),
            // The node has no map yet, so the keyspace may exist.
            None if self.map.version() == MapVersion::ZERO => Err(RequestError::NotReady),
            None => Err(RequestError::UnknownKeyspace { keyspace: name.to_owned() }),
        }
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

    /// Builds the request to a group, if the keyspace allows the operation.
    fn request(&self, keyspace: &Keyspace, group: GroupId, operation: Operation) -> Result<GroupRequest, RequestError> {
        keyspace.check_operation(&operation)?;
        let map_version = self.map.version();
        Ok(GroupRequest { keyspace: keyspace.id, group, map_version, deadline: self.deadline, operation })
    }

    pub(super) fn get(&self, wire: v1::GetRequest) -> Result<GroupRequest, RequestError> {
        let keyspace = self.keyspace(&wire.keyspace)?;
        let consistency = ReadConsistency::decode(keyspace, wire.options)?;
        self.check_session(consistency.session.as_ref())?;
        let group = keyspace.group_of(&wire.key);
        self.request(keyspace, group, consistency.request(keyspace, group, Query::get(vec![wire.key])))
    }

    /// Converts a put, delete, increment or append.
    pub(super) fn write(
        &self,
        wire: impl TryInto<SingleKeyWrite, Error = RequestError>,
    ) -> Result<GroupRequest, RequestError> {
        let write = wire.try_into()?;
        let keyspace = self.keyspace(&write.keyspace)?;
        let group = keyspace.group_of(&write.op.key);
        self.check_session(write.session.as_ref())?;
        write.check(keyspace)?;
        let (operation, _) = write.into_operation(keyspace, group);
        self.request(keyspace, group, operation)
    }

    /// Converts a request for the outcome of an earlier write. It goes to the group of that write's key.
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

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_cluster::{ClusterId, KeyspaceOptions, NodeInfo};
    use fulcrum_placement::AddKeyspace;
    use fulcrum_types::{MapVersion, Mode, NodeId};

    fn map() -> ClusterMap {
        let mut map = ClusterMap::new(ClusterId::new("test").unwrap());
        map.set_node(NodeId(1), NodeInfo::new("127.0.0.1:1"));
        map.add_keyspace("users", KeyspaceOptions::of(Mode::Sync, 1)).unwrap();
        map.with_version(MapVersion(5))
    }

    fn frame(map: &ClusterMap) -> RequestConverter {
        RequestConverter { map: Arc::new(map.clone()), deadline: Duration::from_secs(1) }
    }

    #[test]
    fn a_node_without_a_map_does_not_deny_that_a_keyspace_exists() {
        let frame = RequestConverter {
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
}
