//! `fulcrum keyspace scale`: requests more groups, and shows the progress.
//!
//! The cluster splits the groups itself. This command only sets their number, and polls.

use super::{LIST, POLL_INTERVAL};
use crate::args::KeyspaceScaleArgs;
use crate::context::{CommandResult, Context, note};
use crate::exit::{CliError, Exit, OrFail, OrFailChange};
use crate::ids::group_names;
use crate::render::{keyspace_json, number_of, span};
use crate::stop_signals::StopSignals;
use fulcrum_client::{Admin, ClusterStatus, Error, KeyspaceInfo};
use fulcrum_types::RequestError;
use std::time::Duration;
use tokio::time::Instant;

/// Minimum time between two progress lines.
const LINE_EVERY: Duration = Duration::from_secs(2);
/// How long a scale must be missing before it counts as cancelled. Another router can have an older cluster map.
const CANCELLED_AFTER: Duration = Duration::from_secs(1);
/// Maximum number of attempts to cancel a scale. An attempt fails if a group splits meanwhile.
const CANCEL_ATTEMPTS: u32 = 20;

/// Starts a scale and waits for its end, or cancels one.
pub(crate) async fn scale(context: &Context, args: &KeyspaceScaleArgs) -> CommandResult {
    let name = &args.name;
    let began = Instant::now();
    let admin = context.admin().await?;
    let Some(groups) = args.groups else {
        let what = format!("cannot cancel the scale of keyspace '{name}'");
        return show_state(context, &cancel(&admin, name).await.or_fail_change(what, LIST)?);
    };

    let what = format!("cannot scale keyspace '{name}'");
    let begun = admin.scale_keyspace(name, groups).await.or_fail_change(&what, LIST)?;
    if begun.target_groups.is_none() || args.no_wait {
        return show_state(context, &begun);
    }

    // A signal ends only the wait.
    let mut signals = StopSignals::listen()?;
    let keyspace = tokio::select! {
        ended = wait_for_groups(context, &admin, name, groups) => ended.or_fail(&what)?,
        () = signals.received() => return Err(stopped_waiting(name)),
    };
    let present = number_of(keyspace.options.groups.into(), "group");
    if keyspace.options.groups < groups {
        let why = format!("another command has ended the scale at {present}");
        return Err(CliError::new(Exit::Failed, "SCALE_CANCELLED", what, why).remedy("repeat the command to continue"));
    }
    let text = format!("scaled keyspace '{name}' to {present} in {}\n", span(began.elapsed()));
    context.show(keyspace_json(&keyspace), text)
}

/// Scales a keyspace to its present number of groups.
async fn cancel(admin: &Admin, name: &str) -> Result<KeyspaceInfo, Error> {
    let mut attempts = 1;
    loop {
        let groups = admin.show_keyspace(name).await?.options.groups;
        match admin.scale_keyspace(name, groups).await {
            Err(Error::Request(RequestError::Invalid { .. })) if attempts < CANCEL_ATTEMPTS => attempts += 1,
            result => return result,
        }
    }
}

fn show_state(context: &Context, keyspace: &KeyspaceInfo) -> CommandResult {
    let name = &keyspace.name;
    let groups = number_of(keyspace.options.groups.into(), "group");
    let text = match heading(keyspace) {
        Some(heading) => format!("keyspace '{name}': {heading}; see `fulcrum status {name}`\n"),
        None => format!("keyspace '{name}' has {groups} and no scale in progress\n"),
    };
    context.show(keyspace_json(keyspace), text)
}

fn stopped_waiting(name: &str) -> CliError {
    let what = format!("stopped waiting for keyspace '{name}'");
    CliError::interrupted(what, "the scale continues in the cluster").remedy(format!(
        "run `fulcrum status {name}` to see the progress, or `fulcrum keyspace scale {name} --cancel` to cancel it"
    ))
}

/// Polls until a keyspace has this many groups, or its scale has ended with fewer. Ignores outages, because the scale
/// continues without this client.
pub(in crate::commands) async fn wait_for_groups(
    context: &Context,
    admin: &Admin,
    name: &str,
    groups: u32,
) -> Result<KeyspaceInfo, Error> {
    let mut last_line_at = Instant::now();
    let mut missing_since = None;
    loop {
        match admin.show_keyspace(name).await {
            Ok(keyspace) if keyspace.options.groups >= groups => return Ok(keyspace),
            Ok(keyspace) if keyspace.target_groups.is_none() => {
                if missing_since.get_or_insert_with(Instant::now).elapsed() >= CANCELLED_AFTER {
                    return Ok(keyspace);
                }
            }
            Err(dropped @ Error::Request(RequestError::UnknownKeyspace { .. })) => return Err(dropped),
            Ok(_) | Err(_) => missing_since = None,
        }

        if last_line_at.elapsed() >= LINE_EVERY && !context.json() {
            match admin.status(Some(name)).await {
                Ok(status) if status.placement.is_none() => note("waiting: the metadata store does not respond"),
                Ok(status) => progress_lines(&status).for_each(note),
                Err(error) => note(format!("cannot read the progress: {error}; retrying")),
            }
            last_line_at = Instant::now();
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the number of groups after the scale in progress, or else the present number.
pub(in crate::commands) fn final_groups(keyspace: &KeyspaceInfo) -> u32 {
    keyspace.target_groups.unwrap_or(keyspace.options.groups)
}

/// Describes the scale in progress in a few words.
pub(in crate::commands) fn heading(keyspace: &KeyspaceInfo) -> Option<String> {
    Some(format!("scaling from {} to {} groups", keyspace.options.groups, keyspace.target_groups?))
}

/// Describes the scale of each keyspace whose groups the status lists.
fn progress_lines(status: &ClusterStatus) -> impl Iterator<Item = String> {
    let scales = status.placement.iter().flat_map(|placement| &placement.scales);
    scales.filter(|scale| status.groups.iter().any(|group| group.keyspace == scale.keyspace)).map(|scale| {
        let waiting = scale.waiting.as_ref().map(|reason| format!("; waiting: {reason}")).unwrap_or_default();
        format!("{}: scaling, {} of {} groups{waiting}", scale.keyspace, scale.groups, scale.target_groups)
    })
}

/// Formats the section of `fulcrum status` with the scales and splits in progress.
pub(in crate::commands) fn render(status: &ClusterStatus) -> String {
    let mut lines: Vec<String> = progress_lines(status).collect();
    if let Some(placement) = status.placement.as_ref().filter(|placement| !placement.splitting.is_empty()) {
        lines.push(format!("splitting: {}", group_names(&placement.splitting)));
    }
    if lines.is_empty() { String::new() } else { format!("\n{}\n", lines.join("\n")) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_client::GroupStatus;
    use fulcrum_client::v1::status_response::{Placement, placement::Scale};

    #[test]
    fn the_status_shows_why_the_scale_of_a_listed_keyspace_waits() {
        let scale =
            |name: &str| Scale { keyspace: name.into(), groups: 3, target_groups: 8, waiting: Some("n2".into()) };
        let placement = Placement { scales: vec![scale("a"), scale("b")], splitting: vec![4], ..Placement::default() };
        let groups = vec![GroupStatus { keyspace: "a".into(), ..GroupStatus::default() }];
        let status = ClusterStatus { groups, placement: Some(placement), ..ClusterStatus::default() };
        assert_eq!(render(&status), "\na: scaling, 3 of 8 groups; waiting: n2\nsplitting: g4\n");
    }
}
