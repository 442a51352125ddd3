//! Detects that the process was started with SIGHUP ignored, as by `nohup`.

use std::{mem, ptr};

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
