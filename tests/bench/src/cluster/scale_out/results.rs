//! Computes the rows and the plot of the scenario `scale-out`.

use super::NEW_NODES;
use super::history::{History, Point};
use super::workload::{Observations, Sample};
use crate::cluster::plot::{Axis, BLUE, GREEN, Panel, Plot};
use crate::load::{Load, with_latencies};
use crate::report::{Bar, Row};
use fulcrum_api::wire::v1::status_response::Node;
use fulcrum_lab::checked_load::judge::Check;
use std::time::Duration;

const NODES: u64 = *NEW_NODES.end();

pub(super) fn rows(history: &History, observed: &Observations, settled_after: Duration) -> Vec<Row> {
    let groups = history.last().groups;
    let growth = format!("from {} to {groups} groups", history.points()[0].groups);
    let unchanged = history.unchanged_for().as_secs_f64();

    let mut rows = Vec::from_iter(observed.checks.iter().map(check_row));
    rows.push(unused_nodes(history));
    rows.extend(disk_shares(history));
    rows.extend([
        Row::new("groups per node", groups as f64 / NODES as f64, "", growth).bar(Bar::AtMost(4.0)),
        relocated_bytes(history),
        Row::new("time since the last change of a group", unchanged, "s", String::new())
            .bar(Bar::AtLeast(settled_after.as_secs_f64())),
        latency_row("writes, p99", &observed.writes),
        latency_row("transfers, p99", &observed.transfers),
    ]);
    rows.extend(history.status().nodes.iter().map(|node| node_row(history, node)));
    rows
}

/// Tells what occupies the disk of a node. The overhead consists of the journal, the ballast, logs and garbage.
fn node_row(history: &History, node: &Node) -> Row {
    let used_at = |point: &Point| point.used_bytes.get(&node.id).map_or(0.0, |bytes| *bytes as f64 / 1e6);
    let used = used_at(history.last());
    let peak = history.points().iter().map(used_at).fold(0.0, f64::max);
    let size = node.disk.unwrap_or_default().size_bytes.max(1) as f64 / 1e6;
    let data = final_bytes(history, node.id) / 1e6;
    let detail = format!(
        "{} replicas, {} primaries; data {data:.0}, overhead {:.0}, peak use {peak:.0} of {size:.0} MB",
        node.replicas,
        node.primaries,
        used - data
    );
    Row::new(&format!("used share of node {}", node.id), 100.0 * used / size, "%", detail)
}

fn check_row(check: &Check) -> Row {
    let extent = if check.unit.is_empty() { String::new() } else { format!("{} {}", check.judged, check.unit) };
    Row::new(&check.name, (check.violations + check.undecided) as f64, "", extent).bar(Bar::AtMost(0.0))
}

/// A node that has never started counts as unused too.
fn unused_nodes(history: &History) -> Row {
    let nodes = &history.status().nodes;
    let used = nodes.iter().filter(|node| node.primaries > 0 && final_bytes(history, node.id) > 0.0).count();
    let detail = format!("primaries {:?}", Vec::from_iter(nodes.iter().map(|node| node.primaries)));
    Row::new("nodes without data or a primary", NODES as f64 - used as f64, "", detail).bar(Bar::AtMost(0.0))
}

fn final_bytes(history: &History, node: u64) -> f64 {
    history.last().node_bytes.get(&node).map_or(0.0, |bytes| *bytes as f64)
}

/// The used space includes journals, logs and garbage. The second row has only the keys and values.
fn disk_shares(history: &History) -> [Row; 2] {
    let mut used = Vec::new();
    let mut data = Vec::new();
    for node in &history.status().nodes {
        let disk = node.disk.unwrap_or_default();
        let size = disk.size_bytes.max(1) as f64;
        used.push(100.0 * disk.size_bytes.saturating_sub(disk.free_bytes) as f64 / size);
        data.push(100.0 * final_bytes(history, node.id) / size);
    }
    [deviation_row("used share", &used).bar(Bar::AtMost(20.0)), deviation_row("data share", &data)]
}

fn deviation_row(name: &str, percents: &[f64]) -> Row {
    let mean = percents.iter().sum::<f64>() / percents.len() as f64;
    let furthest = percents.iter().map(|percent| (percent - mean).abs()).fold(0.0, f64::max);
    Row::new(&format!("{name} of a disk, against the mean"), 100.0 * furthest / mean, "%", format!("{percents:.0?} %"))
}

fn relocated_bytes(history: &History) -> Row {
    let relocated = history.relocations().iter().sum::<u64>() as f64;
    let on_new_nodes: f64 = NEW_NODES.map(|node| final_bytes(history, node)).sum();
    let detail = format!("{:.0} MB in {} relocations", relocated / 1e6, history.relocations().len());
    Row::new("bytes relocated per byte on new nodes", relocated / on_new_nodes, "x", detail).bar(Bar::AtMost(2.0))
}

fn latency_row(name: &str, samples: &[Sample]) -> Row {
    let load =
        with_latencies(Load::default(), samples.iter().map(|sample| sample.latency.as_micros() as u32).collect());
    let detail = format!("p50 {:.1} ms, max {:.0} ms", load.p50_us / 1e3, load.slowest_us / 1e3);
    Row::new(name, load.p99_us / 1e3, "ms", detail)
}

/// Returns the text of the SVG file.
pub(super) fn plot(history: &History, observed: &Observations) -> String {
    let points = history.points();
    let mut plot = Plot::new(&(points[0].at..history.last().at));

    let counts = Panel { top: 32.0, axis: Axis::covering([history.last().groups as f64, NODES as f64].into_iter()) };
    plot.frame(counts, "Groups and nodes", [(BLUE, "groups"), (GREEN, "nodes")]);
    plot.series(counts, BLUE, points.iter().map(|point| (point.at, point.groups as f64)));
    plot.series(counts, GREEN, points.iter().map(|point| (point.at, point.node_bytes.len() as f64)));

    let megabytes = points.iter().flat_map(|point| point.node_bytes.values()).map(|bytes| *bytes as f64 / 1e6);
    let sizes = Panel { top: 236.0, axis: Axis::covering(megabytes) };
    plot.frame(sizes, "Data on each node, MB", [(BLUE, "first nodes"), (GREEN, "new nodes")]);
    for node in 1..=NODES {
        let size = |point: &Point| Some((point.at, *point.node_bytes.get(&node)? as f64 / 1e6));
        plot.series(sizes, if NEW_NODES.contains(&node) { GREEN } else { BLUE }, points.iter().filter_map(size));
    }

    let latencies = Panel::of_latencies(440.0);
    let samples = observed.writes.iter().chain(&observed.transfers);
    plot.latencies(latencies, samples.map(|sample| (sample.scheduled, sample.latency)));
    plot.finish(latencies)
}
