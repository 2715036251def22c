//! The requests that a replica has admitted and not yet answered.

mod read_table;
mod write_table;

pub(super) use read_table::{
    EvaluatedRead, FoundIntent, IntentRule, IntentTarget, PermittedRead, Read, ReadKind, ReadResult, Reads,
    TransactionRead,
};
pub(super) use write_table::{Acknowledgement, CompleteWrite, PendingWrite, Writes};

use crate::context::NodeContext;
use crate::event::RequestId;
use crate::log::ReplicaFault;
use fulcrum_types::{Level, Mono, Now, RequestError};

/// The id, arrival time and deadline of a request.
pub(super) struct Arrival {
    pub(crate) id: RequestId,
    pub(crate) now: Now,
    pub(super) deadline: Mono,
}

impl Arrival {
    /// Returns the request as a read.
    pub(super) fn read(&self, level: Level, kind: ReadKind) -> Read {
        Read::new(self.now.mono, self.deadline, level, kind)
    }

    /// Answers the request with an error. Always returns `Ok`, because a rejected request is no fault of the replica.
    pub(super) fn reject(&self, node: &mut NodeContext, error: RequestError) -> Result<(), ReplicaFault> {
        node.reply(self.id, Err(error));
        Ok(())
    }
}
