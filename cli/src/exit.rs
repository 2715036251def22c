//! How a command ends: a stable exit code for scripts, and a message that says what failed, why, and what to do.

use crate::key::shell_word;
use crate::render::visible;
use fulcrum_client::Error;
use fulcrum_metadata::error::StartError;
use fulcrum_types::{AbortCause, ErrorAction, RequestError};
use serde_json::{Value, json};
use std::{fmt, io};
use tokio::task::JoinError;

/// Exit codes. Their meaning does not change between releases.
///
/// "Nothing was applied" refers to the request that failed. A command that sends many requests, such as `import`, can
/// have applied earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// The command succeeded.
    Ok,
    /// The command failed, and no more specific exit code applies. Nothing was applied.
    Failed,
    /// The command line is invalid.
    Usage,
    /// The key has no value.
    NotFound,
    /// The condition of a write or transaction did not hold. Nothing was applied.
    ConditionFailed,
    /// A write or transaction may or may not have been applied.
    Unknown,
    /// No server answered in time. Nothing was applied.
    Unreachable,
    /// Some records of an import were malformed or rejected. The others were written.
    Partial,
    /// The demo or a lab scenario found a broken guarantee.
    Violation,
    /// Every attempt of a transaction was aborted. Nothing was applied.
    Aborted,
    /// The key has siblings: several values that were written concurrently.
    Conflict,
    /// `fulcrum lock` did not get the lock in time.
    LockBusy,
    /// `fulcrum lock` lost the lock while its command ran.
    LockLost,
    /// Ctrl-C or SIGTERM stopped the command before it was done.
    Interrupted,
    /// The exit code of the command that `fulcrum lock` or `fulcrum try` has run.
    Command(u8),
    /// The result of `fulcrum status --check`.
    Check(CheckResult),
}

/// The exit codes that Nagios and compatible monitors expect of a plugin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CheckResult {
    /// The cluster has no problem.
    Ok = 0,
    /// The worst problem is a warning.
    Warning = 1,
    /// A problem is critical.
    Critical = 2,
    /// The command has got no verdict.
    Unknown = 3,
}

impl Exit {
    /// Returns the number.
    #[must_use]
    pub const fn code(self) -> u8 {
        match self {
            Exit::Ok => 0,
            Exit::Failed => 1,
            Exit::Usage => 2,
            Exit::NotFound => 3,
            Exit::ConditionFailed => 4,
            Exit::Unknown => 5,
            Exit::Unreachable => 6,
            Exit::Partial => 7,
            Exit::Violation => 8,
            Exit::Aborted => 9,
            Exit::Conflict => 10,
            Exit::LockBusy => 11,
            Exit::LockLost => 12,
            Exit::Interrupted => 130,
            Exit::Command(code) => code,
            Exit::Check(result) => result as u8,
        }
    }
}

/// Table of exit codes, shown by `--help`.
pub const EXIT_CODES: &str = "\
Exit codes:
  0  done
  1  the request failed; nothing was applied
  2  wrong usage
  3  not found: the key has no value
  4  a condition of a write or transaction did not hold; nothing was applied
  5  unknown outcome: the request may have been applied; see the error
  6  no server responded in time; nothing was applied
  7  some records of an import were rejected; the others were written
  8  the demo or a lab scenario found a broken guarantee
  9  a transaction was aborted at every attempt; nothing was applied
  10  the key has siblings: several values that were written concurrently
  11  the lock did not become free in time; the command was not run
  12  the lock was lost while the command ran
  130  stopped by Ctrl-C or SIGTERM; the error states what was left behind";

/// Why a command failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CliError {
    /// Exit code of the process.
    pub exit: Exit,
    /// Stable error code, for scripts.
    pub code: String,
    /// What the command attempted.
    pub what: String,
    /// Why the command failed. It is escaped already, because [`Self::listing`] gives it several lines.
    pub why: String,
    /// What the user should do about the failure. `None` if `why` already says so.
    pub remedy: Option<String>,
}

impl CliError {
    /// Creates a failure. The other constructors cover the common cases.
    pub fn new(exit: Exit, code: &str, what: impl Into<String>, why: impl ToString) -> Self {
        let why = visible(why.to_string().as_bytes());
        CliError { exit, code: code.to_owned(), what: what.into(), why, remedy: None }
    }

    /// Creates the error for an invalid argument.
    pub fn usage(what: impl Into<String>, why: impl ToString) -> Self {
        Self::new(Exit::Usage, "USAGE", what, why)
    }

    /// Creates the error for a failed file operation or system call.
    pub fn file(what: impl Into<String>, why: impl ToString) -> Self {
        Self::new(Exit::Failed, "FILE", what, why)
    }

    /// Creates the error for a service in this process that could not start.
    #[must_use]
    pub fn start(what: &str, error: &StartError) -> Self {
        Self::new(Exit::Failed, "START", what, error)
    }

    /// Creates the error for a failed request to the cluster.
    #[must_use]
    pub fn client(what: impl Into<String>, error: &Error) -> Self {
        let mut failure = Self::new(exit_of(error), error.code(), what, error);
        if matches!(error, Error::Request(RequestError::NotWhole { .. })) {
            failure.why = failure.why.replace("`allow_torn`", "--allow-torn");
        }
        match remedy_of(error) {
            Some(remedy) => failure.remedy(remedy),
            None => failure,
        }
    }

    /// Creates the error for a failed request to change the cluster. See [`OrFailChange`].
    #[must_use]
    pub fn change(what: impl Into<String>, error: &Error, shown_by: &str) -> Self {
        let failure = Self::client(what, error);
        if matches!(error, Error::Request(RequestError::Unfinished { .. })) {
            failure.remedy(format!("run `{shown_by}` to see when the change is complete"))
        } else if failure.exit == Exit::Unknown {
            failure.remedy(format!("run `{shown_by}` to see whether the change was applied; if not, repeat it"))
        } else {
            failure
        }
    }

    /// Creates the error that follows a result to which the nodes or groups in `silent` have not contributed.
    pub fn incomplete(what: &str, silent: &str) -> Self {
        Self::new(Exit::Unreachable, "INCOMPLETE", what, format!("no response from {silent}"))
            .remedy("repeat the command when `fulcrum status` shows that they respond")
    }

    /// Creates the error for a command that Ctrl-C or SIGTERM stopped.
    pub fn interrupted(what: impl Into<String>, why: impl ToString) -> Self {
        Self::new(Exit::Interrupted, "INTERRUPTED", what, why)
    }

    /// Adds indented lines to the reason.
    #[must_use]
    pub fn listing(mut self, lines: impl IntoIterator<Item = String>) -> Self {
        self.why.extend(lines.into_iter().map(|line| format!("\n  {}", visible(line.as_bytes()))));
        self
    }

    /// Sets what to do about the failure.
    #[must_use]
    pub fn remedy(mut self, remedy: impl Into<String>) -> Self {
        self.remedy = Some(remedy.into());
        self
    }

    /// Returns the failure as JSON, for scripts.
    #[must_use]
    pub fn to_json(&self) -> Value {
        json!({"error": {
            "code": self.code,
            "exit": self.exit.code(),
            "what": self.what,
            "why": self.why,
            "remedy": self.remedy,
        }})
    }
}

impl fmt::Display for CliError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", visible(self.what.as_bytes()), self.why)?;
        match &self.remedy {
            Some(remedy) => write!(f, "\n  try: {}", visible(remedy.as_bytes())),
            None => Ok(()),
        }
    }
}

impl std::error::Error for CliError {}

/// Turns the error of a request, a file operation or a task into a [`CliError`].
pub trait OrFail<T> {
    /// `what` says what failed, for example "cannot list keyspaces".
    fn or_fail(self, what: impl Into<String>) -> Result<T, CliError>;
}

impl<T> OrFail<T> for Result<T, Error> {
    fn or_fail(self, what: impl Into<String>) -> Result<T, CliError> {
        self.map_err(|error| CliError::client(what, &error))
    }
}

impl<T> OrFail<T> for io::Result<T> {
    fn or_fail(self, what: impl Into<String>) -> Result<T, CliError> {
        self.map_err(|error| CliError::file(what, error))
    }
}

impl<T> OrFail<T> for Result<T, JoinError> {
    fn or_fail(self, what: impl Into<String>) -> Result<T, CliError> {
        self.map_err(|error| CliError::file(what, error))
    }
}

/// Turns the error of a request that changes the cluster into a [`CliError`].
pub trait OrFailChange<T> {
    /// If the outcome is unknown, the remedy suggests the command `shown_by`, which shows whether the change was
    /// applied.
    fn or_fail_change(self, what: impl Into<String>, shown_by: &str) -> Result<T, CliError>;
}

impl<T> OrFailChange<T> for Result<T, Error> {
    fn or_fail_change(self, what: impl Into<String>, shown_by: &str) -> Result<T, CliError> {
        self.map_err(|error| CliError::change(what, &error, shown_by))
    }
}

/// Returns the exit code for the error of a request.
fn exit_of(error: &Error) -> Exit {
    match error {
        Error::Unreachable { .. } => Exit::Unreachable,
        Error::Config { .. } => Exit::Usage,
        Error::GaveUp { .. } => Exit::Aborted,
        Error::Conflict(_) => Exit::Conflict,
        Error::Request(RequestError::DeadlineExceeded | RequestError::Unreachable { .. }) => Exit::Unreachable,
        other if other.action() == ErrorAction::CheckOutcome => Exit::Unknown,
        _ => Exit::Failed,
    }
}

/// Returns what to do about an error. For an unknown outcome, that is the command that looks it up.
fn remedy_of(error: &Error) -> Option<String> {
    match error {
        // A write that cannot be looked up leaves only a read of its key.
        Error::Unknown { write, .. } if !write.can_be_looked_up() => {
            Some(format!("fulcrum get {} {}", write.keyspace(), shell_word(write.key())))
        }
        Error::Unknown { write, .. } => {
            let key = write.idempotency();
            Some(format!(
                "fulcrum outcome {} {} --client {} --sequence {} --issued-at {}",
                write.keyspace(),
                shell_word(write.key()),
                key.client.0,
                key.sequence.0,
                key.issued_at_ms,
            ))
        }
        Error::UnknownTransaction { transaction, .. } => {
            let mut command = format!("fulcrum txn show {}", transaction.id());
            if let Some(first) = transaction.first_written() {
                command += &format!(" --keyspace {} --key {}", first.keyspace, shell_word(&first.what));
            }
            Some(command)
        }

        Error::GaveUp { last, .. } => remedy_of_abort(last),
        Error::Request(error) => remedy_of_request(error),
        _ => None,
    }
}

/// Returns advice in terms of this program's commands and flags, which the error's own message does not know.
fn remedy_of_request(error: &RequestError) -> Option<String> {
    let remedy = match error {
        RequestError::DeadlineExceeded => "use a longer --deadline, or check `fulcrum status`",
        RequestError::NotEnoughReplicas { .. }
        | RequestError::NoMajority { .. }
        | RequestError::NoQuorum { .. }
        | RequestError::Fenced
        | RequestError::NotReady => "run `fulcrum status` to see which replicas are missing",
        RequestError::Unauthenticated => {
            "set a valid token with --token-file, FULCRUM_TOKEN_FILE or FULCRUM_TOKEN; the server logs why it \
             rejected the request"
        }
        RequestError::Denied { .. } => "use another token, or ask an administrator to run `fulcrum token rights`",
        RequestError::HistoryLost { .. } => "start again: remove the --session file, or omit --from or --resume",
        RequestError::Compacted { .. } => "run `fulcrum watch` with --include-current instead of --from",
        _ => return None,
    };
    Some(remedy.to_owned())
}

/// Returns the remedy for the abort cause of a transaction's last attempt.
fn remedy_of_abort(last: &RequestError) -> Option<String> {
    let RequestError::Aborted { cause, .. } = last else {
        return remedy_of_request(last);
    };
    Some(match cause {
        AbortCause::Conflict { .. } | AbortCause::LockTimeout { .. } | AbortCause::ReadInvalidated { .. } => {
            "retry when fewer transactions use the same keys, or use a longer --deadline".to_owned()
        }
        _ => "run `fulcrum status` to find groups that reject writes, and retry when they accept them".to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_client::TransactionId;
    use fulcrum_types::GroupId;

    #[test]
    fn a_read_that_cannot_be_whole_names_the_flag() {
        let error = Error::Request(RequestError::NotWhole { reason: "use the option `allow_torn`".into() });
        assert_eq!(CliError::client("cannot scan", &error).to_string(), "cannot scan: use the option --allow-torn");
    }

    fn exit(error: RequestError) -> Exit {
        CliError::client("x", &Error::Request(error)).exit
    }

    #[test]
    fn exit_codes_follow_the_error_action() {
        assert_eq!(exit(RequestError::DeadlineExceeded), Exit::Unreachable);
        assert_eq!(exit(RequestError::Unknown { reason: "r".into() }), Exit::Unknown);
        assert_eq!(exit(RequestError::UnknownKeyspace { keyspace: "k".into() }), Exit::Failed);
        assert_eq!(exit(RequestError::Overloaded), Exit::Failed);
        let unreachable = Error::Unreachable { reason: "refused".into() };
        assert_eq!(CliError::client("x", &unreachable).exit, Exit::Unreachable);
    }

    #[test]
    fn failed_transactions_have_the_exit_code_of_their_error() {
        let id: TransactionId = "5-6-7".parse().unwrap();
        let last = RequestError::Aborted { id, cause: AbortCause::Conflict { with: id } };
        let gave_up = CliError::client("x", &Error::GaveUp { attempts: 3, last });
        assert_eq!((gave_up.exit, gave_up.code.as_str()), (Exit::Aborted, "ABORTED"));
        assert!(gave_up.remedy.unwrap().contains("fewer transactions"));
        let last = RequestError::Aborted { id, cause: AbortCause::NotPrepared { group: GroupId(1) } };
        let no_quorum = CliError::client("x", &Error::GaveUp { attempts: 3, last });
        assert!(no_quorum.remedy.unwrap().contains("fulcrum status"));
        let unknown = Error::UnknownTransaction { reason: "lost".into(), transaction: id.into() };
        let unknown = CliError::client("x", &unknown);
        assert_eq!(unknown.exit, Exit::Unknown);
        assert_eq!(unknown.remedy.as_deref(), Some("fulcrum txn show 5-6-7"));
    }

    #[test]
    fn an_error_states_what_failed_why_and_what_to_do() {
        let failure = CliError::client("cannot put 'a' in 'k'", &Error::Request(RequestError::DeadlineExceeded));
        let text = failure.to_string();
        assert!(text.starts_with("cannot put 'a' in 'k': "), "{text}");
        assert!(text.ends_with("\n  try: use a longer --deadline, or check `fulcrum status`"), "{text}");
        let json = failure.to_json();
        assert_eq!((&json["error"]["code"], &json["error"]["exit"]), (&json!("DEADLINE_EXCEEDED"), &json!(6)));
    }

    #[test]
    fn a_change_with_unknown_outcome_names_the_command_that_shows_it() {
        let lost = Error::Request(RequestError::Unknown { reason: "lost".into() });
        let failure = CliError::change("cannot create keyspace 'a'", &lost, "fulcrum keyspace list");
        assert_eq!(failure.exit, Exit::Unknown);
        let text = failure.to_string();
        assert!(text.contains("try: run `fulcrum keyspace list` to see") && !text.contains("idempotency"), "{text}");
        let taken = Error::Request(RequestError::Invalid { reason: "it exists".into() });
        assert_eq!(CliError::change("x", &taken, "fulcrum keyspace list").remedy, None);
        let begun = Error::Request(RequestError::Unfinished { reason: "the routers continue the drop".into() });
        let failure = CliError::change("cannot drop keyspace 'a'", &begun, "fulcrum keyspace list");
        assert_eq!((failure.exit, failure.code.as_str()), (Exit::Unknown, "UNFINISHED"));
        let text = failure.to_string();
        assert!(text.contains("`fulcrum keyspace list`") && !text.contains("repeat"), "{text}");
    }

    #[test]
    fn the_help_lists_every_exit_code() {
        for exit in [
            Exit::Ok,
            Exit::Failed,
            Exit::Usage,
            Exit::NotFound,
            Exit::ConditionFailed,
            Exit::Unknown,
            Exit::Unreachable,
            Exit::Partial,
            Exit::Violation,
            Exit::Aborted,
            Exit::Conflict,
            Exit::LockBusy,
            Exit::LockLost,
            Exit::Interrupted,
        ] {
            assert!(EXIT_CODES.contains(&format!("\n  {}  ", exit.code())), "{exit:?}");
        }
    }
}
