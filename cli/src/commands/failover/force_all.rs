//! `fulcrum failover force --all`: starts every group that cannot start by itself, after one plan.
//!
//! The plan comes from the status of the cluster. The chosen replica checks each start again, so an outdated plan
//! cannot displace a live primary or a longer log. A repeated command skips the groups that have started.

use crate::context::{CommandResult, Context, note, show_plan};
use crate::exit::{CliError, OrFail, OrFailChange};
use crate::render::{names, number_of};
use fulcrum_client::v1::{GroupState, Mode, Role};
use fulcrum_client::{GroupStatus, ReplicaStatus};
use fulcrum_types::{GroupId, LogPosition, NodeId};
use futures::{StreamExt, stream};
use serde_json::json;
use std::fmt;
use std::time::Duration;

/// Number of groups that start at a time.
const CONCURRENT_STARTS: usize = 16;
/// Shortest deadline of a start. The router first waits for the silent nodes, and the starts delay each other.
const DEADLINE: Duration = Duration::from_secs(30);

/// Shows the plan, and runs it if the operator has accepted the loss. `reviewed` is the digest of the plan that the
/// operator has read.
pub(super) async fn run(context: &Context, accept_loss: bool, reviewed: Option<&str>) -> CommandResult {
    let mut context = context.clone();
    context.global.deadline = context.global.deadline.max(DEADLINE);
    let admin = &context.admin().await?;
    let status = admin.status(None).await.or_fail("cannot plan the forced starts")?;
    let starts = plan(&status.groups);
    if starts.is_empty() {
        return context.show(json!({"started": []}), "no group can be started by force; nothing was changed\n");
    }

    starts.iter().for_each(show_plan);
    let groups = number_of(starts.len() as u64, "group");
    let digest = digest_of(&starts);
    let confirm = format!("confirm this plan with `fulcrum failover force --all --accept-loss --plan {digest}`");
    if reviewed.is_some_and(|reviewed| reviewed != digest) {
        return Err(CliError::usage("no group was started", "the plan has changed").remedy(confirm));
    }
    if !accept_loss {
        let why = format!("the forced start of {groups} can lose acknowledged writes");
        return Err(CliError::usage("no group was started", why).remedy(confirm));
    }

    let targets: Vec<_> = starts.iter().map(|start| (GroupId(start.group.id), NodeId(start.source.node))).collect();
    let requests = stream::iter(targets).map(|(group, node)| async move {
        let result = admin.force_start(group, node).await;
        let primary = result.or_fail_change(format!("cannot start {group} from {node}"), "fulcrum status")?;
        Ok::<_, CliError>(json!({"group": group.0, "node": node.0, "epoch": primary.epoch}))
    });
    let results: Vec<_> = requests.buffered(CONCURRENT_STARTS).collect().await;

    // One failure does not stop the other groups. The last failure becomes the error of the command.
    let started: Vec<_> = results.iter().flatten().collect();
    let mut failures = results.iter().filter_map(|result| result.as_ref().err());
    if let Some(last) = failures.next_back() {
        failures.for_each(note);
        return Err(last
            .clone()
            .remedy(format!("started {} of {groups}; repeat the command for the rest", started.len())));
    }
    let text = format!("started {groups}; `fulcrum failover report` lists lost writes if the absent nodes return\n");
    context.show(json!({"started": started}), text)
}

/// Chooses the starts, and names the unavailable groups that get none.
fn plan(groups: &[GroupStatus]) -> Vec<ForcedStart<'_>> {
    let mut starts = Vec::new();
    for group in groups.iter().filter(|group| !group.ready || group.needs_forced_start) {
        match ForcedStart::of(group) {
            Ok(start) => starts.push(start),
            Err(reason) => note(format!("skipping {} of {}: {reason}", GroupId(group.id), group.keyspace)),
        }
    }
    starts
}

/// Identifies a plan by all that decides its loss. The source of a leaderless group decides nothing.
fn digest_of(starts: &[ForcedStart<'_>]) -> String {
    let mut hasher = crc32fast::Hasher::new();
    for start in starts {
        let ForcedStart { group, source } = start;
        hasher.update(&group.id.to_le_bytes());
        if !group.is_leaderless() {
            for number in [source.node, source.last_epoch, source.last_index, u64::from(start.has_all_writes())] {
                hasher.update(&number.to_le_bytes());
            }
        }
    }
    format!("{:08x}", hasher.finalize())
}

/// One step of the plan.
struct ForcedStart<'a> {
    group: &'a GroupStatus,
    source: &'a ReplicaStatus,
}

impl<'a> ForcedStart<'a> {
    /// Chooses the running replica with the longest log, or says why the group must not be forced.
    fn of(group: &'a GroupStatus) -> Result<Self, &'static str> {
        let running = group.replicas.iter().filter(|replica| replica.reachable);
        let source = running.max_by_key(|replica| {
            let is_intact = replica.role() != Role::Unspecified;
            (replica.last_epoch, replica.last_index, is_intact, replica.role() == Role::Backup)
        });

        match source {
            None => Err("none of its replicas is running; start one of their nodes"),
            Some(source) if is_stuck(group) => Ok(Self { group, source }),
            Some(_) if group.is_leaderless() => Err("it lacks a quorum; start its nodes, or drain the lost ones"),
            Some(_) => Err("it may still elect a primary; repeat the command in 10 s"),
        }
    }

    /// Whether the source has stored every acknowledged write. A replica may not know that it has left the in-sync set.
    fn has_all_writes(&self) -> bool {
        let Self { group, source } = self;
        group.mode() == Mode::Sync && source.role() == Role::Backup && group.in_sync.contains(&source.node)
    }
}

impl fmt::Display for ForcedStart<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { group, source } = self;
        write!(f, "start {} of {} ", GroupId(group.id), group.keyspace)?;
        if group.is_leaderless() {
            return f.write_str("with the merged data of its members; loses the writes that none of them has left");
        }

        let node = NodeId(source.node);
        let last = LogPosition::new(source.last_epoch, source.last_index);
        write!(f, "from {node} ({}, log ends at {last})", number_of(source.keys, "key"))?;
        let absent = absent_members(group);
        if !absent.is_empty() {
            write!(f, " without {}", names('n', &absent))?;
        }

        if self.has_all_writes() {
            write!(f, "; loses acknowledged writes only if the disk of {node} is an older copy or has lost writes")
        } else {
            f.write_str("; loses all acknowledged writes after that position")
        }
    }
}

/// Whether an unavailable group stays so until nodes return, or an operator starts it.
fn is_stuck(group: &GroupStatus) -> bool {
    if group.is_leaderless() {
        return group.needs_forced_start;
    }

    let absent = absent_members(group);
    let has_running_member =
        group.replicas.iter().any(|replica| matches!(replica.role(), Role::Primary | Role::Backup));
    matches!(group.state(), GroupState::NeedsForcedStart | GroupState::NoMajority)
        || group.waits_for.iter().any(|node| absent.contains(node))
        || (!absent.is_empty() && !has_running_member)
}

/// The members of the in-sync set that do not respond.
fn absent_members(group: &GroupStatus) -> Vec<u64> {
    let is_running = |node: u64| group.replicas.iter().any(|replica| replica.node == node && replica.reachable);
    group.in_sync.iter().copied().filter(|node| !is_running(*node)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a group whose nodes have stopped in order, and whose last node has not returned.
    fn stuck_group(change: fn(&mut GroupStatus)) -> GroupStatus {
        let running = |node, role: Role, last_epoch, last_index| ReplicaStatus {
            node,
            role: role.into(),
            last_epoch,
            last_index,
            reachable: true,
            ..Default::default()
        };
        let absent = ReplicaStatus { node: 3, ..Default::default() };
        let mut group = GroupStatus {
            id: 1,
            keyspace: "users".into(),
            mode: Mode::Sync.into(),
            in_sync: vec![2, 3],
            waits_for: vec![3],
            replicas: vec![running(1, Role::Learner, 1, 9), running(2, Role::Backup, 2, 7), absent],
            ..Default::default()
        };
        change(&mut group);
        group
    }

    fn steps(change: fn(&mut GroupStatus)) -> String {
        plan(&[stuck_group(change)]).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn the_digest_changes_with_the_possible_loss() {
        let digest = |groups: &[GroupStatus]| digest_of(&plan(groups));
        let reviewed = digest(&[stuck_group(|_| {})]);
        assert_eq!(reviewed, digest(&[stuck_group(|group| group.replicas[1].keys = 5)]));
        assert_ne!(reviewed, digest(&[stuck_group(|group| group.replicas[1].reachable = false)]));
        assert_ne!(reviewed, digest(&[stuck_group(|group| group.replicas[1].last_index = 6)]));
        assert_ne!(reviewed, digest(&[stuck_group(|_| {}), stuck_group(|group| group.id = 2)]));
    }

    #[test]
    fn the_plan_names_the_most_advanced_replica_and_the_possible_loss() {
        let member = steps(|_| {});
        assert!(member.contains("from n2 (0 keys, log ends at 7@e2) without n3; loses acknowledged writes only if"));
        assert!(steps(|group| group.in_sync = vec![3]).contains("loses all"));

        let learner = steps(|group| {
            group.replicas[1] = ReplicaStatus { node: 2, ..Default::default() };
            group.waits_for.clear();
        });
        assert!(learner.contains("from n1 (0 keys, log ends at 9@e1) without n2 n3; loses all"), "{learner}");
    }

    #[test]
    fn the_plan_skips_groups_that_serve_or_elect_or_have_no_running_replica() {
        assert_eq!(steps(|group| group.ready = true), "");
        assert_eq!(steps(|group| group.waits_for.clear()), "");
        assert_eq!(steps(|group| group.replicas[2].reachable = true), "");
        assert_eq!(steps(|group| group.replicas.retain(|replica| !replica.reachable)), "");
    }
}
