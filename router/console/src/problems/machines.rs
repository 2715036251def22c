//! Problems of processes that answer, but whose machines need attention: crashes, bad data and wrong clocks.

use super::Severity::Warning;
use super::{Problem, names, rough_time};
use crate::model::Node;
use crate::view::View;

/// Number of crashes within 30 minutes from which they are a problem.
const CRASHES_MIN: u32 = 3;
/// The largest harmless offset of a clock. Beyond it, a node also lets others campaign first.
const OFFSET_SECONDS_MAX: u64 = 10;

/// The faults that have ended, and are likely to return. In the lab, the user causes them.
pub(super) fn recent_faults(view: &View<'_>) -> Vec<Problem> {
    let mut problems = Vec::new();
    if !view.snapshot.lab.is_null() {
        return problems;
    }

    for node in &view.snapshot.nodes {
        let found = [crashes(&format!("n{}", node.id), node.crashes), damaged_files(node), scrub_differences(node)];
        problems.extend(found.into_iter().flatten().map(|problem| problem.about_node(node.id)));
    }
    for router in &view.snapshot.routers {
        let subject = format!("{} {}", router.host, router.address);
        let found = crashes(&format!("The router {}", router.address), router.crashes);
        problems.extend(found.map(|problem| Problem { subject, ..problem }));
    }
    problems
}

fn crashes(process: &str, count: u32) -> Option<Problem> {
    let what = format!("{process} has crashed {count} times in the last 30 minutes.");
    let effect = "Each crash interrupts its requests. Check its log and its memory limit.";
    (count >= CRASHES_MIN).then(|| Problem::new("process-crashes", Warning, what, effect).runbook("process-down"))
}

fn damaged_files(node: &Node) -> Option<Problem> {
    let what = format!("n{} has found damage in its files.", node.id);
    let effect = "It repairs them from parity or from its peers. Check its disk.";
    node.has_damaged_files.then(|| Problem::new("files-damaged", Warning, what, effect).runbook("data-damaged"))
}

fn scrub_differences(node: &Node) -> Option<Problem> {
    let what = format!("n{} has found differences between replicas in the last day.", node.id);
    let effect = "A read can depend on the replica that answers it. The cause is faulty hardware or a bug.";
    node.has_scrub_differences.then(|| Problem::new("scrub-differences", Warning, what, effect))
}

/// The nodes whose clocks differ from this router's. If they outvote it, one problem names both sides.
pub(super) fn wrong_clocks(view: &View<'_>) -> Vec<Problem> {
    let running = view.snapshot.nodes.iter().filter(|node| node.reachable);
    let (off, agreeing): (Vec<&Node>, Vec<&Node>) =
        running.partition(|node| node.clock_offset_seconds.unsigned_abs() > OFFSET_SECONDS_MAX);
    let problem = |what| {
        let effect = "Values can expire at the wrong time, and backup files can get wrong times. Set the wrong clock.";
        Problem::new("clock-off", Warning, what, effect)
    };

    if off.len() > agreeing.len() + 1 {
        let nodes: Vec<u64> = off.iter().map(|node| node.id).collect();
        let most = off.iter().map(|node| node.clock_offset_seconds.unsigned_abs()).max().unwrap_or(0);
        let what = format!(
            "The clock of the router {} differs from those of {} by up to {}.",
            view.snapshot.cluster.router,
            names('n', nodes.clone()),
            rough_time(most)
        );
        return vec![Problem { nodes, ..problem(what) }];
    }

    let problems = off.into_iter().map(|node| {
        let offset = rough_time(node.clock_offset_seconds.unsigned_abs());
        let direction = if node.clock_offset_seconds > 0 { "ahead of" } else { "behind" };
        problem(format!("The clock of n{} is {offset} {direction} the router's.", node.id)).about_node(node.id)
    });
    problems.collect()
}
