//! What a client's call needs before it reaches a group: a deadline, memory, and a version of the cluster map.

use fulcrum_api::wire::{timeout, v1};
use fulcrum_server::auth::Caller;
use fulcrum_server::pools::Account;
use fulcrum_types::{MapVersion, RequestError};
use std::time::Duration;
use tokio::time::Instant;
use tonic::Request;

/// Memory of a call for each group that it asks: the request in flight, an empty buffer and the receipts.
pub(crate) const GROUP_BYTES: usize = 2 * 1024;

/// Returns the deadline of a request: from the client's `grpc-timeout` header, otherwise the default.
pub(crate) fn deadline_of<T>(request: &Request<T>, default: Duration) -> Instant {
    Instant::now() + timeout::asked(request).map_or(default, timeout::in_time)
}

/// Charges `bytes` to the current call, until the call and its requests to groups have ended.
pub(crate) fn charge_call(bytes: usize) -> Result<(), RequestError> {
    let account = Account::current();
    account.keep(account.admit(bytes)?);
    Ok(())
}

/// Returns the newest map version that a session has seen.
pub(crate) fn session_map_version(session: Option<&v1::SessionToken>) -> MapVersion {
    session.map_or(MapVersion::ZERO, |token| MapVersion(token.map_version))
}

/// Returns the newest map version that the session of a read has seen.
pub(crate) fn read_map_version(options: Option<&v1::ReadOptions>) -> MapVersion {
    session_map_version(options.and_then(|options| options.session.as_ref()))
}

/// Creates a request as the authentication check would pass it on.
pub(crate) fn request_from<T>(caller: Caller, message: T, deadline: Duration) -> Request<T> {
    let mut request = Request::new(message);
    request.extensions_mut().insert(caller);
    request.set_timeout(deadline);
    request
}
