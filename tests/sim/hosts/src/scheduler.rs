//! Advances the network, the disks and all threads in steps of 1 ms.

use crate::host::Host;
use crate::{disks, logs, sockets, world};
use fulcrum_api::platform::{self, Job, Platform, Port, Socket, Thread};
use fulcrum_api::task;
use futures::future::{BoxFuture, LocalBoxFuture};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use std::cell::Cell;
use std::io;
use std::net::SocketAddr;
use std::sync::Once;
use std::time::Duration;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::task::JoinHandle;

const STEP: Duration = Duration::from_millis(1);
/// A simulation that hangs ends after this simulated time.
const TIME_LIMIT: Duration = Duration::from_secs(20 * 60);

thread_local! {
    static HAS_PANICKED: Cell<bool> = const { Cell::new(false) };
}

/// Runs a simulation on this thread until `main` completes.
pub(crate) fn run(seed: u64, main: LocalBoxFuture<'_, ()>) {
    // The simulator and the code under test draw from the generator of this thread.
    fastrand::seed(seed);
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    crate::c_library::replace(fastrand::u64(..));
    world::create();
    fulcrum_os::entropy::replace(|| fastrand::u64(..));
    fulcrum_os::clock::replace(world::read_clock);
    fulcrum_storage::disks::replace(&disks::MemoryDisks);
    platform::replace(&SimulatedPlatform);
    detect_panics();
    let _logs = logs::print_if_asked();

    let mut threads = Threads(Vec::new());
    let mut test = SimulatedThread::new(Host::named("test"), main.map(|()| Box::new(|| ()) as Job).boxed_local());
    let mut is_running = true;
    while is_running {
        world::with(|world| world.network.deliver());
        disks::complete_batches();
        is_running = test.step();
        threads.step();

        assert!(!HAS_PANICKED.get(), "a task has panicked after {:?} with seed {seed}", world::elapsed());
        assert!(world::elapsed() < TIME_LIMIT, "the simulation has not ended after {TIME_LIMIT:?} with seed {seed}");
        world::advance();
    }
}

/// Tokio hides the panic of a task whose result no other task reads.
fn detect_panics() {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let print = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            HAS_PANICKED.set(true);
            print(panic);
        }));
    });
}

/// All threads except that of the test.
struct Threads(Vec<SimulatedThread<'static>>);

impl Threads {
    fn step(&mut self) {
        world::with(|world| self.0.append(&mut world.started));
        self.0.retain_mut(SimulatedThread::step);
    }
}

/// Tasks need the world when they are dropped, so the world must not be the last owner of any.
impl Drop for Threads {
    fn drop(&mut self) {
        world::with(|world| self.0.append(&mut world.started));
    }
}

/// A thread of a host, with its own paused runtime.
pub(crate) struct SimulatedThread<'a> {
    host: Host,
    /// The host's number of crashes at the start of this thread.
    crashes: u64,
    /// Holds one future, and polls it only after a wake-up.
    main: FuturesUnordered<LocalBoxFuture<'a, Job>>,
    /// `None` after the end of the thread.
    runtime: Option<Runtime>,
    /// The time of the runtime. It falls behind while the host has no CPU.
    clock: Duration,
}

impl<'a> SimulatedThread<'a> {
    pub(crate) fn new(host: Host, main: LocalBoxFuture<'a, Job>) -> Self {
        let mut builder = Builder::new_current_thread();
        #[cfg(tokio_unstable)]
        builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&fastrand::u64(..).to_le_bytes()));
        // The runtime has no I/O driver, so a real socket panics.
        let runtime = builder.enable_time().start_paused(true).build().expect("a runtime without I/O needs nothing");

        host.state(|state| state.threads += 1);
        let crashes = host.state(|state| state.crashes);
        // The runtime starts at the time of the C library. If that time is simulated, the runtime has missed nothing.
        let clock = if cfg!(all(target_os = "linux", target_env = "gnu")) { world::elapsed() } else { Duration::ZERO };
        Self { host, crashes, main: FuturesUnordered::from_iter([main]), runtime: Some(runtime), clock }
    }

    /// Runs the tasks until all of them wait. Returns whether the thread lives on.
    fn step(&mut self) -> bool {
        let Some(runtime) = &self.runtime else { return false };
        if self.crashes != self.host.state(|state| state.crashes) {
            return false;
        }
        if !self.host.has_cpu() {
            return true;
        }

        world::with(|world| world.current = self.host);
        let missed = world::elapsed() - self.clock;
        self.clock += missed + STEP;
        let finish = runtime.block_on(async {
            if !missed.is_zero() {
                tokio::time::advance(missed).await;
            }
            // A paused clock advances only when no task can run. The tasks that it wakes run in the next step.
            tokio::select! {
                biased;
                () = tokio::task::unconstrained(tokio::time::sleep(STEP)) => None,
                finish = self.main.next() => finish,
            }
        });

        let Some(finish) = finish else { return true };
        self.end();
        finish();
        false
    }

    /// Drops all tasks. Their destructors may use the runtime.
    fn end(&mut self) {
        let Some(runtime) = self.runtime.take() else { return };
        world::with(|world| world.current = self.host);
        self.host.state(|state| state.threads -= 1);
        let _context = runtime.enter();
        self.main.clear();
    }
}

impl SimulatedThread<'static> {
    /// Passes the thread to the scheduler, and returns its runtime.
    pub(crate) fn start(self) -> Handle {
        let handle = self.runtime.as_ref().expect("the thread is new").handle().clone();
        world::with(|world| world.started.push(self));
        handle
    }
}

impl Drop for SimulatedThread<'_> {
    fn drop(&mut self) {
        self.end();
    }
}

struct SimulatedPlatform;

impl Platform for SimulatedPlatform {
    fn connect(&self, address: SocketAddr) -> BoxFuture<'static, io::Result<Socket>> {
        sockets::connect(address).boxed()
    }

    fn bind(&self, address: SocketAddr) -> io::Result<Box<dyn Port>> {
        sockets::bind(address)
    }

    fn cores(&self) -> usize {
        1
    }

    fn start_thread(&self, Thread { name, main, .. }: Thread) -> io::Result<Job> {
        SimulatedThread::new(Host::for_thread(&name), Box::pin(async { main().await })).start();
        Ok(Box::new(|| ()))
    }

    /// The work blocks the whole simulation, and thus takes no simulated time.
    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) -> JoinHandle<()> {
        task::spawn(async { work() })
    }
}
