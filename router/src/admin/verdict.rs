//! Gathers what the console's code needs to judge a status.

use super::AdminService;
use crate::calls::request_from;
use fulcrum_api::wire::v1::status_response::Verdict;
use fulcrum_api::wire::v1::transactions_server::Transactions;
use fulcrum_api::wire::{NodeAnswers, v1};
use fulcrum_cluster::ClusterMap;
use fulcrum_console::{IN_DOUBT_WARNING_MS, VerdictInput};
use fulcrum_coordinator::TransactionsService;
use fulcrum_server::auth::Caller;
use std::time::Duration;
use tonic::{Response, Status};

/// Deadline of a list of transactions. A group without a primary delays the list by half of this time.
const LIST_DEADLINE: Duration = Duration::from_secs(1);

impl AdminService {
    /// Returns the verdict on the keyspaces for which `sees` is true.
    pub(super) async fn verdict(
        &self,
        map: &ClusterMap,
        status: &v1::StatusResponse,
        answers: &NodeAnswers,
        sees: impl Fn(&str) -> bool,
    ) -> Verdict {
        let is_in_doubt = answers.values().flatten().any(|status| status.in_doubt_ms >= IN_DOUBT_WARNING_MS);
        let listed = if is_in_doubt { list_in_doubt(self.transactions.clone()).await.ok() } else { None };
        let input = VerdictInput {
            map,
            status,
            certificates: self.losses.known_certificates(map),
            in_doubt: listed.map(Response::into_inner).unwrap_or_default(),
            reported: super::routers::problems_of_others(answers, &self.router),
        };
        self.verdicts.verdict(input, sees).await
    }
}

/// Lists the transactions in doubt of all keyspaces.
pub(crate) async fn list_in_doubt(service: TransactionsService) -> Result<Response<v1::ListInDoubtResponse>, Status> {
    service.list_in_doubt(request_from(Caller::anyone(), v1::ListInDoubtRequest::default(), LIST_DEADLINE)).await
}
