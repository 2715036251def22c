//! JSON output, and receipts as one line of text.

use super::{escape_json, span, visible};
use crate::value::Encoding;
use fulcrum_client::{KeyspaceInfo, v1};
use fulcrum_types::{Level, NodeId, Receipt, StalenessBasis};
use serde_json::{Value, json};
use std::borrow::Cow;
use std::time::Duration;

pub use fulcrum_console::json::receipt as receipt_json;

/// Largest integer that every JSON parser reads exactly. jq and JavaScript store numbers as 64-bit floats.
const EXACT_MAX: u64 = (1 << 53) - 1;

/// Whether every JSON parser reads all integers in the value exactly.
fn is_exact(value: &Value) -> bool {
    match value {
        Value::Number(number) => number.as_u64().is_none_or(|number| number <= EXACT_MAX),
        Value::Array(items) => items.iter().all(is_exact),
        Value::Object(fields) => fields.values().all(is_exact),
        _ => true,
    }
}

/// Formats a JSON document on one line. Integers above 2^53 - 1 become strings, and all control characters are escaped.
#[must_use]
pub fn json_line(value: &Value) -> String {
    escape_json(quote_large_integers(value).to_string())
}

/// Like [`json_line`], but on several indented lines.
#[must_use]
pub fn indented_json(value: &Value) -> String {
    escape_json(format!("{:#}", quote_large_integers(value)))
}

/// Replaces each integer above [`EXACT_MAX`] with its digits as a string. Copies the value only if it has such an
/// integer.
fn quote_large_integers(value: &Value) -> Cow<'_, Value> {
    if is_exact(value) {
        return Cow::Borrowed(value);
    }

    Cow::Owned(match value {
        Value::Array(items) => items.iter().map(|item| quote_large_integers(item).into_owned()).collect(),
        Value::Object(fields) => {
            let fields = fields.iter().map(|(name, value)| (name.clone(), quote_large_integers(value).into_owned()));
            Value::Object(fields.collect())
        }
        other => Value::String(other.to_string()),
    })
}

/// Formats the receipt of a read as one line: the level achieved, the replicas that answered, and the cost.
#[must_use]
pub fn read_receipt_line(receipt: &Receipt) -> String {
    let mut level = format!("{} read", receipt.achieved);
    if let Some(reason) = receipt.lowered {
        level += &format!(" (lowered from {} by {reason})", receipt.asked);
    }
    if receipt.quorum.is_some() {
        level += &format!(" from {}", nodes(&receipt.acknowledged_by));
    }
    if receipt.is_whole {
        level += ", whole";
    }

    // The basis says how the replica has proved the bound.
    let staleness = match (receipt.staleness, receipt.basis) {
        (Some(Duration::ZERO), _) => format!("up to date ({})", receipt.basis.name()),
        (Some(bound), _) => format!("at most {} stale ({})", span(bound), receipt.basis.name()),
        _ if receipt.achieved == Level::Snapshot => "up to date when the snapshot began".to_owned(),
        (None, StalenessBasis::None) => "staleness unknown".to_owned(),
        (None, basis) => format!("staleness unknown ({})", basis.name()),
    };
    format!("{level}, {}, {staleness}, {}", origin(receipt), cost(receipt))
}

/// Formats the receipt of a write as one line: the replicas that stored it, and the cost.
#[must_use]
pub fn write_receipt_line(receipt: &Receipt) -> String {
    let durable = if receipt.durable { "durable on" } else { "in memory on" };
    let stored = format!("{} write, {durable} {}", receipt.mode, nodes(&receipt.acknowledged_by));
    format!("{stored}, {}, {}", origin(receipt), cost(receipt))
}

/// The replica that issued the receipt, with its log position or its quorum.
fn origin(receipt: &Receipt) -> String {
    let group = receipt.group;
    let role = receipt.role.name();
    let zone = receipt.zone.as_ref().map(|zone| format!(" in zone {}", visible(zone.as_bytes()))).unwrap_or_default();
    let replica = format!("{} of {group}{zone}", receipt.replica);

    // Only the receipts of leaderless keyspaces have a quorum. They have no log position.
    let Some(quorum) = &receipt.quorum else {
        let epoch = receipt.epoch.0;
        let index = receipt.index.0;
        return format!("{replica} ({role}, epoch {epoch}), index {index}");
    };

    let origin = format!("{replica} ({role}), quorum {}", quorum.required);
    match quorum.siblings {
        0 | 1 => origin,
        siblings => format!("{origin}, {siblings} siblings"),
    }
}

fn cost(receipt: &Receipt) -> String {
    let rounds = if receipt.rounds == 1 { "round" } else { "rounds" };
    format!("{} {rounds} in {}", receipt.rounds, span(receipt.elapsed))
}

fn nodes(nodes: &[NodeId]) -> String {
    nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join("+")
}

/// Adds bytes to an object. UTF-8 text is stored under `name`. Encoded bytes are stored under `name` with the suffix
/// `_hex` or `_base64`.
pub fn bytes_field(object: &mut Value, name: &str, bytes: &[u8], encoding: Encoding) {
    let (name, text) = match (encoding, std::str::from_utf8(bytes)) {
        (Encoding::Text, Ok(text)) => (name.to_owned(), text.to_owned()),
        (Encoding::Hex, _) => (format!("{name}_hex"), Encoding::Hex.encode(bytes)),
        (Encoding::Base64, _) | (Encoding::Text, Err(_)) => (format!("{name}_base64"), Encoding::Base64.encode(bytes)),
    };
    object[name] = text.into();
}

/// A keyspace as JSON. The options have the form of the request that would create the keyspace.
pub fn keyspace_json(keyspace: &KeyspaceInfo) -> Value {
    json!({
        "id": keyspace.id,
        "name": keyspace.name,
        "dropping": keyspace.dropping,
        "groups": keyspace.groups,
        "options": v1::KeyspaceSpec::from(&keyspace.options),
        "becoming": keyspace.becoming.as_ref().map(v1::KeyspaceSpec::from),
        "target_groups": keyspace.target_groups,
    })
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use fulcrum_types::{Epoch, GroupId, Index, MapVersion, Mode, QuorumReceipt, Role};
    use serde_json::Map;

    pub(crate) fn read() -> Receipt {
        Receipt {
            mode: Mode::Sync,
            asked: Level::Linearizable,
            achieved: Level::Linearizable,
            lowered: None,
            group: GroupId(3),
            replica: NodeId(2),
            zone: None,
            role: Role::Primary,
            epoch: Epoch(4),
            index: Index(17),
            acknowledged_by: Vec::new(),
            durable: false,
            staleness: Some(Duration::ZERO),
            basis: StalenessBasis::Lease,
            map_version: MapVersion(9),
            rounds: 0,
            elapsed: Duration::from_micros(120),
            quorum: None,
            is_whole: false,
            last_transaction: None,
        }
    }

    #[test]
    fn a_receipt_line_states_level_replica_and_cost() {
        assert_eq!(
            read_receipt_line(&read()),
            "linearizable read, n2 of g3 (primary, epoch 4), index 17, up to date (lease), 0 rounds in 120 µs"
        );
        let stale = Receipt {
            asked: Level::Bounded(Duration::from_millis(500)),
            achieved: Level::Eventual,
            lowered: Some(fulcrum_types::LoweredBy::Lag),
            role: Role::Backup,
            zone: Some("b".into()),
            staleness: Some(Duration::from_millis(700)),
            basis: StalenessBasis::HeartbeatAck,
            ..read()
        };
        assert_eq!(
            read_receipt_line(&stale),
            "eventual read (lowered from bounded:500ms by lag), n2 of g3 in zone b (backup, epoch 4), index 17, at most 700 ms stale (heartbeat_ack), 0 rounds in 120 µs"
        );
        let write = Receipt { acknowledged_by: vec![NodeId(1), NodeId(2)], durable: true, rounds: 1, ..read() };
        assert_eq!(
            write_receipt_line(&write),
            "sync write, durable on n1+n2, n2 of g3 (primary, epoch 4), index 17, 1 round in 120 µs"
        );
    }

    #[test]
    fn a_leaderless_receipt_line_states_replicas_quorum_and_siblings() {
        let quorum = QuorumReceipt { required: 2, siblings: 3, ..QuorumReceipt::default() };
        let receipt = Receipt {
            mode: Mode::Leaderless,
            asked: Level::Session,
            achieved: Level::Session,
            role: Role::Peer,
            acknowledged_by: vec![NodeId(1), NodeId(2)],
            durable: true,
            basis: StalenessBasis::Quorum,
            quorum: Some(Box::new(quorum)),
            ..read()
        };
        assert_eq!(
            read_receipt_line(&receipt),
            "session read from n1+n2, n2 of g3 (peer), quorum 2, 3 siblings, up to date (quorum), 0 rounds in 120 µs"
        );
        assert_eq!(
            write_receipt_line(&receipt),
            "leaderless write, durable on n1+n2, n2 of g3 (peer), quorum 2, 3 siblings, 0 rounds in 120 µs"
        );
    }

    #[test]
    fn receipt_fields_in_json_name_their_units() {
        let json = receipt_json(&read());
        assert_eq!(json["staleness_us"], 0);
        assert_eq!(json["elapsed_us"], 120);
        assert_eq!(json["achieved"], "linearizable");
        assert_eq!(json.as_object().map(Map::len), Some(14));
    }

    #[test]
    fn a_receipt_in_json_has_only_fields_that_apply() {
        let has = |json: &Value, fields: [&str; 4]| fields.map(|field| json.get(field).is_some());
        let fields = ["acknowledged_by", "durable", "staleness_us", "staleness_basis"];
        assert_eq!(has(&receipt_json(&read()), fields), [false, false, true, true]);
        let write = Receipt { acknowledged_by: vec![NodeId(1)], ..read() };
        assert_eq!(has(&receipt_json(&write), fields), [true, true, false, false]);
    }

    #[test]
    fn integers_that_floats_cannot_hold_are_strings() {
        let value = json!({"a": [EXACT_MAX, EXACT_MAX + 1], "b": {"c": u64::MAX}, "d": -1, "e": 1.5});
        let expected =
            json!({"a": [EXACT_MAX, "9007199254740992"], "b": {"c": "18446744073709551615"}, "d": -1, "e": 1.5});
        assert_eq!(*quote_large_integers(&value), expected);
        let text = json_line(&json!({"a": "\u{9b}31m\u{7f}\u{1b}é"}));
        assert_eq!(text, r#"{"a":"\u009b31m\u007f\u001bé"}"#);
    }

    #[test]
    fn the_field_name_shows_the_encoding() {
        let mut object = json!({});
        bytes_field(&mut object, "a", b"text", Encoding::Text);
        bytes_field(&mut object, "b", b"\xff", Encoding::Text);
        bytes_field(&mut object, "c", b"text", Encoding::Hex);
        assert_eq!(object, json!({"a": "text", "b_base64": "/w==", "c_hex": "74657874"}));
    }
}
