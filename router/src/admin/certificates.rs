//! Assembles loss certificates from the reports of all nodes.
//!
//! A *loss certificate* lists the log entries that an `async` failover or a forced start has lost. Its *extent* is
//! known once the list is certainly complete. Nodes send both the opened certificates and the *loss records* that fill
//! them as messages of the type [`Certificate`].
//!
//! The node that wins the election for an epoch opens a loss certificate. The primary of the preceding epoch reports
//! which writes were lost. If that primary acknowledged no write, an earlier primary must report instead.
//! [`LossReports`] determines which primary must report, from the `EpochNote`s that all nodes send.
//!
//! - A loss record from the primary of an epoch lists all lost entries of that epoch. It is added to the newest
//!   certificate that needs that primary's report. Older certificates do not get the record, because they describe log
//!   histories that later failovers replaced.
//! - A loss record from any other replica covers only that replica's log, so it may be incomplete. It is added to the
//!   next epoch's certificate if that certificate's loss is not fully known yet. This rule also applies to a primary's
//!   record that no certificate needs.
//! - A primary on an undetected old disk reports too little. A record that reaches beyond its log replaces its record.
//! - A planned transfer of the primary role opens no certificate. A record that reports no loss does not create a
//!   certificate either.

use fulcrum_api::wire::internal::epoch_note::Note;
use fulcrum_api::wire::internal::{CertificatesResponse, EpochNote, GroupMember, ReplicaVersionBases};
use fulcrum_api::wire::v1::failover_report_response::Certificate;
use fulcrum_types::{Epoch, LossReports, Member};
use std::collections::BTreeMap;

/// The reports received so far, by group.
#[derive(Default)]
pub(crate) struct ReportAssembler {
    groups: BTreeMap<u64, GroupReport>,
}

/// The reports about one group.
#[derive(Default)]
struct GroupReport {
    reports: LossReports,
    /// The opened certificates, keyed by the new epoch.
    opened: BTreeMap<Epoch, Certificate>,
    /// The loss records: what single replicas have found in their own logs.
    records: Vec<Certificate>,
    /// The version bases of the most advanced replica. Other replicas can lag or have diverged.
    versions: ReplicaVersionBases,
}

impl ReportAssembler {
    /// Adds the report of one node.
    pub(crate) fn add(&mut self, answer: CertificatesResponse) {
        for note in answer.notes {
            self.groups.entry(note.group).or_default().note(note);
        }

        // Keep the version bases of the replica whose log is furthest ahead.
        for replica in answer.version_bases {
            let known = &mut self.groups.entry(replica.group).or_default().versions;
            if (replica.last_epoch, replica.applied_index) > (known.last_epoch, known.applied_index) {
                *known = replica;
            }
        }

        // Only the winner of an election reports a promotion.
        for part in answer.parts {
            let group = self.groups.entry(part.group).or_default();
            if part.promotion.is_some() {
                group.opened.insert(Epoch(part.new_epoch), part);
                continue;
            }
            if part.extent_known {
                group.reports.reported(Epoch(part.old_epoch), Epoch(part.new_epoch));
            }
            group.records.push(part);
        }
    }

    /// Returns the assembled certificates, by group and epoch.
    pub(crate) fn assemble(self) -> Vec<Certificate> {
        self.groups.into_values().flat_map(GroupReport::assemble).collect()
    }
}

/// How far the log of a loss record reaches.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Extent {
    last_index: u64,
    acknowledged_lost: u64,
}

impl Extent {
    fn of(record: &Certificate) -> Self {
        let entries = record.acknowledged_lost.saturating_add(record.never_acknowledged);
        let last_index = record.common.unwrap_or_default().index.saturating_add(entries);
        Self { last_index, acknowledged_lost: record.acknowledged_lost }
    }

    /// Whether this record both reaches further and lists more lost acknowledged writes.
    fn exceeds(self, other: Self) -> bool {
        self.last_index > other.last_index && self.acknowledged_lost > other.acknowledged_lost
    }
}

/// Whether two records describe the same failover, from the same last common entry.
fn is_same_loss(a: &Certificate, b: &Certificate) -> bool {
    a.old_epoch == b.old_epoch && a.new_epoch == b.new_epoch && a.common == b.common
}

fn member(wire: GroupMember) -> Member {
    Member::new(wire.node, wire.data)
}

impl GroupReport {
    /// Adds a node's note about an epoch. A note says that the epoch was empty, which replica won its election, or that
    /// a replica never served as its primary. Unknown kinds of notes are ignored. Ignoring a note can leave the extent
    /// of a loss unknown, but never marks it as known by mistake.
    fn note(&mut self, wire: EpochNote) {
        let epoch = Epoch(wire.epoch);
        match wire.note {
            Some(Note::Empty(true)) => self.reports.empty(epoch),
            Some(Note::Won(by)) => self.reports.won(epoch, member(by)),
            Some(Note::NeverLed(never_led)) => {
                if let Some(winner) = never_led.member {
                    self.reports.never_led(member(winner), Epoch(never_led.first), epoch);
                }
            }
            Some(Note::Empty(false)) | None => {}
        }
    }

    /// Marks a record as complete if it lists writes beyond the end of the primary's record for the same epochs. That
    /// primary has reported from an old disk.
    fn promote_longer_records(&mut self) {
        let mut primaries = BTreeMap::new();
        for record in self.records.iter().filter(|record| record.extent_known) {
            let known = primaries.entry((record.old_epoch, record.new_epoch)).or_default();
            *known = Extent::of(record).max(*known);
        }

        for record in &mut self.records {
            if let Some(known) = primaries.get(&(record.old_epoch, record.new_epoch)) {
                record.extent_known |= Extent::of(record).exceeds(*known);
            }
        }
    }

    /// Returns the group's certificates, ordered by epoch.
    fn assemble(mut self) -> Vec<Certificate> {
        self.promote_longer_records();

        // Until a record says otherwise, a failover of known extent has lost nothing.
        for (new_epoch, certificate) in &mut self.opened {
            certificate.extent_known = self.reports.extent_known(*new_epoch);
            certificate.common = if certificate.extent_known { certificate.promotion } else { None };
        }

        let unmatched = self.distribute_records();
        let mut all: Vec<Certificate> = self.opened.into_values().chain(unmatched).collect();
        all.sort_by_key(|certificate| certificate.new_epoch);

        // A replay skips keys that were written after the last common entry, whose version is its index plus a base. A
        // node without a replica reports the base 0, so take the base from the most advanced replica.
        for certificate in &mut all {
            let common = certificate.common.unwrap_or_default().index;
            let applied = self.versions.bases.iter().filter(|(first, _)| **first <= common);
            certificate.version_base = applied.map(|(_, base)| *base).fold(certificate.version_base, u64::max);
        }
        all
    }

    /// Copies each loss record into its certificate. Returns the losses that belong to no opened certificate.
    fn distribute_records(&mut self) -> Vec<Certificate> {
        // Sort the records so that the preferred one for each old epoch comes last and overwrites the others. Prefer
        // the highest `new_epoch`, because that record was measured against the most recent log history. On a tie,
        // prefer the larger loss, because a node that reports again after a crash may find a smaller loss.
        self.records.sort_by_key(|record| (record.new_epoch, record.acknowledged_lost));

        let mut unmatched: Vec<Certificate> = Vec::new();
        for record in std::mem::take(&mut self.records) {
            let epoch = Epoch(record.old_epoch);
            // The records of former primaries make an incomplete one unnecessary.
            if !record.extent_known && self.reports.covers(epoch, Epoch(record.new_epoch)) {
                continue;
            }
            if let Some(certificate) = self.certificate_for(&record) {
                copy_record(certificate, record);
            } else {
                // Several holders can report the same lost entries. The last record has most of them.
                unmatched.retain(|earlier| !is_same_loss(earlier, &record));
                unmatched.push(record);
            }
        }

        unmatched.retain(|record| record.acknowledged_lost + record.never_acknowledged > 0);
        unmatched
    }

    /// Returns the opened certificate to which a loss record belongs.
    fn certificate_for(&mut self, record: &Certificate) -> Option<&mut Certificate> {
        let epoch = Epoch(record.old_epoch);
        let new_epoch = match self.newest_awaiting_report_of(epoch) {
            Some(new_epoch) if record.extent_known => new_epoch,
            _ => self.next_with_unknown_extent(epoch)?,
        };
        self.opened.get_mut(&new_epoch)
    }

    /// Returns the `new_epoch` of the newest certificate for which the primary of `epoch` must report its lost writes.
    /// Skips certificates whose loss is not fully known.
    fn newest_awaiting_report_of(&self, epoch: Epoch) -> Option<Epoch> {
        let mut due = self.opened.iter().rev();
        let (new, _) = due.find(|(new, certificate)| certificate.extent_known && self.reports.due(**new) == epoch)?;
        Some(*new)
    }

    /// Returns the `new_epoch` of the first certificate opened after `epoch`. Returns `None` if there is no such
    /// certificate or its loss is already fully known.
    fn next_with_unknown_extent(&self, epoch: Epoch) -> Option<Epoch> {
        let (new, certificate) = self.opened.range(epoch.next()..).next()?;
        (!certificate.extent_known).then_some(*new)
    }
}

/// Copies a loss record into a certificate, but keeps the certificate's `extent_known` flag. While that flag is false,
/// ignores a record with fewer lost acknowledged writes than the certificate already lists.
fn copy_record(certificate: &mut Certificate, record: Certificate) {
    let known = certificate.extent_known;
    if !known && record.acknowledged_lost < certificate.acknowledged_lost {
        return;
    }

    *certificate = Certificate {
        old_epoch: certificate.old_epoch,
        new_epoch: certificate.new_epoch,
        promotion: certificate.promotion,
        extent_known: known,
        ..record
    };
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_api::wire::internal::epoch_note::EpochNeverLed;
    use fulcrum_api::wire::v1::LogPosition;

    /// A record of the lost entries of `old_epoch`.
    fn record(old_epoch: u64, new_epoch: u64, extent_known: bool, lost: u64) -> Certificate {
        Certificate {
            group: 1,
            old_epoch,
            new_epoch,
            extent_known,
            acknowledged_lost: lost,
            seen_on: old_epoch,
            ..Certificate::default()
        }
    }

    fn opening(new_epoch: u64) -> Certificate {
        Certificate {
            group: 1,
            old_epoch: new_epoch - 1,
            new_epoch,
            promotion: Some(LogPosition { epoch: 1, index: 5 }),
            ..Certificate::default()
        }
    }

    fn note(epoch: u64, note: Note) -> EpochNote {
        EpochNote { group: 1, epoch, note: Some(note) }
    }

    fn assemble(parts: &[Certificate], notes: &[EpochNote]) -> Vec<(u64, bool, u64)> {
        let mut all = ReportAssembler::default();
        // Add each record as a separate node's response, and all notes as a last response. The assembler must combine
        // reports across responses.
        for part in parts {
            all.add(CertificatesResponse { parts: vec![part.clone()], ..CertificatesResponse::default() });
        }
        all.add(CertificatesResponse { notes: notes.to_vec(), ..CertificatesResponse::default() });
        let line = |c: Certificate| (c.new_epoch, c.extent_known, c.acknowledged_lost);
        all.assemble().into_iter().map(line).collect()
    }

    #[test]
    fn reports_in_any_order_make_one_certificate() {
        let parts = [opening(2), record(1, 2, true, 3)];
        assert_eq!(assemble(&parts, &[]), [(2, true, 3)]);
        let [a, b] = parts;
        assert_eq!(assemble(&[b, a], &[]), [(2, true, 3)]);
    }

    #[test]
    fn only_a_loss_or_a_failover_creates_a_certificate() {
        assert_eq!(assemble(&[record(1, 2, true, 0)], &[]), []);
        assert_eq!(assemble(&[record(1, 2, true, 1)], &[]), [(2, true, 1)]);
        assert_eq!(assemble(&[opening(2)], &[]), [(2, false, 0)]);
    }

    #[test]
    fn the_old_primary_also_reports_for_an_epoch_that_was_never_led() {
        let parts = [opening(3), record(1, 3, true, 4)];
        assert_eq!(assemble(&parts, &[]), [(3, false, 4)], "epoch 2 may have lost more");
        assert_eq!(assemble(&parts, &[note(2, Note::Empty(true))]), [(3, true, 4)]);
        let winner = GroupMember { node: 7, data: 8 };
        let never_led = EpochNeverLed { first: 2, member: Some(winner) };
        let notes = [note(2, Note::Won(winner)), note(2, Note::NeverLed(never_led))];
        assert_eq!(assemble(&parts, &notes), [(3, true, 4)]);
        assert_eq!(assemble(&parts, &notes[1..]), [(3, false, 4)], "the winner of epoch 2 is unknown");
    }

    #[test]
    fn a_loss_counts_once_in_the_certificate_of_the_surviving_history() {
        let parts = [opening(2), opening(3), record(1, 3, true, 4)];
        assert_eq!(assemble(&parts, &[note(2, Note::Empty(true))]), [(2, true, 0), (3, true, 4)]);
        let both = [opening(2), opening(3), record(1, 3, true, 4), record(2, 3, true, 1)];
        assert_eq!(assemble(&both, &[]), [(2, true, 4), (3, true, 1)]);
    }

    #[test]
    fn a_report_about_a_history_that_did_not_survive_may_be_incomplete() {
        let parts = [opening(3), record(1, 2, true, 4)];
        let empty = [note(2, Note::Empty(true))];
        assert_eq!(assemble(&parts, &empty), [(3, false, 4)], "epoch 3 may have lost more");
        let since = record(1, 3, false, 5);
        assert_eq!(assemble(&[&parts[..], &[since]].concat(), &empty), [(3, false, 5)]);
    }

    #[test]
    fn a_repeated_report_with_a_smaller_loss_is_ignored() {
        let found = [opening(2), record(1, 2, true, 3), record(1, 2, true, 0)];
        assert_eq!(assemble(&found, &[]), [(2, true, 3)]);
    }

    #[test]
    fn a_loss_that_two_holders_report_counts_once() {
        let holders = [record(1, 102, false, 3), record(1, 102, false, 2)];
        assert_eq!(assemble(&holders, &[]), [(102, false, 3)]);
    }

    #[test]
    fn a_backup_corrects_a_primary_whose_old_disk_lacks_the_lost_writes() {
        let after = |index, record| Certificate { common: Some(LogPosition { epoch: 1, index }), ..record };
        let backup = after(5, record(1, 2, false, 3));
        for primary in [after(4, record(1, 2, true, 0)), after(5, record(1, 2, true, 2))] {
            let restart = [primary, backup.clone()];
            assert_eq!(assemble(&restart, &[]), [(2, true, 3)]);
            assert_eq!(assemble(&[&restart[..], &[opening(2)]].concat(), &[]), [(2, true, 3)]);
        }
        let intact = Certificate { never_acknowledged: 2, ..after(5, record(1, 2, true, 1)) };
        assert_eq!(assemble(&[opening(2), intact, backup], &[]), [(2, true, 1)]);
    }

    #[test]
    fn the_report_of_a_replaced_holder_gets_the_version_base_of_the_most_advanced_replica() {
        let replica = |last_epoch, applied_index, bases: &[(u64, u64)]| ReplicaVersionBases {
            group: 1,
            last_epoch,
            applied_index,
            bases: bases.iter().copied().collect(),
        };
        let holder = Certificate { common: Some(LogPosition { epoch: 1, index: 4 }), ..record(1, 2, true, 3) };
        for parts in [vec![holder.clone()], vec![opening(2), holder]] {
            let current = replica(2, 8, &[(0, 100), (4, 500), (5, 900)]);
            let (diverged, empty) = (replica(1, 20, &[(3, 700)]), replica(0, 0, &[]));
            let mut all = ReportAssembler::default();
            all.add(CertificatesResponse { parts, notes: Vec::new(), version_bases: vec![diverged, current, empty] });
            assert_eq!(all.assemble()[0].version_base, 500);
        }
    }

    #[test]
    fn a_report_by_a_backup_leaves_the_extent_unknown() {
        let backup = record(1, 2, false, 2);
        assert_eq!(assemble(&[opening(2), backup.clone()], &[]), [(2, false, 2)]);
        let both = [opening(2), backup.clone(), record(1, 2, true, 3)];
        assert_eq!(assemble(&both, &[]), [(2, true, 3)]);
        let intact = Certificate { common: Some(LogPosition { epoch: 1, index: 5 }), ..record(1, 2, true, 0) };
        assert_eq!(assemble(&[backup, intact], &[]), [], "a planned transfer loses nothing");
    }
}
