//! The result of one poll. The serialized fields are the JSON that pages receive.
//!
//! Nodes, groups and certificates are messages of the API, with the fields that the console computes.
//! Fields that end with `_ms` and name a moment are milliseconds since the Unix epoch, on the router's clock.

use fulcrum_api::wire::v1::{DiskSpace, StatusResponse, failover_report_response, status_response};
use fulcrum_types::DataSize;
use serde::Serialize;
use std::collections::BTreeMap;
use std::ops::Deref;
use std::time::Duration;

/// Everything that one poll found, for all keyspaces.
#[derive(Clone, Debug, Default)]
pub(crate) struct Snapshot {
    /// Increases by 1 with each poll.
    pub(crate) number: u64,
    pub(crate) time_ms: u64,
    pub(crate) cluster: Cluster,
    /// Says that the metadata store was restored to an older state. `None` if it was not.
    pub(crate) metadata_rollback: Option<String>,
    /// The quota and the members of etcd. Only a verdict has them, because polls are too frequent to ask each member.
    pub(crate) metadata_space: Option<DiskSpace>,
    pub(crate) is_metadata_space_denied: bool,
    pub(crate) metadata_members: Vec<status_response::MetadataMember>,
    /// Only a verdict has them, because not every token that sees a poll may see the addresses of clients.
    pub(crate) tls_peers: status_response::TlsPeers,
    /// Whether the cluster lacks space that no relocation can provide.
    pub(crate) needs_disks: bool,
    /// The groups with two replicas on one machine.
    pub(crate) sharing_machine: Vec<u64>,
    /// The keyspaces that have data outside their zones, or lack nodes or room in them.
    pub(crate) moves: Vec<status_response::placement::Move>,
    /// The names of the keyspaces whose metadata cannot be decoded.
    pub(crate) unreadable: Vec<String>,
    pub(crate) nodes: Vec<Node>,
    pub(crate) routers: Vec<status_response::Router>,
    pub(crate) keyspaces: Vec<Keyspace>,
    pub(crate) groups: Vec<Group>,
    pub(crate) traffic: Traffic,
    /// Newest first.
    pub(crate) failovers: Vec<Failover>,
    /// Newest first.
    pub(crate) certificates: Vec<Certificate>,
    /// Oldest first.
    pub(crate) in_doubt: Vec<InDoubt>,
    /// The state of the extension. Null without one.
    pub(crate) lab: serde_json::Value,
}

#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Cluster {
    pub(crate) id: String,
    pub(crate) map_version: u64,
    /// The address of the router that serves the console.
    pub(crate) router: String,
    pub(crate) version: &'static str,
    /// Time between two polls.
    pub(crate) interval_ms: u64,
    /// Whether the console shows keys and values.
    pub(crate) values: bool,
    /// Whether the metadata store answers.
    pub(crate) metadata: bool,
}

#[derive(Clone, Debug, Serialize)]
pub(crate) struct Node {
    #[serde(flatten)]
    pub(crate) status: status_response::Node,
    pub(crate) down_since_ms: Option<u64>,
}

impl Deref for Node {
    type Target = status_response::Node;

    fn deref(&self) -> &Self::Target {
        &self.status
    }
}

#[derive(Clone, Debug, Serialize)]
pub(crate) struct Keyspace {
    /// Differs from that of a dropped keyspace with the same name.
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) mode: &'static str,
    pub(crate) groups: Vec<u64>,
    pub(crate) replication_factor: u32,
    pub(crate) min_in_sync: u32,
    pub(crate) default_level: String,
    pub(crate) primary_zone: Option<String>,
    /// The zones that may have replicas, as `--zones` takes them. Empty for all zones.
    pub(crate) zones: String,
    /// Which zones may fail. Absent in a cluster with fewer than two zones.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) survival: Option<status_response::Survival>,
    /// The read levels that the mode allows.
    pub(crate) levels: &'static [&'static str],
    /// `None` if no replica of some group answers. A partial sum would look like lost data.
    pub(crate) keys: Option<u64>,
    pub(crate) bytes: Option<u64>,
    #[serde(skip)]
    pub(crate) quota: Option<Quota>,
    /// Acknowledged writes that the keyspace's certificates list as lost.
    pub(crate) lost: u64,
    /// Whether the extent of a loss is still unknown.
    pub(crate) lost_unknown: bool,
    /// The number of groups that a scale in progress requests.
    pub(crate) scale_target: Option<u32>,
    /// The groups with a planned split.
    pub(crate) splitting: Vec<u64>,
    /// How long the polls have seen a scale or a planned split, but no new group.
    pub(crate) split_wait_ms: u64,
    /// The slots with the most requests, if they receive far more than their share.
    pub(crate) hot_slots: Vec<HotSlot>,
}

/// The option `max_bytes` of a keyspace, and the size that the nodes compare with it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Quota {
    pub(crate) used_bytes: u64,
    pub(crate) max_bytes: u64,
}

impl Quota {
    pub(crate) fn of(keyspace: &str, status: &StatusResponse) -> Option<Self> {
        Some(Self { used_bytes: *status.quota_used_bytes.get(keyspace)?, max_bytes: *status.quotas.get(keyspace)? })
    }

    pub(crate) fn is_exceeded(self) -> bool {
        self.used_bytes > self.max_bytes
    }
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct HotSlot {
    pub(crate) slot: u16,
    /// Per second.
    pub(crate) requests: u64,
    /// Per second.
    pub(crate) bytes: u64,
    /// Share of the keyspace's requests, from 0 to 1.
    pub(crate) share: f64,
}

#[derive(Clone, Debug, Serialize)]
pub(crate) struct Group {
    /// Its list of replicas is empty. The field `replicas` replaces it.
    #[serde(flatten)]
    pub(crate) status: status_response::Group,
    pub(crate) replicas: Vec<Replica>,
    #[serde(flatten)]
    pub(crate) data: DataSize,
    /// `None` in a group with a primary.
    pub(crate) quorums: Option<Quorums>,
    pub(crate) writable: bool,
    /// Whether a quota or a full disk leaves only the writes that add no data.
    pub(crate) rejects_data: bool,
    pub(crate) paused_since_ms: Option<u64>,
    /// The replication factor of the keyspace.
    #[serde(skip)]
    pub(crate) wanted: usize,
}

impl Deref for Group {
    type Target = status_response::Group;

    fn deref(&self) -> &Self::Target {
        &self.status
    }
}

impl Group {
    /// Number of in-sync replicas that answer both the router and the primary, or a peer in a leaderless group.
    pub(crate) fn live_in_sync(&self) -> usize {
        let live = self.replicas.iter().filter(|replica| replica.status.reachable && !replica.silent);
        live.filter(|replica| self.in_sync.contains(&replica.status.node)).count()
    }

    /// Whether writes need the replica on this node. The group continues without a suspended one.
    pub(crate) fn writes_to(&self, node: u64) -> bool {
        self.in_sync.contains(&node) && !self.suspended.contains(&node)
    }

    pub(crate) fn replica(&self, node: u64) -> Option<&status_response::Replica> {
        self.replicas.iter().map(|replica| &replica.status).find(|replica| replica.node == node)
    }
}

/// The number of replicas that a request to a leaderless group waits for.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct Quorums {
    pub(crate) write: u32,
    pub(crate) read: u32,
}

#[derive(Clone, Debug, Serialize)]
pub(crate) struct Replica {
    /// Lacks the fields that change in every poll, so that a page receives no events for idle groups.
    #[serde(flatten)]
    pub(crate) status: status_response::Replica,
    /// The primary has not heard this replica for half a lease. In a leaderless group, no peer has heard it for 5 s.
    pub(crate) silent: bool,
}

/// What the router's metrics show.
#[derive(Clone, Debug, Default)]
pub(crate) struct Traffic {
    /// Time since the previous poll. 0 in the first poll.
    pub(crate) seconds: f64,
    /// Rates since the previous poll, by keyspace.
    pub(crate) rates: BTreeMap<String, Rates>,
    pub(crate) costs: Vec<Cost>,
    pub(crate) visibility: Vec<Visibility>,
    pub(crate) weak_reads: Vec<WeakReads>,
    /// Latencies of the writes and commits of the last 5 s, by keyspace.
    pub(crate) write_latencies: BTreeMap<String, Buckets>,
    /// The node that commits waited for in the last 5 s, if it was nearly always the same one.
    pub(crate) slowest_node: Option<u64>,
    /// The calls of the last 60 s, by keyspace.
    pub(crate) outcomes: BTreeMap<String, Outcomes>,
    pub(crate) latency_goal: Duration,
    /// Connections and calls that the router rejected in the last 60 s.
    pub(crate) rejections: Rejections,
    /// Responses that the router has withheld since it started.
    pub(crate) receipts_violated: u64,
    pub(crate) tokens_unreadable: bool,
    /// Expiry of the router's TLS certificate, in seconds since the Unix epoch.
    pub(crate) tls_expires: Option<u64>,
    /// The newest moment that a continuous backup has reported, in seconds since the Unix epoch. 0 if there is none.
    pub(crate) restorable_seconds: u64,
}

/// Calls per second.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Rates {
    pub(crate) ok: f64,
    pub(crate) writes: f64,
    pub(crate) failed: f64,
}

/// Numbers of calls.
#[derive(Clone, Debug, Default)]
pub(crate) struct Outcomes {
    pub(crate) calls: u64,
    pub(crate) failed: u64,
    /// Errors of requests for which the cluster is responsible, by cause.
    pub(crate) errors: BTreeMap<String, u64>,
    /// The answered calls whose latency is known.
    pub(crate) timed: u64,
    /// Those of them that have missed their latency goal.
    pub(crate) slow: u64,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Rejections {
    pub(crate) handshakes: u64,
    pub(crate) calls: u64,
    pub(crate) connections: u64,
}

/// A histogram: the upper bound of each bucket in seconds, with the number of observations up to that bound. The last
/// bound is infinite.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Buckets(pub(crate) Vec<(f64, u64)>);

/// The cost of the writes of a keyspace, of its commits, or of its reads at one level.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Cost {
    pub(crate) keyspace: String,
    pub(crate) mode: &'static str,
    pub(crate) level: String,
    /// Answered calls per second.
    pub(crate) rate: f64,
    pub(crate) p50_ms: Option<f64>,
    pub(crate) p99_ms: Option<f64>,
    /// The share of the calls that did not fail, from 0 to 1.
    pub(crate) answered: Option<f64>,
    /// -1 if a read proved no bound of 10 s or less.
    pub(crate) stale_ms: Option<f64>,
}

/// The visibility delay of a keyspace at the replicas of one zone, in the last 60 s.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Visibility {
    pub(crate) keyspace: String,
    pub(crate) zone: String,
    pub(crate) samples: u64,
    /// 10,000 stands for 10 s or more.
    pub(crate) p99_ms: f64,
}

/// The weak reads of a keyspace that achieved one level, in the last 60 s.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct WeakReads {
    pub(crate) keyspace: String,
    pub(crate) level: String,
    #[serde(flatten)]
    pub(crate) counts: ReadCounts,
}

/// Numbers of weak reads, and the number of samples from which the router has estimated them.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(crate) struct ReadCounts {
    pub(crate) samples: u64,
    pub(crate) current: u64,
    pub(crate) stale: u64,
    pub(crate) unknown: u64,
}

#[derive(Clone, Debug, Serialize)]
pub(crate) struct Failover {
    pub(crate) at_ms: u64,
    pub(crate) group: u64,
    pub(crate) keyspace: String,
    pub(crate) mode: &'static str,
    /// The old primary, if it is known.
    pub(crate) from: Option<u64>,
    /// The new primary.
    pub(crate) to: u64,
    pub(crate) epoch: u64,
    /// Time without a serving primary: the sum of the phases before the first write. Without `from`, it is only a lower
    /// limit, because the new primary may have started during the pause.
    pub(crate) pause_ms: f64,
    /// For how long the polls had seen the pause before the new primary began to measure it.
    pub(crate) earlier_ms: Option<f64>,
    pub(crate) detect_ms: f64,
    pub(crate) fence_ms: f64,
    pub(crate) catch_up_ms: f64,
    pub(crate) first_write_ms: Option<f64>,
}

#[derive(Clone, Debug, Serialize)]
pub(crate) struct Certificate {
    /// The field `keyspace` is empty if the keyspace no longer exists.
    #[serde(flatten)]
    pub(crate) status: failover_report_response::Certificate,
    /// Time of the failover. `None` if the new primary no longer has it in its history.
    pub(crate) at_ms: Option<u64>,
    /// The old primary, while the extent is unknown.
    pub(crate) waits_for: Option<u64>,
    /// The command that replays the lost writes, unless they are closed.
    pub(crate) command: Option<String>,
}

impl Deref for Certificate {
    type Target = failover_report_response::Certificate;

    fn deref(&self) -> &Self::Target {
        &self.status
    }
}

/// A prepared transaction whose outcome one group does not know yet.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct InDoubt {
    pub(crate) id: String,
    pub(crate) group: u64,
    pub(crate) keyspace: String,
    /// `None` if the page's token may not see the home group.
    pub(crate) home: Option<u64>,
    pub(crate) participants: Vec<u64>,
    pub(crate) age_ms: u64,
    pub(crate) locked_keys: u32,
}
