//! Script commands that act as clients, and the formatting of their responses.

use super::{CommandOutput, Story, Transaction, text};
use bytes::Bytes;
use fulcrum_coordinator::{CommitRequest, InKeyspace};
use fulcrum_sim::sim::time::{MS, Time, WALL_ORIGIN_MS};
use fulcrum_sim::sim::transactions::STORY_WAITS;
use fulcrum_sim::sim::transactions::workload::{CoordinatorRequest, reads_of};
use fulcrum_two_phase::Reply;
use fulcrum_types::{
    AbortCause, Decision, KeyWrite, Mutation, Observed, Priority, RangeRows, RequestError, SessionToken, TransactionId,
    TransactionState,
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
        let want = CoordinatorRequest::Read { id, parts, consistent };
        let values = match self.world.call_from_script(self.coordinator, want) {
            Some(Ok(Reply::Values { parts, .. })) => parts,
            other => return Err(format!("no values: {other:?}")),
        };
        let mut seen = vec![Observed::default(); items.len()];
        for (places, part) in places.iter().zip(values) {
            places.iter().zip(part.observed).for_each(|(place, value)| seen[*place] = value);
        }
        let reported: Vec<String> = keys.iter().zip(&seen).map(|(key, seen)| format!("{key}={}", text(seen))).collect();
        self.transaction(name)?.reads.extend(items.into_iter().zip(seen));
        Ok(vec![format!("{name} reads {}", reported.join(" "))])
    }

    pub(super) fn scan(&mut self, name: &str, prefix: &str) -> CommandOutput {
        let (item, id) = (self.item(prefix)?, self.transaction(name)?.id);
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
    pub(super) fn commit(&mut self, name: &str, mishaps: &[&str]) -> CommandOutput {
        self.send_commit(name, STORY_WAITS, mishaps)?;
        self.hear(name)
    }

    /// Sends a commit with everything that the transaction has read and written. A repeated commit uses the same id.
    pub(super) fn send_commit(&mut self, name: &str, timeout: Time, mishaps: &[&str]) -> CommandOutput {
        let commit = Box::new(self.transaction(name)?.as_request());
        self.world.transactions.coordinators[self.coordinator].dies_before = None;
        for mishap in mishaps {
            self.have_in_store(mishap)?;
        }
        let dies = self.world.transactions.coordinators[self.coordinator].dies_before.is_some();
        let called = (self.world).begin_script_call(self.coordinator, CoordinatorRequest::Commit(commit), timeout);
        self.called = Some(called);
        if dies {
            self.coordinator = 1 - self.coordinator;
        }
        Ok(Vec::new())
    }

    pub(super) fn hear(&mut self, name: &str) -> CommandOutput {
        let called = self.called.take().ok_or("no commit is in flight")?;
        let reported = self.world.await_script_response(&called);
        Ok(vec![self.reported(name, reported)])
    }

    /// Looks up the outcome of a transaction. With `settle`, an undecided transaction is aborted.
    pub(super) fn look_up(&mut self, name: &str, settle: bool) -> CommandOutput {
        let transaction = self.transaction(name)?;
        let want = CoordinatorRequest::LookUp {
            home_slot: None,
            id: transaction.id,
            places: transaction.writes.first().map(|(item, _)| item.at).into_iter().collect(),
            settle: settle.then_some(AbortCause::Client),
        };
        let reported = self.world.call_from_script(self.coordinator, want);
        Ok(vec![self.reported(name, reported)])
    }

    fn reported(&self, name: &str, reported: Option<Result<Reply, RequestError>>) -> String {
        match reported {
            Some(Ok(Reply::Committed { .. })) => format!("{name} is committed"),
            Some(Ok(Reply::State { state, .. })) => format!("{name} is {}", state_in_words(&state)),
            Some(Ok(other)) => format!("{name} receives {other:?}"),
            Some(Err(RequestError::Unknown { .. })) => format!("{name} has an unknown outcome"),
            Some(Err(error)) => format!("{name} fails: {}", self.with_names(&error.to_string())),
            None => format!("{name} receives no response"),
        }
    }

    /// Replaces transaction ids with their names in the script.
    fn with_names(&self, reported: &str) -> String {
        let named = self.transactions.iter();
        named.fold(reported.to_owned(), |reported, (name, one)| reported.replace(&one.id.to_string(), name))
    }
}

fn state_in_words(state: &TransactionState) -> String {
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
            let what = seen.check(item.key.key.clone());
            let keyspace = item.keyspace.clone();
            commit.reads.push(InKeyspace { keyspace, what });
        }
        for (item, value) in &self.writes {
            let (key, value) = (item.key.key.clone(), value.clone());
            let mutation = Mutation::Put { value, ttl: None };
            let (keyspace, what) = (item.keyspace.clone(), KeyWrite { key, mutation });
            commit.writes.push(InKeyspace { keyspace, what });
        }
        commit
    }
}
