//! `fulcrum scan`: prints or counts keys in order. If more keys may follow, the command prints a resume token.
//!
//! A key with siblings has one row for each of them.

use super::prefix_hint::suggest_tuple;
use crate::args::ScanArgs;
use crate::context::{CommandResult, Context, ScanSource, note, print};
use crate::exit::{CliError, Exit, OrFail};
use crate::key::{key_fields, show_key};
use crate::render::{Table, bytes_field, number_of, receipt_json};
use crate::value::Encoding;
use bytes::Bytes;
use fulcrum_client::{Level, Receipt, Row, Scan};
use fulcrum_types::GroupId;
use futures::TryStreamExt;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// What the pages of a scan contain besides their rows.
#[derive(Default)]
struct ScanResult {
    /// Number of rows.
    rows: u64,
    /// The token of the last page. `None` at the end of the range.
    resume: Option<Bytes>,
    /// The weakest receipt of each group.
    receipts: BTreeMap<GroupId, Receipt>,
}

/// Scans a keyspace.
pub(crate) async fn run(context: &Context, args: &ScanArgs) -> CommandResult {
    let (client, session) = context.client_in_session().await?;
    let keyspace = session.attach(client.keyspace(&args.keyspace));
    let range = args.range.range()?;
    let keeps_history = false;
    let source = ScanSource::open(&client, &keyspace, args.snapshot, keeps_history).await?;
    let mut scan = source.scan(range, &args.read, args.allow_torn);
    let what = format!("cannot scan '{}'", args.keyspace);

    // `--count` prints one number, and needs none of the options below.
    if args.count {
        let count = scan.count().await;
        source.close().await;
        let count = count.or_fail(what)?;
        session.save()?;
        if count == 0 {
            suggest_tuple(context, &keyspace, args.range.prefix.as_deref(), &args.read).await;
        }
        return context.show(json!({"count": count}), format!("{count}\n"));
    }

    if args.reverse {
        scan = scan.reverse();
    }
    if args.keys_only {
        scan = scan.keys_only();
    }
    if let Some(token) = &args.resume {
        scan = scan.after(resume_token(token)?);
    }

    // Format each row while the next pages arrive. Print only at the end, because the table needs all widths.
    let values = if args.keys_only { None } else { Some(args.encoding.encoding()) };
    let mut table = Table::new(&[]).whole("key").right(&["version"]);
    if values.is_some() {
        table = table.left(&["value"]);
    }
    let mut json_rows = Vec::new();
    let add_row = |row: &Row| {
        if context.json() { json_rows.push(row_json(row, values)) } else { table.row(row_cells(row, values)) }
    };
    let result = read(scan.limit(args.limit), &args.read.accept, add_row).await;
    source.close().await;
    let result = result.or_fail(what)?;
    session.save()?;

    if context.json() {
        context.print_json(&as_json(&result, json_rows))?
    } else {
        show(context, args, &result, &table)?
    }
    if result.rows == 0 && args.resume.is_none() {
        suggest_tuple(context, &keyspace, args.range.prefix.as_deref(), &args.read).await;
    }
    Ok(Exit::Ok)
}

/// Decodes the argument of `--resume`.
pub(super) fn resume_token(text: &str) -> Result<Bytes, CliError> {
    match Encoding::Hex.decode(text) {
        Ok(token) if !token.is_empty() => Ok(token.into()),
        _ => Err(CliError::usage("--resume", "invalid token: use the token that an earlier command printed")),
    }
}

/// Reads all pages of a scan. `accepted` lists the weaker levels of `--accept`, in their order.
async fn read(
    scan: Scan,
    accepted: &[Level],
    mut add_row: impl FnMut(&Row),
) -> Result<ScanResult, fulcrum_client::Error> {
    let mut result = ScanResult::default();
    let mut pages = std::pin::pin!(scan.pages());
    while let Some(page) = pages.try_next().await? {
        page.rows.iter().for_each(&mut add_row);
        result.rows += page.rows.len() as u64;
        result.resume = page.resume;
        for receipt in page.receipts {
            keep_weakest(&mut result.receipts, receipt, accepted);
        }
    }
    Ok(result)
}

/// Keeps the weakest receipt of each group. With `--accept`, the pages of a scan can achieve different consistency
/// levels, and only the weakest one holds for all rows. Likewise, the scan is whole only if all receipts say so.
fn keep_weakest(receipts: &mut BTreeMap<GroupId, Receipt>, mut receipt: Receipt, accepted: &[Level]) {
    // The kept receipts agree on this, so the first one speaks for all.
    match receipts.values().next() {
        Some(kept) if !kept.is_whole => receipt.is_whole = false,
        Some(_) if !receipt.is_whole => receipts.values_mut().for_each(|kept| kept.is_whole = false),
        _ => {}
    }
    if receipts.get(&receipt.group).is_none_or(|kept| weakness(kept, accepted) <= weakness(&receipt, accepted)) {
        receipts.insert(receipt.group, receipt);
    }
}

/// Returns the position of the achieved level in `accepted`. A read at the requested level has `None`, which is lowest.
fn weakness(receipt: &Receipt, accepted: &[Level]) -> Option<usize> {
    match receipt.lowered {
        Some(_) => accepted.iter().position(|level| *level == receipt.achieved),
        None => None,
    }
}

fn as_json(result: &ScanResult, rows: Vec<Value>) -> Value {
    json!({
        "rows": rows,
        "resume": result.resume.as_ref().map(|token| Encoding::Hex.encode(token)),
        "receipts": result.receipts.values().map(receipt_json).collect::<Vec<_>>(),
    })
}

/// `values` is the encoding of the values, or `None` if the scan has read only keys.
fn row_json(row: &Row, values: Option<Encoding>) -> Value {
    let mut object = json!({});
    key_fields(&mut object, &row.key);
    if let Some(encoding) = values {
        bytes_field(&mut object, "value", &row.value.value, encoding);
    }

    // A row of a leaderless keyspace has a context instead of a version.
    if row.context.is_empty() {
        object["version"] = row.value.version.0.into();
    } else {
        object["siblings"] = row.siblings.into();
        object["context"] = Encoding::Hex.encode(&row.context).into();
    }

    if row.value.expires_at_ms > 0 {
        object["expires_at_ms"] = row.value.expires_at_ms.into();
    }
    object
}

fn row_cells(row: &Row, values: Option<Encoding>) -> impl Iterator<Item = String> {
    // A row of a leaderless keyspace has a context instead of a version.
    let version = match row.siblings {
        _ if row.context.is_empty() => row.value.version.0.to_string(),
        1 => "-".to_owned(),
        siblings => format!("{siblings} siblings"),
    };
    [show_key(&row.key), version].into_iter().chain(values.map(|encoding| encoding.visible(&row.value.value)))
}

/// Prints the table. The summary goes to standard error, so that the output has only rows.
fn show(context: &Context, args: &ScanArgs, result: &ScanResult, table: &Table) -> Result<(), CliError> {
    if !table.is_empty() {
        table.render_parts(context.paint, |part| print(part))?;
    }

    let rows = number_of(result.rows, "row");
    match &result.resume {
        // The snapshot has ended, so a resumed scan would read another cut.
        Some(_) if args.snapshot => note(format!("{rows}, there may be more: raise --limit, or use `fulcrum export`")),
        Some(token) => {
            note(format!("{rows}, there may be more: continue with --resume {}", Encoding::Hex.encode(token)))
        }
        None => note(&rows),
    }

    if context.global.verbose > 0 {
        for receipt in result.receipts.values() {
            context.show_receipt(receipt);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_types::LoweredBy;

    fn receipt_at(achieved: Level) -> Receipt {
        let lowered = (achieved != Level::Linearizable).then_some(LoweredBy::Silence);
        Receipt { achieved, lowered, group: GroupId(1), ..crate::render::json::tests::read() }
    }

    #[test]
    fn a_stronger_page_does_not_hide_a_lowered_one() {
        let mut receipts = BTreeMap::new();
        for level in [Level::Linearizable, Level::Session, Level::Eventual, Level::Session, Level::Linearizable] {
            keep_weakest(&mut receipts, receipt_at(level), &[Level::Session, Level::Eventual]);
        }
        assert_eq!(receipts[&GroupId(1)].achieved, Level::Eventual);
    }

    #[test]
    fn a_scan_is_whole_only_if_all_its_receipts_are() {
        for torn in [None, Some(0), Some(1), Some(2)] {
            let mut receipts = BTreeMap::new();
            for (index, group) in [1, 2, 1].map(GroupId).into_iter().enumerate() {
                let receipt = Receipt { group, is_whole: torn != Some(index), ..receipt_at(Level::Linearizable) };
                keep_weakest(&mut receipts, receipt, &[]);
            }
            assert!(receipts.values().all(|receipt| receipt.is_whole == torn.is_none()), "{torn:?}");
        }
    }

    #[test]
    fn invalid_resume_tokens_are_rejected() {
        for bad in ["", "xyz", "f"] {
            assert_eq!(resume_token(bad).unwrap_err().exit, Exit::Usage);
        }
        assert_eq!(resume_token("6162").unwrap(), "ab");
    }
}
