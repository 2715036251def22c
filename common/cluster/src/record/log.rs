//! Encoding of log entries, positions and group configurations. Files on disk and messages between replicas use the
//! same encoding.

use super::{Decoder, Malformed, get_list, put_bytes, put_list, put_varint};
use bytes::{BufMut, BytesMut};
use fulcrum_types::{
    ConfigVersion, DataId, Entry, Epoch, GroupConfiguration, Index, LogPosition, Member, Mode, ModeChange, NodeId,
    Payload, ReplicatedTime,
};

const NOOP: u8 = 0;
const COMMAND: u8 = 1;

/// Flags of a configuration.
const HAS_PRIMARY: u8 = 1;
const HAS_MODE_CHANGE: u8 = 2;
const LEAVING_VOTES: u8 = 4;
const HAS_UNVERIFIED: u8 = 8;

/// Writes a position.
pub fn put_position(buffer: &mut BytesMut, position: LogPosition) {
    put_varint(buffer, position.epoch.0);
    put_varint(buffer, position.index.0);
}

/// Reads a position.
///
/// # Errors
/// The position is malformed.
pub fn get_position(decoder: &mut Decoder) -> Result<LogPosition, Malformed> {
    Ok(LogPosition { epoch: Epoch(decoder.varint()?), index: Index(decoder.varint()?) })
}

/// Writes a log entry.
pub fn put_entry(buffer: &mut BytesMut, entry: &Entry) {
    put_position(buffer, entry.position);
    put_varint(buffer, entry.time.0);
    match &entry.payload {
        Payload::Noop => buffer.put_u8(NOOP),
        Payload::Command(command) => {
            buffer.put_u8(COMMAND);
            put_bytes(buffer, command);
        }
    }
}

/// Reads a log entry. Its command shares the memory of the input.
///
/// # Errors
/// The entry is malformed.
pub fn get_entry(decoder: &mut Decoder) -> Result<Entry, Malformed> {
    Ok(Entry {
        position: get_position(decoder)?,
        time: ReplicatedTime(decoder.varint()?),
        payload: match decoder.u8()? {
            NOOP => Payload::Noop,
            COMMAND => Payload::Command(decoder.bytes()?),
            other => return Err(Malformed::Tag(other)),
        },
    })
}

/// Writes the first index of each epoch.
pub fn put_epoch_starts(buffer: &mut BytesMut, starts: &[(Epoch, Index)]) {
    put_list(buffer, starts, |buffer, (epoch, first)| {
        put_varint(buffer, epoch.0);
        put_varint(buffer, first.0);
    });
}

/// Reads the first index of each epoch.
///
/// # Errors
/// The list is malformed.
pub fn get_epoch_starts(decoder: &mut Decoder) -> Result<Vec<(Epoch, Index)>, Malformed> {
    get_list(decoder, |d| Ok((Epoch(d.varint()?), Index(d.varint()?))))
}

/// Writes a replica with its data id.
pub fn put_member(buffer: &mut BytesMut, member: Member) {
    put_varint(buffer, member.node.0);
    put_varint(buffer, member.data.0);
}

/// Reads a replica with its data id.
///
/// # Errors
/// The member is malformed.
pub fn get_member(decoder: &mut Decoder) -> Result<Member, Malformed> {
    Ok(Member { node: NodeId(decoder.varint()?), data: DataId(decoder.varint()?) })
}

/// Writes the configuration of a group.
pub fn put_configuration(buffer: &mut BytesMut, configuration: &GroupConfiguration) {
    put_varint(buffer, configuration.version.0);
    put_varint(buffer, configuration.epoch.0);
    let (primary, mode_change) = (configuration.primary, configuration.mode_change);
    let leaving_votes = if configuration.leaving_votes { LEAVING_VOTES } else { 0 };
    let unverified = Some(configuration.unverified).filter(|epoch| *epoch > Epoch::ZERO);
    let optional = mode_change.map_or(0, |_| HAS_MODE_CHANGE) | unverified.map_or(0, |_| HAS_UNVERIFIED);
    buffer.put_u8(primary.map_or(0, |_| HAS_PRIMARY) | optional | leaving_votes);
    if let Some(change) = mode_change {
        put_mode_change(buffer, change);
        put_varint(buffer, configuration.left_async_in.0);
    }
    if let Some(epoch) = unverified {
        put_varint(buffer, epoch.0);
    }
    if let Some(node) = primary {
        put_varint(buffer, node.0);
    }
    put_list(buffer, &configuration.in_sync, |buffer, member| put_member(buffer, *member));
    put_list(buffer, &configuration.replicas, |buffer, node| put_varint(buffer, node.0));
    if configuration.version.is_assigned_by_group() {
        put_varint(buffer, configuration.replicas_version.0);
    }
}

/// Reads the configuration of a group.
///
/// # Errors
/// The configuration is malformed.
pub fn get_configuration(decoder: &mut Decoder) -> Result<GroupConfiguration, Malformed> {
    let version = ConfigVersion(decoder.varint()?);
    let epoch = Epoch(decoder.varint()?);
    let flags = decoder.u8()?;
    if flags > HAS_PRIMARY | HAS_MODE_CHANGE | LEAVING_VOTES | HAS_UNVERIFIED {
        return Err(Malformed::Tag(flags));
    }
    let (mode_change, left_async_in) = match flags & HAS_MODE_CHANGE {
        0 => (None, Epoch::ZERO),
        _ => (Some(get_mode_change(decoder)?), Epoch(decoder.varint()?)),
    };
    Ok(GroupConfiguration {
        version,
        epoch,
        mode_change,
        left_async_in,
        unverified: match flags & HAS_UNVERIFIED {
            0 => Epoch::ZERO,
            _ => Epoch(decoder.varint()?),
        },
        leaving_votes: flags & LEAVING_VOTES != 0,
        primary: match flags & HAS_PRIMARY {
            0 => None,
            _ => Some(NodeId(decoder.varint()?)),
        },
        in_sync: get_list(decoder, get_member)?,
        replicas: get_list(decoder, |d| d.varint().map(NodeId))?,
        replicas_version: match version.is_assigned_by_group() {
            true => ConfigVersion(decoder.varint()?),
            false => ConfigVersion::ZERO,
        },
    })
}

fn put_mode_change(buffer: &mut BytesMut, change: ModeChange) {
    put_varint(buffer, change.number);
    buffer.put_u8(match change.to {
        Mode::Sync => 1,
        Mode::Async => 2,
        Mode::Raft => 3,
        Mode::Paxos => 4,
        Mode::Leaderless => 5,
    });
}

fn get_mode_change(decoder: &mut Decoder) -> Result<ModeChange, Malformed> {
    let number = decoder.varint()?;
    let to = match decoder.u8()? {
        1 => Mode::Sync,
        2 => Mode::Async,
        3 => Mode::Raft,
        4 => Mode::Paxos,
        5 => Mode::Leaderless,
        other => return Err(Malformed::Tag(other)),
    };
    Ok(ModeChange { number, to })
}
