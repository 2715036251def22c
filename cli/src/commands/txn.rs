//! `fulcrum txn`: runs transactions, and lists, shows and resolves unfinished ones.

mod list;
mod resolve;
mod run;
mod show;

use crate::args::TxnCommand;
use crate::context::{CommandResult, Context};
use crate::exit::Exit;
use fulcrum_client::{CommittedPart, TransactionOutcome};
use serde_json::{Value, json};

/// Runs a `fulcrum txn` subcommand.
pub async fn run(context: &Context, command: &TxnCommand) -> CommandResult {
    match command {
        TxnCommand::Run(args) => run::run(context, args).await,
        TxnCommand::List(args) => list::run(context, args).await,
        TxnCommand::Show(args) => show::run(context, args).await,
        TxnCommand::Resolve(args) => resolve::run(context, args).await,
    }
}

/// Returns the stable short name of an outcome and an explanation.
fn outcome_in_words(outcome: &TransactionOutcome) -> (&'static str, String) {
    match outcome {
        TransactionOutcome::Committed(parts) => {
            let parts: Vec<String> = parts.iter().map(part_in_words).collect();
            (
                "committed",
                format!("the transaction is committed: {}", parts.join(", ")).trim_end_matches([':', ' ']).to_owned(),
            )
        }
        TransactionOutcome::Aborted(cause) => ("aborted", format!("the transaction is aborted: {cause}")),
        TransactionOutcome::Undecided => (
            "undecided",
            "the transaction is prepared but not decided; run `fulcrum txn resolve` to abort it".to_owned(),
        ),
        TransactionOutcome::NotSeen => {
            ("not_seen", "no record in its home group; the transaction may still be in flight".to_owned())
        }
        TransactionOutcome::Expired => {
            ("expired", "the outcome is no longer stored; read the keys that the transaction wrote".to_owned())
        }
    }
}

fn part_in_words(part: &CommittedPart) -> String {
    format!("version {} in {}", part.version.0, part.participant.group)
}

fn outcome_json(outcome: &TransactionOutcome) -> Value {
    let (state, _) = outcome_in_words(outcome);
    let (parts, cause) = match outcome {
        TransactionOutcome::Committed(parts) => (parts.as_slice(), None),
        TransactionOutcome::Aborted(cause) => ([].as_slice(), Some(cause.name())),
        _ => ([].as_slice(), None),
    };
    let part = |part: &CommittedPart| {
        json!({
            "keyspace_id": part.participant.keyspace.0,
            "group": part.participant.group.0,
            "version": part.version.0,
        })
    };
    json!({"state": state, "cause": cause, "parts": parts.iter().map(part).collect::<Vec<_>>()})
}

fn exit_of(outcome: &TransactionOutcome) -> Exit {
    match outcome {
        TransactionOutcome::Committed(_) | TransactionOutcome::Aborted(_) | TransactionOutcome::Undecided => Exit::Ok,
        TransactionOutcome::NotSeen => Exit::NotFound,
        TransactionOutcome::Expired => Exit::Unknown,
    }
}
