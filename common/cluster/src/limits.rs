//! Limits for clients. Every error about a limit states its value.

use std::ops::RangeInclusive;
use std::time::Duration;

/// Maximum size of a key.
pub const MAX_KEY_BYTES: usize = 4 * 1024;
/// Maximum size of a value.
pub const MAX_VALUE_BYTES: usize = 1024 * 1024;
/// The earliest fixed expiry of a put, in milliseconds since the Unix epoch. It lies in 1973. A smaller number is a
/// time in seconds or a duration, and the put would only remove the key's value.
pub const MIN_EXPIRES_AT_MS: u64 = 100_000_000_000;
/// Maximum size of the causal context of a write. A group must accept every context that it returns. The largest one
/// names 512 actors and 512 unseen siblings for each replica that has added them concurrently.
pub const MAX_CONTEXT_BYTES: usize = 256 * 1024;
/// Maximum number of actors in a session's clock of one group. Retirement keeps real clocks far below it.
pub const MAX_CLOCK_ACTORS: usize = 16 * 1024;
/// Maximum time that a request waits for the cluster map that its token names. The request holds memory meanwhile, and
/// a client can name a version that never arrives.
pub const MAX_MAP_WAIT: Duration = Duration::from_secs(1);
/// Maximum number of weaker levels that a read accepts.
pub const MAX_ACCEPTABLE_LEVELS: usize = 16;
/// Maximum number of operations in a batch request.
pub const MAX_BATCH_OPS: usize = 1024;
/// Maximum total size of keys and values in a batch request.
pub const MAX_BATCH_BYTES: usize = 8 * 1024 * 1024;
/// Maximum number of keys that a transaction reads, tests and writes. Each key counts once.
pub const MAX_TRANSACTION_KEYS: usize = 1024;
/// Maximum number of reads, conditions and writes in a transaction. It allows a read, two conditions and a write of
/// each key, and limits the work of a request that repeats a key.
pub const MAX_TRANSACTION_OPS: usize = 4 * MAX_TRANSACTION_KEYS;
/// Maximum total size of keys and values in a transaction.
pub const MAX_TRANSACTION_BYTES: usize = 8 * 1024 * 1024;
/// Maximum number of ranges that a transaction reads. Equal and adjacent ranges count as one.
pub const MAX_TRANSACTION_RANGES: usize = 16;
/// Maximum number of rows in all ranges of a transaction.
pub const MAX_RANGE_ROWS: usize = 10_000;
/// Maximum number of rows that a group returns for the ranges of one request.
pub const MAX_RANGE_PAGE_ROWS: usize = 1024;
/// Maximum number of groups that a transaction touches. Ranges can reach all groups, so a split cannot make a
/// transaction exceed it.
pub const MAX_PARTICIPANTS: usize = MAX_CLUSTER_GROUPS;
/// Maximum time from the start of a transaction attempt to its decision. An attempt starts before its first read.
/// Each group checks this limit against its own replicated time.
pub const MAX_TRANSACTION_AGE: Duration = Duration::from_secs(30);
/// Maximum difference between the replicated times of two groups: 10 years. The limit only serves to catch timestamps
/// in a wrong unit. Large differences are legitimate: if a group accepted writes while the wall clocks were wrong, its
/// replicated time can stay ahead after the clocks are corrected.
pub const MAX_GROUP_TIME_SPREAD: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
/// The time to live of a lease or lock. A shorter one would not survive a failover. The upper limit bounds how long a
/// jump of time can delay the expiry of other values.
pub const LEASE_TTL: RangeInclusive<Duration> = Duration::from_secs(5)..=Duration::from_secs(600);
/// Maximum size of the text that names the holder of a lock.
pub const MAX_HOLDER_BYTES: usize = 512;
/// Maximum size of the value of a lock. It shares one stored value with the name and the holder.
pub const MAX_LOCK_VALUE_BYTES: usize = 1_000_000;
/// Maximum number of rows that one scan of one group returns.
pub const MAX_SCAN_ROWS: u32 = 10_000;
/// Default row limit for a scan that specifies none.
pub const DEFAULT_SCAN_ROWS: u32 = 1_000;
/// Approximate maximum size of keys and values that one scan of one group returns.
pub const MAX_SCAN_BYTES: u32 = 4 * 1024 * 1024;
/// Approximate maximum size of the changes that one step of a watch returns for one group. The changes of one log entry
/// are never split.
pub const MAX_CHANGES_BYTES: u32 = 1024 * 1024;
/// Maximum size of a message on any stream or call. It exceeds the largest batch with its framing.
pub const MAX_MESSAGE_BYTES: usize = 16 * 1024 * 1024;
/// Maximum size of the HTTP/2 frames of responses. The sender writes each frame with a system call of its own. A
/// router's keepalive counts only whole frames as signs of life, so a slow link must carry one within 2 s.
pub const FRAME_BYTES_MAX: u32 = 64 * 1024;
/// Maximum memory that the lists of one request may need after decoding. A session token with all groups of the largest
/// cluster needs less than 1 MiB, or 20 MiB if each is leaderless and has 32 actors.
pub const MAX_DECODED_BYTES: usize = 32 * 1024 * 1024;
/// Requests and responses of this size are large. They wait for memory while smaller ones still pass.
pub const LARGE_BYTES: usize = 64 * 1024;
/// Maximum number of groups in all keyspaces of a cluster.
pub const MAX_CLUSTER_GROUPS: usize = 10_000;
/// Maximum number of keyspaces of a cluster. `Admin.WatchMap` sends about 3 KiB for each of them in one message.
pub const MAX_KEYSPACES: usize = 4_000;
/// Maximum number of nodes of a cluster, alive or not.
pub const MAX_NODES: usize = 1_000;
/// Maximum length of a node's address, zone and machine, in bytes each. One metadata value lists all nodes.
pub const MAX_LOCATION_BYTES: usize = 300;
/// Maximum length of the keyspace option `zones`, in bytes.
pub const MAX_ZONE_LIST_BYTES: usize = 512;
/// Maximum length of the name of a keyspace or cluster, in bytes.
pub const MAX_NAME_BYTES: usize = 63;

const _: () = assert!(MAX_LOCK_VALUE_BYTES + MAX_KEY_BYTES + 2 * MAX_HOLDER_BYTES < MAX_VALUE_BYTES);
const _: () = assert!(MAX_TRANSACTION_BYTES <= MAX_BATCH_BYTES);
const _: () = assert!(MAX_BATCH_BYTES > MAX_VALUE_BYTES + MAX_KEY_BYTES);
const _: () = assert!(MAX_MESSAGE_BYTES >= 2 * MAX_BATCH_BYTES);
const _: () = assert!(MAX_MESSAGE_BYTES > MAX_KEYSPACES * (3 * 1024 + MAX_ZONE_LIST_BYTES) + MAX_CLUSTER_GROUPS * 100);

/// Maximum number of operations in one transaction of the metadata store. etcd accepts 128 per list, so its client
/// nests lists.
pub const MAX_TXN_OPS: usize = 512;
