//! Checks the rights that each request of the public API needs, per keyspace. This check comes before any other
//! processing, so it also counts the requests of each client.
//!
//! A conditional write or an increment also requires the read right, because its outcome reveals data. Looking up the
//! outcome of a write or transaction requires the write right. A write of a restore requires the admin right.
//!
//! No right allows a call for keys to name the storage of a lock.

use crate::auth::Caller;
use fulcrum_api::wire::status::error_to_status;
use fulcrum_api::wire::v1::{self, pipeline_op::Op, watch_request::Keys};
use fulcrum_cluster::key::reject_lock_key;
use fulcrum_cluster::rights::Scope;
use fulcrum_types::{RequestError, Right, WriteOp};
use std::iter::{empty, once};
use tonic::{Request, Status};

/// A request that requires rights.
pub trait Needs {
    /// Checks that `caller` has all required rights.
    ///
    /// # Errors
    /// Names the first missing right.
    fn check_rights(&self, caller: &Caller) -> Result<(), RequestError>;

    /// The keys, prefixes and bounds by which the request reads or changes data.
    fn keys(&self) -> impl Iterator<Item = &[u8]> {
        empty()
    }

    /// How often the request counts towards the busiest clients: once for each key of a batch or transaction.
    fn requests(&self) -> usize {
        1
    }

    /// Counts the request for its caller, and checks the rights. A service calls this once per request.
    ///
    /// # Errors
    /// Names the first missing right, or a key that belongs to a lock.
    fn check(&self, caller: &Caller) -> Result<(), RequestError> {
        caller.count_requests(self.requests());
        self.check_rights(caller)?;
        Ok(self.keys().try_for_each(reject_lock_key)?)
    }
}

/// Returns the request if its caller has the required rights.
///
/// # Errors
/// The missing right, as a gRPC status.
pub fn permitted<T: Needs>(request: Request<T>) -> Result<T, Status> {
    let caller = Caller::of(&request)?;
    let request = request.into_inner();
    request.check(&caller).map_err(|error| error_to_status(&error))?;
    Ok(request)
}

/// Requires the admin right if the context marks the write as part of a restore.
fn check_restore(caller: &Caller, keyspace: &str, context: &[u8]) -> Result<(), RequestError> {
    match WriteOp::restore_floor(context) {
        Some(_) => caller.authorize(Right::Admin, keyspace),
        None => Ok(()),
    }
}

impl Needs for v1::GetRequest {
    fn keys(&self) -> impl Iterator<Item = &[u8]> {
        once(&self.key[..])
    }

    fn check_rights(&self, caller: &Caller) -> Result<(), RequestError> {
        caller.authorize(Right::Read, &self.keyspace)
    }
}

impl Needs for v1::BatchGetRequest {
    fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.keys.iter().map(|key| &key[..])
    }

    fn requests(&self) -> usize {
        self.keys.len()
    }

    fn check_rights(&self, caller: &Caller) -> Result<(), RequestError> {
        caller.authorize(Right::Read, &self.keyspace)
    }
}

impl Needs for v1::ScanRequest {
    fn keys(&self) -> impl Iterator<Item = &[u8]> {
        [&self.prefix[..], &self.start, &self.end].into_iter()
    }

    fn check_rights(&self, caller: &Caller) -> Result<(), RequestError> {
        caller.authorize(Right::Read, &self.keyspace)
    }
}

impl Needs for v1::BeginSnapshotRequest {
    fn check_rights(&self, caller: &Caller) -> Result<(), RequestError> {
        self.keyspaces.iter().try_for_each(|keyspace| caller.authorize(Right::Read, keyspace))
    }
}

impl Needs for v1::DeleteRangeRequest {
    fn keys(&self) -> impl Iterator<Item = &[u8]> {
        [&self.prefix[..], &self.start, &self.end].into_iter()
    }

    /// The counts and the resume tokens reveal keys.
    fn check_rights(&self, caller: &Caller) -> Result<(), RequestError> {
        check_read_and_write(caller, &self.keyspace)
    }
}

impl Needs for v1::WatchRequest {
    fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.keys.iter().map(|(Keys::Key(key) | Keys::Prefix(key))| &key[..])
    }

    fn check_rights(&self, caller: &Caller) -> Result<(), RequestError> {
        caller.authorize(Right::Read, &self.keyspace)
    }
}

impl Needs for v1::MirrorRequest {
    fn keys(&self) -> impl Iterator<Item = &[u8]> {
        once(&self.prefix[..])
    }

    fn check_rights(&self, caller: &Caller) -> Result<(), RequestError> {
        caller.authorize(Right::Read, &self.keyspace)
    }
}

impl Needs for v1::AwaitLockRequest {
    fn check_rights(&self, caller: &Caller) -> Result<(), RequestError> {
        check_read_and_write(caller, &self.keyspace)
    }
}

impl Needs for v1::WriteLockRequest {
    fn check_rights(&self, caller: &Caller) -> Result<(), RequestError> {
        check_read_and_write(caller, &self.keyspace)
    }
}

impl Needs for v1::GetLockRequest {
    fn check_rights(&self, caller: &Caller) -> Result<(), RequestError> {
        caller.authorize(Right::Read, &self.keyspace)
    }
}

impl Needs for v1::ListLocksRequest {
    fn check_rights(&self, caller: &Caller) -> Result<(), RequestError> {
        caller.authorize(Right::Read, &self.keyspace)
    }
}

impl Needs for v1::PutRequest {
    fn keys(&self) -> impl Iterator<Item = &[u8]> {
        once(&self.key[..])
    }

    fn check_rights(&self, caller: &Caller) -> Result<(), RequestError> {
        check_restore(caller, &self.keyspace, &self.context)?;
        check_write(caller, &self.keyspace, is_conditional(self.condition.as_ref()))
    }
}

impl Needs for v1::DeleteRequest {
    fn keys(&self) -> impl Iterator<Item = &[u8]> {
        once(&self.key[..])
    }

    fn check_rights(&self, caller: &Caller) -> Result<(), RequestError> {
        check_restore(caller, &self.keyspace, &self.context)?;
        check_write(caller, &self.keyspace, is_conditional(self.condition.as_ref()))
    }
}

impl Needs for v1::AppendRequest {
    fn keys(&self) -> impl Iterator<Item = &[u8]> {
        once(&self.prefix[..])
    }

    fn check_rights(&self, caller: &Caller) -> Result<(), RequestError> {
        caller.authorize(Right::Write, &self.keyspace)
    }
}

impl Needs for v1::IncrementRequest {
    fn keys(&self) -> impl Iterator<Item = &[u8]> {
        once(&self.key[..])
    }

    fn check_rights(&self, caller: &Caller) -> Result<(), RequestError> {
        check_read_and_write(caller, &self.keyspace)
    }
}

impl Needs for v1::BatchWriteRequest {
    fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.writes.iter().map(|write| &write.key[..])
    }

    fn requests(&self) -> usize {
        self.writes.len()
    }

    fn check_rights(&self, caller: &Caller) -> Result<(), RequestError> {
        for entry in &self.writes {
            check_restore(caller, &self.keyspace, &entry.context)?;
        }
        check_write(caller, &self.keyspace, self.writes.iter().any(reveals_data))
    }
}

impl Needs for v1::GetOutcomeRequest {
    fn check_rights(&self, caller: &Caller) -> Result<(), RequestError> {
        caller.authorize(Right::Write, &self.keyspace)
    }
}

/// Checks an operation of a pipeline as [`Needs::check`] checks the equivalent call.
///
/// # Errors
/// As for that function.
pub fn check_operation(op: &Op, caller: &Caller) -> Result<(), RequestError> {
    match op {
        Op::Get(get) => get.check(caller),
        Op::Put(put) => put.check(caller),
        Op::Delete(delete) => delete.check(caller),
        Op::Increment(increment) => increment.check(caller),
        Op::Append(append) => append.check(caller),
        Op::BatchGet(batch) => batch.check(caller),
        Op::BatchWrite(batch) => batch.check(caller),
        Op::Scan(scan) => scan.check(caller),
        Op::WriteLock(write) => write.check(caller),
    }
}

impl Needs for v1::TransactionReadRequest {
    fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.keys.iter().map(|key| &key.key[..])
    }

    fn requests(&self) -> usize {
        self.keys.len() + self.ranges.len()
    }

    fn check_rights(&self, caller: &Caller) -> Result<(), RequestError> {
        self.keys.iter().try_for_each(|key| caller.authorize(Right::Read, &key.keyspace))?;
        self.ranges.iter().try_for_each(|range| caller.authorize(Right::Read, &range.keyspace))
    }
}

impl Needs for v1::CommitRequest {
    fn keys(&self) -> impl Iterator<Item = &[u8]> {
        let read = self.reads.iter().map(|read| &read.key[..]);
        read.chain(self.conditions.iter().map(|condition| &condition.key[..]))
    }

    fn requests(&self) -> usize {
        self.writes.len()
    }

    fn check_rights(&self, caller: &Caller) -> Result<(), RequestError> {
        for read in &self.reads {
            caller.authorize(Right::Read, &read.keyspace)?;
        }
        for range in &self.ranges {
            caller.authorize(Right::Read, &range.keyspace)?;
        }
        for condition in &self.conditions {
            caller.authorize(Right::Read, &condition.keyspace)?;
        }
        for fence in &self.fences {
            caller.authorize(Right::Read, &fence.keyspace)?;
        }

        for entry in &self.writes {
            check_write(caller, &entry.keyspace, entry.write.as_ref().is_some_and(reveals_data))?;
        }
        Ok(())
    }
}

impl Needs for v1::TransactionOutcomeRequest {
    /// Without `first_written`, the home group is unknown and the lookup asks every group. Such a lookup requires the
    /// write right in all keyspaces.
    fn check_rights(&self, caller: &Caller) -> Result<(), RequestError> {
        let keyspace = self.first_written.as_ref().map(|key| key.keyspace.as_str());
        caller.authorize(Right::Write, keyspace.unwrap_or(Scope::ALL))
    }
}

impl Needs for v1::ListInDoubtRequest {
    /// A request without a keyspace needs no right, because the response lists only keyspaces that the caller can read.
    fn check_rights(&self, caller: &Caller) -> Result<(), RequestError> {
        match self.keyspace.as_str() {
            "" => Ok(()),
            keyspace => caller.authorize(Right::Read, keyspace),
        }
    }
}

/// Whether the outcome of a write depends on the key's value.
fn reveals_data(write: &v1::Write) -> bool {
    is_conditional(write.condition.as_ref()) || matches!(write.mutation, Some(v1::write::Mutation::Increment(_)))
}

fn is_conditional(condition: Option<&v1::Condition>) -> bool {
    condition.is_some_and(|condition| condition.must.is_some())
}

fn check_write(caller: &Caller, keyspace: &str, reveals_data: bool) -> Result<(), RequestError> {
    if reveals_data { check_read_and_write(caller, keyspace) } else { caller.authorize(Right::Write, keyspace) }
}

fn check_read_and_write(caller: &Caller, keyspace: &str) -> Result<(), RequestError> {
    caller.authorize(Right::Write, keyspace)?;
    caller.authorize(Right::Read, keyspace)
}
