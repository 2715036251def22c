//! Classifies the error of a write to etcd: either the write was certainly not applied, or its outcome is unknown.
//!
//! A gRPC code alone is not enough. `Unavailable`, for example, can mean a refused connection, a connection that broke
//! after the request arrived, or an etcd without a leader. It can also mean that etcd stopped waiting for a proposal
//! which Raft commits later. In addition, the code can come from this process, from a proxy or from etcd. Therefore
//! only two signs prove that a write was not applied:
//!
//! 1. **The request was never sent.** tonic reports a failed connection attempt as a `ConnectError` in the error's
//!    chain of sources. A request waits for its connection before any part of it is sent. A request is sent twice only
//!    if etcd rejected its token (`is_stale_token`), and etcd does that before it proposes anything.
//! 2. **etcd returned a known message.** etcd's messages begin with `etcdserver: `. `KNOWN_MESSAGES` lists the messages
//!    that every release since 3.4 returns before it proposes a write, or instead of applying the write. Some checks,
//!    for example of leases and permissions, run only when etcd applies a proposal. These checks run before any change
//!    and have the same result on all members.
//!
//! All other errors leave the outcome unknown. This includes the following errors, although some look like rejections:
//! - `etcdserver: mvcc: database space exceeded`: etcd returns this text in two cases that a client cannot distinguish.
//!   If etcd detects the exhausted quota before the proposal, the write is not applied. If a member detects it while
//!   applying the write, the member applies the write and *then* returns the error.
//! - `etcdserver: request timed out` in all its variants, `leader changed` and `server stopped`: Raft has the proposal
//!   and may still commit it.
//! - `ResourceExhausted` that does not come from etcd: HTTP/2's ENHANCE_YOUR_CALM can end a request that has already
//!   arrived.
//! - An expired deadline on either side, a reset stream, or a broken connection.
//!
//! Reads change nothing, so every error of a read means "unavailable".

use crate::MetadataError;
use crate::etcd::tls;
use etcd_client::Error;
use fulcrum_api::error::{chain_of, is_connect_error};
use tonic::Status;

/// What an error reveals about a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorClass {
    /// The request never left this process. It can be sent again.
    NotSent,
    /// etcd rejected the write, but may accept it later. Nothing was applied.
    NotNow,
    /// etcd will never accept this write. Nothing was applied.
    Never,
    /// The write names a lease that does not exist. Nothing was applied.
    NoLease,
    /// The write may have been applied, or may still be applied.
    Unknown,
}

/// Messages of etcd that prove that a write was not applied and never will be.
const KNOWN_MESSAGES: [(&str, ErrorClass); 17] = [
    // etcd's request validation returns these before it proposes the write.
    ("etcdserver: key is not provided", ErrorClass::Never),
    ("etcdserver: duplicate key given in txn request", ErrorClass::Never),
    ("etcdserver: too many operations in txn request", ErrorClass::Never),
    ("etcdserver: request is too large", ErrorClass::Never),
    ("etcdserver: too large lease TTL", ErrorClass::Never),
    ("etcdserver: value is provided", ErrorClass::Never),
    ("etcdserver: lease is provided", ErrorClass::Never),
    // etcd returns these before it proposes the write, for a temporary reason: the request requires a leader
    // (`hasleader`) and there is none, or etcd has too many unapplied proposals.
    ("etcdserver: no leader", ErrorClass::NotNow),
    ("etcdserver: not capable", ErrorClass::NotNow),
    ("etcdserver: too many requests", ErrorClass::NotNow),
    // Authentication and authorization errors. etcd makes these checks before it proposes the write, or before it
    // applies any part of a transaction.
    ("etcdserver: invalid auth token", ErrorClass::NotNow),
    ("etcdserver: revision of auth store is old", ErrorClass::NotNow),
    ("etcdserver: user name is empty", ErrorClass::NotNow),
    ("etcdserver: permission denied", ErrorClass::NotNow),
    ("etcdserver: authentication failed, invalid user ID or password", ErrorClass::NotNow),
    // etcd checks all operations of a transaction before it applies the first one.
    ("etcdserver: requested lease not found", ErrorClass::NoLease),
    ("lease not found", ErrorClass::NoLease),
];

/// Classifies an error.
#[must_use]
pub fn classify(error: &Error) -> ErrorClass {
    match error {
        Error::GRpcStatus(status) => classify_status(status),
        // `etcd-client` reports the renewal of an unknown lease as a `LeaseKeepAliveError` with the text "lease not
        // found". etcd itself responds with a time to live of 0. Every other `LeaseKeepAliveError` comes from the
        // client's internal channels.
        Error::LeaseKeepAliveError(message) => match classify_message(message) {
            Some(ErrorClass::NoLease) => ErrorClass::NoLease,
            _ => ErrorClass::Unknown,
        },
        // The client detects these errors before it sends anything.
        Error::InvalidArgs(_) | Error::InvalidUri(_) | Error::InvalidMetadataValue(_) => ErrorClass::Never,
        _ => ErrorClass::Unknown,
    }
}

fn classify_status(status: &Status) -> ErrorClass {
    if is_connect_error(status) {
        return ErrorClass::NotSent;
    }
    if status.message().starts_with("etcdserver: ") {
        classify_message(status.message()).unwrap_or(ErrorClass::Unknown)
    } else {
        ErrorClass::Unknown
    }
}

fn classify_message(message: &str) -> Option<ErrorClass> {
    KNOWN_MESSAGES.iter().find(|(phrase, _)| *phrase == message).map(|(_, class)| *class)
}

/// Error messages with which etcd rejects a stale token. A token is stale if it has expired, predates the last change
/// of users or permissions, or is unknown to etcd. For example, etcd forgets tokens of type `simple` when it restarts.
const STALE_TOKEN_MESSAGES: [&str; 3] =
    ["etcdserver: invalid auth token", "etcdserver: revision of auth store is old", "etcdserver: user name is empty"];
const WATCH_REFUSED: &str = "etcd refused the watch: ";
/// etcd 3.4 rejects a watch with this message both for an expired token and for missing permissions.
const NO_RIGHTS: &str = "etcdserver: permission denied";

/// Whether etcd rejected the request because of its token, before doing anything.
pub(crate) fn is_stale_token(error: &Error) -> bool {
    let Error::GRpcStatus(status) = error else { return false };
    match status.message().strip_prefix(WATCH_REFUSED) {
        Some(reason) => STALE_TOKEN_MESSAGES.iter().chain([&NO_RIGHTS]).any(|phrase| reason.ends_with(phrase)),
        None => STALE_TOKEN_MESSAGES.contains(&status.message()),
    }
}

/// Error for a watch that etcd cancelled in its first response.
pub(crate) fn watch_refused(reason: &str) -> Error {
    Error::GRpcStatus(Status::failed_precondition(format!("{WATCH_REFUSED}{reason}")))
}

pub(crate) fn for_read(error: &Error) -> MetadataError {
    MetadataError::Unavailable(explained(error))
}

/// Converts the error of a write. A missing lease maps to `Unavailable`, so a caller that needs `NoSuchLease` must
/// check for that case first.
pub(crate) fn for_write(error: &Error) -> MetadataError {
    match classify(error) {
        ErrorClass::NotSent | ErrorClass::NotNow | ErrorClass::NoLease => MetadataError::Unavailable(explained(error)),
        ErrorClass::Never => MetadataError::Invalid(explained(error)),
        ErrorClass::Unknown => MetadataError::Unknown(explained(error)),
    }
}

/// Formats the error with all its causes, and adds advice for the operator if there is any. The outermost message alone
/// is often only "transport error".
pub(crate) fn explained(error: &Error) -> String {
    let text = match error {
        Error::GRpcStatus(status) => chain_of(status.message().to_owned(), status),
        Error::TransportError(error) => chain_of(error.to_string(), error),
        other => other.to_string(),
    };
    if text.is_empty() {
        return format!("{error:?}");
    }

    match tls::advice(&text) {
        Some(advice) => format!("{advice} ({text})"),
        None => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tonic::Code;

    fn status(code: Code, message: &str) -> Error {
        Error::GRpcStatus(Status::new(code, message))
    }

    #[test]
    fn a_status_code_alone_does_not_prove_that_nothing_was_applied() {
        for code in (0..=16).map(Code::from) {
            for message in ["", "transport error", "no leader", "permission denied"] {
                assert_eq!(classify(&status(code, message)), ErrorClass::Unknown, "{code:?} {message}");
            }
        }
    }

    #[test]
    fn the_outcome_is_unknown_if_the_write_may_still_be_applied() {
        for (code, message) in [
            (Code::Unavailable, "etcdserver: request timed out"),
            (Code::Unavailable, "etcdserver: request timed out, possibly due to previous leader failure"),
            (Code::Unavailable, "etcdserver: request timed out, possibly due to connection lost"),
            (Code::Unavailable, "etcdserver: leader changed"),
            (Code::Unavailable, "etcdserver: server stopped"),
            (Code::DataLoss, "etcdserver: corrupt cluster"),
            // etcd can return this error after it has applied the write, so the outcome is unknown.
            (Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded"),
            // A made-up message that only starts like a known one. It must not count as a rejection.
            (Code::InvalidArgument, "etcdserver: no leader today"),
        ] {
            assert_eq!(classify(&status(code, message)), ErrorClass::Unknown, "{message}");
        }
        assert_eq!(classify(&Error::LeaseKeepAliveError("channel closed".into())), ErrorClass::Unknown);
        assert_eq!(classify(&Error::WatchError("failed to create lease keeper".into())), ErrorClass::Unknown);
    }

    #[test]
    fn known_messages_of_etcd_determine_the_outcome() {
        for (phrase, class) in KNOWN_MESSAGES.iter().filter(|(phrase, _)| phrase.starts_with("etcdserver: ")) {
            assert_eq!(classify(&status(Code::Unknown, phrase)), *class, "{phrase}");
        }
        let gone = Error::LeaseKeepAliveError("lease not found".into());
        assert_eq!(classify(&gone), ErrorClass::NoLease);
    }

    #[test]
    fn a_request_without_a_connection_was_not_sent() {
        let refused = std::io::Error::from(std::io::ErrorKind::ConnectionRefused);
        let status = Status::from_error(Box::new(tonic::ConnectError(Box::new(refused))));
        let error = Error::GRpcStatus(status);
        assert_eq!(classify(&error), ErrorClass::NotSent);
        assert!(explained(&error).contains("connection refused"), "{}", explained(&error));
        let broken = std::io::Error::from(std::io::ErrorKind::ConnectionReset);
        let error = Error::GRpcStatus(Status::from_error(Box::new(broken)));
        assert_eq!(classify(&error), ErrorClass::Unknown);
    }
}
