//! Explains why a prefix such as `order` finds nothing, although keys such as `("order", 1001)` exist.

use crate::args::ReadArgs;
use crate::context::{Context, note, scan_at_levels};
use crate::key::{is_literal, parse_tuple, shell_word, show_key};
use bytes::Bytes;
use fulcrum_client::{IntoBytes, Keyspace, Partition, Range, TupleKey};
use futures::TryStreamExt;

/// Prints a hint if a tuple key begins with the text of a prefix.
pub(super) async fn suggest_tuple(context: &Context, keyspace: &Keyspace, prefix: Option<&str>, read: &ReadArgs) {
    let Some(text) = prefix.filter(|text| !text.is_empty() && is_literal(text) && !context.json()) else {
        return;
    };

    for prefix in tuple_prefixes(text) {
        let scan = scan_at_levels(keyspace.scan(Range::prefix(prefix)), read).keys_only().limit(1);
        // An error only omits the hint.
        let Ok(row) = std::pin::pin!(scan.rows()).try_next().await else {
            return;
        };
        if let Some(hint) = row.and_then(|row| hint_for(&row.key)) {
            note(hint);
            return;
        }
    }
}

/// Returns the prefixes of the tuple keys that the text could mean.
fn tuple_prefixes(text: &str) -> Vec<Bytes> {
    // Without the bytes that end it, a part also matches longer texts.
    let plain = (text,).into_bytes();
    let partition = (Partition(text),).into_bytes();
    let mut prefixes = vec![plain.slice(..plain.len() - 1), partition.slice(..partition.len() - 2)];

    prefixes.extend(text.split_once(['/', ':', ',']).map(|(first, _)| (first,).into_bytes()));
    prefixes.extend(text.parse::<i64>().ok().map(|number| (number,).into_bytes()));
    // Python prints a tuple with single quotes.
    prefixes.extend(parse_tuple(&text.replace('\'', "\"")).ok().map(Bytes::from));
    prefixes
}

fn hint_for(key: &[u8]) -> Option<String> {
    let first = TupleKey::decode(key)?.first()?.clone();
    let prefix = shell_word(&TupleKey::new(vec![first]).ok()?.into_bytes());
    Some(format!("hint: text does not match tuple keys such as {}; use --prefix {prefix}", show_key(key)))
}
