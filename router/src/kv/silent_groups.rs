//! Rejects the reads that need a group from their own `silent_groups`.
//!
//! A mirror does not know the group of a key. It therefore asks the router, and answers from its copy after this error.

use crate::dispatch::Dispatch;
use fulcrum_api::wire::v1::{self, pipeline_op::Op};
use fulcrum_cluster::Keyspace;
use fulcrum_types::{GroupId, KeyRange, RequestError};

/// A read that can list silent groups.
pub(super) trait ListsSilentGroups {
    fn keyspace_and_options(&self) -> (&str, Option<&v1::ReadOptions>);

    /// The groups that the read needs.
    fn groups(&self, keyspace: &Keyspace) -> Vec<GroupId>;

    /// Fails if the read needs one of its silent groups.
    fn reject_silent(&self, dispatch: &Dispatch) -> Result<(), RequestError> {
        let (keyspace, options) = self.keyspace_and_options();
        let Some(options) = options.filter(|options| !options.silent_groups.is_empty()) else { return Ok(()) };

        // A client can list any number of groups, so the search is in those of the read.
        let mut groups = self.groups(&*dispatch.keyspace(keyspace)?);
        groups.sort_unstable();
        let mut silent = options.silent_groups.iter().copied().map(GroupId);
        match silent.find(|group| groups.binary_search(group).is_ok()) {
            Some(group) => Err(RequestError::GroupSilent { group }),
            None => Ok(()),
        }
    }
}

impl ListsSilentGroups for v1::GetRequest {
    fn keyspace_and_options(&self) -> (&str, Option<&v1::ReadOptions>) {
        (&self.keyspace, self.options.as_ref())
    }

    fn groups(&self, keyspace: &Keyspace) -> Vec<GroupId> {
        vec![keyspace.group_of(&self.key)]
    }
}

impl ListsSilentGroups for v1::BatchGetRequest {
    fn keyspace_and_options(&self) -> (&str, Option<&v1::ReadOptions>) {
        (&self.keyspace, self.options.as_ref())
    }

    fn groups(&self, keyspace: &Keyspace) -> Vec<GroupId> {
        self.keys.iter().map(|key| keyspace.group_of(key)).collect()
    }
}

impl ListsSilentGroups for v1::ScanRequest {
    fn keyspace_and_options(&self) -> (&str, Option<&v1::ReadOptions>) {
        (&self.keyspace, self.options.as_ref())
    }

    fn groups(&self, keyspace: &Keyspace) -> Vec<GroupId> {
        let range = KeyRange::prefix(&self.prefix).intersect(KeyRange::new(self.start.clone(), self.end.clone()));
        match keyspace.slot_of_range(&range) {
            Some(slot) => vec![keyspace.slots.group_of(slot)],
            None => keyspace.slots.sets().keys().copied().collect(),
        }
    }
}

/// The same for an operation of a pipeline.
pub(super) fn reject_silent(op: &Op, dispatch: &Dispatch) -> Result<(), RequestError> {
    match op {
        Op::Get(get) => get.reject_silent(dispatch),
        Op::BatchGet(batch) => batch.reject_silent(dispatch),
        Op::Scan(scan) => scan.reject_silent(dispatch),
        Op::Put(_) | Op::Delete(_) | Op::Increment(_) | Op::Append(_) | Op::BatchWrite(_) | Op::WriteLock(_) => Ok(()),
    }
}
