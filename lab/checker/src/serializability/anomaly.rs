//! The kinds of anomalies and their names.
//!
//! Names and definitions follow Adya, *Weak Consistency* (1999), section 4.2, and Elle (2020), sections 4 to 6.

/// A violation of strict serializability.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Anomaly {
    /// A list contains an element that no transaction appended.
    UnwrittenValue,
    /// A list contains an element twice.
    DuplicateAppend,
    /// A list contains an element of a failed transaction.
    AbortedRead,
    /// A transaction has read its own appends incorrectly, or has read different states of the same list.
    Internal,
    /// Two reads of a list disagree on the order of its elements.
    IncompatibleOrders,
    /// A transaction read an intermediate state of another transaction: the list ends with an element that was not the
    /// writer's last append to that key.
    IntermediateRead,
    /// A later read of the list lacks an acknowledged append.
    LostAppend,
    /// Transactions have overwritten each other in a cycle of ww edges.
    DirtyWrite,
    /// Information has flowed in a cycle of ww and wr edges.
    CircularInformationFlow,
    /// Two transactions have read the same state of a list and have both appended to it. The cycle has one rw edge and
    /// otherwise ww edges, all on one key.
    LostUpdate,
    /// A transaction has seen some keys in an older state than others. The cycle has exactly one rw edge.
    ReadSkew,
    /// Readers disagree about the order of events. The cycle has several rw edges, none of them adjacent.
    LongFork,
    /// Each transaction has read data that another transaction in the cycle then changed. The cycle has adjacent rw
    /// edges.
    WriteSkew,
    /// The history is serializable, but only in an order that contradicts real time. Examples: stale reads, reads from
    /// the future.
    RealTime,
}

impl Anomaly {
    /// All anomalies, the simplest first.
    pub const ALL: [Anomaly; 14] = [
        Anomaly::UnwrittenValue,
        Anomaly::DuplicateAppend,
        Anomaly::AbortedRead,
        Anomaly::Internal,
        Anomaly::IncompatibleOrders,
        Anomaly::IntermediateRead,
        Anomaly::LostAppend,
        Anomaly::DirtyWrite,
        Anomaly::CircularInformationFlow,
        Anomaly::LostUpdate,
        Anomaly::ReadSkew,
        Anomaly::LongFork,
        Anomaly::WriteSkew,
        Anomaly::RealTime,
    ];

    /// The short name. It is also the property name of the [`Violation`](crate::Violation).
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Anomaly::UnwrittenValue => "unwritten value",
            Anomaly::DuplicateAppend => "duplicate append",
            Anomaly::AbortedRead => "G1a (aborted read)",
            Anomaly::Internal => "internal inconsistency",
            Anomaly::IncompatibleOrders => "incompatible orders",
            Anomaly::IntermediateRead => "G1b (intermediate read)",
            Anomaly::LostAppend => "lost append",
            Anomaly::DirtyWrite => "G0 (dirty write)",
            Anomaly::CircularInformationFlow => "G1c (circular information flow)",
            Anomaly::LostUpdate => "G-single (lost update)",
            Anomaly::ReadSkew => "G-single (read skew)",
            Anomaly::LongFork => "G-nonadjacent (long fork)",
            Anomaly::WriteSkew => "G2 (write skew)",
            Anomaly::RealTime => "real-time violation",
        }
    }
}
