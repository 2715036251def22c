//! The list of measurements: work, number of callers, peers and goals.

use clap::ValueEnum;

/// Number of operations that a caller sends together in pipelined work.
const PIPELINE_DEPTH: usize = 32;
/// Number of rows in a scan.
pub(super) const SCAN_ROWS: u64 = 50;
/// Number of accounts on each side of a transfer. Each account starts with a balance of 0.
pub(super) const ACCOUNTS: u64 = 100_000;
/// Number of accounts on each side of a hot transfer.
pub(super) const HOT_ACCOUNTS: u64 = 10;

/// What each caller does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Work {
    /// Durable puts, one at a time
    Put,
    /// Like `put`, in plain gRPC without the Rust package
    GrpcPut,
    /// Durable puts, 32 at a time. Also compares the large keyspace with one of 10,000 keys
    PipelinedPut,
    /// Linearizable gets, one at a time
    Get,
    /// Like `get`, in plain gRPC without the Rust package
    GrpcGet,
    /// Linearizable gets, 32 at a time
    PipelinedGet,
    /// Linearizable scans of 50 rows
    Scan,
    /// Transactions that move 1 from an account in one keyspace to an account in another
    Transfer,
    /// Transfers among 20 accounts, which conflict. An aborted transfer is repeated until it commits
    HotTransfer,
    /// Like `transfer`, with two increments and no read
    Increments,
    /// Like `hot-transfer`, with two increments and no read
    HotIncrements,
}

impl Work {
    /// The name in the report.
    pub(super) fn name(self) -> &'static str {
        match self {
            Work::Put => "durable put",
            Work::GrpcPut => "put, plain gRPC",
            Work::PipelinedPut => "pipelined put",
            Work::Get => "linearizable get",
            Work::GrpcGet => "get, plain gRPC",
            Work::PipelinedGet => "pipelined get",
            Work::Scan => "scan of 50 rows",
            Work::Transfer => "transfer",
            Work::HotTransfer => "hot transfer",
            Work::Increments => "increments",
            Work::HotIncrements => "hot increments",
        }
    }

    /// Number of operations that a caller sends before it waits for the responses.
    pub(super) fn depth(self) -> usize {
        if matches!(self, Work::PipelinedPut | Work::PipelinedGet) { PIPELINE_DEPTH } else { 1 }
    }

    /// Whether the work only reads single keys.
    pub(super) fn is_get(self) -> bool {
        matches!(self, Work::Get | Work::GrpcGet | Work::PipelinedGet)
    }
}

/// A target of the load.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum System {
    Fulcrum,
    /// The small keyspace of the same Fulcrum cluster.
    FewKeys,
    Etcd,
    Redis,
    Postgres,
}

impl System {
    /// The name in the report.
    pub(super) fn name(self) -> &'static str {
        match self {
            System::Fulcrum => "Fulcrum",
            System::FewKeys => "Fulcrum, 10,000 keys",
            System::Etcd => "etcd",
            System::Redis => "Redis",
            System::Postgres => "PostgreSQL",
        }
    }
}

/// One measurement: a kind of work, run by a given number of callers.
#[derive(Clone, Copy)]
pub(super) struct Case {
    pub(super) work: Work,
    pub(super) callers: usize,
    /// The systems to compare Fulcrum with, each with the goal for Fulcrum's rate divided by that system's rate.
    pub(super) peers: &'static [(System, Option<f64>)],
}

const fn case(work: Work, callers: usize, peers: &'static [(System, Option<f64>)]) -> Case {
    Case { work, callers, peers }
}

/// All cases, in the order of a round.
#[rustfmt::skip]
pub(super) const CASES: [Case; 18] = [
    case(Work::Put, 1, &[(System::Etcd, None), (System::Redis, None)]),
    case(Work::Put, 64, &[(System::Etcd, Some(5.0)), (System::Redis, Some(1.5))]),
    case(Work::Put, 256, &[(System::Etcd, Some(8.0)), (System::Redis, None)]),
    case(Work::GrpcPut, 64, &[(System::Etcd, None)]),
    case(Work::PipelinedPut, 64, &[(System::Redis, Some(1.0)), (System::FewKeys, Some(0.8))]),
    case(Work::Get, 1, &[(System::Etcd, None), (System::Redis, None)]),
    case(Work::Get, 64, &[(System::Etcd, Some(10.0)), (System::Redis, Some(1.0))]),
    case(Work::GrpcGet, 64, &[(System::Etcd, None)]),
    case(Work::PipelinedGet, 64, &[(System::Redis, Some(0.6))]),
    case(Work::Scan, 1, &[(System::Etcd, None)]),
    case(Work::Scan, 64, &[(System::Etcd, None)]),
    case(Work::Transfer, 1, &[]),
    case(Work::Transfer, 16, &[]),
    case(Work::Transfer, 64, &[]),
    case(Work::HotTransfer, 16, &[]),
    case(Work::HotTransfer, 64, &[]),
    case(Work::Increments, 1, &[]),
    case(Work::HotIncrements, 64, &[]),
];
