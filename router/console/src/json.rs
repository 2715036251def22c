//! The JSON forms of keys, values and receipts.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use fulcrum_api::wire::types::micros;
use fulcrum_keys::text::show_key;
use fulcrum_types::Receipt;
use serde_json::{Value, json};

/// The first `limit` bytes of a key or value, as base64. The field `text` is added if these bytes are UTF-8, apart from
/// a last character that the limit has split.
#[must_use]
pub fn bytes(all: &[u8], limit: usize) -> Value {
    let shown = &all[..all.len().min(limit)];
    let truncated = shown.len() < all.len();
    let mut json = json!({"base64": STANDARD.encode(shown), "length": all.len(), "truncated": truncated});

    // An error without a length means that the bytes end within a character.
    let text = match std::str::from_utf8(shown) {
        Err(error) if truncated && error.error_len().is_none() => std::str::from_utf8(&shown[..error.valid_up_to()]),
        decoded => decoded,
    };
    if let Ok(text) = text {
        json["text"] = text.into();
    }
    json
}

/// Like [`bytes()`], but `text` is the form that the command line prints and accepts.
pub(crate) fn key(key: &[u8], limit: usize) -> Value {
    let mut text = show_key(key);
    if key.len() > limit {
        text.truncate(text.floor_char_boundary(limit));
    }
    let mut json = bytes(key, limit);
    json["text"] = text.into();
    json
}

/// Returns a receipt as JSON. Omits the replication fields for a read, and the staleness fields for a write, except
/// in a leaderless group. The command line prints the same form.
#[must_use]
pub fn receipt(receipt: &Receipt) -> Value {
    let mut json = json!({
        "mode": receipt.mode.name(),
        "asked": receipt.asked.to_string(),
        "achieved": receipt.achieved.to_string(),
        "group": receipt.group.0,
        "replica": receipt.replica.0,
        "zone": receipt.zone,
        "role": receipt.role.name(),
        "epoch": receipt.epoch.0,
        "index": receipt.index.0,
        "acknowledged_by": receipt.acknowledged_by.iter().map(|node| node.0).collect::<Vec<_>>(),
        "durable": receipt.durable,
        "staleness_us": receipt.staleness.map(micros),
        "staleness_basis": receipt.basis.name(),
        "map_version": receipt.map_version.0,
        "rounds": receipt.rounds,
        "elapsed_us": micros(receipt.elapsed),
    });
    if let Some(reason) = receipt.lowered {
        json["lowered"] = reason.name().into();
    }
    if receipt.is_whole {
        json["whole"] = true.into();
    }

    // The receipt of a leaderless read also lists replicas, so it keeps all fields.
    if let Some(quorum) = &receipt.quorum {
        json["quorum"] = json!({"required": quorum.required, "siblings": quorum.siblings});
        return json;
    }

    // In the other modes, only the receipt of a write lists acknowledging replicas.
    let meaningless = if receipt.acknowledged_by.is_empty() {
        ["acknowledged_by", "durable"]
    } else {
        ["staleness_us", "staleness_basis"]
    };
    if let Some(fields) = json.as_object_mut() {
        fields.retain(|name, _| !meaningless.contains(&name.as_str()));
    }
    json
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_utf8_gets_a_text_and_a_split_character_is_dropped() {
        let whole = json!({"base64": "aGk=", "text": "hi", "length": 2, "truncated": false});
        assert_eq!(bytes(b"hi", 2), whole);
        let split = json!({"base64": "YcM=", "text": "a", "length": 3, "truncated": true});
        assert_eq!(bytes("aä".as_bytes(), 2), split);
        assert_eq!(bytes(b"a\xc3", 2).get("text"), None);
        assert_eq!(bytes(b"\xffabc", 2).get("text"), None);
    }
}
