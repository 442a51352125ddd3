//! System calls that only Linux has: processor time of another process, CPU affinity, and the delay
//! of syncs. `portable.rs` has the same functions for other systems.
//!  A seccomp filter delays syncs, because Go makes system calls without the C library. The filter
//! suspends a thread in `fsync` or `fdatasync` and notifies a thread of the benchmark, which
//! resumes the call after the delay. The kernel caches the result of the filter for all other
//! calls, so they keep their speed. Invariant: concurrent syncs are delayed independently of each
//! other.

use std::{
    collections::VecDeque,
    io, mem,
    os::fd::{AsRawFd, FromRawFd, OwnedFd},
    process::{Child, Command},
    ptr, thread,
    time::{Duration, Instant},
};

use crate::server::NO_SYNC_DELAY;

/// Returns the processor time of all threads of a process, including those that have ended.
pub fn process_cpu_time(pid: u32) -> io::Result<Duration> {
    let mut clock = 0;
    // SAFETY: the pointer is valid for the duration of the call.
    let code = unsafe { libc::clock_getcpuclockid(pid.cast_signed(), &raw mut clock) };
    if code != 0 {
        return Err(io::Error::from_raw_os_error(code));
    }
    let mut time = timespec(Duration::ZERO);
    // SAFETY: the pointer is valid for the duration of the call.
    check(unsafe { libc::clock_gettime(clock, &raw mut time) })?;
    Ok(Duration::new(time.tv_sec as u64, time.tv_nsec as u32))
}

/// Confines the calling thread to these CPUs.
pub fn confine_thread(cpus: &[usize]) -> io::Result<()> {
    // SAFETY: all zeros are the empty set, `CPU_SET` checks its index, and the size is that of the
    // set.
    check(unsafe {
        let mut set: libc::cpu_set_t = mem::zeroed();
        for cpu in cpus {
            libc::CPU_SET(*cpu, &mut set);
        }
        libc::sched_setaffinity(0, size_of_val(&set), &raw const set)
    })
}

/// Starts a process in which each sync takes `delay` longer.
pub fn spawn_with_sync_delay(command: &mut Command, delay: Duration) -> io::Result<Child> {
    // A filter applies to the thread that installs it and to its children, and cannot be removed.
    // A temporary thread therefore starts the process.
    let spawn = || {
        let listener = install_filter().map_err(|error| {
            io::Error::other(format!(
                "{NO_SYNC_DELAY}: seccomp failed: {error}; use Linux 5.19 or newer, outside of a \
                 sandbox that forbids seccomp notifications"
            ))
        })?;
        io::Result::Ok((listener, command.spawn()?))
    };
    let spawned = thread::scope(|scope| scope.spawn(spawn).join());
    let (listener, child) = spawned.expect("starting a process does not panic")?;
    thread::spawn(move || {
        if let Err(error) = delay_syncs(&listener, delay) {
            // Without the listener, the syncs of the server fail, and so does the measurement.
            eprintln!("fated-bench: cannot resume a sync: {error}");
        }
    });
    Ok(child)
}

/// Installs the filter for the calling thread. Returns the descriptor for its notifications.
fn install_filter() -> io::Result<OwnedFd> {
    let instruction = |code: u32, k: u32, skip_if_equal: u8| libc::sock_filter {
        code: code as u16,
        jt: skip_if_equal,
        jf: 0,
        k,
    };
    let compare = libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K;
    let number_offset = mem::offset_of!(libc::seccomp_data, nr) as u32;
    let mut instructions = [
        instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, number_offset, 0),
        instruction(compare, libc::SYS_fsync as u32, 2),
        instruction(compare, libc::SYS_fdatasync as u32, 1),
        instruction(libc::BPF_RET, libc::SECCOMP_RET_ALLOW, 0),
        instruction(libc::BPF_RET, libc::SECCOMP_RET_USER_NOTIF, 0),
    ];
    let program = libc::sock_fprog {
        len: instructions.len() as u16,
        filter: instructions.as_mut_ptr(),
    };
    // Without the second flag, a signal would restart the call and its delay. Go's runtime sends
    // signals to its own threads.
    let flags =
        libc::SECCOMP_FILTER_FLAG_NEW_LISTENER | libc::SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV;
    // SAFETY: the program and its instructions outlive the call, which copies them. A result that
    // is not negative is a new descriptor without another owner.
    unsafe {
        let (on, unused): (libc::c_ulong, libc::c_ulong) = (1, 0);
        let code = libc::prctl(libc::PR_SET_NO_NEW_PRIVS, on, unused, unused, unused);
        check(code)?;
        let mode = libc::SECCOMP_SET_MODE_FILTER;
        let listener = libc::syscall(libc::SYS_seccomp, mode, flags, &raw const program) as i32;
        check(listener)?;
        Ok(OwnedFd::from_raw_fd(listener))
    }
}

/// Resumes each suspended sync after the delay. Returns when the process has ended.
fn delay_syncs(listener: &OwnedFd, delay: Duration) -> io::Result<()> {
    // By default, the kernel may add 50 µs to each timeout.
    let slack_nanos: libc::c_ulong = 1;
    // SAFETY: the call takes no pointer.
    check(unsafe { libc::prctl(libc::PR_SET_TIMERSLACK, slack_nanos) })?;
    let mut suspended: VecDeque<(Instant, u64)> = VecDeque::new();
    loop {
        let now = Instant::now();
        let done = match suspended.front().copied() {
            Some((deadline, id)) if deadline <= now => {
                suspended.pop_front();
                resume(listener, id)
            }
            next => match poll(listener, next.map(|(deadline, _)| deadline - now)) {
                Ok(0) => Ok(()),
                Ok(events) if events & libc::POLLHUP != 0 => return Ok(()),
                Ok(_) => {
                    receive(listener).map(|id| suspended.push_back((Instant::now() + delay, id)))
                }
                Err(error) => Err(error),
            },
        };
        // `ENOENT` means that the suspended thread was killed or interrupted.
        if let Err(error) = done
            && !matches!(error.raw_os_error(), Some(libc::ENOENT | libc::EINTR))
        {
            return Err(error);
        }
    }
}

/// Waits for a notification. Returns the events of the descriptor, or zero after the timeout.
fn poll(listener: &OwnedFd, timeout: Option<Duration>) -> io::Result<i16> {
    let mut entry = libc::pollfd {
        fd: listener.as_raw_fd(),
        events: libc::POLLIN,
        revents: 0,
    };
    let timeout = timeout.map(timespec);
    let timeout = timeout.as_ref().map_or(ptr::null(), ptr::from_ref);
    // SAFETY: the pointers are valid for the duration of the call, or null where that is allowed.
    check(unsafe { libc::ppoll(&raw mut entry, 1, timeout, ptr::null()) })?;
    Ok(entry.revents)
}

/// Returns the id of the next suspended call.
fn receive(listener: &OwnedFd) -> io::Result<u64> {
    // SAFETY: the structure contains only integers, and it is the one that this request fills.
    unsafe {
        let mut call: libc::seccomp_notif = mem::zeroed();
        let request = libc::SECCOMP_IOCTL_NOTIF_RECV;
        check(libc::ioctl(listener.as_raw_fd(), request, &raw mut call))?;
        Ok(call.id)
    }
}

/// Lets the kernel execute a suspended call.
fn resume(listener: &OwnedFd, id: u64) -> io::Result<()> {
    let response = libc::seccomp_notif_resp {
        id,
        val: 0,
        error: 0,
        flags: libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE as u32,
    };
    let request = libc::SECCOMP_IOCTL_NOTIF_SEND;
    // SAFETY: the structure is the one that this request reads.
    check(unsafe { libc::ioctl(listener.as_raw_fd(), request, &raw const response) })
}

fn timespec(duration: Duration) -> libc::timespec {
    libc::timespec {
        tv_sec: duration.as_secs() as _,
        tv_nsec: duration.subsec_nanos().into(),
    }
}

fn check(result: i32) -> io::Result<()> {
    match result {
        0.. => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
