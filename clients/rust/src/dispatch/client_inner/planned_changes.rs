//! Changes the client's id and connection in the background, so that no call waits for that.
//!
//! - Shortly before a router retires the connection of the id, the client connects anew and fetches the next id.
//! - After the client has left its first router, it tries that router again until it is ready.
//!
//! The tasks refer to the client weakly while they wait, and end with it.

use super::ClientInner;
use crate::connection::routers::ChosenRouter;
use crate::connection::rpc::Telemetry;
use crate::connection::transport::Connection;
use crate::dispatch::unary::Unary;
use crate::timers::{AVOID_TIME, DEFAULT_DEADLINE, RETIREMENT_LEAD, RETURN_INTERVAL};
use crate::values::client_id::IssuedId;
use fulcrum_api::wire::v1;
use fulcrum_types::{AttemptError, ClientId};
use futures::FutureExt;
use parking_lot::Mutex;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

/// The background tasks of a client.
#[derive(Default)]
pub(super) struct PlannedChanges {
    renewal: SingleTask,
    before_retirement: SingleTask,
    return_to_first: SingleTask,
}

/// At most one task. Dropping this aborts it.
#[derive(Default)]
struct SingleTask(Mutex<JoinSet<()>>);

impl SingleTask {
    fn start_unless_running(&self, task: impl Future<Output = Option<()>> + Send + 'static) {
        let mut tasks = self.0.lock();
        tasks.try_join_next();
        if tasks.is_empty() {
            tasks.spawn(task.map(drop).boxed());
        }
    }

    fn abort(&self) {
        *self.0.lock() = JoinSet::new();
    }
}

impl ClientInner {
    /// Leaves `router` if it may have caused the failure of an attempt with the deadline `until`.
    pub(crate) fn observe_failure(&self, router: ChosenRouter, failure: &AttemptError, until: Instant) {
        self.routers.observe_failure(router, failure, until);
        if self.routers.choose().index() != 0 {
            self.planned.return_to_first.start_unless_running(return_to_first(self.this.clone()));
        }
    }

    /// Makes the id in `response` the current one. It belongs to the present connection of the router in use.
    pub(super) fn adopt_id(&self, response: v1::OpenSessionResponse) -> Arc<IssuedId> {
        let router = self.routers.choose();
        let connection = self.routers.link(router).transport.connection();
        let issued = IssuedId::new(ClientId(response.client), response.issued_at_ms);
        self.current_id.set(issued.clone(), connection.clone());

        self.planned.before_retirement.abort();
        let wait = Duration::from_millis(response.retires_in_ms).checked_sub(RETIREMENT_LEAD);
        if let Some((wait, connection)) = wait.zip(connection) {
            let replacement = replace_connection(self.this.clone(), router, connection, wait);
            self.planned.before_retirement.start_unless_running(replacement);
        }
        issued
    }

    /// Fetches the next id, while the calls continue with the current one.
    #[cold]
    pub(super) fn renew_in_background(&self) {
        let this = self.this.clone();
        self.planned.renewal.start_unless_running(async move {
            let client = this.upgrade()?;
            Box::pin(client.renew_client_id(Instant::now() + DEFAULT_DEADLINE)).await.ok().map(drop)
        });
    }
}

async fn replace_connection(
    client: Weak<ClientInner>,
    router: ChosenRouter,
    old: Connection,
    wait: Duration,
) -> Option<()> {
    sleep(wait).await;
    let client = client.upgrade()?;
    client.routers.link(router).transport.replace(&old).await;
    client.renew_in_background();
    Some(())
}

async fn return_to_first(client: Weak<ClientInner>) -> Option<()> {
    sleep(AVOID_TIME).await;
    while !Box::pin(try_first_router(client.upgrade()?)).await {
        sleep(RETURN_INTERVAL).await;
    }
    Some(())
}

/// Returns whether the client now uses its first router.
async fn try_first_router(client: Arc<ClientInner>) -> bool {
    if client.routers.choose().index() == 0 {
        return true;
    }

    let telemetry = Telemetry { trace: None, history: None };
    let response =
        v1::OpenSessionRequest {}.attempt(client.routers.first(), Instant::now() + DEFAULT_DEADLINE, telemetry);
    let Some(response) = response.await.ok().filter(|response| !response.not_ready) else { return false };
    client.routers.return_to_first();
    client.adopt_id(response);
    true
}
