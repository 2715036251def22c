//! Converts this node's loss certificates to wire types. A router combines the certificates of all nodes.

use fulcrum_api::wire::internal;
use fulcrum_api::wire::v1::failover_report_response as report;
use fulcrum_node::state_machine::{Command, VersionBases};
use fulcrum_storage::{Certificate, EpochNeverLed, Opening};
use fulcrum_types::{Entry, Epoch, LogPosition, Member, NodeId, Payload};

/// Converts one certificate into several parts: one for its `Opening`, then one for each record of diverged entries.
pub(super) fn certificate_to_wire(
    node: NodeId,
    keyspace: &str,
    bases: &VersionBases,
    certificate: Certificate,
    with_entries: bool,
) -> impl Iterator<Item = report::Certificate> {
    let Certificate { group, new_epoch, .. } = certificate;
    let part = move |old_epoch: Epoch| report::Certificate {
        group: group.0,
        keyspace: keyspace.to_owned(),
        old_epoch: old_epoch.0,
        new_epoch: new_epoch.0,
        ..Default::default()
    };
    let base_at = move |at: LogPosition| bases.version_at(at.index).0 - at.index.0;
    let opening = certificate.opening.map(|opening| report::Certificate {
        promotion: Some(opening.promotion.into()),
        version_base: base_at(opening.promotion),
        ..part(opening.old_epoch)
    });
    let records = certificate.diverged.into_iter().map(move |divergence| {
        let shown = divergence.entries.iter();
        let never = shown.filter(|entry| !divergence.may_be_acknowledged(entry)).count() as u64;
        report::Certificate {
            extent_known: divergence.complete,
            acknowledged_lost: divergence.acknowledged_lost(),
            never_acknowledged: never,
            seen_on: node.0,
            common: Some(divergence.common.into()),
            version_base: base_at(divergence.common),
            entries: if with_entries {
                divergence
                    .entries
                    .iter()
                    .map(|entry| lost_to_wire(divergence.may_be_acknowledged(entry), entry.clone()))
                    .collect()
            } else {
                Vec::new()
            },
            ..part(divergence.old_epoch)
        }
    });
    opening.into_iter().chain(records).map(with_id)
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
pub(super) fn notes_to_wire(certificate: &Certificate) -> impl Iterator<Item = internal::EpochNote> + use<> {
    use internal::epoch_note::Note;
    let group = certificate.group.0;
    let note = move |epoch: Epoch, note: Note| internal::EpochNote { group, epoch: epoch.0, note: Some(note) };
    let named = certificate.new_epoch;
    let empty = certificate.empty.then(|| note(named, Note::Empty(true)));
    let deposed = |opening: Opening| Some(note(opening.old_epoch, Note::Won(member_to_wire(opening.deposed?))));
    let before =
        |never_led: EpochNeverLed| Some(note(never_led.first.prev(), Note::Won(member_to_wire(never_led.before?))));
    let never_led = certificate.never_led.map(|never_led| {
        let words = internal::epoch_note::EpochNeverLed {
            first: never_led.first.0,
            member: Some(member_to_wire(never_led.member)),
        };
        note(named, Note::NeverLed(words))
    });
    let won = [certificate.opening.and_then(deposed), certificate.never_led.and_then(before)];
    empty.into_iter().chain(won.into_iter().flatten()).chain(never_led)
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
