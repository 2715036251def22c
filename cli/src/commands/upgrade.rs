//! `fulcrum upgrade`, and the part of `fulcrum status` about releases.
//!
//! Each release supports a range of **cluster versions**, which define the formats. One version is active. Finalizing
//! activates a newer one after all processes support it.

use crate::args::UpgradeCommand;
use crate::context::{CommandResult, Context};
use crate::exit::OrFailChange;
use crate::ids::group_names;
use crate::render::Paint;
use fulcrum_client::v1::FinalizeUpgradeResponse;
use fulcrum_client::{ClusterStatus, GroupStatus};
use fulcrum_types::{ClusterVersion, Release};
use std::collections::BTreeMap;

/// Runs a `fulcrum upgrade` subcommand.
pub(crate) async fn run(context: &Context, command: &UpgradeCommand) -> CommandResult {
    let UpgradeCommand::Finalize = command;
    let finalized = context.admin().await?.finalize_upgrade().await;
    let finalized = finalized.or_fail_change("cannot finalize the upgrade", "fulcrum status")?;

    let FinalizeUpgradeResponse { previous_version, cluster_version } = finalized;
    let text = if previous_version == cluster_version {
        format!(
            "cluster version {cluster_version} is active, and no process supports a newer one; nothing was changed\n"
        )
    } else {
        format!("cluster version {cluster_version} is active (was {previous_version})\n")
    };
    context.show(finalized, text)
}

/// Shows the active cluster version, the processes of each release, and the next step of an upgrade.
pub(super) fn render(status: &ClusterStatus, paint: Paint) -> String {
    let active = status.cluster_version;
    let releases = processes_by_release(status);
    let mut lines = vec![format!("\ncluster version {active} is active")];
    lines.extend(releases.iter().map(|(release, names)| format!("{release}: {}", names.join(", "))));
    lines.extend(next_steps(status, paint, group_names));
    lines.join("\n") + "\n"
}

/// Says what an unfinished upgrade waits for.
pub(super) fn next_steps(status: &ClusterStatus, paint: Paint, group_names: fn(&[u64]) -> String) -> Vec<String> {
    let active = status.cluster_version;
    let releases = processes_by_release(status);
    let mut lines = Vec::new();

    // A process that has not reported could still run an older release.
    let all_have_reported = status.placement.is_some() && status.nodes.iter().all(|node| node.reachable);
    let common = releases.keys().map(|release| release.newest.0).min().unwrap_or(active);
    let newest = releases.keys().map(|release| release.newest.0).max().unwrap_or(active);
    if all_have_reported && common > active {
        let step = format!("all processes support version {common}; run `fulcrum upgrade finalize`");
        lines.extend(waiting_upgrade(&step, active, common, paint));
    } else if newest > active {
        let step = format!("first, every process must run and support version {newest}");
        lines.extend(waiting_upgrade(&step, active, newest, paint));
    }

    // After a finalization, some replicas can still be in the previous version.
    let lags = |group: &&GroupStatus| {
        group.replicas.iter().filter_map(|replica| replica.cluster_version).any(|version| version < active)
    };
    let lagging: Vec<u64> = status.groups.iter().filter(lags).map(|group| group.id).collect();
    if !lagging.is_empty() {
        lines.push(paint.yellow(&format!("not yet in version {active}: {}", group_names(&lagging))));
    }
    lines
}

/// Names the next step of an upgrade from `active` to `wanted`, and what the upgrade enables.
fn waiting_upgrade(step: &str, active: u32, wanted: u32, paint: Paint) -> [String; 2] {
    let features = match ClusterVersion(wanted).features_since(ClusterVersion(active)) {
        None => "what the changelog of its release lists".to_owned(),
        Some(features) if features.is_empty() => "no new feature".to_owned(),
        Some(features) => features.join("; "),
    };
    [paint.yellow(&format!("an upgrade waits to be finalized: {step}")), format!("version {wanted} enables {features}")]
}

/// Returns the names of the nodes and other processes that have reported each release.
fn processes_by_release(status: &ClusterStatus) -> BTreeMap<Release, Vec<String>> {
    let nodes = status.nodes.iter().map(|node| (format!("n{}", node.id), &node.release));
    let others = status.processes.iter().map(|process| (process.name.clone(), &process.release));

    let mut releases: BTreeMap<Release, Vec<String>> = BTreeMap::new();
    for (name, release) in nodes.chain(others) {
        if let Some(release) = release {
            releases.entry(release.into()).or_default().push(name);
        }
    }
    releases
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_client::v1::status_response::Process;
    use fulcrum_client::{NodeStatus, ReplicaStatus, v1};

    #[test]
    fn the_status_names_the_next_step_of_an_upgrade() {
        let release =
            |newest| Some(v1::Release { name: format!("0.{newest}.0"), oldest_version: 1, newest_version: newest });
        let replicas = vec![ReplicaStatus { cluster_version: Some(1), ..ReplicaStatus::default() }];
        let mut status = ClusterStatus {
            cluster_version: 1,
            nodes: vec![NodeStatus { id: 1, reachable: true, release: release(2), ..NodeStatus::default() }],
            processes: vec![Process { name: "router a:1".into(), release: release(1) }],
            groups: vec![GroupStatus { id: 7, replicas, ..GroupStatus::default() }],
            placement: Some(Default::default()),
            ..ClusterStatus::default()
        };
        let mixed = "\ncluster version 1 is active\nrelease 0.1.0 (cluster version 1): router a:1\n\
                     release 0.2.0 (cluster versions 1 to 2): n1\n\
                     an upgrade waits to be finalized: first, every process must run and support version 2\n";
        let before_features = |shown: String| shown.split_once("version 2 enables ").unwrap().0.to_owned();
        assert_eq!(before_features(render(&status, Paint::plain())), mixed);
        status.processes[0].release = release(2);
        let shown = before_features(render(&status, Paint::plain()));
        assert!(shown.ends_with("finalized: all processes support version 2; run `fulcrum upgrade finalize`\n"));
        status.cluster_version = 2;
        assert!(render(&status, Paint::plain()).ends_with("router a:1\nnot yet in version 2: g7\n"));

        status.nodes[0].release = release(99);
        assert!(render(&status, Paint::plain()).contains("version 99 enables what the changelog of its release lists"));
    }
}
