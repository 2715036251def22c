//! Tests of recorded spans and of sampling.

use super::*;
use fulcrum_types::RequestError;
use std::sync::{Arc, Mutex};

#[derive(Clone, Default)]
struct Kept(Arc<Mutex<Vec<FinishedSpan>>>);

impl Sink for Kept {
    fn take(&self, record: FinishedSpan) {
        self.0.lock().unwrap().push(record);
    }
}

impl Kept {
    fn all(&self) -> Vec<FinishedSpan> {
        std::mem::take(&mut self.0.lock().unwrap())
    }
}

fn recorder(ratio: f64) -> (Recorder, Kept) {
    let kept = Kept::default();
    (Recorder::new(kept.clone(), ratio), kept)
}

#[test]
fn a_child_span_lies_within_its_parent_and_has_an_outcome() {
    let (recorder, kept) = recorder(1.0);
    let mut parent = recorder.root(SpanSide::Server, "parent");
    parent.set("fulcrum.group", 7);
    let context = parent.context().unwrap();
    let mut child = recorder.child(SpanSide::Client, "child", context);
    child.event(|| "retried".into());
    child.end(Some(&RequestError::Fenced));
    parent.end(None);
    let [child, parent] = <[FinishedSpan; 2]>::try_from(kept.all()).unwrap();
    assert_eq!((parent.context, parent.parent), (context, None));
    assert_eq!((child.context.trace, child.parent), (context.trace, Some(context.span)));
    assert!(parent.start <= child.start && child.start <= child.end && child.end <= parent.end);
    assert!(child.events[0].0 >= child.start && child.events[0].0 <= child.end);
    assert_eq!(child.failed.unwrap().code, "FENCED");
    assert!(child.attributes.contains(&("fulcrum.outcome", "FENCED".into())));
    assert_eq!(parent.attributes, [("fulcrum.group", Value::Number(7)), ("fulcrum.outcome", "ok".into())]);
}

#[test]
fn a_dropped_span_counts_as_cancelled() {
    let (recorder, kept) = recorder(1.0);
    drop(recorder.always_root(SpanSide::Internal, "dropped"));
    assert_eq!(kept.all()[0].attributes, [("fulcrum.outcome", "cancelled".into())]);
}

#[test]
fn the_ratio_determines_how_many_traces_start() {
    for (ratio, least, most) in [(0.0, 0, 0), (0.1, 700, 1300), (1.0, 10_000, 10_000)] {
        let (recorder, kept) = recorder(ratio);
        (0..10_000).for_each(|_| drop(recorder.root(SpanSide::Server, "one")));
        let begun = kept.all();
        assert!((least..=most).contains(&begun.len()), "{ratio}: {}", begun.len());
        let ids: std::collections::BTreeSet<_> = begun.iter().map(|record| record.context.trace).collect();
        assert_eq!(ids.len(), begun.len());
    }
}

#[test]
fn requested_traces_are_recorded_at_any_ratio() {
    let (recorder, kept) = recorder(0.0);
    recorder.always_root(SpanSide::Client, "wanted").end(None);
    assert_eq!(kept.all().len(), 1);
}

/// This test needs a process without a recorder. In this crate, only the telemetry test installs a recorder, and that
/// recorder exports nothing.
#[test]
fn without_a_recorder_only_sampled_contexts_are_forwarded() {
    let sampled = TraceContext { trace: 5, span: 6, sampled: true };
    let passing = Span::forwarding(sampled);
    assert_eq!((passing.context(), passing.is_recorded()), (Some(sampled), false));
    let unsampled = TraceContext { sampled: false, ..sampled };
    assert_eq!(begin(SpanSide::Server, "no", Some(unsampled)).context(), None);
    assert_eq!(follow(SpanSide::Server, "no", None).context(), None);
    assert_eq!(Span::none().child(SpanSide::Client, "no").context(), None);
}
