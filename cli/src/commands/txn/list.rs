//! `fulcrum txn list`: lists unfinished transactions as each group reports them.
//!
//! A transaction is **in doubt** in a group that has prepared it and does not know the decision. It is **unresolved**
//! in a group that keeps its commit, until the other participants no longer need that record.

use crate::args::{TxnListArgs, TxnState};
use crate::context::{CommandResult, Context};
use crate::exit::{CliError, OrFail};
use crate::render::{Table, span, words};
use fulcrum_api::wire::types::millis;
use fulcrum_client::{GroupId, InDoubt, ListInDoubt, PendingTransaction, TransactionInfo};
use serde_json::{Value, json};

pub(super) async fn run(context: &Context, args: &TxnListArgs) -> CommandResult {
    let request =
        ListInDoubt { keyspace: args.keyspace.clone(), limit: args.limit, unresolved: args.state != TxnState::InDoubt };
    let mut listed = context.admin().await?.in_doubt(request).await.or_fail("cannot list transactions")?;
    listed.transactions.retain(|(_, info)| is_wanted(info, args.state));

    let exit = context.show(as_json(&listed), render(context, &listed))?;
    if !listed.silent.is_empty() {
        return Err(CliError::incomplete("the list lacks the transactions of some groups", &words(&listed.silent)));
    }
    Ok(exit)
}

/// Whether `--state` selects this transaction.
fn is_wanted(info: &TransactionInfo, state: TxnState) -> bool {
    match state {
        TxnState::InDoubt => info.pending == PendingTransaction::InDoubt,
        TxnState::Unresolved => info.pending == PendingTransaction::Unresolved,
        TxnState::All => true,
    }
}

fn name_of(pending: PendingTransaction) -> &'static str {
    match pending {
        PendingTransaction::InDoubt => "in-doubt",
        PendingTransaction::Unresolved => "unresolved",
    }
}

/// Formats a table with one row for each transaction and group.
fn render(context: &Context, listed: &InDoubt) -> String {
    if listed.transactions.is_empty() {
        return "no unfinished transactions match\n".to_owned();
    }

    let mut table = Table::new(&["transaction", "group", "state"])
        .right(&["age", "last heartbeat", "locked keys"])
        .left(&["home", "participants"]);
    for (group, info) in &listed.transactions {
        table.row([
            info.id.to_string(),
            group.to_string(),
            name_of(info.pending).to_owned(),
            span(info.age),
            info.silent.map_or("-".to_owned(), span),
            info.keys.to_string(),
            info.home.group.to_string(),
            match &info.participants[..] {
                [] => "-".to_owned(),
                listed => words(listed.iter().map(|participant| participant.group)),
            },
        ]);
    }
    table.render(context.paint)
}

fn as_json(listed: &InDoubt) -> Value {
    let transaction_json = |(group, info): &(GroupId, TransactionInfo)| {
        json!({
            "id": info.id.to_string(),
            "group": group.0,
            "state": name_of(info.pending),
            "age_ms": millis(info.age),
            "silent_ms": info.silent.map(millis),
            "locked_keys": info.keys,
            "home": info.home.group.0,
            "participants": info.participants.iter().map(|participant| participant.group.0).collect::<Vec<_>>(),
        })
    };

    json!({
        "transactions": listed.transactions.iter().map(transaction_json).collect::<Vec<_>>(),
        "silent_groups": listed.silent,
    })
}
