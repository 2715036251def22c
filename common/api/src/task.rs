//! Runs futures concurrently, in new tasks or within the current one.
//!
//! Tokio and `futures` compile about 100 functions for each type of future that they spawn or join. The functions here
//! box their futures first, so that all callers share that code. For the same reason, box the futures of a `JoinSet`.

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::task::JoinHandle;

/// Runs `work` in a new task of the current runtime. The task goes on if the handle is dropped.
///
/// # Panics
/// This thread is outside a runtime.
pub fn spawn<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    #[allow(clippy::disallowed_methods, reason = "this function is the replacement")]
    tokio::spawn(work.boxed())
}

/// Runs all futures concurrently, and returns their outputs in the same order.
pub fn join_all<'a, T: Send + 'a>(
    futures: impl IntoIterator<Item: Future<Output = T> + Send + 'a>,
) -> BoxFuture<'a, Vec<T>> {
    join_boxed(box_all(futures)).boxed()
}

/// Like [`join_all`], but ends with an error of one future, and cancels the others.
pub fn try_join_all<'a, T: Send + 'a, E: Send + 'a>(
    futures: impl IntoIterator<Item: Future<Output = Result<T, E>> + Send + 'a>,
) -> BoxFuture<'a, Result<Vec<T>, E>> {
    try_join_boxed(box_all(futures)).boxed()
}

fn box_all<'a, T>(futures: impl IntoIterator<Item: Future<Output = T> + Send + 'a>) -> Vec<BoxFuture<'a, T>> {
    let mut boxed = Vec::new();
    for future in futures {
        boxed.push(future.boxed());
    }
    boxed
}

/// Each future stores its output itself, so the joined futures have one type for all `T`.
async fn join_boxed<T: Send>(futures: Vec<BoxFuture<'_, T>>) -> Vec<T> {
    let mut outputs = Vec::new();
    outputs.resize_with(futures.len(), || None);

    let mut storing = Vec::new();
    for (future, output) in futures.into_iter().zip(&mut outputs) {
        storing.push(async move { *output = Some(future.await) }.boxed());
    }
    futures::future::join_all(storing).await;
    outputs.into_iter().flatten().collect()
}

async fn try_join_boxed<T: Send, E: Send>(futures: Vec<BoxFuture<'_, Result<T, E>>>) -> Result<Vec<T>, E> {
    let mut outputs = Vec::new();
    outputs.resize_with(futures.len(), || None);

    let mut storing = Vec::new();
    for (future, output) in futures.into_iter().zip(&mut outputs) {
        storing.push(async move { future.await.map(|value| *output = Some(value)) }.boxed());
    }
    futures::future::try_join_all(storing).await?;
    Ok(outputs.into_iter().flatten().collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;
    use tokio::time::{Instant, sleep};

    async fn after<T>(seconds: u64, output: T) -> T {
        sleep(Duration::from_secs(seconds)).await;
        output
    }

    #[tokio::test(start_paused = true)]
    async fn joined_futures_run_concurrently_and_keep_their_order() {
        let began = Instant::now();
        assert_eq!(join_all([after(3, 'a'), after(1, 'b'), after(2, 'c')]).await, ['a', 'b', 'c']);
        assert_eq!(began.elapsed().as_secs(), 3);

        let results: [Result<_, ()>; 2] = [Ok('a'), Ok('b')];
        assert_eq!(try_join_all([after(2, results[0]), after(1, results[1])]).await, Ok(vec!['a', 'b']));
    }

    #[tokio::test(start_paused = true)]
    async fn an_error_ends_a_join_before_the_other_futures() {
        let began = Instant::now();
        assert_eq!(try_join_all([after(9, Ok('a')), after(1, Err("failed"))]).await, Err("failed"));
        assert_eq!(began.elapsed().as_secs(), 1);
    }
}
