//! Checks the rights that each request of the public API needs, per keyspace. This check comes before any other
//! processing, so it also counts the requests of each client.
//!
//! A conditional write or an increment also requires the read right, because its outcome reveals data. Looking up the
//! outcome of a write or transaction requires the write right. A write of a restore requires the admin right.

use crate::auth::Caller;
use fulcrum_api::wire::status::error_to_status;
use fulcrum_api::wire::v1;
use fulcrum_cluster::rights::Scope;
use fulcrum_types::{RequestError, Right, WriteOp};
use tonic::{Request, Status};

/// A request that requires rights.
pub trait Needs {
    /// Checks that `caller` has all required rights.
    ///
    /// # Errors
    /// Names the first missing right.
    fn check_rights(&self, caller: &Caller) -> Result<(), RequestError>;

    /// How often the request counts towards the busiest clients: once for each key of a batch or transaction.
    fn requests(&self) -> usize {
        1
    }

    /// Counts the request for its caller, and checks the rights. A service calls this once per request.
    ///
    /// # Errors
    /// Names the first missing right.
    fn check(&self, caller: &Caller) -> Result<(), RequestError> {
        caller.count_requests(self.requests());
        self.check_rights(caller)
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
    fn check_rights(&self, caller: &Caller) -> Result<(), RequestError> {
        caller.authorize(Right::Read, &self.keyspace)
    }
}

impl Needs for v1::BatchGetRequest {
    fn requests(&self) -> usize {
        self.keys.len()
    }

    fn check_rights(&self, caller: &Caller) -> Result<(), RequestError> {
        caller.authorize(Right::Read, &self.keyspace)
    }
}

impl Needs for v1::ScanRequest {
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
    /// The counts and the resume tokens reveal keys.
    fn check_rights(&self, caller: &Caller) -> Result<(), RequestError> {
        check_read_and_write(caller, &self.keyspace)
    }
}

impl Needs for v1::WatchRequest {
    fn check_rights(&self, caller: &Caller) -> Result<(), RequestError> {
        caller.authorize(Right::Read, &self.keyspace)
    }
}

impl Needs for v1::AwaitLockRequest {
    fn check_rights(&self, caller: &Caller) -> Result<(), RequestError> {
        check_read_and_write(caller, &self.keyspace)
    }
}

impl Needs for v1::PutRequest {
    fn check_rights(&self, caller: &Caller) -> Result<(), RequestError> {
        check_restore(caller, &self.keyspace, &self.context)?;
        check_write(caller, &self.keyspace, is_conditional(self.condition.as_ref()))
    }
}

impl Needs for v1::DeleteRequest {
    fn check_rights(&self, caller: &Caller) -> Result<(), RequestError> {
        check_restore(caller, &self.keyspace, &self.context)?;
        check_write(caller, &self.keyspace, is_conditional(self.condition.as_ref()))
    }
}

impl Needs for v1::IncrementRequest {
    fn check_rights(&self, caller: &Caller) -> Result<(), RequestError> {
        check_read_and_write(caller, &self.keyspace)
    }
}

impl Needs for v1::BatchWriteRequest {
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

impl Needs for v1::pipeline_op::Op {
    fn requests(&self) -> usize {
        match self {
            Self::BatchGet(batch) => batch.requests(),
            Self::BatchWrite(batch) => batch.requests(),
            _ => 1,
        }
    }

    fn check_rights(&self, caller: &Caller) -> Result<(), RequestError> {
        match self {
            Self::Get(get) => get.check_rights(caller),
            Self::Put(put) => put.check_rights(caller),
            Self::Delete(delete) => delete.check_rights(caller),
            Self::Increment(increment) => increment.check_rights(caller),
            Self::BatchGet(batch) => batch.check_rights(caller),
            Self::BatchWrite(batch) => batch.check_rights(caller),
            Self::Scan(scan) => scan.check_rights(caller),
        }
    }
}

impl Needs for v1::TransactionReadRequest {
    fn requests(&self) -> usize {
        self.keys.len() + self.ranges.len()
    }

    fn check_rights(&self, caller: &Caller) -> Result<(), RequestError> {
        self.keys.iter().try_for_each(|key| caller.authorize(Right::Read, &key.keyspace))?;
        self.ranges.iter().try_for_each(|range| caller.authorize(Right::Read, &range.keyspace))
    }
}

impl Needs for v1::CommitRequest {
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
