//! `fulcrum txn resolve`: ends a transaction that stays in doubt. Asks for confirmation first.
//!
//! A transaction is **in doubt** in a group that has prepared it and does not know the decision. Its keys stay locked
//! meanwhile. One participant, the **home group**, keeps the outcome. The command finds that group, and closes the
//! missing votes from there. A transaction with all its votes is committed, and stays so.

use super::{outcome_in_words, outcome_json};
use crate::args::TxnResolveArgs;
use crate::context::{CommandResult, Context, confirm};
use crate::exit::{CliError, Exit, OrFail, OrFailChange};
use crate::ids::group_id;
use fulcrum_client::{Client, GroupId, ListInDoubt, TransactionId, TransactionOutcome};
use std::time::Duration;

/// Maximum number of transactions to list when looking for the home group.
const LISTED_MAX: u32 = 100_000;
/// Deadline for looking up the decision. The command does not wait longer for a group that is down.
const LOOK_UP_WITHIN: Duration = Duration::from_secs(2);

pub(super) async fn run(context: &Context, args: &TxnResolveArgs) -> CommandResult {
    let named_home = args.home.as_deref().map(group_id).transpose()?;

    // The count of the votes begins at the home group. `--home` counts only if no group reports the transaction.
    let client = context.client().await?;
    let home = match (find_home(&client, args.id).await?, named_home) {
        (HomeGroup::Known(home), Some(named_home)) if !home.is_named_by(named_home) => {
            let why = format!("its home group is {home}, not {named_home}; a decision in another group has no effect");
            return Err(CliError::usage(format!("transaction {} was not changed", args.id), why));
        }
        (HomeGroup::Known(home), _) => home,
        (HomeGroup::Unknown(_), Some(named_home)) => match recorded_decision(&client, args.id).await {
            Some(outcome) => return show(context, &outcome),
            None => full_group_id(&client, named_home).await?,
        },
        (HomeGroup::Unknown(why), None) => return Err(why),
    };

    let verdict = if args.commit { "Commit" } else { "Abort" };
    confirm(args.yes, &format!("{verdict} transaction {} (home group {home})? This is final.", args.id)).await?;

    let what = format!("cannot resolve transaction {}", args.id);
    let outcome = client
        .admin()
        .end_transaction(args.id, home, args.commit)
        .await
        .or_fail_change(what, &format!("fulcrum txn show {}", args.id))?;

    let exit = show(context, &outcome)?;
    let is_committed_as_asked = args.commit && matches!(outcome, TransactionOutcome::Committed(_));
    Ok(if is_committed_as_asked { Exit::Ok } else { exit })
}

/// Returns the id of the group that the user has named. An unknown group stays as it is, and the router rejects it.
async fn full_group_id(client: &Client, named_home: GroupId) -> Result<GroupId, CliError> {
    let keyspaces = client.admin().list_keyspaces().await.or_fail("cannot read the keyspaces")?;
    let mut groups = keyspaces.into_iter().flat_map(|keyspace| keyspace.groups);
    Ok(groups.find(|group| group.is_named_by(named_home)).unwrap_or(named_home))
}

/// Prints an outcome. Returns the exit code for a command that has asked for an abort.
fn show(context: &Context, outcome: &TransactionOutcome) -> CommandResult {
    context.show(outcome_json(outcome), format!("{}\n", outcome_in_words(outcome)))?;
    Ok(match outcome {
        TransactionOutcome::Aborted(_) => Exit::Ok,
        TransactionOutcome::Expired => Exit::Unknown,
        _ => Exit::Failed,
    })
}

enum HomeGroup {
    Known(GroupId),
    /// No group reports the transaction. The error applies if the user has named no home group either.
    Unknown(CliError),
}

/// Finds the home group by looking for the transaction in the groups' lists of in-doubt transactions.
async fn find_home(client: &Client, id: TransactionId) -> Result<HomeGroup, CliError> {
    let what = format!("cannot resolve transaction {id}");
    let request = ListInDoubt { limit: LISTED_MAX, ..ListInDoubt::default() };
    let listed = client.admin().in_doubt(request).await.or_fail(&what)?;
    if let Some((_, info)) = listed.transactions.iter().find(|(_, info)| info.id == id) {
        return Ok(HomeGroup::Known(info.home.group));
    }

    let why = match listed.silent.len() {
        0 => "the transaction is not in doubt in any group".to_owned(),
        silent => format!("it is not in doubt in any group that responded; {silent} of the groups did not respond"),
    };
    let remedy = format!("run `fulcrum txn show {id}`, or specify its home group with --home");
    let failure = CliError::new(Exit::NotFound, "NOT_IN_DOUBT", what, why).remedy(remedy);
    Ok(HomeGroup::Unknown(failure))
}

/// Returns the recorded decision, if there is one.
///
/// Call this before resolving the transaction in a group that the user specified with `--home`. The user may have
/// specified the wrong group, and resolving there would report an abort even for a committed transaction.
async fn recorded_decision(client: &Client, id: TransactionId) -> Option<TransactionOutcome> {
    let outcome = client.transaction_outcome(id).within(LOOK_UP_WITHIN).await.ok()?;
    let is_decided = matches!(outcome, TransactionOutcome::Committed(_) | TransactionOutcome::Aborted(_));
    if is_decided { Some(outcome) } else { None }
}
