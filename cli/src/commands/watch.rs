//! `fulcrum watch`: prints changes, one per line. On exit, the command prints a watch token for resuming the watch.

use crate::args::WatchArgs;
use crate::context::{CommandResult, Context, key_from, note, print};
use crate::exit::{CliError, Exit, OrFail};
use crate::render::{Paint, bytes_field, json_text, latency, shorten, visible, width};
use crate::stop_signals::StopSignals;
use crate::value::Encoding;
use fulcrum_api::wire::types::micros;
use fulcrum_client::{ChangeKind, Versioned, Watch, WatchEvent, WatchEvents, WatchProgress, WatchToken};
use futures::TryStreamExt;
use serde_json::{Value, json};

/// Minimum number of terminal columns for the key and value, even on a narrow terminal.
const VALUE_COLUMNS: usize = 16;

/// Watches a keyspace.
pub async fn run(context: &Context, args: &WatchArgs) -> CommandResult {
    let (keyspace, _) = context.keyspace(&args.keyspace).await?;
    let mut events = narrowed(keyspace.watch(), args)?.events();
    let mut stopping = StopSignals::listen()?;
    let time_up = async {
        match args.duration {
            Some(duration) => tokio::time::sleep(duration).await,
            None => std::future::pending().await,
        }
    };
    let shown = tokio::select! {
        shown = show_all(context, args, &mut events) => shown,
        () = time_up => Ok(()),
        () = stopping.asked() => Ok(()),
    };
    if let Some(token) = events.token() {
        print_resume_hint(context, &token)?;
    }
    shown.map(|()| Exit::Ok)
}

fn narrowed(watch: Watch, args: &WatchArgs) -> Result<Watch, CliError> {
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

async fn show_all(context: &Context, args: &WatchArgs, events: &mut WatchEvents) -> Result<(), CliError> {
    let encoding = args.encoding.encoding();
    let mut left = args.count;
    let what = format!("cannot watch '{}'", args.keyspace);
    while let Some(event) = events.try_next().await.or_fail(&what)? {
        let progress = matches!(event, WatchEvent::Progress(_));
        if progress && !args.progress {
            continue;
        }
        let token = progress.then(|| events.token()).flatten();
        print(if context.json() {
            json_text(&as_json(&event, token.as_ref(), encoding), false) + "\n"
        } else {
            line(&event, token.as_ref(), encoding, context.paint)
        })?;
        if progress || event == WatchEvent::CurrentComplete {
            continue;
        }
        left = left.map(|left| left - 1);
        if left == Some(0) {
            return Ok(());
        }
    }
    Ok(())
}

fn print_resume_hint(context: &Context, token: &WatchToken) -> Result<(), CliError> {
    if context.json() {
        return print(format!("{}\n", json!({"event": "end", "token": token.to_string()})));
    }
    note(format!("continue with --from '{token}'"));
    Ok(())
}

fn as_json(event: &WatchEvent, token: Option<&WatchToken>, encoding: Encoding) -> Value {
    let add_value = |object: &mut Value, value: &Versioned| {
        object["version"] = json!(value.version);
        object["expires_at_ms"] = json!(value.expires_at_ms);
        bytes_field(object, "value", &value.value, encoding);
    };
    match event {
        WatchEvent::Current { row, .. } => {
            let mut object = json!({"event": "current", "group": event.group()});
            bytes_field(&mut object, "key", &row.key, Encoding::Text);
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
                "time_ms": change.time.0,
            });
            bytes_field(&mut object, "key", &change.key, Encoding::Text);
            match &change.kind {
                ChangeKind::Put(value) => add_value(&mut object, value),
                ChangeKind::Delete { version } | ChangeKind::Expire { version } => object["version"] = json!(version),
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
    }
}

/// Formats an event as one line. On a terminal, the line is shortened to the screen width.
fn line(event: &WatchEvent, token: Option<&WatchToken>, encoding: Encoding, paint: Paint) -> String {
    let (group, index, name, what, version) = match event {
        WatchEvent::Current { group, row } => {
            let what = format!("{} = {}", visible(&row.key), encoding.visible(&row.value.value));
            (group, String::new(), "current", what, row.value.version.0)
        }
        WatchEvent::Change { group, change } => {
            let key = visible(&change.key);
            let (what, version) = match &change.kind {
                ChangeKind::Put(put) => (format!("{key} = {}", encoding.visible(&put.value)), put.version.0),
                ChangeKind::Delete { version } | ChangeKind::Expire { version } => (key, version.0),
            };
            (group, change.position.index.0.to_string(), name_of(&change.kind), what, version)
        }
        WatchEvent::CurrentComplete => return format!("{}\n", paint.dim("(end of the current values)")),
        WatchEvent::Progress(progress) => return progress_line(progress, token, paint),
    };
    let start = format!("{:<6} {index:>12}  {name:<8} ", group.to_string());
    let end = format!("  (version {version})");
    let what = match paint.columns() {
        Some(columns) => shorten(&what, columns.saturating_sub(width(&start) + width(&end)).max(VALUE_COLUMNS)),
        None => what,
    };
    format!("{start}{what}{}\n", paint.dim(&end))
}

fn progress_line(progress: &WatchProgress, token: Option<&WatchToken>, paint: Paint) -> String {
    let index = progress.position.cursor.position.index.0;
    let fresh = match progress.staleness {
        Some(bound) => format!("at most {} old", latency(bound)),
        None => "age unknown".to_owned(),
    };
    let token = token.map(ToString::to_string).unwrap_or_default();
    let group = progress.group.to_string();
    let line = format!("{group:<6} {index:>12}  {:<8} {fresh}, {token}", "progress");
    format!("{}\n", paint.dim(&line))
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_client::{Change, GroupId, Version};
    use fulcrum_types::{Epoch, Index, LogPosition, ReplicatedTime};

    fn event(kind: ChangeKind) -> WatchEvent {
        let change = Change {
            position: LogPosition { epoch: Epoch(2), index: Index(17) },
            ordinal: 0,
            time: ReplicatedTime(99),
            key: "k\n".into(),
            kind,
        };
        WatchEvent::Change { group: GroupId(3), change }
    }

    #[test]
    fn a_change_is_one_line() {
        let put = event(ChangeKind::Put(Versioned { value: "v\tw".into(), version: Version(17), expires_at_ms: 0 }));
        let shown = line(&put, None, Encoding::Text, Paint::plain());
        assert_eq!(shown, "g3               17  put      k\\n = v\\tw  (version 17)\n");
        let narrow = line(&put, None, Encoding::Text, Paint::plain().fitting(60));
        assert!(width(narrow.trim_end()) <= 60, "{narrow}");
        let expired = event(ChangeKind::Expire { version: Version(5) });
        let shown = line(&expired, None, Encoding::Text, Paint::plain());
        assert_eq!(shown, "g3               17  expire   k\\n  (version 5)\n");
        assert_eq!(
            as_json(&expired, None, Encoding::Text),
            json!({"event": "expire", "group": 3, "epoch": 2, "index": 17, "ordinal": 0, "time_ms": 99,
                "key": "k\n", "version": 5})
        );
    }
}
