//! The client id for new calls.
//!
//! An id belongs to the connection that has fetched it. Copies of a process, such as those of a serverless snapshot,
//! share their memory but no open connection. Each of them therefore takes an id of its own.

use crate::connection::transport::Connection;
use crate::values::client_id::{self, IssuedId};
use fulcrum_types::ClientId;
use parking_lot::Mutex;
use std::sync::Arc;

/// Whether new calls may use the current id.
pub(crate) enum IdState {
    Fresh(Arc<IssuedId>),
    /// The id is still good, but it is old, or the client has left its connection.
    Due(Arc<IssuedId>),
    /// New calls must wait for another id.
    Missing,
}

#[derive(Debug, Default)]
pub(crate) struct CurrentId {
    current: Mutex<Option<(Arc<IssuedId>, Option<Connection>)>>,
    /// Held while a new id is requested, so that only one request runs at a time.
    renewal: tokio::sync::Mutex<()>,
}

impl CurrentId {
    pub(crate) fn state(&self) -> IdState {
        let now = client_id::now();
        match &*self.current.lock() {
            None | Some((_, None)) => IdState::Missing,
            Some((issued, Some(connection))) if !connection.is_open() || issued.is_too_old(now) => IdState::Missing,
            Some((issued, Some(connection))) if connection.is_abandoned() || issued.needs_renewal(now) => {
                IdState::Due(issued.clone())
            }
            Some((issued, _)) => IdState::Fresh(issued.clone()),
        }
    }

    /// Waits until no other task requests a new id. Hold the guard during the request.
    pub(crate) async fn begin_renewal(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.renewal.lock().await
    }

    /// `connection` is `None` if it has already closed.
    pub(crate) fn set(&self, issued: Arc<IssuedId>, connection: Option<Connection>) {
        *self.current.lock() = Some((issued, connection));
    }

    /// Discards a client id that the groups have rejected. Does nothing if that id has already been replaced.
    pub(crate) fn retire(&self, client: ClientId) {
        self.current.lock().take_if(|(issued, _)| issued.client() == client);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retire_discards_only_the_given_id() {
        let current_id = CurrentId::default();
        current_id.set(IssuedId::new(ClientId(2), 200), None);
        current_id.retire(ClientId(1));
        assert!(current_id.current.lock().is_some());
        current_id.retire(ClientId(2));
        assert!(current_id.current.lock().is_none());
    }
}
