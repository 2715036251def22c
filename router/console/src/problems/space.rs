//! Problems of space: disks and quotas that are full, or almost full.

use super::Severity::{Critical, Warning};
use super::{Problem, counted, names};
use crate::model::{Group, Keyspace, Quota};
use crate::view::View;

/// Free share of a disk below which it is almost full.
const DISK_FREE_MIN: f64 = 0.15;
/// In the lab, a disk with so many free bytes is never almost full.
const LAB_FREE_BYTES_MIN: u64 = 1 << 30;
/// Used share of a quota from which it is almost full.
const QUOTA_WARNING_SHARE: f64 = 0.8;

/// One problem for all disks that have reached their reserve.
pub(super) fn full_disks(view: &View<'_>) -> Option<Problem> {
    let nodes: Vec<u64> = view.snapshot.nodes.iter().filter(|node| node.disk_full).map(|node| node.id).collect();
    let what = match &nodes[..] {
        [] => return None,
        [node] => format!("The disk of n{node} is full."),
        more => format!("The disks of {} are full.", names('n', more.to_vec())),
    };

    let mut groups = view.groups.clone();
    groups.retain(|group| nodes.iter().any(|node| group.writes_to(*node)));
    let effect = match groups.len() as u64 {
        0 => "Writes continue with the other replicas.".to_owned(),
        count => format!("Puts to {} fail with DISK_FULL. Reads and deletes continue.", counted(count, "group")),
    };
    let problem = Problem::new("disk-full", Critical, what, effect).runbook("disk-almost-full");
    Some(Problem { nodes, ..problem.about_groups(&groups) })
}

/// A lack of space that placement cannot resolve.
pub(super) fn disk_shortage(view: &View<'_>) -> Option<Problem> {
    if !view.snapshot.needs_disks {
        return None;
    }
    let effect = "Replicas that must move find no room. Start more nodes, or enlarge the disks.";
    Some(Problem::new("needs-disks", Warning, "The cluster needs more disks.", effect).runbook("disk-almost-full"))
}

/// One problem for all disks that are almost full. The lab's nodes keep a few megabytes on the disk of a workstation,
/// so the free share of that disk says nothing about them.
pub(super) fn filling_disks(view: &View<'_>) -> Option<Problem> {
    let is_lab = !view.snapshot.lab.is_null();
    let mut nodes = Vec::new();
    let mut least_free = DISK_FREE_MIN;
    for node in view.snapshot.nodes.iter().filter(|node| !node.disk_full) {
        let Some(disk) = node.disk else { continue };
        let free_share = disk.free_bytes as f64 / disk.size_bytes as f64;
        let suffices_for_lab = is_lab && disk.free_bytes >= LAB_FREE_BYTES_MIN;
        if free_share < DISK_FREE_MIN && !suffices_for_lab {
            nodes.push(node.id);
            least_free = least_free.min(free_share);
        }
    }

    // The text names the fullest disk's share.
    let percent = (least_free * 100.0).floor();
    let what = match &nodes[..] {
        [] => return None,
        [node] => format!("The disk of n{node} has {percent} % left."),
        more => format!("The disks of {} have as little as {percent} % left.", names('n', more.to_vec())),
    };
    let effect = "A full disk takes no new data. Its groups continue only if enough other replicas have room.";
    let problem = Problem::new("disk-almost-full", Warning, what, effect);
    Some(Problem { nodes, ..problem })
}

/// The keyspaces that reject new data because of their quota.
pub(super) fn exceeded_quotas(view: &View<'_>) -> Vec<Problem> {
    let exceeded = quotas(view).filter(|(_, quota)| quota.is_exceeded());
    let problems = exceeded.map(|(keyspace, quota)| {
        let groups: Vec<&Group> = view.groups.iter().copied().filter(|group| group.keyspace == keyspace.name).collect();
        let effect =
            "Writes that add data or history fail with QUOTA_EXCEEDED. Delete data, write less, or raise max_bytes.";
        let problem = Problem::new("quota-exceeded", Critical, quota_use(keyspace, quota), effect);
        problem.runbook("quota-almost-full").about_groups(&groups).about_keyspace(&keyspace.name)
    });
    problems.collect()
}

/// The keyspaces that are close to their quota.
pub(super) fn filling_quotas(view: &View<'_>) -> Vec<Problem> {
    let filling = quotas(view).filter(|(_, quota)| !quota.is_exceeded() && used_share(*quota) >= QUOTA_WARNING_SHARE);
    let problems = filling.map(|(keyspace, quota)| {
        let effect = "Above 100 %, writes that add data fail.";
        Problem::new("quota-almost-full", Warning, quota_use(keyspace, quota), effect).about_keyspace(&keyspace.name)
    });
    problems.collect()
}

fn quotas<'a>(view: &View<'a>) -> impl Iterator<Item = (&'a Keyspace, Quota)> {
    view.keyspaces.iter().filter_map(|keyspace| Some((*keyspace, keyspace.quota?)))
}

fn used_share(quota: Quota) -> f64 {
    quota.used_bytes as f64 / quota.max_bytes as f64
}

fn quota_use(keyspace: &Keyspace, quota: Quota) -> String {
    format!("{} uses {} % of its quota.", keyspace.name, (100.0 * used_share(quota)).ceil())
}
