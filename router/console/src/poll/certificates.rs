//! Reads the loss certificates only after they have changed. For each read, every node decodes all its certificates in
//! its event loop, which delays requests.

use super::probe::Probe;
use fulcrum_common::wire::v1::FailoverReportResponse;
use fulcrum_router::NodeAnswers;
use fulcrum_types::MapVersion;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// Time until a failed or incomplete read is repeated.
const RETRY_AFTER: Duration = Duration::from_secs(5);

/// Everything that a report depends on.
#[derive(PartialEq)]
struct Version {
    /// Dropping a keyspace deletes its certificates.
    map: MapVersion,
    /// See `Inspector::losses_version`.
    losses: u64,
    /// The incarnation and the number of certificate writes of each node that answers.
    nodes: BTreeMap<u64, (u64, u64)>,
}

/// The last report, and the version that the nodes had before it was requested.
#[derive(Default)]
pub(super) struct CertificateReader(Probe<(Version, Option<FailoverReportResponse>)>);

impl CertificateReader {
    /// Starts `read`, unless the last report is complete and current.
    pub(super) fn ask(
        &mut self,
        map: MapVersion,
        losses: u64,
        answers: &NodeAnswers,
        read: impl Future<Output = Option<FailoverReportResponse>> + Send + 'static,
    ) {
        let statuses = answers.values().flatten();
        let nodes = statuses.map(|status| (status.node, (status.boot, status.certificate_writes)));
        let nodes = nodes.collect();
        let version = Version { map, losses, nodes };
        let answers_now = |node| version.nodes.contains_key(node);
        let every = match self.0.last().filter(|(known, _)| *known == version) {
            Some((_, Some(report))) if !report.unreachable.iter().any(answers_now) => return,
            Some(_) => RETRY_AFTER,
            None => Duration::ZERO,
        };
        self.0.ask(every, async move { (version, read.await) });
    }

    /// See [`Probe::wait`].
    pub(super) async fn wait(&mut self, until: Instant) {
        self.0.wait(until).await;
    }

    /// The last report, unless its read failed.
    pub(super) fn last(&self) -> Option<&FailoverReportResponse> {
        self.0.last()?.1.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_common::wire::internal::NodeStatusResponse;
    use fulcrum_types::NodeId;
    use tokio::sync::oneshot;

    /// Polls once while node 1 has this incarnation and this number of writes. Returns whether the reader read.
    async fn reads(reader: &mut CertificateReader, (boot, writes): (u64, u64), unreachable: Vec<u64>) -> bool {
        let status = NodeStatusResponse {
            node: 1,
            boot,
            certificate_writes: writes,
            ..NodeStatusResponse::default()
        };
        let (started, mut has_started) = oneshot::channel();
        let read = async move {
            started.send(()).unwrap();
            Some(FailoverReportResponse {
                unreachable,
                ..FailoverReportResponse::default()
            })
        };
        reader.ask(MapVersion(1), 0, &[(NodeId(1), Ok(status))].into(), read);
        reader.wait(Instant::now() + Duration::from_secs(600)).await;
        has_started.try_recv().is_ok()
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_change_or_an_incomplete_report_causes_another_read() {
        let reader = &mut CertificateReader::default();
        assert!(reads(reader, (1, 0), vec![]).await);
        assert!(!reads(reader, (1, 0), vec![]).await);
        assert!(reads(reader, (1, 3), vec![]).await, "a write");
        assert!(reads(reader, (2, 3), vec![1]).await, "a restart");
        tokio::time::sleep(RETRY_AFTER).await;
        assert!(reads(reader, (2, 3), vec![2]).await, "the report lacked node 1");
        tokio::time::sleep(RETRY_AFTER).await;
        assert!(!reads(reader, (2, 3), vec![]).await, "node 2 still does not answer");
    }
}
