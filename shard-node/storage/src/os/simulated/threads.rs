//! Simulated threads and channels. Outside a simulation, they behave like those of the standard library.

use super::machine::Machine;
use parking_lot::Mutex;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError, Sender, TryRecvError};
use std::thread;
use std::time::Duration;

/// A wait without a timeout counts as a deadlock after this time.
const FOREVER: Duration = Duration::from_secs(3_600);

pub(crate) struct JoinHandle<T> {
    thread: thread::JoinHandle<thread::Result<T>>,
    /// The thread holds a clone until it ends.
    alive: Arc<()>,
}

/// Starts a thread with the machine and the planted bug of the current thread.
pub(crate) fn spawn<T: Send + 'static>(
    name: &str,
    run: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    let builder = thread::Builder::new().name(name.into());
    let alive = Arc::new(());

    // Outside a simulation, the thread runs freely.
    let Some(machine) = Machine::current() else {
        return Ok(JoinHandle { thread: builder.spawn(|| Ok(run()))?, alive });
    };

    #[cfg(planted)]
    let bug = fulcrum_types::planted::of("storage").find(|name| fulcrum_types::planted::is_active(name));

    // The new thread waits for its turn, and passes the turn on when it ends, even after a panic.
    let thread = builder.spawn({
        let machine = machine.clone();
        let alive = alive.clone();
        move || {
            #[cfg(planted)]
            let _active = bug.map(fulcrum_types::planted::activate);
            machine.enter();
            machine.scheduler.await_turn();
            let result = catch_unwind(AssertUnwindSafe(run));
            drop(alive);
            machine.scheduler.pass_turn();
            result
        }
    })?;

    // The thread is due at once, but runs only when the current one waits.
    machine.scheduler.add_waiter(thread.thread().clone(), Duration::ZERO, || true);
    Ok(JoinHandle { thread, alive })
}

impl<T> JoinHandle<T> {
    pub(crate) fn join(self) -> thread::Result<T> {
        if let Some(machine) = Machine::current() {
            let alive = Arc::downgrade(&self.alive);
            machine.scheduler.wait(FOREVER, move || alive.strong_count() == 1);
            assert_eq!(Arc::strong_count(&self.alive), 1, "a storage thread does not end");
        }
        self.thread.join()?
    }
}

pub(crate) fn channel<T>() -> (Sender<T>, Receiver<T>) {
    let (sender, channel) = mpsc::channel();
    (sender, Receiver(Arc::new(Mutex::new(Inbox { channel, peeked: None }))))
}

pub(crate) struct Receiver<T>(Arc<Mutex<Inbox<T>>>);

struct Inbox<T> {
    channel: mpsc::Receiver<T>,
    /// The next message, if the scheduler has taken it from the channel.
    peeked: Option<T>,
}

impl<T> Inbox<T> {
    fn take(&mut self) -> Result<T, TryRecvError> {
        self.peeked.take().map_or_else(|| self.channel.try_recv(), Ok)
    }

    fn is_ready(&mut self) -> bool {
        let next = self.take();
        let is_ready = !matches!(next, Err(TryRecvError::Empty));
        self.peeked = next.ok();
        is_ready
    }
}

impl<T: Send + 'static> Receiver<T> {
    pub(crate) fn try_recv(&self) -> Result<T, TryRecvError> {
        self.0.lock().take()
    }

    pub(crate) fn recv(&self) -> Result<T, RecvTimeoutError> {
        self.recv_timeout(FOREVER)
    }

    pub(crate) fn recv_timeout(&self, timeout: Duration) -> Result<T, RecvTimeoutError> {
        let Some(machine) = Machine::current() else {
            return self.0.lock().channel.recv_timeout(timeout);
        };

        let inbox = self.0.clone();
        machine.scheduler.wait(timeout, move || inbox.lock().is_ready());
        self.try_recv().map_err(|error| match error {
            TryRecvError::Empty => RecvTimeoutError::Timeout,
            TryRecvError::Disconnected => RecvTimeoutError::Disconnected,
        })
    }
}
