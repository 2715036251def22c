//! Streams of pages, for scans, range deletes and consistent cuts. If a stream breaks, the client opens a new one at the
//! current position.
//!
//! [`Pages`] owns the stream, the retries and the span. Its user owns the position, and recognises the last page. Each
//! page has its own deadline, which [`Pages::begin_page`] sets.

use crate::connection::calls::unexpected_response;
use crate::connection::routers::ChosenRouter;
use crate::connection::rpc::{self, Telemetry};
use crate::connection::transport::Transport;
use crate::dispatch::backoff;
use crate::dispatch::client_inner::ClientInner;
use crate::dispatch::history::CallHistory;
use crate::dispatch::retry::{FinalError, Retries, RetryDecision, describe_failure};
use crate::dispatch::unary::needs_own_call;
use crate::values::error::Error;
use fulcrum_api::trace::Span;
use fulcrum_api::wire::v1::{self, pipeline_answer::Answer, pipeline_op::Op};
use fulcrum_types::AttemptError;
use std::future::Future;
use tokio::time::Instant;
use tonic::{Response, Status, Streaming};

/// A stream of pages.
pub(crate) struct Pages<T> {
    /// Deadline for the next page.
    until: Instant,
    retries: Retries,
    history: CallHistory,
    /// `None` before the first page and after a failure.
    stream: Option<Streaming<T>>,
    /// The router of the last attempt.
    router: Option<ChosenRouter>,
    span: Span,
}

impl<T> Pages<T> {
    /// Creates a reader that has no stream yet. `until` is the deadline for the first page.
    pub(crate) fn new(until: Instant) -> Self {
        Self {
            until,
            retries: Retries::for_read(),
            history: CallHistory::new(),
            stream: None,
            router: None,
            span: Span::none(),
        }
    }

    /// Like [`Self::new`], for pages that report writes.
    pub(crate) fn of_writes(until: Instant) -> Self {
        Self { retries: Retries::for_write(), ..Self::new(until) }
    }

    /// Attaches a span that covers all pages, from the first to the last.
    pub(crate) fn with_span(self, span: Span) -> Self {
        Self { span, ..self }
    }

    fn telemetry(&self) -> Telemetry {
        Telemetry { trace: self.span.context(), history: self.history.to_wire() }
    }

    /// Ends the span after the last page.
    pub(crate) fn end_span(&mut self) {
        std::mem::take(&mut self.span).end(None);
    }

    /// Sets the deadline for the next page and resets the retries.
    pub(crate) fn begin_page(&mut self, until: Instant) {
        self.until = until;
        self.retries.reset();
        self.history.begin_page();
    }

    /// Whether a page may have been applied and lost since the last [`Self::begin_page`].
    pub(crate) fn is_in_doubt(&self) -> bool {
        self.retries.is_in_doubt()
    }

    /// Returns the next page. If no stream is open, the closure `open` opens one at the current position. It receives
    /// the router's transport, the deadline and the headers.
    pub(crate) async fn next<F>(
        &mut self,
        inner: &ClientInner,
        open: impl Fn(Transport, Instant, Telemetry) -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<Response<Streaming<T>>, Status>>,
    {
        loop {
            // Routers count only the first response of a stream.
            let is_first = self.stream.is_none();
            let result = self.read(inner, &open).await;
            if is_first {
                self.history.observe(result.as_ref().err());
            }

            match result {
                Ok(page) => return Ok(page),
                Err(failure) => self.recover(inner, failure).await?,
            }
        }
    }

    /// Makes one attempt to read the next page.
    async fn read<F>(
        &mut self,
        inner: &ClientInner,
        open: impl Fn(Transport, Instant, Telemetry) -> F,
    ) -> Result<T, AttemptError>
    where
        F: Future<Output = Result<Response<Streaming<T>>, Status>>,
    {
        // Open a stream if there is none. It returns to `self` only after a successful read.
        let out_of_time = |_| AttemptError::Lost("no page before the deadline".into());
        let mut stream = match self.stream.take() {
            Some(stream) => stream,
            None => {
                let router = inner.routers.choose();
                self.router = Some(router);
                let opening = open(inner.routers.transport(router), self.until, self.telemetry());
                let opened = tokio::time::timeout_at(self.until, opening).await.map_err(out_of_time)?;
                opened.map_err(|status| rpc::request_failure(&status))?.into_inner()
            }
        };

        let message = tokio::time::timeout_at(self.until, stream.message()).await.map_err(out_of_time)?;
        let page = message.map_err(|status| rpc::request_failure(&status))?;
        self.stream = Some(stream);
        page.ok_or_else(|| AttemptError::Lost("the stream ended before its last page".into()))
    }

    /// Drops the broken stream, and pauses before the next attempt. Fails if there must be none.
    async fn recover(&mut self, inner: &ClientInner, failure: AttemptError) -> Result<(), Error> {
        self.stream = None;
        if let Some(router) = self.router {
            inner.observe_failure(router, &failure, self.until);
        }

        self.span.event(|| describe_failure(&failure).into());

        // Give up at once if the pause would reach the deadline.
        let pause = backoff::pause_after(self.retries.failures() + 1);
        if Instant::now() + pause >= self.until {
            let final_error = self.retries.record_last_failure(failure);
            return Err(self.fail(final_error));
        }
        if let RetryDecision::Fail(final_error) = self.retries.record_failure(failure) {
            return Err(self.fail(final_error));
        }
        tokio::time::sleep(pause).await;
        Ok(())
    }

    fn fail(&mut self, final_error: FinalError) -> Error {
        final_error.end_span(std::mem::take(&mut self.span));
        final_error.into()
    }
}

impl Pages<v1::ScanPage> {
    /// Asks once for a page on the stream that gets and puts share, which saves a gRPC call. Returns `None` if the
    /// request cannot use that stream, or needs a retry. [`Self::next`] then reads the page.
    pub(crate) async fn try_shared_stream(
        &mut self,
        inner: &ClientInner,
        request: &v1::ScanRequest,
    ) -> Result<Option<v1::ScanPage>, Error> {
        let router = inner.routers.choose();
        let link = inner.routers.link(router);
        if needs_own_call(request, link, self.span.context()) {
            return Ok(None);
        }

        let failure = match link.key_stream().attempt(Op::Scan(request.clone()), self.until, self.telemetry()).await {
            Ok(response) => match response.answer {
                Some(Answer::Scan(page)) => {
                    self.history.observe(None);
                    return Ok(Some(page));
                }
                _ => unexpected_response(),
            },
            Err(failure) => failure,
        };

        self.router = Some(router);
        self.history.observe(Some(&failure));
        self.recover(inner, failure).await?;
        Ok(None)
    }
}
