//! The first states of the searches, with their bounds. A setup skips the steps that lead to a rare situation, so that
//! the search spends its bounds there.

use super::actions::Fault::{self, *};
use super::{Bounds, Scope};

const ANY: &[Fault] = &[Delay, Disorder, Timeout, Watch, Disconnect, Restart, Wipe, Slow, Read, Drain];

pub const SCOPES: &[Scope] = &[
    Scope {
        name: "faults within one step",
        setup: "settle",
        kinds: ANY,
        small: Bounds { steps: 0, writes: 1, faults: 1 },
        full: Bounds { steps: 0, writes: 1, faults: 2 },
        aims: &["acknowledgement", "failover", "new epoch of the same primary", "removal"],
    },
    Scope {
        name: "faults over time",
        setup: "settle",
        kinds: ANY,
        small: Bounds { steps: 1, writes: 0, faults: 1 },
        full: Bounds { steps: 2, writes: 2, faults: 1 },
        aims: &["read by the primary's lease", "failover", "removal"],
    },
    // The clock of n2 is almost as fast as the drift bound allows.
    Scope {
        name: "isolated primary",
        setup: "rate n2 9000; propose n1 a; isolate n1",
        kinds: &[Disconnect, Watch, Timeout],
        small: Bounds { steps: 4, writes: 0, faults: 1 },
        full: Bounds { steps: 5, writes: 1, faults: 1 },
        aims: &["failover", "deposed primary", "late swap wins", "late swap loses"],
    },
    // The primary has completed one confirming round.
    Scope {
        name: "reads without a lease",
        setup: "isolate n1; jump 112; jump 112; heal; read n1 local; isolate n1",
        kinds: &[Read],
        small: Bounds { steps: 4, writes: 0, faults: 1 },
        full: Bounds { steps: 5, writes: 1, faults: 1 },
        aims: &["failover", "deposed primary", "waiting read is served"],
    },
    // An entry of the old primary is on its way to n3 when n2 takes over.
    Scope {
        name: "late entry",
        setup: "partition n1 n2; partition n2 n1; partition n3 n1; hold n1 n3; propose n1 a; jump 336",
        kinds: &[Timeout, Disorder],
        small: Bounds { steps: 1, writes: 0, faults: 0 },
        full: Bounds { steps: 1, writes: 0, faults: 1 },
        aims: &["failover", "truncation"],
    },
    // The old primary returns with two entries that the next two epochs have replaced.
    Scope {
        name: "diverged log",
        setup: "isolate n1; blind n1; propose n1 a b; run 600; start n2; run 600; heal",
        kinds: &[Timeout, Disorder, Restart],
        small: Bounds { steps: 1, writes: 0, faults: 0 },
        full: Bounds { steps: 1, writes: 0, faults: 1 },
        aims: &["truncation", "return"],
    },
    // The primary hears nothing from its successor.
    Scope {
        name: "hand-over",
        setup: "partition n2 n1; manual; handover n1",
        kinds: &[Disconnect, Timeout],
        small: Bounds { steps: 1, writes: 0, faults: 1 },
        full: Bounds { steps: 2, writes: 1, faults: 2 },
        aims: &["failover", "removal", "late swap wins"],
    },
    Scope {
        name: "removal",
        setup: "isolate n3",
        kinds: &[Timeout, Restart, Disconnect],
        small: Bounds { steps: 2, writes: 1, faults: 1 },
        full: Bounds { steps: 4, writes: 1, faults: 2 },
        aims: &["removal", "acknowledgement", "late swap wins", "new epoch of the same primary"],
    },
    Scope {
        name: "return",
        setup: "isolate n3; jump 112; jump 112; jump 112; propose n1 a; heal",
        kinds: &[Timeout, Disorder, Restart],
        small: Bounds { steps: 1, writes: 0, faults: 1 },
        full: Bounds { steps: 1, writes: 1, faults: 1 },
        aims: &["return", "late swap wins", "late swap loses"],
    },
    // The removed n3 lacks a committed entry.
    Scope {
        name: "failover with a learner",
        setup: "isolate n3; jump 112; jump 112; jump 112; propose n1 a; heal; isolate n1",
        kinds: &[Timeout, Restart, Wipe, Disconnect, Watch],
        small: Bounds { steps: 5, writes: 0, faults: 0 },
        full: Bounds { steps: 6, writes: 0, faults: 1 },
        aims: &["failover"],
    },
    // The primary has proposed to add n2. It then loses the metadata store and n2, and never learns the outcome.
    Scope {
        name: "unanswered swap",
        setup: "isolate n2; jump 112; jump 112; jump 112; metadata late; heal; jump 112; metadata up; blind n1; \
                partition n1 n2; partition n2 n1",
        kinds: &[Disconnect],
        small: Bounds { steps: 3, writes: 1, faults: 0 },
        full: Bounds { steps: 4, writes: 1, faults: 1 },
        aims: &["late swap wins", "return"],
    },
    // Both backups hold read leases, and n3 would not hear of a new epoch of n2.
    Scope {
        name: "read leases",
        setup: "read n2 local; read n3 local; jump 112; propose n1 a; partition n2 n3",
        kinds: &[Drain, Disconnect],
        small: Bounds { steps: 1, writes: 0, faults: 1 },
        full: Bounds { steps: 1, writes: 1, faults: 2 },
        aims: &["read by a read lease"],
    },
    Scope {
        name: "late grant",
        setup: "read n2 local; read n3 local; jump 112; hold n1 n3; jump 112",
        kinds: &[Delay],
        small: Bounds { steps: 2, writes: 1, faults: 0 },
        full: Bounds { steps: 2, writes: 1, faults: 1 },
        aims: &["read by a read lease", "removal", "acknowledgement"],
    },
    // The primary restarts while n3 holds a read lease. Only the first canvass reaches n3.
    Scope {
        name: "restarted primary",
        setup: "read n2 local; read n3 local; jump 112; propose n1 a; manual; start n1; deliver n1 n3; partition n1 n3",
        kinds: &[Disconnect, Timeout, Delay],
        small: Bounds { steps: 1, writes: 0, faults: 1 },
        full: Bounds { steps: 3, writes: 1, faults: 1 },
        aims: &["read by a read lease", "new epoch of the same primary", "late swap wins"],
    },
];
