//! Lends the state of the primary to the types that each do one job. None of them can reach the rest of the primary.

use super::Primary;
use super::lease::Lease;
use super::membership::Membership;
use super::proposals::WritePath;
use super::replicate::Replicator;
use super::voters::Voters;

impl Primary {
    pub(crate) fn lease(&self) -> Lease<'_> {
        let Self { peers, commits, hand_over, .. } = self;
        Lease { peers, commits, hand_over }
    }

    pub(crate) fn replicator(&mut self) -> Replicator<'_> {
        let Self { peers, renewal, read_leases, commits, hand_over, reads, .. } = self;
        Replicator { peers, renewal, read_leases, commits, hand_over, round: reads.newest_round() }
    }

    pub(super) fn write_path(&mut self) -> WritePath<'_> {
        let Self { proposals, commits, peers, hand_over, .. } = self;
        WritePath { proposals, commits, peers, hand_over }
    }

    pub(super) fn membership(&mut self) -> Membership<'_> {
        let Self { peers, read_leases, commits, hand_over, .. } = self;
        Membership { peers, read_leases, commits, hand_over }
    }

    pub(super) fn voters(&mut self) -> Voters<'_> {
        let Self { to_sync, peers, commits, hand_over, .. } = self;
        Voters { to_sync, peers, commits, hand_over }
    }
}
