//! Explains why a prefix such as `order` finds nothing, although keys such as `("order", 1001)` exist.

use crate::args::ReadArgs;
use crate::context::{Context, note, scan_at_levels};
use crate::key::{shell_word, show_key};
use fulcrum_client::{Keyspace, Range};
use fulcrum_keys::text::{first_part, tuple_prefixes};
use futures::TryStreamExt;

/// Prints a hint if a tuple key begins with the text of a prefix.
pub(super) async fn suggest_tuple(context: &Context, keyspace: &Keyspace, prefix: Option<&str>, read: &ReadArgs) {
    if context.json() {
        return;
    }

    for prefix in tuple_prefixes(prefix.unwrap_or_default()) {
        let scan = scan_at_levels(keyspace.scan(Range::prefix(prefix)), read).allow_torn().keys_only().limit(1);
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

fn hint_for(key: &[u8]) -> Option<String> {
    let prefix = shell_word(&first_part(key)?);
    Some(format!("hint: text does not match tuple keys such as {}; use --prefix {prefix}", show_key(key)))
}
