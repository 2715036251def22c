//! Script commands that act as clients, and the formatting of their responses.

use super::{CommandOutput, Story, Transaction, text};
use bytes::Bytes;
use fulcrum_sim::environment::time::{MS, Time, WALL_ORIGIN_MS};
use fulcrum_sim::workloads::transactions::workload::{CoordinatorRequest, in_item_order, reads_of};
use fulcrum_sim::world::SCRIPT_TIMEOUT;
use fulcrum_two_phase::Reply;
use fulcrum_types::{
    AbortCause, CommitRequest, Decision, InKeyspace, KeyWrite, Mutation, Priority, RangeRows, RequestError,
    SessionToken, TransactionId, TransactionState,
};

impl Story {
    fn transaction(&mut self, name: &str) -> Result<&mut Transaction, String> {
        let known = self.transactions.get_mut(name);
        known.ok_or_else(|| format!("transaction {name} has not begun"))
    }

    pub(super) fn begin(&mut self, name: &str, first: Option<&str>) -> CommandOutput {
        self.world.run_until(self.world.now + MS);
        self.sequence += 1;
        let id = TransactionId::new(WALL_ORIGIN_MS + self.world.now / MS, 1, self.sequence);
        let priority = match first {
            Some(first) => self.transaction(first)?.priority,
            None => Priority(id),
        };
        let begun = Transaction { id, priority, ..Transaction::default() };
        self.transactions.insert(name.into(), begun);
        Ok(Vec::new())
    }

    pub(super) fn read(&mut self, name: &str, keys: &[&str], consistent: bool) -> CommandOutput {
        let items = keys.iter().map(|key| self.item(key)).collect::<Result<Vec<_>, _>>()?;
        let id = self.transaction(name)?.id;
        let (parts, places) = reads_of(&items, &SessionToken::default());
        let priority = self.transaction(name)?.priority;
        let request = CoordinatorRequest::Read { id, priority, parts, consistent };
        let values = match self.world.call_from_script(self.coordinator, request) {
            Some(Ok(Reply::Values { parts, .. })) => parts,
            other => return Err(format!("no values: {other:?}")),
        };
        let seen = in_item_order(&places, values);
        let response: Vec<String> = keys.iter().zip(&seen).map(|(key, seen)| format!("{key}={}", text(seen))).collect();
        self.transaction(name)?.reads.extend(items.into_iter().zip(seen));
        Ok(vec![format!("{name} reads {}", response.join(" "))])
    }

    pub(super) fn scan(&mut self, name: &str, prefix: &str) -> CommandOutput {
        let item = self.item(prefix)?;
        let id = self.transaction(name)?.id;
        let RangeRows { rows, check } =
            self.world.read_prefix_from_script(self.coordinator, id, item.at, item.key.key)?;
        self.transaction(name)?.ranges.push(InKeyspace { keyspace: item.keyspace, what: check });
        Ok(vec![format!("{name} finds {} keys", rows.len())])
    }

    pub(super) fn write(&mut self, name: &str, writes: &[&str]) -> CommandOutput {
        for write in writes {
            let (key, value) = write.split_once('=').ok_or("a write must look like x=1")?;
            let item = self.item(key)?;
            let value = Bytes::copy_from_slice(value.as_bytes());
            self.transaction(name)?.writes.push((item, value));
        }
        Ok(Vec::new())
    }

    /// Commits and waits for the response.
    pub(super) fn commit(&mut self, name: &str, faults: &[&str]) -> CommandOutput {
        self.send_commit(name, SCRIPT_TIMEOUT, faults)?;
        self.await_commit(name)
    }

    /// Sends a commit with everything that the transaction has read and written. A repeated commit uses the same id.
    pub(super) fn send_commit(&mut self, name: &str, timeout: Time, faults: &[&str]) -> CommandOutput {
        let commit = Box::new(self.transaction(name)?.as_request());
        self.world.transactions.coordinators[self.coordinator].crashes_before = None;
        for fault in faults {
            self.schedule_fault(fault)?;
        }
        let dies = self.world.transactions.coordinators[self.coordinator].crashes_before.is_some();
        let call = self.world.begin_script_call(self.coordinator, CoordinatorRequest::Commit(commit), timeout);
        self.call = Some(call);
        if dies {
            self.coordinator = 1 - self.coordinator;
        }
        Ok(Vec::new())
    }

    pub(super) fn await_commit(&mut self, name: &str) -> CommandOutput {
        let call = self.call.take().ok_or("no commit is in flight")?;
        let response = self.world.await_script_response(&call);
        Ok(vec![self.describe_outcome(name, response)])
    }

    /// Looks up the outcome of a transaction. With `settle`, an undecided transaction is aborted.
    pub(super) fn look_up(&mut self, name: &str, settle: bool) -> CommandOutput {
        let transaction = self.transaction(name)?;
        let request = CoordinatorRequest::LookUp {
            home_slot: None,
            id: transaction.id,
            places: transaction.writes.first().map(|(item, _)| item.at).into_iter().collect(),
            settle: settle.then_some(AbortCause::Client),
        };
        let response = self.world.call_from_script(self.coordinator, request);
        Ok(vec![self.describe_outcome(name, response)])
    }

    fn describe_outcome(&self, name: &str, response: Option<Result<Reply, RequestError>>) -> String {
        match response {
            Some(Ok(Reply::Committed { .. })) => format!("{name} is committed"),
            Some(Ok(Reply::State { state, .. })) => format!("{name} is {}", describe_state(&state)),
            Some(Ok(other)) => format!("{name} receives {other:?}"),
            Some(Err(RequestError::Unknown { .. })) => format!("{name} has an unknown outcome"),
            Some(Err(error)) => format!("{name} fails: {}", self.with_names(&error.to_string())),
            None => format!("{name} receives no response"),
        }
    }

    /// Replaces transaction ids with their names in the script.
    fn with_names(&self, response: &str) -> String {
        let named = self.transactions.iter();
        named.fold(response.to_owned(), |response, (name, transaction)| {
            response.replace(&transaction.id.to_string(), name)
        })
    }
}

fn describe_state(state: &TransactionState) -> String {
    match state {
        TransactionState::Decided(Decision::Committed { .. }) => "found committed".into(),
        TransactionState::Decided(Decision::Aborted(cause)) => format!("found aborted ({})", cause.name()),
        TransactionState::Promised { .. } => "found undecided".into(),
        TransactionState::NotSeen => "not found".into(),
        TransactionState::Expired => "expired".into(),
    }
}

impl Transaction {
    fn as_request(&self) -> CommitRequest {
        let mut commit = CommitRequest { id: self.id, priority: self.priority, ..CommitRequest::default() };
        commit.ranges.clone_from(&self.ranges);
        for (item, seen) in &self.reads {
            commit.reads.push(item.in_keyspace(seen.check(item.key.key.clone())));
        }
        for (item, value) in &self.writes {
            commit.writes.push(item.in_keyspace(KeyWrite::new(item.key.key.clone(), Mutation::put(value.clone()))));
        }
        commit
    }
}
