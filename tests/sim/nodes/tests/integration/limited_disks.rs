//! Tests whole nodes on small disks. `DISK_SEEDS=0..1000` selects the seeds of each mode.

use crate::searches::{MODES, in_mode, search, seeds};
use fulcrum_sim_nodes::plan::features::Feature;

#[test]
#[ignore = "long search"]
fn long_search_groups_accept_writes_and_free_their_space_on_limited_disks() {
    for mode in MODES {
        search(seeds("DISK_SEEDS", 0..20), in_mode(mode).with(Feature::LimitedDisks).with(Feature::Footprint));
    }
}
