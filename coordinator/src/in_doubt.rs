//! Lists unfinished transactions. It asks every group directly, without the core, and merges the answers.

use crate::coordinator::Coordinator;
use fulcrum_routing::GroupClient;
use fulcrum_server::auth::Caller;
use fulcrum_types::{
    Answer, Answered, InDoubt, ListInDoubt, Operation, Participant, Pending, RequestError, TransactionAnswer,
    TransactionInfo, TransactionOperation,
};
use futures::{Stream, StreamExt};
use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of transactions in a list. It is also the default if the request sets no limit.
const LISTED_MAX: u32 = 1_000;
/// Number of groups asked concurrently.
pub(crate) const CONCURRENT_GROUPS: usize = 32;
/// Time limit for one group to answer. A group that exceeds it is listed in the result's `silent` field. The result
/// still contains the answers of the other groups.
pub(crate) const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

impl Coordinator {
    /// Lists unfinished transactions of all groups in keyspaces that the caller can see, oldest first.
    /// The list names the groups that did not answer.
    ///
    /// # Errors
    /// The keyspace is unknown or `async`, or too many list requests are in progress.
    pub async fn list(&self, request: ListInDoubt, caller: &Caller, until: Instant) -> Result<InDoubt, RequestError> {
        let groups = self.groups_to_list(request.keyspace.as_deref(), caller)?;
        let _permit = self.lists().try_acquire().map_err(|_| RequestError::Overloaded)?;

        // Silent groups must leave time for the response.
        let half = until.saturating_duration_since(Instant::now()) / 2;
        let mut answers = self.pending_in_each(groups, half.min(ANSWER_TIMEOUT));

        // Merge the answers as they arrive.
        let limit = if request.limit == 0 { LISTED_MAX } else { request.limit };
        let limit = limit.min(LISTED_MAX) as usize;
        let is_requested = |info: &TransactionInfo| request.unresolved || info.pending == Pending::InDoubt;
        let mut list = InDoubt::default();
        while let Some((Participant { group, .. }, answer)) = answers.next().await {
            let Some(found) = answer else {
                list.silent.push(group);
                continue;
            };
            let found = found.into_iter().filter(is_requested).map(|info| (group, info));
            list.transactions.extend(found);

            // Truncate after each answer, so that memory use does not grow with the number of groups.
            list.transactions.sort_by_key(|(group, info)| (Reverse(info.age), info.id, *group));
            list.transactions.truncate(limit);
        }

        list.silent.sort_unstable();
        Ok(list)
    }

    /// Applies [`pending_in`] to [`CONCURRENT_GROUPS`] groups at a time, and yields the answers as they arrive.
    pub(crate) fn pending_in_each(&self, groups: Vec<Participant>, timeout: Duration) -> impl Stream<Item = Listed> {
        let answers = groups.into_iter().map(move |to| pending_in(self.groups(), to, timeout));
        futures::stream::iter(answers).buffer_unordered(CONCURRENT_GROUPS)
    }

    /// Returns the groups of `keyspace`. Without one, returns the groups of all keyspaces that the caller can see.
    fn groups_to_list(&self, keyspace: Option<&str>, caller: &Caller) -> Result<Vec<Participant>, RequestError> {
        let map = self.map();
        let Some(name) = keyspace else {
            let is_visible = |group: &Participant| {
                map.keyspace(group.keyspace).is_some_and(|keyspace| caller.can_read(&keyspace.name))
            };
            return Ok(map.transactional_groups().filter(is_visible).collect());
        };

        let keyspace =
            map.keyspace_by_name(name).ok_or_else(|| RequestError::UnknownKeyspace { keyspace: name.to_owned() })?;
        if !keyspace.may_hold_transactions() {
            return Err(RequestError::NoTransactions { keyspace: keyspace.name.clone(), mode: keyspace.options.mode });
        }
        Ok(map.transactional_groups().filter(|group| group.keyspace == keyspace.id).collect())
    }
}

/// A group with its unfinished transactions, or with `None` if it has not answered in time.
type Listed = (Participant, Option<Vec<TransactionInfo>>);

/// Asks a group for its unfinished transactions.
pub(crate) async fn pending_in(client: Arc<dyn GroupClient>, to: Participant, timeout: Duration) -> Listed {
    // Set no limit in the request. The group itself caps the list at `MAX_TRANSACTION_KEYS` entries and lists in-doubt
    // transactions first.
    let operation = Operation::Transaction(TransactionOperation::List { limit: u32::MAX });
    let response = client.ask(to, operation, timeout);

    let found = match tokio::time::timeout(timeout, response).await {
        Ok(Ok(Answered { answer: Answer::Transaction(TransactionAnswer::List(found)), .. })) => Some(found),
        Ok(Err(error)) => {
            tracing::debug!(group = %to.group, %error, "cannot list the in-doubt transactions of a group");
            None
        }
        Ok(Ok(_)) | Err(_) => None,
    };
    (to, found)
}
