//! The serving threads of a router or coordinator.
//!
//! Each thread has a `current_thread` runtime, its share of the clients' connections, and its own streams to the
//! shard-nodes. A request stays on one thread, which halves its CPU time. All threads share the budgets and limits.

use crate::lifecycle::ServiceThread;
use fulcrum_metadata::StartError;
use std::cell::Cell;
use std::sync::OnceLock;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

/// Maximum number of serving threads.
pub(crate) const THREADS_MAX: usize = 256;

thread_local! {
    /// The number of this thread within its server. Threads that [`ServingThreads`] has not started have 0.
    static NUMBER: Cell<usize> = const { Cell::new(0) };
}

/// One value for each serving thread, created on first use.
pub struct PerThread<T>(Box<[OnceLock<Box<T>>]>);

impl<T> Default for PerThread<T> {
    fn default() -> Self {
        Self((0..THREADS_MAX).map(|_| OnceLock::new()).collect())
    }
}

impl<T> PerThread<T> {
    /// Returns the value of the current thread.
    pub fn local(&self, create: impl FnOnce() -> T) -> &T {
        self.0[NUMBER.get()].get_or_init(|| Box::new(create()))
    }

    /// Returns the value of the current thread, if it exists.
    #[must_use]
    pub fn existing(&self) -> Option<&T> {
        self.0[NUMBER.get()].get().map(|value| &**value)
    }

    /// Returns the values of all threads.
    pub fn all(&self) -> impl Iterator<Item = &T> {
        self.0.iter().filter_map(OnceLock::get).map(|value| &**value)
    }
}

/// The threads of a server. They end together when this is dropped, because a call can need a task of another thread.
pub struct ServingThreads {
    runtimes: Vec<Handle>,
    started: Vec<ServiceThread>,
    stop: CancellationToken,
}

impl ServingThreads {
    /// Starts threads until there are `count`, including the current one. The default is one for each core.
    pub async fn start(name: &str, count: Option<u32>, blocking_wait: Duration) -> Result<Self, StartError> {
        let count = match count {
            Some(count) => count as usize,
            None => fulcrum_api::platform::current().cores(),
        };

        // The current thread is number 0. The others only keep their runtimes alive, on which the listener spawns the
        // connections.
        let mut threads =
            Self { runtimes: vec![Handle::current()], started: Vec::new(), stop: CancellationToken::new() };
        for number in 1..count.min(THREADS_MAX) {
            let stop = threads.stop.clone();
            let run = async move {
                stop.cancelled().await;
                Ok(())
            };
            let open = move || async move {
                NUMBER.set(number);
                Ok((Handle::current(), run))
            };

            let (runtime, thread) = ServiceThread::start(format!("{name}-{number}"), blocking_wait, open).await?;
            threads.runtimes.push(runtime);
            threads.started.push(thread);
        }
        Ok(threads)
    }

    /// Returns the runtime of each thread, beginning with the one that has started the others.
    pub fn runtimes(&self) -> &[Handle] {
        &self.runtimes
    }
}

impl Drop for ServingThreads {
    fn drop(&mut self) {
        self.stop.cancel();
        self.started.iter_mut().for_each(ServiceThread::join);
    }
}
