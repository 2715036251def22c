//! An `async` group fails over repeatedly, and each failover can lose writes. In the end, the certificates must list
//! every lost write, and each must know the extent of its loss.

use super::Part::{OneOf, Steps};
use super::Search;

pub const TWO_FAILOVERS: Search = Search {
    name: "an async group fails over twice",
    parts: &[
        OneOf(&["cluster async 3; run 600", "cluster async 3 retain=40; run 600"]),
        // A write reaches only the primary, only one backup, or only the backups.
        OneOf(&[
            "isolate n1; write a; run 50",
            "partition n1 A; write a; run 50",
            "slow n1; write a; run 50; resume n1",
        ]),
        // A backup replaces the primary, or the primary leads a new epoch alone.
        OneOf(&[
            "crash n1; heal",
            "isolate n1; blind n1",
            "crash n1; heal; isolate B",
            "crash n1; isolate n1; blind n2; blind n3; boot n1; run 2800",
        ]),
        Steps(10),
        OneOf(&["write b", "write b; steps 1", "isolate A; write b; run 50"]),
        OneOf(&["crash A; heal", "crash A; heal; boot B C", "crash A; crash B; heal; boot C"]),
        OneOf(&["recover", "run 4000; write c; recover"]),
    ],
    finds: &["ForgetDivergence"],
};
