//! The reads that one watch sends to its groups itself, to load current values or to catch up with a subscription.
//!
//! Each such *step* is a task of its own, so an unavailable group does not delay the others.

use super::Watch;
use super::follow::{GroupWatcher, StepOutcome};
use super::memory::STEP_BYTES;
use super::poll::PAGE_BYTES_MAX;
use fulcrum_server::pools::Account;
use fulcrum_types::{Cursor, GroupId, RequestError};
use futures::FutureExt;
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::task::JoinSet;

/// The sum of the page limits of all concurrent steps. A step with a page of current values needs more memory for its
/// changes before it can send the page, so the pages alone must not use up the memory of the call.
const STEPS_BYTES: usize = 8 * PAGE_BYTES_MAX;
/// While the router watches at least this many groups, each step has the largest page limit, so that few steps run.
const WHOLE_PAGES_GROUPS_MIN: u32 = 5_000;
/// Pages of current values share those bytes down to this size.
const PAGE_BYTES_MIN: usize = 32 * 1024;

/// The steps of one watch. They start in their order, while their pages fit [`STEPS_BYTES`].
#[derive(Default)]
pub(super) struct Steps {
    /// Each returns the size of its page, which counts in `running_bytes`.
    running: JoinSet<(usize, Result<StepOutcome, RequestError>)>,
    running_bytes: usize,
    /// Each has the cursor after which it reads. A group has at most one step.
    waiting: VecDeque<(GroupId, Cursor)>,
}

impl Steps {
    pub(super) fn is_empty(&self) -> bool {
        self.running.is_empty() && self.waiting.is_empty()
    }

    pub(super) fn queue(&mut self, group: GroupId, after: Cursor) {
        self.waiting.push_back((group, after));
    }

    pub(super) fn first_waiting(&self) -> Option<GroupId> {
        self.waiting.front().map(|(group, _)| *group)
    }

    /// Starts the first waiting step if it has room, and returns the size of its page. `active` groups share the room.
    pub(super) fn start_first(&mut self, watch: &Arc<Watch>, least_bytes: usize, active: usize) -> Option<usize> {
        let &(group, after) = self.waiting.front()?;
        let page_bytes = page_bytes(watch, group, least_bytes, active);
        if self.running_bytes + page_bytes > STEPS_BYTES {
            return None;
        }

        self.waiting.pop_front();
        if self.waiting.is_empty() {
            self.waiting.shrink_to_fit();
        }
        self.running_bytes += page_bytes;
        let step = run_step(watch.clone(), group, after, page_bytes);
        self.running.spawn(Account::current().scope(step.map(move |outcome| (page_bytes, outcome))));
        Some(page_bytes)
    }

    /// Cancels all steps. The token agrees with the messages that they have sent.
    pub(super) async fn cancel(&mut self) {
        self.running.shutdown().await;
        *self = Self::default();
    }

    /// Waits until a step ends. Returns `None` if none runs. Cancelling the wait loses no outcome.
    pub(super) async fn next(&mut self) -> Option<Result<StepOutcome, RequestError>> {
        match self.running.join_next().await? {
            Ok((page_bytes, outcome)) => {
                self.running_bytes -= page_bytes;
                Some(outcome)
            }
            Err(error) => Some(Err(RequestError::Stopped { reason: error.to_string() })),
        }
    }
}

/// Returns the size of the page that a group reads next.
fn page_bytes(watch: &Watch, group: GroupId, least: usize, active: usize) -> usize {
    let is_loading = watch.output.token().groups.get(&group).is_some_and(|at| !at.loading.is_empty());

    // A group that begins with changes can be far behind, and each page then has an entry of any size. Thousands of
    // steps would also need too much memory.
    if (least == 0 && !is_loading) || watch.watches.watched_groups.count() >= WHOLE_PAGES_GROUPS_MIN {
        return PAGE_BYTES_MAX;
    }
    (STEPS_BYTES / active.max(1)).max(least).clamp(PAGE_BYTES_MIN, PAGE_BYTES_MAX)
}

/// Reads one page from the group itself, when the router's limit of such reads allows it.
async fn run_step(
    watch: Arc<Watch>,
    group: GroupId,
    after: Cursor,
    page_bytes: usize,
) -> Result<StepOutcome, RequestError> {
    let step = || async {
        let _memory = Account::current().admit(STEP_BYTES)?;
        let mut watcher = GroupWatcher::new(&watch, group);
        watcher.position.cursor = after;
        watcher.page_bytes = page_bytes;
        watcher.step().await
    };
    watch.watches.reads.run(watch.keyspace.id, 1, step).await
}
