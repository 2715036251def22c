//! The pages of a range delete that are in flight. Their deletes run side by side, and are reported in their order.
//!
//! A resume token claims that all keys before it are done, so no message may pass a page that has failed. The deletes
//! of that page and of all later ones are therefore added up, and get the token from before the failed page.

use bytes::Bytes;
use fulcrum_api::wire::v1::DeleteRangeProgress;
use fulcrum_types::{ErrorAction, RequestError};
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesOrdered;
use std::collections::VecDeque;
use std::pin::pin;
use std::time::Duration;
use tokio::sync::mpsc::Permit;
use tokio::time::Instant;
use tonic::Status;

/// Maximum number of pages in flight. With so many, the scan sets the pace across regions.
pub(crate) const PAGES_MAX: usize = 12;
/// A page needs a request for each group. The pages in flight have at most so many, unless one alone has more.
const REQUESTS_MAX: usize = 1_024;
/// No further page begins while the keys in flight have this size.
const KEY_BYTES_MAX: usize = 8 * 1024 * 1024;

/// A place in the channel to the client. Each page has one, so a slow client never delays a page that has begun.
pub(super) type Place<'a> = Permit<'a, Result<DeleteRangeProgress, Status>>;

/// The counts of a page, and the error of a part that has failed.
pub(super) type PageResult = (DeleteRangeProgress, Option<RequestError>);

/// A page whose deletes have begun.
pub(super) struct PendingPage<'a> {
    pub(super) place: Place<'a>,
    /// When the scan began to read the page.
    pub(super) began: Instant,
    pub(super) key_bytes: usize,
    /// The tokens before and after the page. The second one is empty at the end of the range.
    pub(super) previous_token: Bytes,
    pub(super) next_token: Bytes,
}

enum Stage<'a> {
    Running,
    /// The last page has succeeded.
    Finished(DeleteRangeProgress),
    /// A page has failed. `partial` has its deletes, and those of the later pages.
    Failed {
        partial: DeleteRangeProgress,
        place: Place<'a>,
        error: RequestError,
    },
}

/// The pages in flight.
pub(super) struct Window<'a> {
    pages: VecDeque<PendingPage<'a>>,
    /// The results of `pages`.
    results: FuturesOrdered<BoxFuture<'static, PageResult>>,
    /// How many pages may be in flight now, and at most.
    size: usize,
    size_max: usize,
    /// Time limit of one page.
    page_time: Duration,
    /// Called before each message to the client.
    on_message: &'a mut (dyn FnMut() + Send),
    stage: Stage<'a>,
}

impl<'a> Window<'a> {
    pub(super) fn new(groups: usize, page_time: Duration, on_message: &'a mut (dyn FnMut() + Send)) -> Self {
        let size_max = (REQUESTS_MAX / groups.max(1)).clamp(1, PAGES_MAX);
        Self {
            pages: VecDeque::new(),
            results: FuturesOrdered::new(),
            size: size_max.min(2),
            size_max,
            page_time,
            on_message,
            stage: Stage::Running,
        }
    }

    pub(super) fn has_failed(&self) -> bool {
        matches!(self.stage, Stage::Failed { .. })
    }

    pub(super) fn begin(&mut self, page: PendingPage<'a>, deletes: BoxFuture<'static, PageResult>) {
        self.pages.push_back(page);
        self.results.push_back(deletes);
    }

    /// Waits until a further page may begin.
    pub(super) async fn await_room(&mut self) {
        let key_bytes = |pages: &VecDeque<PendingPage<'_>>| pages.iter().map(|page| page.key_bytes).sum::<usize>();
        while (self.pages.len() >= self.size || key_bytes(&self.pages) >= KEY_BYTES_MAX)
            && let Some(result) = self.results.next().await
        {
            self.end_page(result);
        }
    }

    /// Waits until no page is in flight.
    pub(super) async fn drain(&mut self) {
        while let Some(result) = self.results.next().await {
            self.end_page(result);
        }
    }

    /// Awaits `work`, while the pages in flight go on.
    pub(super) async fn beside<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        loop {
            tokio::select! {
                biased;
                Some(result) = self.results.next() => self.end_page(result),
                output = &mut work => return output,
            }
        }
    }

    /// Waits for all pages, so that the client has the exact counts. Returns the progress of the last page, which is
    /// not sent yet. `stop` is the reason why that page has not begun.
    pub(super) async fn finish(mut self, stop: Option<RequestError>) -> Result<DeleteRangeProgress, RequestError> {
        self.drain().await;
        match self.stage {
            Stage::Finished(last) => Ok(last),
            Stage::Running => Err(stop.expect("only an error or the last page ends a range delete")),
            Stage::Failed { partial, place, error } => {
                if partial.deleted > 0 {
                    (self.on_message)();
                    place.send(Ok(partial));
                }
                Err(error)
            }
        }
    }

    /// Handles the result of the oldest page.
    fn end_page(&mut self, (progress, error): PageResult) {
        let page = self.pages.pop_front().expect("each result has its page");

        // Pages queue behind each other, so a large window would make a slow cluster miss their time limit.
        let is_slow = page.began.elapsed() > self.page_time / 4;
        self.size = if is_slow { self.size.div_ceil(2) } else { self.size_max.min(self.size + 1) };

        match (&mut self.stage, error) {
            (Stage::Failed { partial, error, .. }, later_error) => {
                partial.deleted += progress.deleted;
                partial.receipts.extend(progress.receipts);
                if let Some(unknown) = later_error.filter(|later| later.action() == ErrorAction::CheckOutcome) {
                    *error = unknown;
                }
            }
            // A resumed call reads this page again, and counts its skipped keys then.
            (stage, Some(error)) => {
                let partial = DeleteRangeProgress { skipped: 0, resume_token: page.previous_token, ..progress };
                *stage = Stage::Failed { partial, place: page.place, error };
            }
            (stage, None) if page.next_token.is_empty() => *stage = Stage::Finished(progress),
            (_, None) => {
                (self.on_message)();
                page.place.send(Ok(DeleteRangeProgress { resume_token: page.next_token, ..progress }));
            }
        }
    }
}

#[cfg(test)]
mod tests;
