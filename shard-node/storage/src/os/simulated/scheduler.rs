//! Simulated time. The threads are real, but only one runs at a time. It runs until it waits: for the disk, a timer, a
//! channel or another thread. The clock advances only while all threads wait. A thread must therefore hold no lock
//! while it waits.

use fastrand::Rng;
use fulcrum_types::Mono;
use parking_lot::Mutex;
use std::thread::{self, Thread, ThreadId};
use std::time::Duration;

/// Decides which thread runs.
pub(super) struct Scheduler(Mutex<Schedule>);

struct Schedule {
    now: Mono,
    random: Rng,
    running: ThreadId,
    waiters: Vec<Waiter>,
}

struct Waiter {
    thread: Thread,
    deadline: Mono,
    is_ready: Box<dyn Fn() -> bool + Send>,
}

impl Scheduler {
    pub(crate) fn new(random: Rng) -> Self {
        Self(Mutex::new(Schedule { now: Mono(0), random, running: thread::current().id(), waiters: Vec::new() }))
    }

    pub(crate) fn now(&self) -> Mono {
        self.0.lock().now
    }

    /// Lets the other threads run until the condition holds or the time is over.
    pub(super) fn wait(&self, timeout: Duration, is_ready: impl Fn() -> bool + Send + 'static) {
        self.add_waiter(thread::current(), timeout, is_ready);
        self.pass_turn();
        self.await_turn();
    }

    pub(super) fn add_waiter(&self, thread: Thread, timeout: Duration, is_ready: impl Fn() -> bool + Send + 'static) {
        let deadline = self.now() + timeout;
        self.0.lock().waiters.push(Waiter { thread, deadline, is_ready: Box::new(is_ready) });
    }

    /// Wakes the thread that is due first. Chance decides between threads that are due together.
    pub(super) fn pass_turn(&self) {
        let mut schedule = self.0.lock();
        let Schedule { now, random, running, waiters } = &mut *schedule;
        for waiter in waiters.iter_mut().filter(|waiter| (waiter.is_ready)()) {
            waiter.deadline = *now;
        }
        let first = (0..waiters.len()).min_by_key(|index| (waiters[*index].deadline, random.u32(..)));
        let Some(first) = first else { return };

        let next = waiters.swap_remove(first);
        *now = next.deadline;
        *running = next.thread.id();
        drop(schedule);
        next.thread.unpark();
    }

    pub(super) fn await_turn(&self) {
        while self.0.lock().running != thread::current().id() {
            thread::park();
        }
    }
}
