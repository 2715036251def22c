//! The definition of each keyspace option.
//!
//! The structs, the conversions for the wire, the flags and the file of `fulcrum apply` all follow from this list. A new
//! option needs a row here, and its two fields in `admin.proto`. Either one alone does not compile.
//!
//! | part of a row | meaning |
//! | --- | --- |
//! | comment | the documentation of both fields, and the help of the flag |
//! | `name: Type = default` | the field of `KeyspaceOptions`, or with `in timing` of `Timing` |
//! | `wire` | the name of the field in `admin.proto` |
//! | `spec` | the type of the field in `KeyspaceSpec` |
//! | `help` | the placeholder of the flag, and the default in words |
//! | `modes`, `change` | a variant of `OptionModes`, and one of `OptionChange` |
//! | `serde` | how the cluster map stores the field |

/// Passes the list of keyspace options to another macro.
#[macro_export]
macro_rules! with_keyspace_options {
    ($then:ident) => {
        $then! {
            defaults_for(mode, replicas);

            /// Replication mode: sync, async, raft, paxos or leaderless. Writes are acknowledged when durable on all
            /// in-sync replicas (sync), on the primary (async), on a majority (raft, paxos) or on the write quorum
            /// (leaderless). In raft and paxos keyspaces, groups fail over without the metadata store. In leaderless
            /// keyspaces, every replica accepts writes.
            mode: Mode = mode, wire mode,
            { spec String, help("MODE", "sync"), modes All, change InSteps }

            /// Replicas per shard group. An odd number in raft and paxos keyspaces.
            replication_factor: u32 = replicas, wire replication_factor,
            { spec u32, help("N", "3"), modes All, change InSteps }

            /// Number of shard groups. Groups split as they grow.
            groups: u32 = 8, wire groups,
            { spec u32, help("N", "8"), modes All, change Never }

            /// Groups do not split beyond this number.
            max_groups: u32 = MAX_GROUPS, wire max_groups,
            { spec u32, help("N", "1024"), modes All, change AtOnce }

            /// Consistency level of reads that do not name one.
            default_level: Level = if mode.is_strict() { Level::Linearizable } else { Level::Session },
            wire default_level,
            { spec String, help("LEVEL", "session in async and leaderless keyspaces, otherwise linearizable"),
              modes All, change InSteps }

            /// When writes are synced to disk: always, interval or never. Raft and paxos keyspaces require 'always'.
            fsync: Fsync = Fsync::Always, wire fsync,
            { spec String, help("WHEN", "always"), modes All, change Never }

            /// Character that ends the partition key, the part of a key that selects its shard group. Without it, the
            /// partition key is the part in the first {...}, or else the whole key.
            delimiter: Option<char> = None, wire delimiter,
            { spec String, help("CHAR", "none"), modes All, change Never }

            /// Leaderless keyspaces: what happens to concurrent writes of a key. They stay as siblings (siblings), the
            /// highest timestamp wins (last_writer_wins), or increments add up (counter).
            conflicts: Conflicts = Conflicts::Siblings, wire conflicts,
            { spec String, help("CONFLICTS", "siblings"), modes Leaderless, change Never }

            /// Leaderless keyspaces: replicas that must store a write.
            write_quorum: u32 = if mode.is_ordered() { 0 } else { majority(replicas) }, wire write_quorum,
            { spec u32, help("W", "a majority"), modes Leaderless, change Never }

            /// Leaderless keyspaces: replicas that must answer a session read.
            read_quorum: u32 = if mode.is_ordered() { 0 } else { majority(replicas) }, wire read_quorum,
            { spec u32, help("R", "a majority"), modes Leaderless, change Never }

            /// Minimum number of in-sync replicas required to accept a write. Always a majority in raft and paxos
            /// keyspaces.
            min_in_sync: u32 = if mode.is_strict() { majority(replicas) } else { 1 }, wire min_in_sync,
            { spec u32, help("N", "1 in async and leaderless keyspaces, otherwise a majority"),
              modes Ordered, change InSteps }

            /// How long the outcomes of writes are kept for retries. Groups keep them for at least 1 minute.
            idempotency_retention: Duration = Duration::from_secs(600), wire idempotency_retention_ms,
            { spec Duration, help("TIME", "10m"), modes Ordered, change Never, serde(with = "millis") }

            /// How long tombstones of deleted and expired keys are kept.
            tombstone_retention: Duration = Duration::from_secs(600), wire tombstone_retention_ms,
            { spec Duration, help("TIME", "10m"), modes Ordered, change Never, serde(with = "millis") }

            /// Interval between heartbeats of a primary.
            heartbeat in timing: Duration = Duration::from_millis(100), wire heartbeat_ms,
            { spec Duration, help("TIME", "100ms"), modes Ordered, change Never }

            /// Longest lease of a primary, and how long a backup may be silent.
            lease in timing: Duration = Duration::from_millis(1000), wire lease_ms,
            { spec Duration, help("TIME", "1s"), modes Ordered, change Never }

            /// How long a primary may be silent before a backup takes over.
            grace in timing: Duration = Duration::from_millis(1300), wire grace_ms,
            { spec Duration, help("TIME", "1300ms"), modes Ordered, change Never }

            /// A restarted replica takes part in an election, or in a leaderless read, only after the other members
            /// have answered. One older copy of a disk then loses no write, but a restart can stop a group while a
            /// member is down.
            wait_after_restart: bool = false, wire wait_after_restart,
            { spec bool, help("BOOL", "false"), modes All, change AtOnce }

            /// Zones in which the replicas are kept, for example eu-a,eu-b,eu-c or 'eu-*'. '' means all zones. A change
            /// moves the data. Only an administrator of the cluster can set it.
            zones: ZoneList = ZoneList::default(), wire zones,
            { spec String, help("ZONES", "all"), modes All, change AtOnce,
              serde(default, skip_serializing_if = "ZoneList::is_any") }

            /// Zone in which the primaries are kept, and to which they return after a failure. '' means any zone.
            primary_zone: Option<String> = None, wire primary_zone,
            { spec String, help("ZONE", "any"), modes Ordered, change AtOnce,
              serde(skip_serializing_if = "Option::is_none") }

            /// Watches can resume from changes up to this age, for example 1d. 0 means unset. Without a limit of
            /// the history, each watched group keeps 36 MiB.
            history: Duration = Duration::ZERO, wire history_ms,
            { spec Duration, help("TIME", "unset"), modes Ordered, change AtOnce,
              serde(default, with = "millis", skip_serializing_if = "Duration::is_zero") }

            /// Size of one copy of that history, for example 10GB. 0 means unset. With both limits, the shorter
            /// history applies.
            history_bytes: u64 = 0, wire history_bytes,
            { spec u64, help("SIZE", "unset"), modes Ordered, change AtOnce,
              serde(default, skip_serializing_if = "is_zero") }

            /// Quota for the keys and values, for example 10GB. Above it, writes that add data fail. 0 means unset.
            /// Only an administrator of the cluster can raise it.
            max_bytes: u64 = 0, wire max_bytes,
            { spec u64, help("SIZE", "unset"), modes All, change AtOnce,
              serde(default, skip_serializing_if = "is_zero") }
        }
    };
}
