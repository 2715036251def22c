//! Reads receipts directly from encoded responses.
//!
//! A router uses this to check the receipts of responses that it passes on without decoding. The check reads a few
//! numbers, skips values and allocates nothing. The format follows `Receipt` and `Consistency` in
//! `fulcrum/v1/types.proto` and the protobuf encoding. Fields that the check does not need are skipped: the requested
//! level, durability, rounds and times.

use super::types::{basis_from_wire, role};
use super::{Malformed, v1};
use fulcrum_cluster::keyspace::MAX_REPLICATION_FACTOR;
use fulcrum_types::{Epoch, GroupId, Index, Level, LogPosition, MapVersion, NodeId, Receipt, Role, StalenessBasis};
use prost::DecodeError;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use std::time::Duration;

const NODES_MAX: usize = MAX_REPLICATION_FACTOR as usize;

/// Field numbers of [`v1::Receipt`].
mod receipt_field {
    pub(super) const ACHIEVED: u32 = 3;
    pub(super) const GROUP: u32 = 4;
    pub(super) const REPLICA: u32 = 5;
    pub(super) const ROLE: u32 = 6;
    pub(super) const EPOCH: u32 = 7;
    pub(super) const INDEX: u32 = 8;
    pub(super) const ACKNOWLEDGED_BY: u32 = 9;
    pub(super) const STALENESS_US: u32 = 11;
    pub(super) const BASIS: u32 = 12;
    pub(super) const MAP_VERSION: u32 = 13;
}

/// Field numbers of [`v1::Consistency`].
mod level_field {
    pub(super) const LINEARIZABLE: u32 = 1;
    pub(super) const BOUNDED_MS: u32 = 2;
    pub(super) const SESSION: u32 = 3;
    pub(super) const EVENTUAL: u32 = 4;
}

/// The fields of a receipt that prove the consistency of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Claims {
    /// The group that answered.
    pub group: GroupId,
    /// The node that answered.
    pub replica: NodeId,
    /// Role of that node's replica in the group.
    pub role: Role,
    /// Log position of the last entry that the read saw, or of the entry that contains the write.
    pub position: LogPosition,
    /// The achieved level.
    pub achieved: Level,
    /// Upper bound of the staleness, if one was proved.
    pub staleness: Option<Duration>,
    /// Proof of the staleness bound.
    pub basis: StalenessBasis,
    /// Nodes that had made the write durable, or that answered the read of a `leaderless` group.
    pub acknowledged_by: NodeSet,
    /// Version of the cluster map that the node used.
    pub map_version: MapVersion,
}

/// A set of nodes, without allocation. Holds at most [`MAX_REPLICATION_FACTOR`] nodes and ignores further ones, because
/// no group has more replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeSet {
    nodes: [NodeId; NODES_MAX],
    count: usize,
}

impl NodeSet {
    /// Number of nodes.
    #[must_use]
    pub fn count(&self) -> usize {
        self.count
    }

    /// Whether the set contains this node.
    #[must_use]
    pub fn contains(&self, node: NodeId) -> bool {
        self.nodes[..self.count].contains(&node)
    }

    /// Adds the nodes of a packed repeated field.
    fn add_packed(&mut self, mut packed: &[u8]) -> Result<(), Malformed> {
        while !packed.is_empty() {
            self.add(NodeId(decode_varint(&mut packed).map_err(malformed)?));
        }
        Ok(())
    }

    fn add(&mut self, node: NodeId) {
        if self.count < NODES_MAX && !self.contains(node) {
            self.nodes[self.count] = node;
            self.count += 1;
        }
    }
}

impl From<&Receipt> for Claims {
    fn from(receipt: &Receipt) -> Self {
        let mut acknowledged_by = NodeSet::default();
        for node in &receipt.acknowledged_by {
            acknowledged_by.add(*node);
        }

        Self {
            group: receipt.group,
            replica: receipt.replica,
            role: receipt.role,
            position: receipt.position(),
            achieved: receipt.achieved,
            staleness: receipt.staleness,
            basis: receipt.basis,
            map_version: receipt.map_version,
            acknowledged_by,
        }
    }
}

impl Claims {
    /// Reads an encoded [`v1::Receipt`].
    ///
    /// # Errors
    /// Names the missing or invalid field.
    pub fn read(mut receipt: &[u8]) -> Result<Self, Malformed> {
        // Protobuf omits fields that have their default value, so each field starts with that value.
        let mut group = 0;
        let mut replica = 0;
        let mut role_number = 0;
        let mut position = LogPosition::default();
        let mut achieved = None;
        let mut staleness = None;
        let mut basis = 0;
        let mut acknowledged_by = NodeSet::default();
        let mut map_version = MapVersion::ZERO;

        // Fields can arrive in any order. A repeated number can be packed or not.
        while let Some((tag, value)) = next_field(&mut receipt)? {
            match (tag, value) {
                (receipt_field::ACHIEVED, FieldValue::Bytes(level)) => achieved = read_level(level)?,
                (receipt_field::GROUP, FieldValue::Number(number)) => group = number,
                (receipt_field::REPLICA, FieldValue::Number(number)) => replica = number,
                (receipt_field::ROLE, FieldValue::Number(number)) => role_number = number,
                (receipt_field::EPOCH, FieldValue::Number(number)) => position.epoch = Epoch(number),
                (receipt_field::INDEX, FieldValue::Number(number)) => position.index = Index(number),
                (receipt_field::ACKNOWLEDGED_BY, FieldValue::Number(number)) => acknowledged_by.add(NodeId(number)),
                (receipt_field::ACKNOWLEDGED_BY, FieldValue::Bytes(packed)) => acknowledged_by.add_packed(packed)?,
                (receipt_field::STALENESS_US, FieldValue::Number(number)) => {
                    staleness = Some(Duration::from_micros(number))
                }
                (receipt_field::BASIS, FieldValue::Number(number)) => basis = number,
                (receipt_field::MAP_VERSION, FieldValue::Number(number)) => map_version = MapVersion(number),
                _ => {}
            }
        }

        // An enum number that is too large becomes `i32::MAX`, which is no valid value either.
        Ok(Self {
            group: GroupId(group),
            replica: NodeId(replica),
            role: role(i32::try_from(role_number).unwrap_or(i32::MAX))?,
            position,
            achieved: achieved.ok_or_else(|| Malformed::missing("receipt.achieved"))?,
            staleness,
            map_version,
            basis: basis_from_wire(i32::try_from(basis).unwrap_or(i32::MAX)),
            acknowledged_by,
        })
    }
}

/// Finds the encoded receipt in an encoded [`v1::GetResponse`] or [`v1::WriteResponse`]. Both have it in the same
/// field.
///
/// # Errors
/// If there is no receipt or more than one, or if the message is malformed.
pub fn receipt_of(mut message: &[u8]) -> Result<&[u8], Malformed> {
    const RECEIPT: u32 = 2;
    let mut found = None;
    while let Some((tag, value)) = next_field(&mut message)? {
        if tag == RECEIPT
            && let FieldValue::Bytes(receipt) = value
        {
            if found.is_some() {
                return Err(Malformed("receipt occurs twice".into()));
            }
            found = Some(receipt);
        }
    }
    found.ok_or_else(|| Malformed::missing("receipt"))
}

/// Reads a [`v1::Consistency`]. If it contains several levels, the last one counts, as the protobuf specification
/// requires.
fn read_level(mut level: &[u8]) -> Result<Option<Level>, Malformed> {
    use v1::consistency;

    let mut found = None;
    while let Some((tag, value)) = next_field(&mut level)? {
        found = match (tag, value) {
            (level_field::LINEARIZABLE, _) => Some(consistency::Level::Linearizable(consistency::Linearizable {})),
            (level_field::BOUNDED_MS, FieldValue::Number(ms)) => Some(consistency::Level::BoundedMs(ms)),
            (level_field::SESSION, _) => Some(consistency::Level::Session(consistency::Session {})),
            (level_field::EVENTUAL, _) => Some(consistency::Level::Eventual(consistency::Eventual {})),
            _ => found,
        };
    }

    match found {
        Some(level) => v1::Consistency { level: Some(level) }.try_into().map(Some),
        None => Ok(None),
    }
}

/// The value of a protobuf field, by its wire type.
enum FieldValue<'a> {
    Number(u64),
    Bytes(&'a [u8]),
    /// A wire type that none of these messages uses.
    Other,
}

/// Reads the next field and its tag.
fn next_field<'a>(rest: &mut &'a [u8]) -> Result<Option<(u32, FieldValue<'a>)>, Malformed> {
    if rest.is_empty() {
        return Ok(None);
    }

    let (tag, wire_type) = decode_key(rest).map_err(malformed)?;
    let value = match wire_type {
        WireType::Varint => FieldValue::Number(decode_varint(rest).map_err(malformed)?),
        WireType::LengthDelimited => {
            let length = usize::try_from(decode_varint(rest).map_err(malformed)?).unwrap_or(usize::MAX);
            let (bytes, after) = rest.split_at_checked(length).ok_or_else(|| Malformed("it is truncated".into()))?;
            *rest = after;
            FieldValue::Bytes(bytes)
        }
        other => {
            skip_field(other, tag, rest, DecodeContext::default()).map_err(malformed)?;
            FieldValue::Other
        }
    };
    Ok(Some((tag, value)))
}

fn malformed(error: DecodeError) -> Malformed {
    Malformed(error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_types::{MapVersion, Mode};
    use prost::Message;

    fn receipt(level: Level, by: impl IntoIterator<Item = u64>) -> Receipt {
        Receipt {
            mode: Mode::Sync,
            asked: Level::Eventual,
            achieved: level,
            lowered: None,
            group: GroupId(300),
            replica: NodeId(2),
            zone: None,
            role: Role::Backup,
            epoch: Epoch(7),
            index: Index(70_000),
            acknowledged_by: by.into_iter().map(NodeId).collect(),
            durable: true,
            staleness: Some(Duration::from_micros(250)),
            basis: StalenessBasis::HeartbeatAck,
            map_version: MapVersion(3),
            rounds: 1,
            elapsed: Duration::from_micros(31),
            quorum: None,
        }
    }

    fn levels() -> [Level; 4] {
        let bounded = Level::Bounded(Duration::from_millis(500));
        [Level::Linearizable, bounded, Level::Session, Level::Eventual]
    }

    fn answer(receipt: Receipt) -> Vec<u8> {
        let value = Some(v1::Value { value: vec![18; 500].into(), version: 9, expires_at_ms: 0, written_at_ms: 0 });
        let receipt = Some(receipt.into());
        v1::GetResponse { value, receipt, siblings: Vec::new(), context: Default::default() }.encode_to_vec()
    }

    #[test]
    fn the_claims_of_an_encoded_receipt_equal_those_of_the_receipt() {
        for level in levels() {
            for by in [vec![], vec![2], vec![1, 2, 300]] {
                let receipt = receipt(level, by);
                let message = answer(receipt.clone());
                let read = Claims::read(receipt_of(&message).unwrap());
                assert_eq!(read, Ok(Claims::from(&receipt)));
            }
        }
        let bare = Receipt { staleness: None, basis: StalenessBasis::None, ..receipt(Level::Eventual, []) };
        let wire: v1::Receipt = bare.clone().into();
        assert_eq!(Claims::read(&wire.encode_to_vec()), Ok(Claims::from(&bare)));
    }

    #[test]
    fn a_node_counts_once_and_nodes_above_the_maximum_are_ignored() {
        let of = |by: &[u64]| Claims::from(&receipt(Level::Eventual, by.iter().copied())).acknowledged_by;
        let twice = of(&[3, 1, 3, 1]);
        assert_eq!(twice.count(), 2);
        assert!(twice.contains(NodeId(3)) && !twice.contains(NodeId(0)));
        assert_eq!(of(&(1..100).collect::<Vec<_>>()).count(), NODES_MAX);
    }

    #[test]
    fn malformed_receipts_are_rejected_without_a_panic() {
        let none = v1::GetResponse::default().encode_to_vec();
        assert!(receipt_of(&none).is_err());
        let mut twice = answer(receipt(Level::Session, []));
        twice.extend_from_slice(&answer(receipt(Level::Session, [])));
        assert!(receipt_of(&twice).is_err());
        let without_level = v1::Receipt { achieved: None, ..receipt(Level::Session, []).into() };
        assert!(Claims::read(&without_level.encode_to_vec()).is_err());
        assert!(Claims::read(&[]).is_err(), "the role and the level are missing");

        let whole = answer(receipt(Level::Linearizable, [1, 2]));
        for end in 0..whole.len() {
            assert!(receipt_of(&whole[..end]).is_err(), "truncated to {end} bytes");
        }
        let encoded = receipt_of(&whole).unwrap();
        for place in 0..encoded.len() {
            let mut broken = encoded.to_vec();
            broken[place] = 0xff;
            // Reading a corrupted receipt may succeed or fail, but must not panic.
            let _ = Claims::read(&broken);
        }
    }
}
