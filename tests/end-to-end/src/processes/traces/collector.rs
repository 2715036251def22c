//! An OTLP trace collector on loopback that stores all spans.

use fulcrum_api::task;
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{TraceService, TraceServiceServer};
use opentelemetry_proto::tonic::collector::trace::v1::{ExportTraceServiceRequest, ExportTraceServiceResponse};
use opentelemetry_proto::tonic::common::v1::KeyValue;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::trace::v1::Span;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response, Status};

/// Tolerance for the difference between the clocks of two processes.
const SLACK_NS: u64 = 1_000_000;

/// A span and the process that exported it.
#[derive(Clone, Debug)]
pub struct CollectedSpan {
    pub service: String,
    pub instance: String,
    pub span: Span,
}

fn attribute(attributes: &[KeyValue], name: &str) -> Option<String> {
    let found = attributes.iter().find(|attribute| attribute.key == name)?;
    match found.value.as_ref()?.value.as_ref()? {
        Value::StringValue(text) => Some(text.clone()),
        Value::IntValue(number) => Some(number.to_string()),
        other => Some(format!("{other:?}")),
    }
}

impl CollectedSpan {
    pub fn attribute(&self, name: &str) -> Option<String> {
        attribute(&self.span.attributes, name)
    }

    /// Returns the service and the span's name, for example `fulcrum-router forward`.
    pub fn named(&self) -> String {
        format!("{} {}", self.service, self.span.name)
    }

    pub fn is_child_of(&self, parent: &CollectedSpan) -> bool {
        self.span.parent_span_id == parent.span.span_id
    }

    /// Returns whether the span began and ended while `other` was open.
    pub fn is_within(&self, other: &CollectedSpan) -> bool {
        self.span.start_time_unix_nano + SLACK_NS >= other.span.start_time_unix_nano
            && self.span.end_time_unix_nano <= other.span.end_time_unix_nano + SLACK_NS
            && self.span.start_time_unix_nano <= self.span.end_time_unix_nano
    }
}

/// All spans that were exported so far.
#[derive(Clone, Default)]
pub struct Collector(Arc<Mutex<Vec<CollectedSpan>>>);

impl Collector {
    /// Starts a collector. Also returns the endpoint for spans.
    pub async fn start() -> (Self, String) {
        let collector = Self::default();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = format!("http://{}", listener.local_addr().unwrap());
        let service = TraceServiceServer::new(collector.clone());
        let server = tonic::transport::Server::builder().add_service(service);
        task::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
        (collector, address)
    }

    /// Returns the spans of a trace.
    pub fn trace(&self, id: u128) -> Vec<CollectedSpan> {
        let all = self.0.lock().unwrap();
        let of_trace = |seen: &&CollectedSpan| seen.span.trace_id == id.to_be_bytes();
        all.iter().filter(of_trace).cloned().collect()
    }

    /// Returns the ids of all traces with at least one span.
    pub fn traces(&self) -> BTreeSet<Vec<u8>> {
        let all = self.0.lock().unwrap();
        all.iter().map(|seen| seen.span.trace_id.clone()).collect()
    }
}

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        let mut all = self.0.lock().unwrap();
        for resource in request.into_inner().resource_spans {
            let attributes = resource.resource.unwrap_or_default().attributes;
            let of = |name| attribute(&attributes, name).unwrap_or_default();
            let (service, instance) = (of("service.name"), of("service.instance.id"));
            let spans = resource.scope_spans.into_iter().flat_map(|scope| scope.spans);
            all.extend(spans.map(|span| CollectedSpan { service: service.clone(), instance: instance.clone(), span }));
        }
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}
