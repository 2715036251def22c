//! Serves one call of a client's scan. At `linearizable`, it chooses the moment that all pages show.
//!
//! A stream cannot take back rows, so the choice precedes the first page. A scan that goes on after that page reads a
//! snapshot. The resume token carries it, except after the last page: a further page of a list is a read of its own.

use super::{Scan, resume_token};
use crate::cuts::{Farewell, Reader, Wanted};
use crate::kv::counting::CallCounter;
use crate::kv::whole::{Claim, Parts, Reads, explain_lost_cut, overtaken};
use bytes::Bytes;
use fulcrum_api::task;
use fulcrum_api::trace::Span;
use fulcrum_api::wire::{status, v1};
use fulcrum_server::pools::Account;
use fulcrum_server::telemetry::SpanAttributes;
use fulcrum_two_phase::moment::MomentInput;
use fulcrum_types::cut::READ_KEEP_EVERY;
use fulcrum_types::{CutScope, KeyRange, MapVersion, ReadMoment, RequestError, TraceContext, WholeRead};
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
    /// The begin of the scan, which a router of 0.2.0 has chosen. It holds the encoded moment.
    AtBegin(Bytes),
    /// A snapshot of the scan's own.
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
                // A client resumes a stream that has reached its deadline, or whose connection the router has evicted.
                // The span records the cancellation when it is dropped.
                Err(_) if page_time.is_none() && Instant::now() >= until => return,
                Err(_) if Account::current().is_evicted() => return,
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
        let is_first_of_call = matches!(self.stage, Stage::Choosing | Stage::Resuming(_));
        let (mut page, claim) = if matches!(self.stage, Stage::Choosing) {
            self.first_page(until, trace).await?
        } else {
            self.later_page(until, trace).await?
        };
        claim.apply(&mut page.receipts);

        if let Stage::AtCut(reader, _) = &mut self.stage {
            if !self.scan.merge.is_finished() {
                reader.farewell = None;
            }
            // Unless it is released at once, the client can keep and end the snapshot.
            if is_first_of_call && reader.farewell.is_none() {
                page.snapshot = reader.handle();
            }
        }
        if self.scan.merge.is_finished() {
            self.leave_cut();
            return Ok(page);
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
        let (keyspace, fallback) = (self.scan.keyspace.clone(), self.scan.consistency.fallback.clone());
        let reads = self.reads.clone();
        let mut first = FirstPage { call: self, until, trace };
        let (page, claim) = reads.first_part(&mut first, &keyspace, fallback.as_deref(), until).await?;
        if matches!(claim, Claim::Torn | Claim::Lowered(_)) {
            self.stage = Stage::Lowered(claim);
        }
        Ok((page, claim))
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
            _ if page.is_err() || self.scan.proof.as_ref().is_some_and(WholeRead::is_whole) => {
                Claim::Whole { repeats: 0 }
            }
            _ => {
                let claim = Claim::lowered_or(self.scan.consistency.fallback.as_deref(), overtaken())?;
                self.stage = Stage::Lowered(claim);
                claim
            }
        };
        Ok((page?, claim))
    }

    /// Continues at the moment of an earlier call.
    async fn resume(&mut self, moment: ReadMoment, until: Instant) -> Result<(), RequestError> {
        let encoded = moment.encode();
        let (slots, snapshot, range) = match moment {
            ReadMoment::Begin(applied) => {
                self.scan.proof = Some(WholeRead::continue_at_begin(applied));
                self.stage = Stage::AtBegin(encoded);
                return Ok(());
            }
            ReadMoment::Cut { slots, snapshot } => (slots, snapshot, KeyRange::default()),
            ReadMoment::CutOfRange { slots, snapshot, range } => (slots, snapshot, range),
        };

        let is_within = self.scan.range.is_empty() || self.scan.range.clone().intersect(range) == self.scan.range;
        if !is_within || !self.scan.slots().is_subset(&slots) {
            let reason = "the resume token belongs to a scan of another range; start the scan again".into();
            return Err(RequestError::Invalid { reason });
        }
        let reader = self.reads.resume(self.scan.keyspace.id, &snapshot, until).await?;
        self.read_cut(reader, encoded);
        self.keep_cut();
        Ok(())
    }

    fn read_cut(&mut self, reader: Reader, moment: Bytes) {
        self.scan.restart(Some(reader.token.clone()));
        self.stage = Stage::AtCut(reader, moment);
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

/// The search for the moment of a scan.
struct FirstPage<'a> {
    call: &'a mut ScanCall,
    until: Instant,
    trace: Option<TraceContext>,
}

impl Parts for FirstPage<'_> {
    type Part = v1::ScanPage;

    async fn read_round(&mut self) -> Result<(v1::ScanPage, MomentInput), RequestError> {
        self.call.stage = Stage::Choosing;
        self.call.scan.attempt_one_part(self.until, self.trace).await
    }

    fn wanted(&self) -> Wanted {
        let scan = &self.call.scan;
        self.call.reads.wanted(scan.keyspace.id, scan.slots(), CutScope::around(&scan.range))
    }

    async fn read_snapshot(&mut self, reader: Reader, wanted: Wanted) -> Result<v1::ScanPage, RequestError> {
        let (slots, snapshot) = (Box::new(wanted.slots), reader.token.encode());
        let moment = match wanted.scope {
            CutScope::Range(range) if range != KeyRange::default() => ReadMoment::CutOfRange { slots, snapshot, range },
            _ => ReadMoment::Cut { slots, snapshot },
        };
        self.call.read_cut(reader, moment.encode());
        self.call.scan.next_page(self.until, self.trace).await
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
