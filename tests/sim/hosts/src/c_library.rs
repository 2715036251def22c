//! Replaces the clock and the random numbers of the C library, because libraries bypass Fulcrum's seams.
//!
//! h2 forgets a reset stream after one second, hyper sends the date, and each `HashMap` has a random order. With the
//! real sources, a seed would not replay on a busy machine. Other threads get the results of the kernel.
#![expect(unsafe_code, reason = "only an exported symbol can replace a function of the C library")]

use crate::world;
use libc::{c_int, c_uint, c_void, clockid_t, timespec};
use std::cell::Cell;
use std::time::Duration;

thread_local! {
    /// The state of this thread's random numbers. `None` unless the thread runs a simulation.
    static RANDOM: Cell<Option<u64>> = const { Cell::new(None) };
}

/// Lets the calls of this thread return simulated values.
pub(crate) fn replace(seed: u64) {
    RANDOM.set(Some(seed));
}

#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: clockid_t, result: *mut timespec) -> c_int {
    let start_ms = match (RANDOM.get(), clock) {
        (Some(_), libc::CLOCK_REALTIME) => world::EPOCH_MS,
        (Some(_), libc::CLOCK_MONOTONIC) => world::UPTIME_MS,
        // SAFETY: The system call has the contract of this function.
        _ => return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, result) } as c_int,
    };

    let time = Duration::from_millis(start_ms) + world::elapsed();
    // SAFETY: The caller passes a pointer that is valid for writes.
    unsafe { result.write(timespec { tv_sec: time.as_secs() as _, tv_nsec: time.subsec_nanos().into() }) };
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut c_void, length: usize, flags: c_uint) -> isize {
    let Some(state) = RANDOM.get() else {
        // SAFETY: The system call has the contract of this function.
        return unsafe { libc::syscall(libc::SYS_getrandom, buffer, length, flags) } as isize;
    };

    let mut random = fastrand::Rng::with_seed(state);
    for offset in 0..length {
        // SAFETY: The caller passes a buffer of `length` bytes.
        unsafe { buffer.cast::<u8>().add(offset).write(random.u8(..)) };
    }
    RANDOM.set(Some(random.get_seed()));
    length as isize
}
