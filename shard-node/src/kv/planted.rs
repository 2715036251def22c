//! Functions of the key-value service that only planted bugs use.

use super::KeyValueService;
use crate::bugs::{Bug, as_if_applied};
use crate::event::RequestId;
use crate::kv::state_machine::{Command, encode_writes};
use crate::storage::{Generation, Reader, Space, StateKind, StorageError, Store, state_range};
use bytes::Bytes;
use fulcrum_types::{
    Answer, CommittedPart, Decision, GroupId, Index, PrepareRequest, TransactionAnswer, Version, Vote,
};

#[cfg(feature = "planted-bugs")]
impl super::state_machine::StateMachine {
    /// Plants a bug in a state machine that runs without a node.
    pub fn plant(&mut self, bug: Bug) {
        self.bugs.plant(bug);
    }
}

impl KeyValueService {
    /// Applies planted bugs to a request's command: alters the command, or saves it for
    /// [`KeyValueService::early_answer`].
    pub(super) fn plant_in_command(&mut self, id: RequestId, command: &mut Bytes) {
        let bugs = &self.machine.bugs;
        if bugs.has(Bug::SkipRetryTable)
            && let Ok(Command::Write(mut requests)) = Command::decode(command.clone())
        {
            requests.iter_mut().for_each(|request| request.idempotency = None);
            *command = encode_writes(&requests);
        }
        if (bugs.has(Bug::ReplyBeforeAcknowledged) || bugs.has(Bug::AnswerBeforeDecided))
            && let Ok(early) = Command::decode(command.clone())
        {
            self.writes.early.insert(id, early);
        }
    }

    /// Some planted bugs reply as soon as the command is appended to the log. If such a bug is enabled for this
    /// command, returns the premature answer.
    pub(super) fn early_answer(&mut self, id: RequestId, index: Index) -> Option<Answer> {
        let bugs = &self.machine.bugs;
        match self.writes.early.remove(&id)? {
            Command::Write(requests) if bugs.has(Bug::ReplyBeforeAcknowledged) => match &requests[..] {
                [request] => Some(Answer::Written(vec![Ok(as_if_applied(index, request.ops.len()))])),
                _ => None,
            },
            Command::Prepare { request, .. } if request.decides() && bugs.has(Bug::AnswerBeforeDecided) => {
                Some(as_if_decided(index, *request))
            }
            _ => None,
        }
    }
}

fn as_if_decided(index: Index, request: PrepareRequest) -> Answer {
    let mut parts = request.votes;
    parts.push(CommittedPart::new(request.home, Version(index.0)));
    let fingerprint = request.fingerprint;
    let decision = Decision::Committed { fingerprint, parts };
    Answer::Transaction(TransactionAnswer::Vote(Vote::Decided(decision)))
}

/// Deletes the retry table of a state.
pub(super) fn delete_retry_table(
    store: &mut Store,
    group: GroupId,
    generation: Generation,
) -> Result<(), StorageError> {
    for kind in [StateKind::Outcome, StateKind::Client, StateKind::ClientDue] {
        let (start, end) = state_range(group, generation, kind);
        let doomed: Result<Vec<_>, _> = store.range(Space::State, &start, &end).collect();
        for (key, _) in doomed? {
            store.delete(Space::State, key);
        }
    }
    Ok(())
}
