//! The reads that a page requests: keys, one value, the lost entries of a group, and advice. The router checks the
//! caller's rights for each of them.

use crate::inspector::Inspector;
use crate::json;
use bytes::Bytes;
use fulcrum_api::wire::v1;
use fulcrum_api::wire::v1::failover_report_response::{Certificate, LostEntry};
use fulcrum_keys::text::{first_part, parse_key, show_key, tuple_prefixes};
use fulcrum_server::auth::Caller;
use fulcrum_types::{Level, Receipt, RequestError};
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::HashMap;

/// Default and maximum number of keys in a list.
const ROWS_DEFAULT: u64 = 50;
const ROWS_MAX: u64 = 200;
/// Bytes shown of each value in a list.
const PREVIEW_BYTES: usize = 256;
/// Bytes shown of a single value.
const VALUE_BYTES: usize = 64 * 1024;
const ENTRIES_PER_PAGE: usize = 200;
/// Writes shown of one lost entry.
const WRITES_PER_ENTRY: usize = 16;

/// The query string of a request. An empty parameter counts as absent.
#[derive(Deserialize)]
#[serde(transparent)]
pub(crate) struct Parameters(HashMap<String, String>);

impl Parameters {
    fn text(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str).filter(|text| !text.is_empty())
    }

    fn number(&self, name: &str) -> Result<Option<u64>, RequestError> {
        let Some(text) = self.text(name) else { return Ok(None) };
        text.parse().map(Some).map_err(|_| invalid(format!("`{name}` must be a number")))
    }

    /// Decodes a key in the form of the command line.
    fn key(&self, name: &str) -> Result<Option<Bytes>, RequestError> {
        self.text(name).map(parse_key).transpose().map_err(|why| invalid(format!("the {name} is {why}")))
    }

    fn keyspace(&self) -> Result<String, RequestError> {
        let name = self.text("keyspace").map(str::to_owned);
        name.ok_or_else(|| invalid("`keyspace` is missing".to_owned()))
    }

    fn read_options(&self) -> Result<Option<v1::ReadOptions>, RequestError> {
        let Some(text) = self.text("level") else { return Ok(None) };
        let level: Level = text.parse().map_err(invalid)?;
        Ok(Some(v1::ReadOptions { consistency: Some(level.into()), ..v1::ReadOptions::default() }))
    }
}

fn invalid(reason: impl Into<String>) -> RequestError {
    RequestError::Invalid { reason: reason.into() }
}

/// Returns the advice for a keyspace, as figures and in words.
pub(crate) async fn advice(
    inspector: &dyn Inspector,
    caller: Caller,
    query: &Parameters,
) -> Result<Value, RequestError> {
    let within_us = query.number("within_ms")?.map(|ms| ms.saturating_mul(1000));
    let advice = inspector.advice(caller, v1::AdviseRequest { keyspace: query.keyspace()?, within_us }).await?;
    Ok(json!({ "report": advice.report(), "advice": advice }))
}

/// Lists keys in order, each with the beginning of its value.
pub(crate) async fn keys(inspector: &dyn Inspector, caller: Caller, query: &Parameters) -> Result<Value, RequestError> {
    let request = v1::ScanRequest {
        keyspace: query.keyspace()?,
        prefix: query.key("prefix")?.unwrap_or_default(),
        limit: query.number("limit")?.unwrap_or(ROWS_DEFAULT).clamp(1, ROWS_MAX),
        options: query.read_options()?,
        ..v1::ScanRequest::default()
    };
    let page = inspector.scan(caller.clone(), request.clone(), query.key("after")?).await?;
    let suggestion = suggest_tuple(inspector, caller, request, query.text("prefix").unwrap_or_default()).await;

    // If the scan has more keys, the page continues after the last one. It passes `next` as `after`.
    let last = if page.resume_token.is_empty() { None } else { page.rows.last() };
    let rows: Vec<Value> =
        page.rows.iter().map(|found| row(&found.key, found.value.as_ref(), &found.siblings, PREVIEW_BYTES)).collect();
    Ok(json!({"rows": rows, "next": last.map(|last| show_key(&last.key)), "suggestion": suggestion}))
}

/// Returns a prefix such as `("order")` if a tuple key begins with a text such as `order`.
async fn suggest_tuple(inspector: &dyn Inspector, caller: Caller, scan: v1::ScanRequest, text: &str) -> Option<String> {
    for prefix in tuple_prefixes(text) {
        let request = v1::ScanRequest { prefix, limit: 1, ..scan.clone() };
        // An error only omits the suggestion.
        let page = inspector.scan(caller.clone(), request, None).await.ok()?;
        if let Some(part) = page.rows.first().and_then(|row| first_part(&row.key)) {
            return Some(show_key(&part));
        }
    }
    None
}

/// Reads one value with its receipt.
pub(crate) async fn value(
    inspector: &dyn Inspector,
    caller: Caller,
    query: &Parameters,
) -> Result<Value, RequestError> {
    let key = query.key("key")?.unwrap_or_default();
    let request = v1::GetRequest { keyspace: query.keyspace()?, key: key.clone(), options: query.read_options()? };
    let response = inspector.get(caller, request).await?;

    let mut found = row(&key, response.value.as_ref(), &response.siblings, VALUE_BYTES);
    found["receipt"] = json::receipt(&Receipt::try_from(response.receipt.unwrap_or_default())?);
    Ok(found)
}

/// Describes a key. If it has several values, they share `limit`.
fn row(key: &[u8], value: Option<&v1::Value>, siblings: &[v1::Value], limit: usize) -> Value {
    let sibling = |sibling: &v1::Value| {
        let mut shown = json::bytes(&sibling.value, limit / siblings.len());
        shown["expires_at_ms"] = expiry(sibling).into();
        shown
    };
    json!({
        "key": json::key(key, key.len()),
        "value": value.map(|value| json::bytes(&value.value, limit)),
        "siblings": (siblings.len() > 1).then(|| siblings.iter().map(sibling).collect::<Value>()),
        "version": value.map(|value| value.version),
        "expires_at_ms": value.and_then(expiry),
    })
}

fn expiry(value: &v1::Value) -> Option<u64> {
    Some(value.expires_at_ms).filter(|time| *time != 0)
}

/// Lists one page of the entries that the failovers of a group lost. Unless `values` is set, the list is empty and no
/// node is asked.
pub(crate) async fn lost_entries(
    inspector: &dyn Inspector,
    caller: Caller,
    group: &str,
    query: &Parameters,
    values: bool,
) -> Result<Value, RequestError> {
    let group = group.parse::<u64>().ok().filter(|group| *group != 0);
    let group = group.ok_or_else(|| invalid("the group must be a number of 1 or more".to_owned()))?;
    let epoch = query.number("epoch")?;
    let page = query.number("page")?.unwrap_or(0);
    if !values {
        return Ok(page_of_entries(group, &[], page));
    }

    // Each failover has one certificate. `epoch` selects the failover that began this epoch.
    let request = v1::FailoverReportRequest { group, with_entries: true };
    let mut certificates = inspector.failover_report(caller, request).await?.certificates;
    certificates.retain(|certificate| epoch.is_none_or(|epoch| certificate.new_epoch == epoch));
    Ok(page_of_entries(group, &certificates, page))
}

/// Formats one page of the entries of all certificates. Pages are numbered from 0.
fn page_of_entries(group: u64, certificates: &[Certificate], page: u64) -> Value {
    let total: usize = certificates.iter().map(|certificate| certificate.entries.len()).sum();
    let skipped = usize::try_from(page).map_or(usize::MAX, |page| page.saturating_mul(ENTRIES_PER_PAGE));
    let entries: Vec<Value> = certificates
        .iter()
        .flat_map(|certificate| certificate.entries.iter().map(|entry| (certificate.new_epoch, entry)))
        .skip(skipped)
        .take(ENTRIES_PER_PAGE)
        .map(|(new_epoch, entry)| lost_entry(new_epoch, entry))
        .collect();

    let pages = total.div_ceil(ENTRIES_PER_PAGE);
    json!({"group": group, "total": total, "page": page, "pages": pages, "entries": entries})
}

/// Describes an entry that the failover to `new_epoch` has lost, with the first of its writes.
fn lost_entry(new_epoch: u64, entry: &LostEntry) -> Value {
    let write = |write: &v1::Write| {
        let value = match &write.mutation {
            Some(v1::write::Mutation::Put(put)) => Some(json::bytes(&put.value, PREVIEW_BYTES)),
            Some(v1::write::Mutation::Append(append)) => Some(json::bytes(&append.value, PREVIEW_BYTES)),
            _ => None,
        };
        json!({"key": json::key(&write.key, PREVIEW_BYTES), "value": value})
    };

    let position = entry.position.unwrap_or_default();
    json!({
        "new_epoch": new_epoch,
        "epoch": position.epoch,
        "index": position.index,
        "acknowledged": entry.acknowledged,
        "time_ms": entry.time_ms,
        "write_count": entry.writes.len(),
        "writes": entry.writes.iter().take(WRITES_PER_ENTRY).map(write).collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_keys::IntoBytes;

    fn certificate(entries: u64) -> Certificate {
        let entry = |index| LostEntry {
            position: Some(v1::LogPosition { epoch: 1, index }),
            writes: vec![v1::Write { key: ("k", 7).into_bytes(), ..v1::Write::default() }],
            ..LostEntry::default()
        };
        Certificate { entries: (0..entries).map(entry).collect(), ..Certificate::default() }
    }

    #[test]
    fn lost_entries_come_in_pages_of_200() {
        let certificates = [certificate(150), certificate(60)];
        let page = |number| page_of_entries(1, &certificates, number);
        assert_eq!((&page(0)["total"], &page(0)["pages"]), (&json!(210), &json!(2)));
        assert_eq!(page(0)["entries"].as_array().unwrap().len(), 200);
        assert_eq!(page(1)["entries"][0]["index"], 50);
        assert_eq!(page(1)["entries"][0]["writes"][0]["key"]["text"], r#"("k", 7)"#);
        assert_eq!(page(u64::MAX)["entries"], json!([]));
    }

    #[test]
    fn the_siblings_of_a_key_share_the_limit() {
        let siblings = ["milk", "eggs"].map(|value| v1::Value { value: value.into(), ..v1::Value::default() });
        let shown = &row(b"cart", None, &siblings, 6)["siblings"];
        assert_eq!((&shown[0]["text"], &shown[1]["text"]), (&json!("mil"), &json!("egg")));
        assert_eq!(row(b"cart", None, &siblings[..1], 6)["siblings"], Value::Null);
    }

    #[test]
    fn a_query_accepts_readable_keys_and_rejects_malformed_parameters() {
        let parse = |query: &str| {
            axum::extract::Query::<Parameters>::try_from_uri(&format!("/?{query}").parse().unwrap()).unwrap()
        };
        assert_eq!(parse("key=b%22%5Cxff%22").key("key").unwrap().unwrap(), [0xff][..]);
        assert_eq!(parse("key=").key("key").unwrap(), None);
        assert!(parse("key=(%22a").key("key").is_err());
        assert!(parse("limit=-1").number("limit").is_err());
        assert!(parse("level=strong").read_options().is_err());
    }
}
