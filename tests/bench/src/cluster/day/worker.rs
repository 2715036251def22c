//! Runs clients on their own thread, so that they do not wait for other work of this process.

use anyhow::{Context, Result};
use tokio::sync::oneshot;
use tokio::task::LocalSet;

/// A task with its own thread and runtime. Dropping this value cancels the task.
pub(super) struct Worker<T>(oneshot::Receiver<Result<T>>);

impl<T: Send + 'static> Worker<T> {
    pub(super) fn start(task: impl AsyncFnOnce() -> Result<T> + Send + 'static) -> Self {
        let (mut sender, receiver) = oneshot::channel();
        std::thread::spawn(move || {
            let until_cancelled = async {
                tokio::select! {
                    result = Box::pin(task()) => result,
                    () = sender.closed() => anyhow::bail!("cancelled"),
                }
            };
            let result = crate::runtime().and_then(|runtime| LocalSet::new().block_on(&runtime, until_cancelled));
            // A cancelled task has no receiver.
            let _ = sender.send(result);
        });
        Self(receiver)
    }

    pub(super) async fn result(self) -> Result<T> {
        self.0.await.context("a thread of the benchmark panicked")?
    }
}
