//! Requests of scripts to groups. Most of these functions run the simulation until the response arrives.

use super::World;
use super::group_calls::Owner;
use crate::environment::time::{MS, SEC, Time};
use fulcrum_types::{Answered, GroupId, NodeId, Operation, Participant, RequestError};

/// How long a script waits for a response.
pub const SCRIPT_TIMEOUT: Time = 8 * SEC;

/// The last request of a script.
#[derive(Default)]
pub(super) struct ScriptRequests {
    number: u64,
    response: Option<Result<Answered, RequestError>>,
}

impl ScriptRequests {
    fn begin(&mut self) -> Owner {
        *self = Self { number: self.number + 1, response: None };
        Owner::Script(self.number)
    }

    pub(super) fn on_response(&mut self, number: u64, result: Result<Answered, RequestError>) {
        if number == self.number {
            self.response = Some(result);
        }
    }
}

impl World {
    /// Sends one request to one replica, and waits for the response, which can be a redirect.
    ///
    /// # Errors
    /// The error of the replica. The outcome is unknown if no response arrives within `timeout`.
    pub fn call_node(
        &mut self,
        node: NodeId,
        group: GroupId,
        operation: Operation,
        timeout: Time,
    ) -> Result<Answered, RequestError> {
        let keyspace = self.plan.map.keyspace_of(group).map(|keyspace| keyspace.id);
        let to = Participant::new(keyspace.unwrap_or_default(), group);
        let owner = self.script_requests.begin();
        self.call_replica(owner, (to, node), operation, timeout);

        let response = self.await_group_response(self.now + timeout + MS);
        response.unwrap_or_else(|| Err(RequestError::Unknown { reason: "no response before the timeout".into() }))
    }

    /// Calls a group and waits. Returns `None` if no response arrives.
    pub fn call_group_from_script(
        &mut self,
        to: Participant,
        operation: Operation,
    ) -> Option<Result<Answered, RequestError>> {
        self.begin_group_call(to, operation);
        self.await_group_response(self.now + SCRIPT_TIMEOUT)
    }

    /// Calls a group without waiting.
    pub(crate) fn begin_group_call(&mut self, to: Participant, operation: Operation) {
        let owner = self.script_requests.begin();
        self.call_group(owner, to, operation, SCRIPT_TIMEOUT);
    }

    /// Waits for the response to the last request, at most until `until`.
    pub(crate) fn await_group_response(&mut self, until: Time) -> Option<Result<Answered, RequestError>> {
        while self.now < until && self.script_requests.response.is_none() && self.failure.is_none() {
            self.run_until(self.now + MS);
        }
        self.script_requests.response.take()
    }
}
