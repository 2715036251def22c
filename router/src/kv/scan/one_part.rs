//! Tries to read a whole scan as one page, which needs no snapshot.
//!
//! Each group must then respond at one position. The first attempt reads as any scan does, and ends as soon as that
//! has failed or the scan proves to be long. A further attempt is a single large round.

use super::merge::Page;
use super::{PageContent, Scan};
use fulcrum_api::wire::v1;
use fulcrum_two_phase::moment::MomentInput;
use fulcrum_types::{RequestError, TraceContext, WholeRead, Wholeness};
use tokio::time::Instant;

/// A scan with at most this limit tries to reach it in its first round.
const ONE_PART_ROWS: u64 = 2_048;

/// An attempt to read the scan as one page.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Attempt {
    First,
    OneRound,
    /// It has shown that the scan has several parts.
    Failed,
}

impl Scan {
    /// Reads the first page from the present state.
    pub(super) async fn attempt_one_part(
        &mut self,
        until: Instant,
        trace: Option<TraceContext>,
    ) -> Result<(v1::ScanPage, MomentInput), RequestError> {
        let groups = self.groups();
        let attempt = if self.rounds == 0 { Attempt::First } else { Attempt::OneRound };
        match attempt {
            Attempt::First if self.limit <= ONE_PART_ROWS => self.merge.aim_at_limit(groups.len() as u64),
            Attempt::First => {}
            _ => {
                self.restart(None);
                self.merge.read_most(groups.len() as u64);
            }
        }
        self.attempt = Some(attempt);
        self.proof = Some(self.dispatch.positions.begin_read(groups.into_iter()));
        let page = self.next_page(until, trace).await?;

        let wholeness = self.proof.take().expect("only this function takes the proof").wholeness();
        let input = match self.attempt.take() {
            // A long count would probably lose the next race too, and a repetition costs more than pins.
            _ if page.count > ONE_PART_ROWS && wholeness != Wholeness::Whole => MomentInput::ReadPart(wholeness),
            _ if self.merge.is_finished() || wholeness == Wholeness::Lowered => MomentInput::Read(wholeness),
            Some(Attempt::First) => MomentInput::Read(Wholeness::Raced),
            _ => MomentInput::ReadPart(wholeness),
        };
        Ok((page, input))
    }

    /// Whether an unfinished scan sends this page, or gives up its attempt.
    pub(super) fn ends_page(&mut self, page: &Page) -> bool {
        match self.attempt {
            None => page.is_ready(),
            Some(_) if self.assigned_map.is_none() => false,
            Some(Attempt::First) if self.is_long(page) => {
                self.attempt = Some(Attempt::Failed);
                true
            }
            Some(Attempt::First) if self.limit > ONE_PART_ROWS && page.is_ready() => true,
            Some(Attempt::First) => !self.proof.as_ref().is_some_and(WholeRead::is_whole),
            Some(Attempt::OneRound | Attempt::Failed) => true,
        }
    }

    fn is_long(&self, page: &Page) -> bool {
        match self.content {
            // The groups count thousands of keys in one round.
            PageContent::Count if self.limit == u64::MAX => false,
            _ if self.limit <= ONE_PART_ROWS => page.is_full(),
            _ => page.is_ready() || self.merge.has_read_a_page(),
        }
    }
}
