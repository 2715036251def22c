//! Serves one call of a client's scan. At `linearizable`, it chooses the moment that all pages show.
//!
//! A stream cannot take back rows, so the choice precedes the first page:
//!
//! | after the rows that the scan holds back | moment |
//! | --- | --- |
//! | the scan has ended, and is whole | its begin |
//! | it has ended, and is not whole | that of a repetition, or of a cut |
//! | it goes on, and no group has had a transaction | its begin. Each later page must prove that again |
//! | it goes on, and a group has had one | that of a cut |
//!
//! The resume token carries the moment, except after the last page: a further page of a list is a read of its own.

use super::{Scan, resume_token};
use crate::cuts::{Farewell, Reader};
use crate::kv::counting::CallCounter;
use crate::kv::whole::{Claim, Escalation, Reads, explain_lost_cut, overtaken};
use bytes::Bytes;
use fulcrum_api::task;
use fulcrum_api::trace::Span;
use fulcrum_api::wire::{status, v1};
use fulcrum_server::telemetry::SpanAttributes;
use fulcrum_types::cut::READ_KEEP_EVERY;
use fulcrum_types::{MapVersion, ReadMoment, RequestError, SlotSet, TraceContext, WholeRead};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tonic::Status;

/// Channel for the pages, or for the error that ends the scan.
type PageSender = mpsc::Sender<Result<v1::ScanPage, Status>>;

/// Which moment the pages show.
enum Stage {
    /// The first page will choose it.
    Choosing,
    /// The request names it.
    Resuming(ReadMoment),
    /// The begin of the scan. It holds the encoded moment.
    AtBegin(Bytes),
    /// A cut of the router.
    AtCut(Reader, Bytes),
    /// The scan has fallen back to a weaker level. Its tokens have an empty moment, so that no later page claims more.
    Lowered(Claim),
    /// The client has chosen a snapshot, or has asked for no common moment.
    Fixed(Claim),
}

/// A call in progress.
pub(crate) struct ScanCall {
    reads: Reads,
    scan: Scan,
    stage: Stage,
}

impl ScanCall {
    /// Checks the request, and charges the memory of the scan to the current call. Reads nothing yet.
    pub(crate) fn new(reads: Reads, request: v1::ScanRequest) -> Result<Self, RequestError> {
        let moment = resume_token::moment(&request.resume_token);
        let scan = Scan::new(reads.dispatch.clone(), request)?;
        let stage = match moment {
            _ if scan.snapshot.is_some() => Stage::Fixed(Claim::Whole { repeats: 0 }),
            Some(moment) if moment.is_empty() => Stage::Lowered(Claim::Torn),
            // This router may not know yet that the upgrade is final.
            Some(moment) if scan.consistency.wants_whole() => Stage::Resuming(ReadMoment::decode(&moment)?),
            _ if reads.promises(&scan.consistency) => Stage::Choosing,
            _ => Stage::Fixed(Claim::Torn),
        };
        Ok(Self { reads, scan, stage })
    }

    /// Sends all pages. The span ends with the scan. With a `page_time`, each further page gets a new deadline.
    pub(crate) async fn run(
        mut self,
        mut until: Instant,
        page_time: Option<Duration>,
        span: Span,
        mut counter: CallCounter,
        pages: PageSender,
    ) {
        let seen = self.scan.consistency.session.as_ref().map_or(MapVersion::ZERO, |token| token.map_version);
        if let Err(error) = self.reads.dispatch.catch_up(seen, until).await {
            counter.record(Some(&error));
            return send_last_page(span, 0, Err(error), &pages).await;
        }

        let mut keep_at = Instant::now() + READ_KEEP_EVERY;
        for pages_sent in 0.. {
            if pages_sent > 0
                && let Some(page_time) = page_time
            {
                until = Instant::now() + page_time;
            }

            let page = self.next_page(until, span.context()).await;
            counter.record(page.as_ref().err());
            let page = match page {
                Ok(page) if !self.scan.merge.is_finished() => page,
                last => return send_last_page(span, pages_sent + 1, last, &pages).await,
            };

            // The client can pause for any time, and its cut must last.
            let room = loop {
                if Instant::now() >= keep_at {
                    self.keep_cut();
                    keep_at = Instant::now() + READ_KEEP_EVERY;
                }
                if let Ok(room) = timeout(READ_KEEP_EVERY, pages.reserve()).await {
                    break room;
                }
            };
            match room {
                Ok(room) => room.send(Ok(page)),
                // A client resumes a stream that has reached its deadline. The span records the cancellation when it is
                // dropped.
                Err(_) if page_time.is_none() && Instant::now() >= until => return,
                Err(_) => return self.leave_cut(),
            }
        }
    }

    /// Returns the next page. Its resume token is empty at the end of the range.
    pub(crate) async fn next_page(
        &mut self,
        until: Instant,
        trace: Option<TraceContext>,
    ) -> Result<v1::ScanPage, RequestError> {
        let (mut page, claim) = if matches!(self.stage, Stage::Choosing) {
            let first = self.first_page(until, trace).await;
            self.reads.count(&self.scan.keyspace, first.as_ref().map(|(_, claim)| *claim));
            first?
        } else {
            self.later_page(until, trace).await?
        };
        claim.apply(&mut page.receipts);

        if self.scan.merge.is_finished() {
            self.leave_cut();
            return Ok(page);
        }
        if let Stage::AtCut(reader, _) = &mut self.stage {
            reader.farewell = None;
        }
        let moment = match &self.stage {
            Stage::AtBegin(moment) | Stage::AtCut(_, moment) => &moment[..],
            Stage::Lowered(_) => &[],
            Stage::Choosing | Stage::Resuming(_) | Stage::Fixed(_) => return Ok(page),
        };
        page.resume_token = resume_token::with_moment(&page.resume_token, moment);
        Ok(page)
    }

    /// Chooses the moment, and returns the first page.
    async fn first_page(
        &mut self,
        until: Instant,
        trace: Option<TraceContext>,
    ) -> Result<(v1::ScanPage, Claim), RequestError> {
        let reads = self.reads.clone();
        let mut escalation = Escalation::new(&reads, self.scan.keyspace.id, &self.scan.consistency, until);
        loop {
            self.scan.proof = Some(reads.dispatch.positions.begin_read(self.scan.groups().into_iter()));
            let page = self.scan.next_page(until, trace).await?;
            let is_part = !self.scan.merge.is_finished();
            let proof = self.scan.proof.take().expect("only this function takes the proof");

            let claim = Claim::Whole { repeats: escalation.repeats };
            if proof.is_lowered() {
                self.stage = Stage::Lowered(Claim::Torn);
                return Ok((page, Claim::Torn));
            } else if !is_part && proof.is_whole() {
                return Ok((page, claim));
            }
            let needs_cut = is_part && proof.has_transactions();
            if is_part && proof.is_whole_part() && (!needs_cut || escalation.has_waited_enough()) {
                self.continue_at_begin(proof);
                return Ok((page, claim));
            }

            let slots = self.scan.slots();
            let cut = match Box::pin(escalation.next(slots, needs_cut)).await {
                Ok(cut) => cut,
                Err(error) => {
                    let claim = Claim::lowered_or(&self.scan.consistency, error)?;
                    self.stage = Stage::Lowered(claim);
                    return Ok((page, claim));
                }
            };
            drop(page);
            if let Some(reader) = cut {
                self.read_cut(reader, slots);
                if let Some(page) = escalation.unless_lost(self.scan.next_page(until, trace).await)? {
                    return Ok((page, Claim::Cut { repeats: escalation.repeats }));
                }
                self.stage = Stage::Choosing;
            }
            self.scan.restart(None);
        }
    }

    /// Returns a page of a scan that has its moment.
    async fn later_page(
        &mut self,
        until: Instant,
        trace: Option<TraceContext>,
    ) -> Result<(v1::ScanPage, Claim), RequestError> {
        if let Stage::Resuming(moment) = &self.stage {
            Box::pin(self.resume(moment.clone(), until)).await?;
        }
        let page = self.scan.next_page(until, trace).await;

        let claim = match &self.stage {
            Stage::Fixed(claim) | Stage::Lowered(claim) => *claim,
            Stage::AtCut(..) => return Ok((page.map_err(explain_lost_cut)?, Claim::Cut { repeats: 0 })),
            _ if page.is_err() || self.scan.proof.as_ref().is_some_and(WholeRead::is_whole_part) => {
                Claim::Whole { repeats: 0 }
            }
            _ => {
                let claim = Claim::lowered_or(&self.scan.consistency, overtaken());
                self.reads.count(&self.scan.keyspace, claim.as_ref().copied());
                self.stage = Stage::Lowered(claim.clone()?);
                claim?
            }
        };
        Ok((page?, claim))
    }

    /// Continues at the moment of an earlier call.
    async fn resume(&mut self, moment: ReadMoment, until: Instant) -> Result<(), RequestError> {
        match moment {
            ReadMoment::Begin(applied) => self.continue_at_begin(WholeRead::begin(applied)),
            ReadMoment::Cut { slots, snapshot } if self.scan.slots().is_subset(&slots) => {
                let reader = self.reads.resume(self.scan.keyspace.id, &snapshot, until).await?;
                self.read_cut(reader, *slots);
                self.keep_cut();
            }
            ReadMoment::Cut { .. } => {
                let reason = "the resume token belongs to a scan of another range; start the scan again".into();
                return Err(RequestError::Invalid { reason });
            }
        }
        Ok(())
    }

    fn continue_at_begin(&mut self, mut proof: WholeRead) {
        proof.continue_after_part();
        self.stage = Stage::AtBegin(proof.moment().encode());
        self.scan.proof = Some(proof);
    }

    fn read_cut(&mut self, reader: Reader, slots: SlotSet) {
        self.scan.restart(Some(reader.token.clone()));
        let moment = ReadMoment::Cut { slots: Box::new(slots), snapshot: reader.token.encode() };
        self.stage = Stage::AtCut(reader, moment.encode());
    }

    /// Renews the cut at all replicas, because a read renews only one pin.
    fn keep_cut(&self) {
        if let Stage::AtCut(reader, _) = &self.stage {
            task::spawn(reader.keep());
        }
    }

    /// Lets the cut give way to others. A client that has a token can still need it, if the last pages get lost.
    fn leave_cut(&mut self) {
        if let Stage::AtCut(reader, _) = &mut self.stage {
            reader.farewell = reader.farewell.or(Some(Farewell::Leave));
        }
    }
}

/// Ends a scan by sending the last page or an error. Ends the scan's span before sending, because the caller's span
/// may end as soon as the response arrives.
async fn send_last_page(span: Span, page_count: u64, last: Result<v1::ScanPage, RequestError>, pages: &PageSender) {
    span.set_number("fulcrum.pages", page_count);
    span.end(last.as_ref().err());
    // The client may have disconnected.
    let _ = pages.send(last.map_err(|error| status::error_to_status(&error))).await;
}
