//! Collects failovers and loss certificates across polls, and gives them a time of day.
//!
//! A node reports the age of a failover, so the time depends only on the router's clock. A certificate gets the time of
//! the failover that began its epoch.

use crate::model::{Certificate, Failover};
use fulcrum_api::wire::v1;
use fulcrum_api::wire::v1::failover_report_response::Certificate as WireCertificate;
use fulcrum_cluster::ClusterMap;
use fulcrum_types::GroupId;
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// Number of failovers that the console keeps.
const FAILOVERS_KEPT: usize = 1024;

/// A group and the epoch that a failover began.
type FailoverId = (u64, u64);

/// A failover with its times of day.
struct TimedFailover {
    wire: v1::Failover,
    /// When the new primary began to serve.
    at_ms: u64,
    /// See [`History::note_pauses`].
    paused_since_ms: Option<u64>,
}

/// The failovers and certificates that the polls have found.
#[derive(Default)]
pub(crate) struct History {
    /// A failover stays after its node has restarted.
    failovers: BTreeMap<FailoverId, TimedFailover>,
    /// The certificates of the last report.
    certificates: Vec<WireCertificate>,
}

impl History {
    /// Adds the failovers of a node's status, which arrived at `arrived_ms`.
    pub(crate) fn note_failovers(&mut self, failovers: &[v1::Failover], arrived_ms: u64) {
        for failover in failovers {
            // The time stays that of the first report. Later reports can add the last phase.
            let at_ms = arrived_ms.saturating_sub(failover.age_ms);
            let first = TimedFailover { wire: *failover, at_ms, paused_since_ms: None };
            self.failovers.entry((failover.group, failover.epoch)).or_insert(first).wire = *failover;
        }

        // Forget the oldest failovers beyond the limit.
        if self.failovers.len() > FAILOVERS_KEPT {
            let mut newest: Vec<_> = std::mem::take(&mut self.failovers).into_iter().collect();
            newest.sort_by_key(|(_, failover)| Reverse(failover.at_ms));
            self.failovers = newest.into_iter().take(FAILOVERS_KEPT).collect();
        }
    }

    /// Adds the start of its group's pause to each failover whose new primary has not heard the old one. After a
    /// restart, that node measures only the time since its start.
    pub(crate) fn note_pauses(&mut self, paused_since: &BTreeMap<u64, u64>) {
        for failover in self.failovers.values_mut().filter(|failover| old_primary(&failover.wire).is_none()) {
            let since = paused_since.get(&failover.wire.group).copied().filter(|since| *since < failover.at_ms);
            failover.paused_since_ms = failover.paused_since_ms.or(since);
        }
    }

    /// Replaces the certificates.
    pub(crate) fn note_certificates(&mut self, report: &[WireCertificate]) {
        self.certificates = report.to_vec();
    }

    /// The failovers of existing groups, newest first.
    pub(crate) fn failovers(&self, map: &ClusterMap) -> Vec<Failover> {
        let mut failovers: Vec<Failover> =
            self.failovers.values().filter_map(|failover| describe_failover(map, failover)).collect();
        failovers.sort_by_key(|failover| Reverse(failover.at_ms));
        failovers
    }

    /// The certificates, newest first. Those without a time come last.
    pub(crate) fn certificates(&self) -> Vec<Certificate> {
        let mut certificates: Vec<_> = self.certificates.iter().map(|wire| self.describe_certificate(wire)).collect();
        certificates.sort_by_key(|certificate| Reverse((certificate.at_ms, certificate.new_epoch)));
        certificates
    }

    /// Adds to a certificate the time of its failover, the node whose report is missing, and the command for a replay.
    fn describe_certificate(&self, wire: &WireCertificate) -> Certificate {
        let mut certificate = Certificate { status: wire.clone(), at_ms: None, waits_for: None, command: None };
        if let Some(failover) = self.failovers.get(&(wire.group, wire.new_epoch)) {
            certificate.at_ms = Some(failover.at_ms);
            if !wire.extent_known {
                certificate.waits_for = old_primary(&failover.wire);
            }
        }

        if wire.acknowledged_lost > 0 && !wire.closed {
            certificate.command = Some(format!("fulcrum failover replay {}", GroupId(wire.group)));
        }
        certificate
    }
}

/// Returns `None` if the group no longer exists.
fn describe_failover(map: &ClusterMap, failover: &TimedFailover) -> Option<Failover> {
    let &TimedFailover { ref wire, at_ms, paused_since_ms } = failover;
    let keyspace = map.keyspace_of(GroupId(wire.group))?;
    let pause_us = wire.detect_us.saturating_add(wire.fence_us).saturating_add(wire.catch_up_us);
    let ms = |micros: u64| micros as f64 / 1e3;
    let earlier_ms = paused_since_ms.map(|since| (at_ms - since) as f64 - ms(pause_us)).filter(|ms| *ms > 0.0);

    Some(Failover {
        at_ms,
        group: wire.group,
        keyspace: keyspace.name.clone(),
        mode: keyspace.options.mode.name(),
        from: old_primary(wire),
        to: wire.new_primary,
        epoch: wire.epoch,
        pause_ms: ms(pause_us) + earlier_ms.unwrap_or(0.0),
        earlier_ms,
        detect_ms: ms(wire.detect_us),
        fence_ms: ms(wire.fence_us),
        catch_up_ms: ms(wire.catch_up_us),
        first_write_ms: wire.first_acknowledgement_us.map(ms),
    })
}

/// The primary that the failover has replaced. On the wire, 0 stands for none.
fn old_primary(failover: &v1::Failover) -> Option<u64> {
    (failover.old_primary != 0).then_some(failover.old_primary)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Recording, certificate, failover};

    #[test]
    fn a_failover_keeps_its_first_time_and_gains_its_last_phase() {
        let mut history = History::default();
        history.note_failovers(&[failover(2, 500)], 10_000);
        let later = v1::Failover { first_acknowledgement_us: Some(9_000), ..failover(2, 1_497) };
        history.note_failovers(&[later], 11_000);
        history.note_failovers(&[], 12_000);
        let [found] = &history.failovers(&Recording::healthy().map)[..] else {
            panic!("expected one failover");
        };
        assert_eq!((found.at_ms, found.first_write_ms), (9_500, Some(9.0)));
        assert_eq!((found.keyspace.as_str(), found.pause_ms), ("feed", 1307.0));
    }

    #[test]
    fn only_a_failover_without_an_old_primary_gains_the_pause_that_preceded_it() {
        let pause_ms = |old_primary, polls: &[u64]| {
            let mut history = History::default();
            history.note_failovers(&[v1::Failover { old_primary, ..failover(2, 0) }], 30_000);
            polls.iter().for_each(|since| history.note_pauses(&[(2, *since)].into()));
            history.failovers(&Recording::healthy().map)[0].pause_ms
        };
        assert_eq!(pause_ms(0, &[5_000, 40_000]), 25_000.0);
        assert_eq!([pause_ms(0, &[40_000]), pause_ms(0, &[29_500]), pause_ms(1, &[5_000])], [1307.0; 3]);
    }

    #[test]
    fn a_certificate_has_the_time_and_the_old_primary_of_its_failover() {
        let mut history = History::default();
        history.note_failovers(&[failover(2, 500)], 10_000);
        history.note_certificates(&[certificate(None)]);
        let open = history.certificates().remove(0);
        assert_eq!((open.at_ms, open.waits_for, open.command), (Some(9_500), Some(1), None));

        history.note_certificates(&[certificate(Some(7))]);
        let known = history.certificates().remove(0);
        assert_eq!(known.waits_for, None);
        assert_eq!(known.command.unwrap(), "fulcrum failover replay g2");
    }
}
