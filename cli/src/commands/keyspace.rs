//! `fulcrum keyspace`: creates, changes, lists, shows and drops keyspaces.
//!
//! An alter runs in the cluster, and `alter` only waits for its end. Meanwhile, `KeyspaceInfo::options` holds what
//! clients can rely on, and `KeyspaceInfo::becoming` the requested options. `fulcrum apply` and `fulcrum backup` share
//! the descriptions of options at the end of this file.

pub(super) mod moves;
pub(super) mod scale;

use super::advise;
use crate::args::{KeyspaceAlterArgs, KeyspaceCommand, KeyspaceCreateArgs, show_option};
use crate::context::{CommandResult, Context, confirm, note, show_plan};
use crate::exit::{CliError, OrFail, OrFailChange};
use crate::render::{Table, bytes, keyspace_json, number_of, span, visible, words};
use fulcrum_client::{Admin, ClusterStatus, Error, KeyspaceInfo};
use fulcrum_cluster::keyspace::{MAX_GROUPS, OPTIONS};
use fulcrum_cluster::{ClusterId, ClusterMap, KeyspaceOptions, MapError, NodeInfo};
use fulcrum_types::{NodeId, RequestError};
use serde_json::{Value, json};
use std::time::Duration;

const NO_KEYSPACES: &str = "no keyspaces; create one with `fulcrum keyspace create NAME`\n";
/// The command that shows whether a change was applied.
pub(super) const LIST: &str = "fulcrum keyspace list";
/// Interval between checks for the completion of a keyspace change.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Runs a `fulcrum keyspace` subcommand.
pub(crate) async fn run(context: &Context, command: &KeyspaceCommand) -> CommandResult {
    match command {
        KeyspaceCommand::Create(args) => create(context, args).await,
        KeyspaceCommand::Alter(args) => alter(context, args).await,
        KeyspaceCommand::Scale(args) => scale::scale(context, args).await,
        KeyspaceCommand::List => list(context).await,
        KeyspaceCommand::Show { name } => show(context, name).await,
        KeyspaceCommand::Drop { name, yes, force } => drop_keyspace(context, name, *yes, *force).await,
    }
}

async fn create(context: &Context, args: &KeyspaceCreateArgs) -> CommandResult {
    let spec = args.options.0.clone();
    // Validate the options on the client too, so that conflicting options are reported without contacting the cluster.
    spec.resolve().map_err(|error| CliError::usage(format!("invalid options for keyspace '{}'", args.name), error))?;

    let admin = context.admin().await?;
    let what = format!("cannot create keyspace '{}'", args.name);
    let created = admin.create_keyspace(&args.name, spec).await.or_fail_change(what, LIST)?;
    note_history_share(&created.options);
    warn_of_fatal_zones(&admin, &[&args.name]).await;

    let scaling = scale::heading(&created).map(|heading| format!("; {heading}")).unwrap_or_default();
    let text = format!("created keyspace '{}': {}{scaling}\n", created.name, summary(&created.options));
    context.show(keyspace_json(&created), text)
}

/// Warns of each of these keyspaces whose options cannot survive the loss of a zone, although it spans several.
pub(super) async fn warn_of_fatal_zones(admin: &Admin, names: &[&str]) {
    let only = if let [name] = names { Some(*name) } else { None };
    // The change has succeeded, and `fulcrum status` repeats the warning.
    let Ok(status) = admin.status(only).await else { return };
    for name in names {
        if let Some(warning) = status.survival.get(*name).and_then(|survival| survival.warning.as_ref()) {
            note(format!("warning: keyspace '{name}': {warning}"));
        }
    }
}

/// Says how much history one group keeps. That can be less than without the option.
fn note_history_share(options: &KeyspaceOptions) {
    if options.history_bytes > 0 && options.groups > 1 {
        let share = bytes(options.history_bytes / u64::from(options.groups));
        note(format!("{} groups share history_bytes, so a hot key keeps only about {share}", options.groups));
    }
}

/// Starts a change of options, and waits for its end.
async fn alter(context: &Context, args: &KeyspaceAlterArgs) -> CommandResult {
    let name = &args.name;
    let spec = &args.options.0;

    // Start the change. The old options show whether it gives up a guarantee.
    let admin = context.admin().await?;
    let what = format!("cannot change keyspace '{name}'");
    let before = admin.show_keyspace(name).await.or_fail(&what)?.options;
    advise::show_prediction(&admin, name, spec).await;
    let keyspace = admin.alter_keyspace(name, spec.clone()).await.or_fail_change(&what, LIST)?;
    for weakening in weakenings(&before, target_of(&keyspace)) {
        note(format!("warning: {weakening}"));
    }
    if spec.history_bytes.is_some() {
        note_history_share(&keyspace.options);
    }
    warn_of_fatal_zones(&admin, &[name]).await;

    // The cluster completes the change even if this wait times out.
    let changed = tokio::time::timeout(args.wait, async {
        if spec.zones.is_some() {
            moves::wait(context, &admin, name, &keyspace.options.zones).await?;
        }
        match &keyspace.becoming {
            Some(target) => wait_for_options(&admin, name, target).await,
            None => Ok(keyspace),
        }
    });
    let keyspace = changed.await.map_err(|_| timeout_error(name, args.wait))?.or_fail(&what)?;
    context.show(
        keyspace_json(&keyspace),
        format!("changed keyspace '{name}': {}\n", changeable_options(&keyspace.options)),
    )
}

/// Returns the options that apply when the change in progress is complete. Without a change, the current options.
pub(super) fn target_of(keyspace: &KeyspaceInfo) -> &KeyspaceOptions {
    keyspace.becoming.as_ref().unwrap_or(&keyspace.options)
}

/// Checks the zones and machines as the metadata store will, against a cluster map that has only the nodes.
pub(super) fn check_nodes_for(
    options: &KeyspaceOptions,
    before: Option<&KeyspaceOptions>,
    status: &ClusterStatus,
) -> Result<(), MapError> {
    let mut map = ClusterMap::new(ClusterId::of_number(0));
    for node in &status.nodes {
        let zone = if node.zone.is_empty() { None } else { Some(node.zone.clone()) };
        map.set_node(NodeId(node.id), NodeInfo { address: node.address.clone(), zone, machine: node.machine.clone() });
    }
    let drained = status.nodes.iter().filter(|node| node.draining).map(|node| NodeId(node.id));
    map.check_nodes_for(options, before, &drained.collect())
}

/// Describes each way in which a change of options weakens the durability of writes.
pub(super) fn weakenings(before: &KeyspaceOptions, after: &KeyspaceOptions) -> Vec<String> {
    let numbers = [
        ("replication_factor", before.replication_factor, after.replication_factor),
        ("min_in_sync", before.min_in_sync, after.min_in_sync),
    ];
    let mut warnings = Vec::new();
    for (option, old, new) in numbers.into_iter().filter(|(_, old, new)| new < old) {
        warnings.push(format!("{option} drops from {old} to {new}, so writes may be stored on fewer replicas"));
    }

    if after.mode.may_lose_writes() && !before.mode.may_lose_writes() {
        let text = "an async keyspace can lose writes in a failover, and rejects transactions and linearizable reads";
        warnings.push(text.to_owned());
    }
    if before.wait_after_restart && !after.wait_after_restart {
        warnings.push("without wait_after_restart, an older copy of one disk can lose acknowledged writes".to_owned());
    }
    warnings
}

/// Waits until the keyspace has these options. Ignores outages, because the change continues without this client.
async fn wait_for_options(admin: &Admin, name: &str, target: &KeyspaceOptions) -> Result<KeyspaceInfo, Error> {
    // Groups can split as soon as the change is complete.
    let is_target = |options: &KeyspaceOptions| KeyspaceOptions { groups: target.groups, ..options.clone() } == *target;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        match admin.show_keyspace(name).await {
            Ok(keyspace) if keyspace.becoming.is_none() && is_target(&keyspace.options) => return Ok(keyspace),
            Err(dropped @ Error::Request(RequestError::UnknownKeyspace { .. })) => return Err(dropped),
            // Keep polling even if the reported options differ from `target`, because the router that answered can have
            // a stale cluster map.
            Ok(_) | Err(_) => {}
        }
    }
}

/// The error of an alter that is still in progress after `waited`.
fn timeout_error(name: &str, waited: Duration) -> CliError {
    let what = format!("the change of keyspace '{name}' is not complete after {}", span(waited));
    let reason = format!(
        "the change is still moving data, is waiting for the metadata store or for out-of-sync replicas, or another \
         command has superseded it (see `fulcrum status {name}`)"
    );
    CliError::change(
        what,
        &Error::Request(RequestError::Unfinished { reason }),
        &format!("fulcrum keyspace show {name}"),
    )
}

async fn list(context: &Context) -> CommandResult {
    let admin = context.admin().await?;
    let keyspaces = admin.list_keyspaces().await.or_fail("cannot list keyspaces")?;

    let mut table =
        Table::new(&["keyspace", "mode"]).right(&["replicas", "groups"]).left(&["default level", "fsync", "state"]);
    for keyspace in &keyspaces {
        let options = &keyspace.options;
        table.row([
            keyspace.name.clone(),
            options.mode.to_string(),
            options.replication_factor.to_string(),
            options.groups.to_string(),
            options.default_level.to_string(),
            options.fsync.to_string(),
            state(keyspace),
        ]);
    }

    let text = if table.is_empty() { NO_KEYSPACES.to_owned() } else { table.render(context.paint) };
    context.show(keyspaces.iter().map(keyspace_json).collect::<Value>(), text)
}

async fn show(context: &Context, name: &str) -> CommandResult {
    let admin = context.admin().await?;
    let (keyspace, status) = tokio::join!(admin.show_keyspace(name), admin.status(Some(name)));
    let keyspace = keyspace.or_fail(format!("cannot show keyspace '{name}'"))?;
    // A token with only the write right sees the options, but no status.
    let status = status.unwrap_or_default();
    let survival = status.survival.get(name);

    // List the options. The row `groups` names the groups instead of counting them.
    let mut table = Table::new(&["option", "value"]);
    table.row(["name".to_owned(), keyspace.name.clone()]);
    table.row(["id".to_owned(), keyspace.id.to_string()]);
    for (option, value) in options_of(&keyspace.options) {
        table.row([option.to_owned(), if option == "groups" { words(&keyspace.groups) } else { value }]);
    }

    // Further rows appear only during a change or a scale.
    if let Some(target) = &keyspace.becoming {
        table.row(["changing to".to_owned(), changeable_options(target)]);
    }
    if let Some(heading) = scale::heading(&keyspace) {
        table.row(["state".to_owned(), heading]);
    }
    let mut document = keyspace_json(&keyspace);
    if let Some(found) = moves::find(&status, name) {
        table.row(["placement".to_owned(), moves::describe(found)]);
        document["move"] = json!(found);
    }

    let mut text = table.render(context.paint);
    if let Some(survival) = survival {
        text += &format!("\n{}\n", visible(survival.summary.as_bytes()));
        text.extend(survival.warning.iter().map(|warning| context.paint.yellow(&format!("warning: {warning}")) + "\n"));
    }
    document["survival"] = json!(survival);
    context.show(document, text)
}

/// Drops a keyspace, after a confirmation.
async fn drop_keyspace(context: &Context, name: &str, yes: bool, force: bool) -> CommandResult {
    show_plan(format!("delete keyspace '{name}' with all its keys"));
    if force {
        show_plan(
            "discard its unresolved commits; their keys in other keyspaces stay locked until `fulcrum txn resolve`",
        );
    }
    confirm(yes, &format!("Drop keyspace '{name}'?")).await?;

    let admin = context.admin().await?;
    let dropped = if force { admin.force_drop_keyspace(name).await } else { admin.drop_keyspace(name).await };
    dropped.or_fail_change(format!("cannot drop keyspace '{name}'"), LIST)?;
    context.show(json!({"dropped": name}), format!("dropped keyspace '{name}'\n"))
}

/// Describes what is happening to a keyspace, in a few words.
pub(super) fn state(keyspace: &KeyspaceInfo) -> String {
    match &keyspace.becoming {
        _ if keyspace.dropping => "dropping".to_owned(),
        Some(target) if target.mode != keyspace.options.mode => format!("changing to {}", target.mode),
        Some(_) => "changing".to_owned(),
        None => scale::heading(keyspace).unwrap_or_else(|| "in use".to_owned()),
    }
}

/// Formats the options that `fulcrum keyspace alter` can change.
fn changeable_options(options: &KeyspaceOptions) -> String {
    let rules = if !options.mode.is_ordered() {
        leaderless_rules(options)
    } else if options.wait_after_restart {
        format!("min_in_sync {}, wait_after_restart", options.min_in_sync)
    } else {
        format!("min_in_sync {}", options.min_in_sync)
    };

    format!(
        "{}, {}, {rules}, default level {}{}",
        options.mode,
        number_of(options.replication_factor.into(), "replica"),
        options.default_level,
        optional_suffix(options)
    )
}

/// The end of a summary that names the zones and the limits, if they are set.
fn optional_suffix(options: &KeyspaceOptions) -> String {
    let mut text = String::new();
    if !options.zones.is_any() {
        text += &format!(", zones {}", visible(options.zones.to_string().as_bytes()));
    }
    if let Some(zone) = &options.primary_zone {
        text += &format!(", primaries in zone {}", visible(zone.as_bytes()));
    }
    if options.max_groups < MAX_GROUPS {
        text += &format!(", max_groups {}", options.max_groups);
    }
    for option in OPTIONS.iter().filter(|option| option.default == "unset") {
        text.extend(show_option(&options.spec(), option).map(|value| format!(", {} {value}", option.name)));
    }
    text
}

/// Formats the options that only a leaderless keyspace has.
fn leaderless_rules(options: &KeyspaceOptions) -> String {
    format!(
        "write_quorum {}, read_quorum {}, conflicts {}",
        options.write_quorum, options.read_quorum, options.conflicts
    )
}

/// Describes the main options in one line.
pub(super) fn summary(options: &KeyspaceOptions) -> String {
    let rules = if options.mode.is_ordered() { String::new() } else { format!(", {}", leaderless_rules(options)) };
    format!(
        "{}, {} of {}{rules}, default level {}, fsync {}{}",
        options.mode,
        number_of(options.groups.into(), "group"),
        number_of(options.replication_factor.into(), "replica"),
        options.default_level,
        options.fsync,
        optional_suffix(options)
    )
}

/// Returns the name and the value of each option that has an effect in the mode.
pub(super) fn options_of(options: &KeyspaceOptions) -> Vec<(&'static str, String)> {
    let spec = options.spec();
    let relevant = OPTIONS.iter().filter(|option| option.modes.contains(options.mode));
    relevant.map(|option| (option.name, show_option(&spec, option).unwrap_or_else(|| option.default.into()))).collect()
}
