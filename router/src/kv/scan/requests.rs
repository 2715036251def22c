//! Builds the requests for one round of a scan.
//!
//! The groups of one node share a [`NodeScan`]. It has one attempt. A group that it does not serve is then read alone,
//! with the usual retries.

use super::merge::{READ_BYTES, Read};
use super::{PageContent, Scan, ScanRound};
use crate::dispatch::RoutedRequest;
use fulcrum_cluster::Keyspace;
use fulcrum_routing::{Fallback, RequestKind, RequestPurpose};
use fulcrum_types::{GroupId, Level, NodeId, NodeScan, Operation, Receipt, ScanQuery, ScanSource, ScannedGroup};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::time::Instant;

/// After the first round, a node scan returns at most this many rows. Other requests of the node wait meanwhile.
const NODE_SCAN_ROWS: u32 = 1_024;

/// A request, with the reads that it carries.
pub(super) type ScanRequest<'a> = (RoutedRequest, Vec<&'a Read>);

impl ScanRound {
    fn request(&self, group: GroupId, operation: Operation) -> RoutedRequest {
        let kind = RequestKind::of(&operation);
        RoutedRequest::new(RequestPurpose::Scan, kind, self.keyspace.clone(), group, operation, self.until)
    }
}

impl Scan {
    /// Divides the reads of a round into requests.
    pub(super) fn requests<'a>(&self, round: &ScanRound, reads: &'a [Read]) -> Vec<ScanRequest<'a>> {
        let ScanRound { view, keyspace, .. } = round;

        // With acceptable levels, each group chooses its own level and replicas.
        let may_share = reads.len() > 1 && self.acceptable_levels().is_none();
        let mut requests = Vec::new();
        let mut by_node: BTreeMap<NodeId, Vec<&Read>> = BTreeMap::new();
        for read in reads {
            if may_share
                && read.has_hard_limit
                && let Some(node) = self.dispatch.first_node(view, read.group, self.kind(keyspace, read.group))
            {
                by_node.entry(node).or_default().push(read);
            } else {
                requests.push(self.group_request(round, read));
            }
        }

        let limits = |read: &Read| (read.is_first, read.limit, read.max_bytes);
        for (node, mut reads) in by_node {
            reads.sort_unstable_by_key(|read| (limits(read), read.group));
            let with_equal_limits = reads.chunk_by(|left, right| limits(left) == limits(right));
            for reads in with_equal_limits.flat_map(|reads| reads.chunks(groups_per_request(reads[0]))) {
                requests.push(match *reads {
                    [read] => self.group_request(round, read),
                    _ => self.node_request(round, node, reads),
                });
            }
        }
        requests
    }

    /// Builds the request for one read.
    pub(super) fn group_request<'a>(&self, round: &ScanRound, read: &'a Read) -> ScanRequest<'a> {
        (self.request_to(round, self.scanned_group(&round.keyspace, read), self.query(read)), vec![read])
    }

    pub(super) fn request_to(&self, round: &ScanRound, group: ScannedGroup, query: ScanQuery) -> RoutedRequest {
        let id = group.id;
        let operation = group.into_read(self.level(), self.consistency.quorum, query);
        RoutedRequest { fallback: self.fallback(id, round.until), ..round.request(id, operation) }
    }

    /// Builds the request for several reads with equal limits. Together they return no more bytes than one read may.
    fn node_request<'a>(&self, round: &ScanRound, node: NodeId, reads: &[&'a Read]) -> ScanRequest<'a> {
        debug_assert!(reads.is_sorted_by_key(|read| read.group), "the pages arrive in this order");
        let mut query = self.query(reads[0]);
        query.max_bytes = query.max_bytes.min((READ_BYTES / reads.len()) as u32);
        let total_limit = self.merge.rows_left().min(u64::from(query.limit) * reads.len() as u64) as u32;

        let groups = reads.iter().map(|read| self.scanned_group(&round.keyspace, read)).collect();
        let scan = NodeScan { level: self.level(), quorum: self.consistency.quorum, query, total_limit, groups };
        let request = round.request(reads[0].group, Operation::Scan(Box::new(scan)));
        (RoutedRequest { only_node: Some(node), ..request }, reads.to_vec())
    }

    /// A snapshot replaces all other options.
    fn acceptable_levels(&self) -> Option<&Fallback> {
        if self.snapshot.is_some() { None } else { self.consistency.fallback.as_deref() }
    }

    fn level(&self) -> Level {
        if self.snapshot.is_some() { Level::Snapshot } else { self.consistency.level }
    }

    /// Returns which replicas of a group can serve its reads.
    pub(super) fn kind(&self, keyspace: &Keyspace, group: GroupId) -> RequestKind {
        RequestKind::of_read(self.level(), self.consistency.seen(keyspace, group))
    }

    fn query(&self, read: &Read) -> ScanQuery {
        ScanQuery {
            range: self.range.clone(),
            direction: self.direction,
            keys_only: self.content != PageContent::KeysAndValues,
            limit: read.limit,
            max_bytes: read.max_bytes,
            has_hard_limit: read.has_hard_limit,
        }
    }

    fn scanned_group(&self, keyspace: &Keyspace, read: &Read) -> ScannedGroup {
        let source = self.source(keyspace, read.group);
        ScannedGroup { id: read.group, slots: Box::new(self.merge.slots(read)), source, from: read.from.clone() }
    }

    pub(super) fn source(&self, keyspace: &Keyspace, group: GroupId) -> ScanSource {
        match &self.snapshot {
            Some(token) => {
                let cut = token.groups.get(&group).expect("the token contains each owner");
                ScanSource::Cut(token.id, cut.clone())
            }
            None if keyspace.is_leaderless() => ScanSource::Leaderless(self.consistency.seen_clock(group)),
            None => ScanSource::Log(self.consistency.seen(keyspace, group)),
        }
    }

    /// A group stays at the level to which it was lowered, so that its latest receipt holds for all its rows. A read
    /// waits at most a third of the remaining time for a level, because further reads may follow.
    fn fallback(&self, group: GroupId, until: Instant) -> Option<Arc<Fallback>> {
        let asked = self.acceptable_levels()?;
        let longest = until.saturating_duration_since(Instant::now()) / 3;
        let within = asked.within.unwrap_or(longest).min(longest);
        let lowered_to = match self.receipts.get(&group).map(Box::as_ref) {
            Some(Receipt { achieved, lowered: Some(reason), .. }) => Some((*achieved, *reason)),
            _ => None,
        };
        Some(Arc::new(Fallback { levels: asked.levels.clone(), within: Some(within), lowered_to }))
    }
}

/// How many such reads share a request. First reads all do and divide its bytes, because most scans are short.
fn groups_per_request(read: &Read) -> usize {
    if read.is_first {
        return NodeScan::GROUPS_MAX;
    }
    let groups = (READ_BYTES as u32 / read.max_bytes).min(NODE_SCAN_ROWS / read.limit);
    (groups as usize).clamp(1, NodeScan::GROUPS_MAX)
}
