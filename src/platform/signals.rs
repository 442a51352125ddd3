//! Effects of wrappers such as `nohup` and `timeout` on the signals of the process.

use std::{mem, ptr, time::Duration};

/// Time in which further signals count as copies of the first. `timeout` signals both its child and
/// its process group. A person takes longer to repeat Ctrl-C.
pub const SIGNAL_COPY_TIME: Duration = Duration::from_millis(100);

/// Returns true if this process ignores SIGHUP. A handler would replace this setting, also for the
/// programs that the process starts.
pub fn is_hangup_ignored() -> bool {
    // SAFETY: all zeros are a valid action, and without a new action the call only reads.
    unsafe {
        let mut installed: libc::sigaction = mem::zeroed();
        libc::sigaction(libc::SIGHUP, ptr::null(), &mut installed);
        installed.sa_sigaction == libc::SIG_IGN
    }
}
