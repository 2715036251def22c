//! `fulcrum lock`: runs a command while this process holds a lock.
//!
//! The lock has a time to live, and the client library renews it. If the lock is lost or a signal arrives,
//! the command gets SIGTERM and later SIGKILL. On Linux, a guard process ends the command if this process is killed:
//!
//! ```text
//! fulcrum lock -> fulcrum lock --guard-for PID -> the command
//! ```

mod guard;

use crate::args::LockArgs;
use crate::child::{self, Child};
use crate::context::{CommandResult, Context, note};
use crate::exit::{CliError, Exit, OrFail};
use crate::render::span;
use crate::stop_signals::StopSignals;
use crate::value::Encoding;
use fulcrum_client::{Error, Keyspace, Lock};
use std::env;
use std::future::pending;
use std::time::Duration;
use tokio::time::sleep;

/// The environment variable with the fencing token.
const TOKEN_VARIABLE: &str = "FULCRUM_LOCK_TOKEN";
/// The environment variable with the locks that enclosing commands hold, separated by spaces.
const ENCLOSING_VARIABLE: &str = "FULCRUM_ENCLOSING_LOCKS";
/// How long the command has to end after this process was signalled. The lock is renewed meanwhile.
const GRACE: Duration = Duration::from_secs(10);

/// Acquires the lock, runs the command, and releases the lock. Returns the command's exit code.
pub(crate) async fn run(context: &Context, args: &LockArgs) -> CommandResult {
    if let Some(parent) = args.guard_for {
        return guard::run(parent, &args.command).await;
    }

    let (keyspace, _) = context.keyspace(&args.key.keyspace).await?;
    let mut signals = StopSignals::listen()?;
    let lock = tokio::select! {
        lock = acquire(&keyspace, args) => lock?,
        error = nested_wait_error(context, args) => return Err(error),
        () = signals.received() => return Err(CliError::interrupted("stopped waiting", "the command was not run")),
    };

    // The command's exit code counts only if the lock was held until the release.
    let result = supervise(args, &lock, &mut signals).await;
    if lock.is_lost() {
        return Err(lost_error(args));
    }

    match lock.release().await {
        Ok(true) => {}
        Ok(false) => return Err(lost_error(args)),
        Err(error) => note(format!("warning: cannot release the lock, so it will expire: {error}")),
    }
    result
}

/// Waits for the lock, for at most `--wait`.
async fn acquire(keyspace: &Keyspace, args: &LockArgs) -> Result<Lock, CliError> {
    let name = args.key.bytes()?;
    let mut request = keyspace.campaign(&name, args.value.as_deref().unwrap_or_default()).ttl(args.ttl);
    if let Some(holder) = &args.holder {
        request = request.holder(holder);
    }
    let acquired = match args.wait {
        None => request.await,
        Some(limit) => request.wait_at_most(limit).await,
    };

    let what = format!("cannot lock {}", args.key.describe());
    let cause = match acquired {
        Err(Error::LockTimeout { holder: Some((holder, age)), .. }) => {
            format!("{holder} has held it for {}", span(age))
        }
        Err(Error::LockTimeout { .. }) => "it did not become free in time".to_owned(),
        other => return other.or_fail(&what),
    };
    let why = format!("{cause}; the command was not run");
    Err(CliError::new(Exit::LockBusy, "LOCK_BUSY", what, why).remedy("use a longer --wait, or omit it"))
}

/// The name of the lock in [`ENCLOSING_VARIABLE`].
fn entry_of(args: &LockArgs) -> String {
    format!("{}:{}", args.key.keyspace, Encoding::Hex.encode(&args.key.bytes().unwrap_or_default()))
}

/// Ends an unlimited wait after the deadline if an enclosing command holds the lock, and so waits for this process.
async fn nested_wait_error(context: &Context, args: &LockArgs) -> CliError {
    let enclosing = env::var(ENCLOSING_VARIABLE).unwrap_or_default();
    if args.wait.is_some() || !enclosing.split(' ').any(|entry| entry == entry_of(args)) {
        return pending().await;
    }

    sleep(context.global.deadline).await;
    let why = "an enclosing `fulcrum lock` has taken it, and locks are not reentrant; the command was not run";
    CliError::new(Exit::LockBusy, "LOCK_BUSY", format!("cannot lock {}", args.key.describe()), why)
        .remedy("take the lock only once, or set --wait if the enclosing command ends first")
}

/// Runs the command until it ends, the lock is lost or a signal arrives.
async fn supervise(args: &LockArgs, lock: &Lock, signals: &mut StopSignals) -> CommandResult {
    let mut hangup = child::hangups()?;
    let token = (TOKEN_VARIABLE, lock.token().0.to_string());
    let enclosing = format!("{} {}", entry_of(args), env::var(ENCLOSING_VARIABLE).unwrap_or_default());
    let variables = [token, (ENCLOSING_VARIABLE, enclosing)];
    let mut child = Child::start(&guard::guarded(&args.command), |command| command.envs(variables))?;

    // The lock expires a tenth of its time to live after it counts as lost. The command gets half of that.
    let about_to_expire = async {
        lock.lost().await;
        sleep(args.ttl / 20).await;
    };
    tokio::select! {
        code = child.exit_code() => return Ok(Exit::Command(code)),
        () = lock.lost() => {}
        () = signals.received() => {}
        Some(()) = async { hangup.as_mut()?.recv().await } => {}
    }

    // The command must end now. A further signal kills it at once.
    let kill_deadline = async {
        tokio::select! {
            () = about_to_expire => {}
            () = sleep(GRACE) => {}
            () = signals.received() => {}
        }
    };
    child.end_all(kill_deadline).await;
    Err(CliError::interrupted("stopped by a signal", "the command and its children were ended"))
}

fn lost_error(args: &LockArgs) -> CliError {
    let why = "it has expired or was released; the command has ended, and may have overlapped with the next holder";
    CliError::new(Exit::LockLost, "LOCK_LOST", format!("lost the lock {}", args.key.describe()), why)
        .remedy("check the command's work; a longer --ttl survives longer pauses and outages")
}
