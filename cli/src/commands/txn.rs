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
pub(crate) async fn run(context: &Context, command: &TxnCommand) -> CommandResult {
    match command {
        TxnCommand::Run(args) => run::run(context, args).await,
        TxnCommand::List(args) => list::run(context, args).await,
        TxnCommand::Show(args) => show::run(context, args).await,
        TxnCommand::Resolve(args) => resolve::run(context, args).await,
    }
}

/// Returns the name of an outcome for scripts. It does not change between releases.
fn outcome_name(outcome: &TransactionOutcome) -> &'static str {
    match outcome {
        TransactionOutcome::Committed(_) => "committed",
        TransactionOutcome::Aborted(_) => "aborted",
        TransactionOutcome::Undecided => "undecided",
        TransactionOutcome::NotSeen => "not_seen",
        TransactionOutcome::Expired => "expired",
    }
}

fn outcome_in_words(outcome: &TransactionOutcome) -> String {
    match outcome {
        TransactionOutcome::Committed(parts) if parts.is_empty() => "the transaction is committed".to_owned(),
        TransactionOutcome::Committed(parts) => {
            let parts: Vec<String> = parts.iter().map(part_in_words).collect();
            format!("the transaction is committed: {}", parts.join(", "))
        }
        TransactionOutcome::Aborted(cause) => format!("the transaction is aborted: {cause}"),
        TransactionOutcome::Undecided => {
            "the transaction is prepared but not decided; run `fulcrum txn resolve` to abort it".to_owned()
        }
        TransactionOutcome::NotSeen => "no record in its home group; the transaction may still be in flight".to_owned(),
        TransactionOutcome::Expired => {
            "the outcome is no longer stored; read the keys that the transaction wrote".to_owned()
        }
    }
}

fn part_in_words(part: &CommittedPart) -> String {
    format!("version {} in {}", part.version.0, part.participant.group)
}

fn outcome_json(outcome: &TransactionOutcome) -> Value {
    let mut document = json!({"state": outcome_name(outcome), "cause": null, "parts": []});
    match outcome {
        TransactionOutcome::Committed(parts) => document["parts"] = parts.iter().map(part_json).collect(),
        TransactionOutcome::Aborted(cause) => document["cause"] = cause.name().into(),
        _ => {}
    }
    document
}

fn part_json(part: &CommittedPart) -> Value {
    json!({
        "keyspace_id": part.participant.keyspace.0,
        "group": part.participant.group.0,
        "version": part.version.0,
    })
}

fn exit_of(outcome: &TransactionOutcome) -> Exit {
    match outcome {
        TransactionOutcome::Committed(_) | TransactionOutcome::Aborted(_) | TransactionOutcome::Undecided => Exit::Ok,
        TransactionOutcome::NotSeen => Exit::NotFound,
        TransactionOutcome::Expired => Exit::Unknown,
    }
}
