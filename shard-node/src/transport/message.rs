//! Replication messages. The envelope is protobuf, and the body has its own compact encoding.
//!
//! A body consists of `version, tag, fields`, in the encoding of [`fulcrum_cluster::record`]. An entry adds only a few
//! bytes to its payload, and the decoded payload shares the memory of the received message.
//!
//! A node rejects bodies of any other version, with an error that names both versions.
//!
//! The decoder trusts no input. It returns [`Malformed`] for every invalid message, including one with trailing bytes.
//! It never allocates more than a small multiple of the input's size.

use bytes::{BufMut, Bytes, BytesMut};
use fulcrum_api::wire::{Malformed, internal};
use fulcrum_cluster::record::log::{
    get_configuration, get_entry, get_epoch_starts, get_position, put_configuration, put_entry, put_epoch_starts,
    put_position,
};
use fulcrum_cluster::record::{self, Decoder, get_list, get_option, put_bytes, put_list, put_option, put_varint};
use fulcrum_replication::ordered::{Body, HeartbeatClocks, LogExtent};
use fulcrum_replication::{Header, IdleState, Message, NodeHeartbeat, SnapshotChunk, SnapshotMeta, TransferId};
use fulcrum_types::{BootId, ConfigVersion, DataId, Entry, Epoch, GroupId, Index, LogPosition, Mono, ReplicatedTime};

const VERSION: u8 = 6;

const APPEND: u8 = 1;
const ACKNOWLEDGE: u8 = 2;
const MISMATCH: u8 = 3;
const STALE: u8 = 4;
const SNAPSHOT: u8 = 5;
const SNAPSHOT_PROGRESS: u8 = 6;
const PROBE: u8 = 7;
const PROBE_REPLY: u8 = 8;
const TAKE_OVER: u8 = 9;
const HISTORY: u8 = 10;
const REQUEST_VOTE: u8 = 11;
const VOTE: u8 = 12;
const FETCH: u8 = 13;
const FETCHED: u8 = 14;
const NODE_HEARTBEAT: u8 = 15;
const LEADERLESS: u8 = 16;
const MOVE_PROBE: u8 = 17;

/// Converts a message to its wire format.
#[must_use]
pub(super) fn message_to_wire(group: GroupId, message: &Message) -> internal::PeerMessage {
    let mut body = BytesMut::with_capacity(size_hint(&message.body));
    put_body(&mut body, &message.body);
    internal::PeerMessage {
        group: group.0,
        epoch: message.header.epoch.0,
        config_version: message.header.version.0,
        mode_change: message.header.mode_change,
        boot: message.header.boot.0,
        data: message.header.data.0,
        body: body.freeze(),
        wall_ms: message.header.wall_ms,
        traced: Vec::new(),
    }
}

/// Converts a message from its wire format.
///
/// # Errors
/// Describes what is wrong with the message.
pub(super) fn message_from_wire(wire: internal::PeerMessage) -> Result<(GroupId, Message), Malformed> {
    let header = Header {
        epoch: Epoch(wire.epoch),
        version: ConfigVersion(wire.config_version),
        mode_change: wire.mode_change,
        boot: BootId(wire.boot),
        data: DataId(wire.data),
        wall_ms: wire.wall_ms,
    };
    let body = body_from_bytes(wire.body)?;
    Ok((GroupId(wire.group), Message { header, body }))
}

fn size_hint(body: &Body) -> usize {
    match body {
        Body::Append { entries, .. } | Body::Fetched { entries, .. } => {
            64 + entries.iter().map(Entry::size).sum::<usize>()
        }
        Body::Snapshot { chunk, .. } => 64 + chunk.data.len(),
        Body::Leaderless(message) => 64 + message.len(),
        _ => 64,
    }
}

fn put_body(to: &mut BytesMut, body: &Body) {
    to.put_u8(VERSION);
    match body {
        Body::Append { previous, entries, commit, held, heartbeat } => {
            to.put_u8(APPEND);
            put_position(to, *previous);
            put_varint(to, commit.0);
            put_varint(to, held.0);
            put_heartbeat(to, heartbeat);
            put_list(to, entries, put_entry);
        }
        Body::Acknowledge { persisted, matched, applied, heartbeat_ack, promises, round, own_clock, leaving } => {
            to.put_u8(ACKNOWLEDGE);
            for number in [persisted.0, matched.0, applied.0, heartbeat_ack.0, *round, own_clock.0] {
                put_varint(to, number);
            }
            to.put_u8(u8::from(*promises));
            to.put_u8(u8::from(*leaving));
        }
        Body::Mismatch { refused, try_next, heartbeat_ack } => {
            to.put_u8(MISMATCH);
            put_position(to, *refused);
            put_position(to, *try_next);
            put_varint(to, heartbeat_ack.0);
        }
        Body::Stale { configuration } => {
            to.put_u8(STALE);
            put_configuration(to, configuration);
        }
        Body::Snapshot { transfer, chunk } => {
            to.put_u8(SNAPSHOT);
            put_varint(to, transfer.0);
            put_chunk(to, chunk);
        }
        Body::SnapshotProgress { transfer, next } => {
            to.put_u8(SNAPSHOT_PROGRESS);
            put_varint(to, transfer.0);
            put_varint(to, *next);
        }
        Body::Probe { extent } => {
            to.put_u8(PROBE);
            put_extent(to, extent);
        }
        Body::ProbeReply { extent, eligible, healthy } => {
            to.put_u8(PROBE_REPLY);
            put_extent(to, extent);
            to.put_u8(u8::from(*eligible));
            to.put_u8(u8::from(*healthy));
        }
        Body::RequestVote { last, given_up_at } => {
            to.put_u8(REQUEST_VOTE);
            put_position(to, *last);
            put_option(to, *given_up_at, |to, clock| put_varint(to, clock.0));
        }
        Body::Vote { last } => {
            to.put_u8(VOTE);
            put_position(to, *last);
        }
        Body::Fetch { last, epoch_starts } => {
            to.put_u8(FETCH);
            put_position(to, *last);
            put_epoch_starts(to, epoch_starts);
        }
        Body::Fetched { previous, entries } => {
            to.put_u8(FETCHED);
            put_position(to, *previous);
            put_list(to, entries, put_entry);
        }
        Body::History { committed, epoch_starts } => {
            to.put_u8(HISTORY);
            put_position(to, *committed);
            put_epoch_starts(to, epoch_starts);
        }
        Body::TakeOver { last, given_up_at } => {
            to.put_u8(TAKE_OVER);
            put_position(to, *last);
            put_varint(to, given_up_at.0);
        }
        Body::NodeHeartbeat(heartbeat) => {
            to.put_u8(NODE_HEARTBEAT);
            put_node_heartbeat(to, heartbeat);
        }
        Body::MoveProbe(probe) => {
            to.put_u8(MOVE_PROBE);
            put_bytes(to, probe);
        }
        Body::Leaderless(message) => {
            to.put_u8(LEADERLESS);
            put_bytes(to, message);
        }
    }
}

fn body_from_bytes(bytes: Bytes) -> Result<Body, Malformed> {
    let mut from = Fields(Decoder::new(bytes));
    let version = from.read("version", Decoder::u8)?;
    if version != VERSION {
        return Err(Malformed(format!(
            "peer message has version {version}, this release supports only {VERSION}; run compatible releases"
        )));
    }
    let body = match from.read("tag", Decoder::u8)? {
        APPEND => Body::Append {
            previous: from.position("append.previous")?,
            commit: Index(from.varint("append.commit")?),
            held: Index(from.varint("append.held")?),
            heartbeat: from.heartbeat()?,
            entries: from.read("append.entries", |from| get_list(from, get_entry))?,
        },
        ACKNOWLEDGE => Body::Acknowledge {
            persisted: Index(from.varint("acknowledge.persisted")?),
            matched: Index(from.varint("acknowledge.matched")?),
            applied: Index(from.varint("acknowledge.applied")?),
            heartbeat_ack: Mono(from.varint("acknowledge.heartbeat_ack")?),
            round: from.varint("acknowledge.round")?,
            own_clock: Mono(from.varint("acknowledge.own_clock")?),
            promises: from.flag("acknowledge.promises")?,
            leaving: from.flag("acknowledge.leaving")?,
        },
        MISMATCH => Body::Mismatch {
            refused: from.position("mismatch.refused")?,
            try_next: from.position("mismatch.try_next")?,
            heartbeat_ack: Mono(from.varint("mismatch.heartbeat_ack")?),
        },
        STALE => Body::Stale { configuration: from.read("configuration", get_configuration)? },
        SNAPSHOT => Body::Snapshot { transfer: TransferId(from.varint("snapshot.transfer")?), chunk: from.chunk()? },
        SNAPSHOT_PROGRESS => Body::SnapshotProgress {
            transfer: TransferId(from.varint("snapshot_progress.transfer")?),
            next: from.varint("snapshot_progress.next")?,
        },
        PROBE => Body::Probe { extent: from.extent()? },
        PROBE_REPLY => Body::ProbeReply {
            extent: from.extent()?,
            eligible: from.flag("probe_reply.eligible")?,
            healthy: from.flag("probe_reply.healthy")?,
        },
        REQUEST_VOTE => Body::RequestVote {
            last: from.position("request_vote.last")?,
            given_up_at: from.optional("request_vote.given_up_at")?.map(Mono),
        },
        VOTE => Body::Vote { last: from.position("vote.last")? },
        FETCH => Body::Fetch {
            last: from.position("fetch.last")?,
            epoch_starts: from.read("fetch.epoch_starts", get_epoch_starts)?,
        },
        FETCHED => Body::Fetched {
            previous: from.position("fetched.previous")?,
            entries: from.read("fetched.entries", |from| get_list(from, get_entry))?,
        },
        HISTORY => Body::History {
            committed: from.position("history.committed")?,
            epoch_starts: from.read("history.epoch_starts", get_epoch_starts)?,
        },
        TAKE_OVER => Body::TakeOver {
            last: from.position("take_over.last")?,
            given_up_at: Mono(from.varint("take_over.given_up_at")?),
        },
        NODE_HEARTBEAT => Body::NodeHeartbeat(from.read("node_heartbeat", get_node_heartbeat)?),
        MOVE_PROBE => Body::MoveProbe(from.read("move_probe", Decoder::bytes)?),
        LEADERLESS => Body::Leaderless(from.read("leaderless", Decoder::bytes)?),
        other => return Err(Malformed(format!("peer message has the unknown tag {other}"))),
    };
    from.end()?;
    Ok(body)
}

fn put_heartbeat(to: &mut BytesMut, heartbeat: &HeartbeatClocks) {
    put_varint(to, heartbeat.primary_clock.0);
    put_varint(to, heartbeat.round);
    put_varint(to, heartbeat.returned_boot.0);
    put_option(to, heartbeat.returned_backup_clock, |to, clock| put_varint(to, clock.0));
    put_option(to, heartbeat.time, |to, time| put_varint(to, time.0));
    to.put_u8(u8::from(heartbeat.unleased));
    put_varint(to, heartbeat.acknowledged.0);
    put_varint(to, heartbeat.acknowledged_data.0);
    put_varint(to, heartbeat.forced.0);
    put_varint(to, heartbeat.unverified.0);
}

fn put_node_heartbeat(to: &mut BytesMut, heartbeat: &NodeHeartbeat) {
    to.put_u8(u8::from(heartbeat.is_acknowledgement));
    put_varint(to, heartbeat.clock.0);
    put_option(to, heartbeat.returned, |to, (boot, clock)| {
        put_varint(to, boot.0);
        put_varint(to, clock.0);
    });
    put_list(to, &heartbeat.groups, |to, (group, state)| {
        for number in [group.0, state.epoch.0, state.version.0, state.index.0] {
            put_varint(to, number);
        }
    });
}

fn get_node_heartbeat(from: &mut Decoder) -> Result<NodeHeartbeat, record::Malformed> {
    let get_group = |from: &mut Decoder| {
        let group = GroupId(from.varint()?);
        let state = IdleState {
            epoch: Epoch(from.varint()?),
            version: ConfigVersion(from.varint()?),
            index: Index(from.varint()?),
        };
        Ok((group, state))
    };
    Ok(NodeHeartbeat {
        is_acknowledgement: from.flag()?,
        clock: Mono(from.varint()?),
        returned: get_option(from, |from| Ok((BootId(from.varint()?), Mono(from.varint()?))))?,
        groups: get_list(from, get_group)?,
    })
}

fn put_extent(to: &mut BytesMut, extent: &LogExtent) {
    put_position(to, extent.last);
    put_position(to, extent.committed);
    put_varint(to, extent.leader_commit.0);
    put_varint(to, extent.reverted_from.0);
    to.put_u8(u8::from(extent.has_dropped_tail));
    to.put_u8(u8::from(extent.waits));
    put_varint(to, extent.asked_by.0);
}

fn put_chunk(to: &mut BytesMut, chunk: &SnapshotChunk) {
    put_varint(to, chunk.number);
    put_bytes(to, &chunk.data);
    put_option(to, chunk.last.as_ref(), |to, meta| {
        put_position(to, meta.position);
        put_varint(to, meta.time.0);
        put_epoch_starts(to, &meta.epoch_starts);
    });
}

/// The part of the body that is not decoded yet. Errors name the field.
struct Fields(Decoder);

impl Fields {
    fn read<T>(
        &mut self,
        field: &str,
        get: impl FnOnce(&mut Decoder) -> Result<T, record::Malformed>,
    ) -> Result<T, Malformed> {
        get(&mut self.0).map_err(|error| match error {
            record::Malformed::TooShort => Malformed(format!("a peer message ends within {field}")),
            record::Malformed::Number => Malformed(format!("the number in {field} is out of range")),
            other => Malformed(format!("{field}: {other}")),
        })
    }

    fn varint(&mut self, field: &str) -> Result<u64, Malformed> {
        self.read(field, Decoder::varint)
    }

    fn flag(&mut self, field: &str) -> Result<bool, Malformed> {
        self.read(field, Decoder::flag)
    }

    fn position(&mut self, field: &str) -> Result<LogPosition, Malformed> {
        self.read(field, get_position)
    }

    fn heartbeat(&mut self) -> Result<HeartbeatClocks, Malformed> {
        Ok(HeartbeatClocks {
            primary_clock: Mono(self.varint("heartbeat.primary_clock")?),
            round: self.varint("heartbeat.round")?,
            returned_boot: BootId(self.varint("heartbeat.returned_boot")?),
            returned_backup_clock: self.optional("heartbeat.returned_backup_clock")?.map(Mono),
            time: self.optional("heartbeat.time")?.map(ReplicatedTime),
            unleased: self.flag("heartbeat.unleased")?,
            acknowledged: Index(self.varint("heartbeat.acknowledged")?),
            acknowledged_data: DataId(self.varint("heartbeat.acknowledged_data")?),
            forced: Epoch(self.varint("heartbeat.forced")?),
            unverified: Epoch(self.varint("heartbeat.unverified")?),
        })
    }

    fn extent(&mut self) -> Result<LogExtent, Malformed> {
        Ok(LogExtent {
            last: self.position("extent.last")?,
            committed: self.position("extent.committed")?,
            leader_commit: Index(self.varint("extent.leader_commit")?),
            reverted_from: DataId(self.varint("extent.reverted_from")?),
            has_dropped_tail: self.flag("extent.has_dropped_tail")?,
            waits: self.flag("extent.waits")?,
            asked_by: BootId(self.varint("extent.asked_by")?),
        })
    }

    fn optional(&mut self, field: &str) -> Result<Option<u64>, Malformed> {
        self.read(field, |from| get_option(from, Decoder::varint))
    }

    fn chunk(&mut self) -> Result<SnapshotChunk, Malformed> {
        Ok(SnapshotChunk {
            number: self.varint("snapshot.number")?,
            data: self.read("snapshot.data", Decoder::bytes)?,
            last: self.read("snapshot.last", |from| get_option(from, get_snapshot_meta))?,
        })
    }

    fn end(&self) -> Result<(), Malformed> {
        match self.0.remaining() {
            0 => Ok(()),
            left => Err(Malformed(format!("{left} extra bytes after a peer message"))),
        }
    }
}

fn get_snapshot_meta(from: &mut Decoder) -> Result<SnapshotMeta, record::Malformed> {
    Ok(SnapshotMeta {
        position: get_position(from)?,
        time: ReplicatedTime(from.varint()?),
        epoch_starts: get_epoch_starts(from)?,
    })
}

#[cfg(test)]
mod tests;
