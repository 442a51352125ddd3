//! The signal handler for crashes in the store. It calls only async-signal-safe functions.

use std::{
    env,
    ffi::{CString, c_int, c_void},
    mem,
    os::unix::ffi::OsStrExt,
    path::Path,
    process, ptr,
    sync::{
        OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use super::{IS_IN_STORE, IS_INSTALLED};
use crate::restart::{self, CRASHES_VARIABLE};

const SIGNALS: [(c_int, &str); 5] = [
    (libc::SIGSEGV, "SIGSEGV"),
    (libc::SIGBUS, "SIGBUS"),
    (libc::SIGABRT, "SIGABRT"),
    (libc::SIGFPE, "SIGFPE"),
    (libc::SIGILL, "SIGILL"),
];
/// Maximum number of consecutive restarts. A crash that recurs so often is not cured by a repair.
pub(super) const RESTARTS_MAX: u32 = 4;
/// Time after which a run no longer counts as the consequence of earlier crashes. Longer than the
/// start with the largest store.
const STABLE_AFTER: Duration = Duration::from_secs(600);
/// Time in milliseconds that the message may wait for space in a full pipe. Equals the wait of the
/// server's log at an exit.
const STDERR_TIMEOUT_MILLIS: c_int = 1000;

static PLAN: OnceLock<CrashPlan> = OnceLock::new();
/// Set by the first thread that reports a crash.
static IS_REPORTING: AtomicBool = AtomicBool::new(false);
/// Set when the main thread must restart the process.
static IS_RESTARTING: AtomicBool = AtomicBool::new(false);

/// Everything that the handler needs and cannot allocate.
struct CrashPlan {
    marker: Option<CString>,
    /// The reason and the line for standard error, for each of `SIGNALS`.
    texts: [(String, String); SIGNALS.len()],
    previous: [libc::sigaction; SIGNALS.len()],
    installed_at: Instant,
    /// Variable for the next run after a first crash.
    first_crash: CString,
    /// Variable for the next run after a repeated crash, or `None` at the limit.
    next_crash: Option<CString>,
}

/// Installs the handler, once for the process. With a `marker`, a crash in the store creates that
/// file and restarts the process if [`restart::prepare`] was called. In every other case, the
/// process exits with status 1.
pub fn install(marker: Option<&Path>) {
    let plan = PLAN.get_or_init(|| {
        let crashes = env::var(CRASHES_VARIABLE).ok();
        let crashes: u32 = crashes.and_then(|text| text.parse().ok()).unwrap_or(0);
        let variable = |count: u32| {
            CString::new(format!("{CRASHES_VARIABLE}={count}")).expect("the text has no zero")
        };
        CrashPlan {
            marker: marker.and_then(|path| CString::new(path.as_os_str().as_bytes()).ok()),
            texts: SIGNALS.map(|(_, name)| texts(name, marker.is_some())),
            previous: SIGNALS.map(|(signal, _)| {
                // SAFETY: all zeros are a valid action, and the call only stores the current one.
                unsafe {
                    let mut action = mem::zeroed();
                    libc::sigaction(signal, ptr::null(), &mut action);
                    action
                }
            }),
            installed_at: Instant::now(),
            first_crash: variable(1),
            next_crash: (crashes < RESTARTS_MAX).then(|| variable(crashes + 1)),
        }
    });
    for ((signal, _), mut action) in SIGNALS.into_iter().zip(plan.previous) {
        action.sa_sigaction = on_signal as *const () as usize;
        action.sa_flags = libc::SA_SIGINFO | libc::SA_ONSTACK;
        // SAFETY: the handler has the signature for `SA_SIGINFO`, and is async-signal-safe.
        unsafe {
            libc::sigfillset(&mut action.sa_mask);
            libc::sigaction(signal, &action, ptr::null_mut());
        }
    }
    // SAFETY: the callback allocates nothing, ignores its argument and can run on any thread.
    unsafe { libmimalloc_sys::mi_register_error(Some(on_allocator_error), ptr::null_mut()) };
    IS_INSTALLED.store(true, Ordering::Relaxed);
}

/// Ends the thread's access to the store if an allocation fails. The abort that follows would
/// otherwise count as damage, and a repair would discard intact data.
extern "C" fn on_allocator_error(code: c_int, _argument: *mut c_void) {
    if code == libc::ENOMEM {
        IS_IN_STORE.set(None);
        abort_if_stderr_is_blocked();
    }
}

/// Aborts the process if standard error stays full for a second. The standard library reports a
/// panic or a lack of memory there, and would wait without a limit.
pub fn abort_if_stderr_is_blocked() {
    if is_stderr_blocked() {
        process::abort();
    }
}

fn is_stderr_blocked() -> bool {
    let mut stderr = libc::pollfd {
        fd: libc::STDERR_FILENO,
        events: libc::POLLOUT,
        revents: 0,
    };
    // SAFETY: the pointer is that of one entry.
    unsafe { libc::poll(&mut stderr, 1, STDERR_TIMEOUT_MILLIS) == 0 }
}

fn texts(signal: &str, is_server: bool) -> (String, String) {
    let reason = format!("the store is damaged: an access to its file crashed with {signal}");
    let remedy = "check the disk; fatedutl doctor names the damaged records, and fatedutl salvage \
                  saves the intact ones";
    let line = match is_server {
        true => format!("{{\"level\":\"error\",\"msg\":\"{reason}; {remedy}\"}}\n"),
        false => format!("Error: {reason}; {remedy}\n"),
    };
    (reason + "\n", line)
}

extern "C" fn on_signal(signal: c_int, info: *mut libc::siginfo_t, _context: *mut c_void) {
    let position = SIGNALS.iter().position(|(number, _)| *number == signal);
    let Some((plan, position)) = PLAN.get().zip(position) else {
        return;
    };
    // SAFETY: the system passes a valid pointer. Codes of faults are small and positive, and every
    // other signal has a sender.
    let (is_fault, is_own) = unsafe {
        let is_fault = (1..0x1_0000).contains(&(*info).si_code);
        (is_fault, is_fault || (*info).si_pid() == libc::getpid())
    };
    let is_in_store = IS_IN_STORE
        .get()
        .is_some_and(|is_inside| is_inside || (is_fault && signal == libc::SIGBUS));
    if is_own && is_in_store && !IS_REPORTING.swap(true, Ordering::SeqCst) {
        plan.report(position);
    }
    while IS_REPORTING.load(Ordering::SeqCst) {
        if IS_RESTARTING.load(Ordering::SeqCst)
            && restart::main_thread() == Some(restart::current_thread())
        {
            plan.restart();
        }
        thread::sleep(Duration::from_millis(1));
    }
    // SAFETY: the action was installed before. A fault recurs when the handler returns.
    unsafe {
        libc::sigaction(signal, &plan.previous[position], ptr::null_mut());
        if !is_fault {
            libc::raise(signal);
        }
    }
}

impl CrashPlan {
    /// Writes the message and the marker, and passes control to the main thread. Another thread
    /// would pass its lower priority on to the next run.
    fn report(&self, position: usize) {
        let (reason, line) = &self.texts[position];
        if !is_stderr_blocked() {
            write(libc::STDERR_FILENO, line);
        }
        let Some(marker) = &self.marker else { exit() };
        let flags = libc::O_WRONLY | libc::O_CREAT | libc::O_APPEND | libc::O_CLOEXEC;
        // SAFETY: the path is a C string.
        let file = unsafe { libc::open(marker.as_ptr(), flags, 0o600) };
        write(file, reason);
        // SAFETY: the call accesses no memory.
        unsafe { libc::fsync(file) };
        let Some(main_thread) = restart::main_thread() else {
            exit()
        };
        if main_thread != restart::current_thread() {
            // SAFETY: the main thread exists as long as the process.
            unsafe { libc::pthread_kill(main_thread as libc::pthread_t, libc::SIGABRT) };
        }
        // A signal that followed the start of the restart could end the next run.
        IS_RESTARTING.store(true, Ordering::SeqCst);
    }

    fn restart(&self) -> ! {
        discard_pending_abort();
        let variable = match self.installed_at.elapsed() < STABLE_AFTER {
            true => self.next_crash.as_ref(),
            false => Some(&self.first_crash),
        };
        if let Some(variable) = variable {
            let _failure = restart::exec_with(variable.as_ptr());
        }
        exit()
    }
}

/// Discards the signal of a report, which is pending if the main thread has crashed too. The
/// restart would unblock it, and the stack for signals may have no space for a second handler.
fn discard_pending_abort() {
    // SAFETY: all zeros are a valid action, and the second call restores the installed one.
    unsafe {
        let [mut ignore, mut installed]: [libc::sigaction; 2] = mem::zeroed();
        ignore.sa_sigaction = libc::SIG_IGN;
        libc::sigaction(libc::SIGABRT, &ignore, &mut installed);
        libc::sigaction(libc::SIGABRT, &installed, ptr::null_mut());
    }
}

/// Writes a short text. A failure cannot be reported.
fn write(descriptor: c_int, text: &str) {
    // SAFETY: the pointer and the length are those of the text.
    unsafe { libc::write(descriptor, text.as_ptr().cast(), text.len()) };
}

fn exit() -> ! {
    // SAFETY: the call has no preconditions.
    unsafe { libc::_exit(1) }
}
