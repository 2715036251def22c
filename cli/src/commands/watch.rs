//! `fulcrum watch`: prints changes, one per line. On exit, the command prints a watch token for resuming the watch.
//!
//! A watch has four kinds of events: a current value, the end of the current values, a change, and the progress of a
//! group. Each has a form as text (`line`) and as JSON (`as_json`).

use super::prefix_hint::suggest_tuple;
use crate::args::{ReadArgs, WatchArgs};
use crate::context::{CommandResult, Context, key_from, note, print, print_if_open};
use crate::exit::{CliError, Exit, OrFail};
use crate::key::{key_fields, show_key};
use crate::render::{Paint, bytes_field, json_line, shorten, span, width};
use crate::stop_signals::StopSignals;
use crate::value::Encoding;
use bytes::Bytes;
use fulcrum_api::wire::types::micros;
use fulcrum_client::{ChangeKind, VersionedValue, Watch, WatchEvent, WatchEvents, WatchProgress, WatchToken};
use fulcrum_types::{GroupId, Version};
use futures::TryStreamExt;
use serde_json::{Value, json};
use std::fmt::Display;

/// Minimum number of terminal columns for the value, even on a narrow terminal.
const VALUE_COLUMNS: usize = 16;

/// Watches a keyspace.
pub(crate) async fn run(context: &Context, args: &WatchArgs) -> CommandResult {
    let (keyspace, _) = context.keyspace(&args.keyspace).await?;
    let mut watch = configure(keyspace.watch(), args)?;
    if let Some(until) = &args.until {
        watch = watch.until_token(end_snapshot(context, &args.keyspace, until).await?);
    }
    let mut events = watch.events();

    // The watch ends after `--count` events, after `--duration`, or with a signal.
    let mut signals = StopSignals::listen()?;
    let time_up = async {
        match args.duration {
            Some(duration) => tokio::time::sleep(duration).await,
            None => std::future::pending().await,
        }
    };
    // The search for a hint must neither delay the watch nor end it.
    let hint = async {
        let prefix = if args.hex_key { None } else { args.prefix.as_deref() };
        suggest_tuple(context, &keyspace, prefix, &ReadArgs::default()).await;
        std::future::pending().await
    };
    let shown = tokio::select! {
        never = hint => never,
        shown = show_all(context, args, &mut events) => match shown {
            // The token would skip the changes that the reader has not taken.
            Ok(false) => return Ok(Exit::Ok),
            shown => shown.map(drop),
        },
        () = time_up => Ok(()),
        () = signals.received() => Ok(()),
    };

    // The token is also useful after an error.
    if let Some(token) = events.token() {
        print_resume_hint(context, &token)?;
    }
    shown.map(|()| Exit::Ok)
}

/// Selects the keys and the start of a watch.
fn configure(watch: Watch, args: &WatchArgs) -> Result<Watch, CliError> {
    let watch = match (&args.key, &args.prefix) {
        (Some(key), _) => watch.key(key_from(key, args.hex_key)?),
        (None, Some(prefix)) => watch.prefix(key_from(prefix, args.hex_key)?),
        (None, None) => watch,
    };
    Ok(match (&args.from, args.include_current) {
        (Some(token), _) => watch.from(token.clone()),
        (None, true) => watch.with_current(),
        (None, false) => watch,
    })
}

/// Returns the token of the snapshot that `--until` names.
async fn end_snapshot(context: &Context, keyspace: &str, until: &str) -> Result<Bytes, CliError> {
    if until != "now" {
        let snapshot = until.parse::<WatchToken>().ok().and_then(|token| token.to_snapshot());
        let why = "it needs `now`, or a token that `export --snapshot` has printed";
        return snapshot.map(|snapshot| snapshot.encode()).ok_or_else(|| CliError::usage("invalid --until", why));
    }

    let what = format!("cannot take a snapshot of '{keyspace}'");
    let snapshot = context.client().await?.snapshot_with_history([keyspace]).await.or_fail(what)?;
    snapshot.end().await;
    Ok(snapshot.token().clone())
}

/// Prints events until the watch fails or reaches `--count`. Returns false as soon as the output is closed.
async fn show_all(context: &Context, args: &WatchArgs, events: &mut WatchEvents) -> Result<bool, CliError> {
    let encoding = args.encoding.encoding();
    let what = format!("cannot watch '{}'", args.keyspace);
    let mut counted = 0;

    while let Some(event) = events.try_next().await.or_fail(&what)? {
        // Progress is shown only on request, and then with the token that continues from there.
        let token = match event {
            WatchEvent::Progress(_) if !args.progress => continue,
            WatchEvent::Progress(_) => events.token(),
            _ => None,
        };
        let text = if context.json() {
            json_line(&as_json(&event, token.as_ref(), encoding)) + "\n"
        } else {
            line(&event, token.as_ref(), encoding, context.paint)
        };
        if !print_if_open(&text)? {
            return Ok(false);
        }

        // `--count` counts only the events that have a key.
        if matches!(event, WatchEvent::Current { .. } | WatchEvent::Change { .. }) {
            counted += 1;
            if args.count == Some(counted) {
                break;
            }
        }
    }
    Ok(true)
}

/// Prints the token with which another run continues after the last printed event.
fn print_resume_hint(context: &Context, token: &WatchToken) -> Result<(), CliError> {
    if context.json() {
        return print(format!("{}\n", json!({"event": "end", "token": token.to_string()})));
    }
    note(format!("continue with --from '{token}'"));
    Ok(())
}

/// Converts an event to one JSON object. Its field `event` names the kind.
fn as_json(event: &WatchEvent, token: Option<&WatchToken>, encoding: Encoding) -> Value {
    // A current value and a put have the same fields for the value.
    let add_value = |object: &mut Value, value: &VersionedValue| {
        object["version"] = json!(value.version);
        object["expires_at_ms"] = json!(value.expires_at_ms);
        bytes_field(object, "value", &value.value, encoding);
    };

    match event {
        WatchEvent::Current { row, .. } => {
            let mut object = json!({"event": "current", "group": event.group()});
            key_fields(&mut object, &row.key);
            add_value(&mut object, &row.value);
            object
        }
        WatchEvent::Change { change, .. } => {
            let mut object = json!({
                "event": name_of(&change.kind),
                "group": event.group(),
                "epoch": change.position.epoch,
                "index": change.position.index,
                "ordinal": change.ordinal,
                "ends_entry": change.ends_entry,
                "transaction": change.transaction.map(|id| id.to_string()),
                "time_ms": change.time.0,
            });
            key_fields(&mut object, &change.key);
            match &change.kind {
                ChangeKind::Put(value) => add_value(&mut object, value),
                ChangeKind::Delete { version } | ChangeKind::Expire { version } | ChangeKind::Renew { version, .. } => {
                    object["version"] = json!(version)
                }
            }
            object
        }
        WatchEvent::CurrentComplete => json!({"event": "current_complete"}),
        WatchEvent::Progress(progress) => json!({
            "event": "progress",
            "group": event.group(),
            "epoch": progress.position.cursor.position.epoch,
            "index": progress.position.cursor.position.index,
            "time_ms": progress.time.0,
            "staleness_us": progress.staleness.map(micros),
            "replica": progress.replica,
            "token": token.map(ToString::to_string),
        }),
    }
}

fn name_of(kind: &ChangeKind) -> &'static str {
    match kind {
        ChangeKind::Put(_) => "put",
        ChangeKind::Delete { .. } => "delete",
        ChangeKind::Expire { .. } => "expire",
        ChangeKind::Renew { .. } => "renew",
    }
}

/// Formats an event as one line. On a terminal, the line is shortened to the screen width.
fn line(event: &WatchEvent, token: Option<&WatchToken>, encoding: Encoding, paint: Paint) -> String {
    match event {
        WatchEvent::Current { group, row } => {
            let start = format!("{}{} = ", line_start(*group, "", "current"), show_key(&row.key));
            key_line(&start, encoding.visible(&row.value.value), row.value.version, paint)
        }
        WatchEvent::Change { group, change } => {
            let start = line_start(*group, change.position.index.0, name_of(&change.kind));
            let key = show_key(&change.key);
            match &change.kind {
                ChangeKind::Put(put) => {
                    key_line(&format!("{start}{key} = "), encoding.visible(&put.value), put.version, paint)
                }
                ChangeKind::Delete { version } | ChangeKind::Expire { version } | ChangeKind::Renew { version, .. } => {
                    key_line(&format!("{start}{key}"), String::new(), *version, paint)
                }
            }
        }
        WatchEvent::CurrentComplete => format!("{}\n", paint.dim("(end of the current values)")),
        WatchEvent::Progress(progress) => progress_line(progress, token, paint),
    }
}

/// Formats the columns of fixed width: the group, the log index and the kind of event.
fn line_start(group: GroupId, index: impl Display, kind: &str) -> String {
    format!("{:<6} {index:>12}  {kind:<8} ", group.to_string())
}

/// Formats the line of a key. Only the value is ever shortened, so that the key in `start` can be copied.
fn key_line(start: &str, mut value: String, version: Version, paint: Paint) -> String {
    let end = format!("  (version {})", version.0);
    if let Some(columns) = paint.columns() {
        let room = columns.saturating_sub(width(start) + width(&end));
        value = shorten(&value, room.max(VALUE_COLUMNS));
    }
    format!("{start}{value}{}\n", paint.dim(&end))
}

/// Formats how far the watch has read a group's log, and how old that state can be.
fn progress_line(progress: &WatchProgress, token: Option<&WatchToken>, paint: Paint) -> String {
    let index = progress.position.cursor.position.index.0;
    let staleness = match progress.staleness {
        Some(bound) => format!("at most {} old", span(bound)),
        None => "age unknown".to_owned(),
    };
    let token = token.map(ToString::to_string).unwrap_or_default();
    let line = format!("{}{staleness}, {token}", line_start(progress.group, index, "progress"));
    format!("{}\n", paint.dim(&line))
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_client::Change;
    use fulcrum_types::{Epoch, Index, LogPosition, ReplicatedTime, TransactionId};

    fn event(kind: ChangeKind) -> WatchEvent {
        let change = Change {
            position: LogPosition { epoch: Epoch(2), index: Index(17) },
            ordinal: 0,
            time: ReplicatedTime(99),
            key: "k\n".into(),
            kind,
            transaction: Some(TransactionId::new(90, 7, 4)),
            ends_entry: true,
        };
        WatchEvent::Change { group: GroupId(3), change }
    }

    #[test]
    fn a_narrow_terminal_shortens_the_value_but_not_the_key() {
        let value = VersionedValue { value: "v".repeat(99).into(), version: Version(17), expires_at_ms: 0 };
        let mut put = event(ChangeKind::Put(value));
        if let WatchEvent::Change { change, .. } = &mut put {
            change.key = "k".repeat(99).into();
        }
        let shown = line(&put, None, Encoding::Text, Paint::plain().fitting(60));
        assert!(shown.contains(&"k".repeat(99)) && shown.contains("v…"), "{shown}");
    }

    #[test]
    fn a_change_is_one_line() {
        let put =
            event(ChangeKind::Put(VersionedValue { value: "v\tw".into(), version: Version(17), expires_at_ms: 0 }));
        let shown = line(&put, None, Encoding::Text, Paint::plain());
        assert_eq!(shown, "g3               17  put      b\"k\\n\" = v\\tw  (version 17)\n");
        let narrow = line(&put, None, Encoding::Text, Paint::plain().fitting(60));
        assert!(width(narrow.trim_end()) <= 60, "{narrow}");
        let expired = event(ChangeKind::Expire { version: Version(5) });
        let shown = line(&expired, None, Encoding::Text, Paint::plain());
        assert_eq!(shown, "g3               17  expire   b\"k\\n\"  (version 5)\n");
        assert_eq!(
            as_json(&expired, None, Encoding::Text),
            json!({"event": "expire", "group": 3, "epoch": 2, "index": 17, "ordinal": 0, "time_ms": 99,
                "key": "k\n", "version": 5, "transaction": "90-7-4", "ends_entry": true})
        );
    }
}
