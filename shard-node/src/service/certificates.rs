//! Converts this node's loss certificates to wire types. A router combines the certificates of all nodes.
//!
//! A loss certificate records the log entries that an `async` failover or a forced start has lost. No node needs to
//! have all of it. The promoted replica stores the *opening*, which says where its log ended. Each replica with the old
//! history stores its *diverged* entries. *Notes* about epochs tell the router whose reports it must still expect.

use fulcrum_api::wire::internal;
use fulcrum_api::wire::internal::epoch_note::{EpochNeverLed, Note};
use fulcrum_api::wire::v1::failover_report_response as report;
use fulcrum_node::GroupStatus;
use fulcrum_node::state_machine::{Command, VersionBases};
use fulcrum_storage::{Certificate, Opening};
use fulcrum_types::{Entry, Epoch, GroupId, LogPosition, Member, NodeId, Payload};
use std::collections::BTreeMap;

/// Completes stored certificates with what the node knows about their groups.
pub(super) struct CertificateEncoder {
    pub(super) node: NodeId,
    pub(super) replicas: Vec<GroupStatus>,
    pub(super) bases: BTreeMap<GroupId, VersionBases>,
    pub(super) with_entries: bool,
}

impl CertificateEncoder {
    /// Encodes the `stored` certificates of `group`, or of all groups if it is `None`.
    pub(super) fn into_response(
        mut self,
        stored: Vec<Certificate>,
        group: Option<GroupId>,
    ) -> internal::CertificatesResponse {
        let mut response = internal::CertificatesResponse::default();
        for certificate in stored {
            response.notes.extend(notes_to_wire(&certificate));
            let replica = self.replicas.iter().find(|status| status.group == certificate.group);
            let keyspace = replica.map_or("", |status| &status.name);
            let bases = self.bases.entry(certificate.group).or_default();
            response.parts.extend(certificate_to_wire(self.node, keyspace, bases, certificate, self.with_entries));
        }

        // The router needs version bases only together with lost entries.
        if self.with_entries {
            for status in self.replicas.iter().filter(|status| group.is_none_or(|only| only == status.group)) {
                response.version_bases.push(bases_to_wire(status, self.bases.entry(status.group).or_default()));
            }
        }
        response
    }
}

/// A version base turns a log index into a version. The router needs it to compare lost entries with current values.
fn bases_to_wire(status: &GroupStatus, bases: &VersionBases) -> internal::ReplicaVersionBases {
    internal::ReplicaVersionBases {
        group: status.group.0,
        last_epoch: status.core.last.epoch.0,
        applied_index: status.core.applied.0,
        bases: bases.rows().map(|(first, base)| (first.0, base)).collect(),
    }
}

/// Converts one certificate into several parts: one for its `Opening`, then one for each record of diverged entries.
fn certificate_to_wire(
    node: NodeId,
    keyspace: &str,
    bases: &VersionBases,
    certificate: Certificate,
    with_entries: bool,
) -> impl Iterator<Item = report::Certificate> {
    let empty_part = |old_epoch: Epoch| report::Certificate {
        group: certificate.group.0,
        keyspace: keyspace.to_owned(),
        old_epoch: old_epoch.0,
        new_epoch: certificate.new_epoch.0,
        ..Default::default()
    };
    let mut parts = Vec::new();

    // The opening says where the promoted replica's log ended.
    if let Some(opening) = certificate.opening {
        parts.push(report::Certificate {
            promotion: Some(opening.promotion.into()),
            version_base: version_base(bases, opening.promotion),
            ..empty_part(opening.old_epoch)
        });
    }

    // Each record of diverged entries counts its lost entries. It lists them only on request.
    for divergence in &certificate.diverged {
        let mut part = report::Certificate {
            extent_known: divergence.complete,
            acknowledged_lost: divergence.acknowledged_lost(),
            seen_on: node.0,
            common: Some(divergence.common.into()),
            version_base: version_base(bases, divergence.common),
            ..empty_part(divergence.old_epoch)
        };
        for entry in &divergence.entries {
            let acknowledged = divergence.may_be_acknowledged(entry);
            if !acknowledged {
                part.never_acknowledged += 1;
            }
            if with_entries {
                part.entries.push(lost_to_wire(acknowledged, entry.clone()));
            }
        }
        parts.push(part);
    }

    parts.into_iter().map(with_id)
}

/// The number that turns the log indexes at `position` into versions.
fn version_base(bases: &VersionBases, position: LogPosition) -> u64 {
    bases.version_at(position.index).0 - position.index.0
}

/// Gives a part an id that depends only on its stored record, so that every report names the part alike.
fn with_id(part: report::Certificate) -> report::Certificate {
    let position = part.common.or(part.promotion).unwrap_or_default();
    let fields = [
        [part.group, part.old_epoch, part.new_epoch],
        [part.seen_on, position.epoch, position.index],
        [part.acknowledged_lost, part.never_acknowledged, part.extent_known.into()],
    ];
    let bytes: Vec<u8> = fields.into_iter().flatten().flat_map(u64::to_le_bytes).collect();
    report::Certificate { loss_id: xxhash_rust::xxh3::xxh3_64(&bytes), ..part }
}

/// Converts a certificate's notes about epochs: empty epochs, epochs that this node never led, and the winners of
/// earlier epochs.
fn notes_to_wire(certificate: &Certificate) -> Vec<internal::EpochNote> {
    let note =
        |epoch: Epoch, note| internal::EpochNote { group: certificate.group.0, epoch: epoch.0, note: Some(note) };
    let mut notes = Vec::new();

    if certificate.empty {
        notes.push(note(certificate.new_epoch, Note::Empty(true)));
    }
    if let Some(Opening { old_epoch, deposed: Some(deposed), .. }) = certificate.opening {
        notes.push(note(old_epoch, Note::Won(member_to_wire(deposed))));
    }

    // A replica that has missed epochs names the primary before them.
    if let Some(never_led) = certificate.never_led {
        if let Some(primary) = never_led.before {
            notes.push(note(never_led.first.prev(), Note::Won(member_to_wire(primary))));
        }
        let epochs = EpochNeverLed { first: never_led.first.0, member: Some(member_to_wire(never_led.member)) };
        notes.push(note(certificate.new_epoch, Note::NeverLed(epochs)));
    }
    notes
}

fn member_to_wire(member: Member) -> internal::GroupMember {
    internal::GroupMember { node: member.node.0, data: member.data.0 }
}

fn lost_to_wire(acknowledged: bool, entry: Entry) -> report::LostEntry {
    let lost = match entry.payload {
        Payload::Noop => Vec::new(),
        Payload::Command(command) => match Command::decode(&command) {
            Ok(command) => command.into_keyed_writes(),
            // A newer release wrote the command. Report the position of the entry without its writes.
            Err(_) => Vec::new(),
        },
    };

    let (idempotency, writes): (Vec<_>, Vec<_>) = lost.into_iter().unzip();
    report::LostEntry {
        position: Some(entry.position.into()),
        acknowledged,
        time_ms: entry.time.0,
        writes: writes.into_iter().map(Into::into).collect(),
        idempotency: idempotency.into_iter().map(|key| key.map(Into::into).unwrap_or_default()).collect(),
    }
}
