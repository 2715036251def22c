//! The order of the messages, and the size of the window.

use super::*;
use tokio::sync::mpsc;
use tokio::time::sleep;

const PAGE_TIME: Duration = Duration::from_secs(5);

/// A page that deletes 10 keys and skips one.
#[derive(Clone)]
struct Page {
    takes_ms: u64,
    key_bytes: usize,
    error: Option<RequestError>,
}

fn page(takes_ms: u64) -> Page {
    Page { takes_ms, key_bytes: 100, error: None }
}

fn failing(takes_ms: u64, error: RequestError) -> Page {
    Page { error: Some(error), ..page(takes_ms) }
}

struct Outcome {
    /// The deleted keys, the skipped keys, and the number of pages before the token of each message.
    messages: Vec<(u64, u64, u8)>,
    result: Result<DeleteRangeProgress, RequestError>,
    /// The pages in flight after each begin.
    in_flight: Vec<usize>,
}

/// Runs these pages. With a `stop`, the range goes on after them.
async fn run(groups: usize, pages: &[Page], stop: Option<RequestError>) -> Outcome {
    let (client, mut stream) = mpsc::channel(pages.len());
    let mut on_message = || ();
    let mut window = Window::new(groups, PAGE_TIME, &mut on_message);
    let mut in_flight = Vec::new();
    let token = |pages_before: usize| Bytes::from(vec![pages_before as u8]);

    for (number, Page { takes_ms, key_bytes, error }) in pages.iter().cloned().enumerate() {
        window.await_room().await;
        if window.has_failed() {
            break;
        }
        let is_last = number + 1 == pages.len() && stop.is_none();
        let next_token = if is_last { Bytes::new() } else { token(number + 1) };
        let place = client.try_reserve().unwrap();
        let deletes = async move {
            sleep(Duration::from_millis(takes_ms)).await;
            (DeleteRangeProgress { deleted: 10, skipped: 1, ..DeleteRangeProgress::default() }, error)
        };
        let pending =
            PendingPage { place, began: Instant::now(), key_bytes, previous_token: token(number), next_token };
        window.begin(pending, Box::pin(deletes));
        in_flight.push(window.pages.len());
    }

    let result = window.finish(stop).await;
    let sent = std::iter::from_fn(|| stream.try_recv().ok()).map(Result::unwrap);
    Outcome {
        messages: sent.map(|sent| (sent.deleted, sent.skipped, sent.resume_token[0])).collect(),
        result,
        in_flight,
    }
}

#[tokio::test(start_paused = true)]
async fn pages_are_reported_in_their_order_and_the_last_one_is_returned() {
    let outcome = run(8, &[page(300), page(200), page(100), page(0)], None).await;
    assert_eq!(outcome.messages, [(10, 1, 1), (10, 1, 2), (10, 1, 3)]);
    assert!(outcome.result.is_ok_and(|last| last.deleted == 10 && last.resume_token.is_empty()));
}

#[tokio::test(start_paused = true)]
async fn no_token_passes_a_failed_page_and_an_unknown_outcome_is_not_hidden() {
    let unknown = RequestError::Unknown { reason: "no response".into() };
    let overloaded = failing(500, RequestError::Overloaded);
    for (later, expected) in [(page(0), RequestError::Overloaded), (failing(900, unknown.clone()), unknown)] {
        let outcome = run(8, &[page(10), overloaded.clone(), later, page(0), page(0)], None).await;
        assert_eq!(outcome.messages, [(10, 1, 1), (30, 0, 1)]);
        assert_eq!(outcome.result, Err(expected));
        assert_eq!(outcome.in_flight.len(), 4, "no page begins after the failure");
    }
}

#[tokio::test(start_paused = true)]
async fn a_stop_waits_for_the_pages_in_flight() {
    let outcome = run(8, &[page(200), page(100)], Some(RequestError::Reconnect)).await;
    assert_eq!(outcome.messages, [(10, 1, 1), (10, 1, 2)]);
    assert_eq!(outcome.result, Err(RequestError::Reconnect));
}

#[tokio::test(start_paused = true)]
async fn slow_pages_large_keys_and_many_groups_keep_the_window_small() {
    let large = Page { key_bytes: 3 << 20, ..page(100) };
    for (groups, page, most) in [(8, page(100), PAGES_MAX), (256, page(100), 4), (1_024, page(100), 1), (8, large, 3)] {
        assert_eq!(run(groups, &vec![page; 40], None).await.in_flight.into_iter().max(), Some(most));
    }
    let slowing = [vec![page(100); 30], vec![page(2_000); 30]].concat();
    assert_eq!(run(8, &slowing, None).await.in_flight[50..], [1; 10]);
}
