//! Stops the real monotonic clock for the thread that simulates. Libraries such as h2 have timers on that clock,
//! so a run would otherwise depend on how busy the machine is.

use std::cell::Cell;
use std::ffi::c_int;

thread_local! {
    static STOPPED_AT: Cell<Option<libc::timespec>> = const { Cell::new(None) };
}

/// For the rest of this thread's life.
pub fn stop() {
    let mut now = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `now` may be written.
    assert_eq!(unsafe { clock_gettime(libc::CLOCK_MONOTONIC, &raw mut now) }, 0);
    STOPPED_AT.set(Some(now));
}

/// Takes the place of `clock_gettime(2)` of the C library.
///
/// # Safety
/// As the system's: `time` may be written.
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: libc::clockid_t, time: *mut libc::timespec) -> c_int {
    if clock == libc::CLOCK_MONOTONIC
        && let Some(stopped) = STOPPED_AT.get()
    {
        // SAFETY: as the caller promises.
        unsafe { time.write(stopped) };
        return 0;
    }

    // SAFETY: the same call, made to the kernel.
    let status = unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) };
    c_int::try_from(status).expect("0 or -1")
}

#[test]
fn a_seed_sees_no_real_time_pass() {
    let elapsed = crate::random::isolated(1, |_| {
        let began = std::time::Instant::now();
        std::thread::sleep(std::time::Duration::from_millis(2));
        began.elapsed()
    });
    assert!(elapsed.is_zero());
}
