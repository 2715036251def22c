//! Sends the key reads and validations of transactions to a near backup first, as a router does with gets.

use super::{Caller, StreamedGroupClient};
use crate::{RoutedRequest, RoutingView};
use fulcrum_server::metrics::RequestMetrics;
use fulcrum_types::{Mode, Operation, RequestError, TransactionOperation};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::time::Instant;

impl StreamedGroupClient {
    /// Lets near backups serve the submitted calls that allow it, if `is_on`. `metrics` counts the results.
    pub(crate) fn with_local_reads(self, is_on: bool, metrics: Arc<RequestMetrics>) -> Self {
        Self { local_reads: is_on.then_some(metrics), ..self }
    }

    /// Makes a call a local read if its group has a near backup.
    pub(super) fn choose_backup(&self, request: &mut RoutedRequest, view: &RoutingView) {
        if request.may_be_local && self.local_reads.is_some() && request.keyspace.options.mode == Mode::Sync {
            request.set_backup(view.near_backup(request.group, self.rotation.load(Ordering::Relaxed)));
        }
    }

    /// Omits validations, because the dashboards divide the count by the number of reads.
    pub(super) fn count_local_read(&self, request: &RoutedRequest, error: Option<&RequestError>) {
        if let Some(metrics) = &self.local_reads
            && matches!(request.operation, Operation::Transaction(TransactionOperation::Read { .. }))
        {
            request.count_local_read(metrics, error);
        }
    }
}

impl Caller {
    /// Sends a call to the primary, after its local read has failed.
    pub(super) fn resend_to_primary(self, mut request: RoutedRequest) {
        request.set_backup(None);
        let groups = self.groups.clone();
        let attempts = groups.new_attempts(&request);
        groups.start(&groups.table.view(), Instant::now(), request, attempts, self);
    }
}
