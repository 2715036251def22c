//! `fulcrum txn show`: shows the outcome of a transaction.

use super::{exit_of, outcome_in_words, outcome_json};
use crate::args::TxnShowArgs;
use crate::context::{CommandResult, Context, key_from};
use crate::exit::OrFail;

pub(super) async fn run(context: &Context, args: &TxnShowArgs) -> CommandResult {
    let look_up = context.client().await?.transaction_outcome(args.id);
    let look_up = match (&args.keyspace, &args.key) {
        (Some(keyspace), Some(key)) => look_up.first_written(keyspace, key_from(key, args.hex_key)?),
        _ => look_up,
    };
    let outcome = look_up.await.or_fail(format!("cannot look up transaction {}", args.id))?;

    let mut document = outcome_json(&outcome);
    document["id"] = args.id.to_string().into();
    context.show(document, outcome_in_words(&outcome) + "\n")?;
    Ok(exit_of(&outcome))
}
