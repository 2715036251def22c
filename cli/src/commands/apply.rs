//! `fulcrum apply`: creates and changes keyspaces to match a file.
//!
//! The command keeps no state. Each run compares the file with what the keyspaces are changing to, so a repeated run
//! continues an interrupted one.
//!
//! An existing keyspace changes in two ways. An **alter** changes its options, and a **scale** its number of groups.
//! Both run in the cluster; this command starts them and waits. `groups` is a minimum, because groups also split by
//! themselves.

pub(super) mod file;
mod plan;
#[cfg(test)]
mod tests;

use super::keyspace::{LIST, POLL_INTERVAL, moves, scale, warn_of_fatal_zones};
use crate::args::ApplyArgs;
use crate::context::{CommandResult, Context, confirm, note, print};
use crate::exit::{CliError, Exit, OrFail, OrFailChange};
use crate::render::span;
use crate::stop_signals::StopSignals;
use file::Declaration;
use fulcrum_client::{Admin, Error, KeyspaceInfo};
use fulcrum_types::RequestError;
use plan::{Action, Plan, Step};
use serde_json::json;
use std::io::{self, IsTerminal};

/// The remedy for a run that has ended early.
const REPEAT: &str = "repeat the command; it applies only what is missing";

/// Shows the difference between the file and the cluster, and applies it after a confirmation.
pub(crate) async fn run(context: &Context, args: &ApplyArgs) -> CommandResult {
    // Plan all keyspaces before changing any, so that a refused file changes nothing.
    let declarations = file::read(&args.file)?;
    let admin = context.admin().await?;
    let answers = tokio::try_join!(admin.list_keyspaces(), admin.status(None));
    let (keyspaces, status) = answers.or_fail("cannot read the keyspaces")?;
    let plan = Plan::new(&declarations, &keyspaces, &status)
        .map_err(|reasons| CliError::new(Exit::Failed, "REFUSED", "nothing was applied", "").listing(reasons))?;

    // Show the plan. Waiting for changes in progress needs no confirmation.
    if !context.json() {
        print(plan.to_string())?;
    }
    let mut result = json!({"keyspaces": plan.steps, "not_in_file": plan.not_in_file, "applied": false});
    if plan.steps.iter().all(|step| step.action == Action::Keep) {
        return context.show(result, "the keyspaces match the file; nothing was changed\n");
    }
    if args.dry_run {
        return context.show(result, "dry run; nothing was changed\n");
    }

    if plan.steps.iter().any(|step| matches!(step.action, Action::Create | Action::Change)) {
        if context.json() && io::stderr().is_terminal() {
            note(&plan);
        }
        confirm(args.yes, "Apply these changes?").await?;
    }

    // A timeout or a signal ends only this command, not the changes in the cluster.
    let mut signals = StopSignals::listen()?;
    tokio::select! {
        applied = apply(context, &admin, &plan, args.no_wait) => applied?,
        () = tokio::time::sleep(args.wait) => return Err(timeout_error(args)),
        () = signals.received() => {
            let why = "the cluster continues the changes that have begun";
            return Err(CliError::interrupted("stopped applying the file", why).remedy(REPEAT));
        }
    }

    let changed = plan.steps.iter().filter(|step| step.action != Action::Keep);
    warn_of_fatal_zones(&admin, &Vec::from_iter(changed.map(|step| step.name))).await;
    result["applied"] = true.into();
    if args.no_wait {
        return context.show(result, format!("all changes have begun; see `{LIST}`\n"));
    }
    context.show(result, "the keyspaces match the file\n")
}

fn timeout_error(args: &ApplyArgs) -> CliError {
    let what = format!("the keyspaces do not match the file after {}", span(args.wait));
    let why = "the cluster continues the changes that have begun (see `fulcrum status`)";
    CliError::new(Exit::Unknown, "UNFINISHED", what, why).remedy(REPEAT)
}

/// Creates the new keyspaces first, because a change of another keyspace can take long.
async fn apply(context: &Context, admin: &Admin, plan: &Plan<'_>, no_wait: bool) -> Result<(), CliError> {
    let (new, existing): (Vec<_>, Vec<_>) = plan.steps.iter().partition(|step| step.action == Action::Create);
    for step in new.into_iter().chain(existing).filter(|step| step.action != Action::Keep) {
        let what = format!("stopped at keyspace '{}'; earlier changes stay applied", step.name);
        converge(context, admin, step, no_wait).await.or_fail_change(what, LIST)?;
    }
    Ok(())
}

/// Brings one keyspace to its declared options. The alter comes first, because it can raise `max_groups`.
async fn converge(context: &Context, admin: &Admin, step: &Step<'_>, no_wait: bool) -> Result<(), Error> {
    let name = step.name;
    let declaration = step.declaration;
    let mut keyspace = match step.action {
        Action::Create => admin.ensure_keyspace(name, declaration.spec.clone()).await?,
        _ => admin.show_keyspace(name).await?,
    };

    // Another client may have created or changed the keyspace since the plan was made.
    if remaining_step(declaration, &keyspace)?.needs_alter() {
        keyspace = admin.alter_keyspace(name, declaration.alteration()).await?;
    }

    if let Some(groups) = declaration.spec.groups.filter(|groups| *groups > scale::final_groups(&keyspace)) {
        keyspace = admin.scale_keyspace(name, groups).await?;
    }

    // Wait for the changes, and check that no other command has replaced them.
    if no_wait {
        return Ok(());
    }
    if declaration.sets("zones") {
        moves::wait(context, admin, name, &keyspace.options.zones).await?;
    }
    if remaining_step(declaration, &keyspace)?.action == Action::Keep {
        return Ok(());
    }
    keyspace = wait_for_alter(admin, keyspace).await?;
    if let Some(groups) = declaration.spec.groups {
        keyspace = scale::wait_for_groups(context, admin, name, groups).await?;
    }
    match remaining_step(declaration, &keyspace)?.action {
        Action::Create | Action::Change => Err(invalid(format!("another command has changed the keyspace; {REPEAT}"))),
        Action::Wait | Action::Keep => Ok(()),
    }
}

/// Returns what is still to do for a keyspace. Fails if it can no longer reach its declaration.
fn remaining_step<'a>(declaration: &'a Declaration, keyspace: &KeyspaceInfo) -> Result<Step<'a>, Error> {
    Step::change(declaration, keyspace).map_err(|why| invalid(why.to_string()))
}

fn invalid(reason: String) -> Error {
    Error::Request(RequestError::Invalid { reason })
}

/// Waits until no alter is in progress. Ignores outages, because it continues without this client.
async fn wait_for_alter(admin: &Admin, mut keyspace: KeyspaceInfo) -> Result<KeyspaceInfo, Error> {
    loop {
        if keyspace.becoming.is_none() {
            return Ok(keyspace);
        }

        tokio::time::sleep(POLL_INTERVAL).await;
        match admin.show_keyspace(&keyspace.name).await {
            Ok(newer) => keyspace = newer,
            Err(dropped @ Error::Request(RequestError::UnknownKeyspace { .. })) => return Err(dropped),
            Err(_) => {}
        }
    }
}
