//! Whole batches and scans beside transactions, faults, splits and local reads.

use crate::searches::{search, seeds};
use fulcrum_sim_nodes::plan::features::Feature;
use fulcrum_sim_nodes::plan::{PlanOptions, Workload};
use fulcrum_sim_nodes::run::situations::Situation;

#[test]
#[ignore = "long search"]
fn long_search_whole_reads_have_the_transactions_of_one_moment() {
    let with_reads = |workload| PlanOptions::of(workload).with(Feature::WholeReads).with(Feature::Transactions);
    for (options, situation) in [
        (with_reads(Workload::Transactions), Situation::WholeReadAtCut),
        (with_reads(Workload::Transactions).with(Feature::LocalReads), Situation::WholeReadAtBackup),
        (with_reads(Workload::Splits), Situation::WholeReadAtPins),
    ] {
        let coverage = search(seeds("WHOLE_READ_SEEDS", 0..100), options).coverage;
        let times =
            [Situation::WholeRead, Situation::ReadNotWhole, situation].map(|situation| coverage.times(situation));
        println!("{times:?} reads were whole, not whole, and {situation:?}");
        assert!(!times.contains(&0));
    }
}
