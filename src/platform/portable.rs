//! Implementation with functions that every Unix has. Used on macOS.

use std::{fs::File, io, os::unix::fs::FileExt, path::Path};

/// Files are written through the page cache. A sync makes them durable.
pub const UNCACHED: Option<i32> = None;

/// Does nothing: the system reclaims the pages of a map when memory is short.
pub fn release_pages(_path: &Path, _from: u64) {}

/// Does nothing, because there is no portable way to find a map.
///
/// # Safety
///
/// No other thread may use the map during the call.
pub unsafe fn detach_map(_path: &Path) {}

/// Appends zeros until the file has a length of `bytes`, which allocates its disk space.
pub fn reserve(file: &File, bytes: u64) -> io::Result<()> {
    let zeros = [0; 4096];
    let mut at = file.metadata()?.len();
    while at < bytes {
        let length = zeros.len().min((bytes - at) as usize);
        file.write_all_at(&zeros[..length], at)?;
        at += length as u64;
    }
    Ok(())
}

/// Does nothing: the processor prefetches automatically.
#[inline]
pub fn prefetch(_line: *const u8) {}

/// Returns nothing: system-specific signals keep their default effect.
#[cfg(feature = "process")]
pub fn platform_signals() -> impl Iterator<Item = i32> {
    std::iter::empty()
}

/// Does nothing, because other systems change the priority of the whole process.
#[cfg(feature = "process")]
pub fn lower_thread_priority() {}

/// Does nothing.
#[cfg(feature = "process")]
pub fn allow_huge_pages() {}

/// Does nothing: there is no portable signal for the end of a parent process.
#[cfg(feature = "process")]
pub fn terminate_with_parent(_command: &mut std::process::Command) {}

/// Returns `None`: there is no portable source for the time that a thread waits for a processor.
#[cfg(feature = "process")]
pub fn thread_times() -> Option<[std::time::Duration; 2]> {
    None
}

/// Returns the memory of the machine.
#[cfg(feature = "process")]
pub fn memory_bytes() -> Option<u64> {
    // SAFETY: `sysconf` only reads a setting of the system.
    let setting = |name| u64::try_from(unsafe { libc::sysconf(name) }).ok();
    setting(libc::_SC_PHYS_PAGES)?.checked_mul(setting(libc::_SC_PAGESIZE)?)
}

/// Fails: there is no portable function to lock all memory.
#[cfg(feature = "process")]
pub fn lock_memory() -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Makes the system probe an idle connection and close it if the probes are not acknowledged within
/// `idle_timeout`. Unacknowledged data have the default time limit of the system.
#[cfg(feature = "process")]
pub fn set_tcp_timeout(
    socket: &impl std::os::fd::AsFd,
    idle_timeout: std::time::Duration,
) -> io::Result<()> {
    use std::time::Duration;

    use rustix::net::sockopt;
    const KEEPALIVE_PROBES: u32 = 3;
    let idle = idle_timeout.saturating_sub(Duration::from_secs(KEEPALIVE_PROBES.into()));
    sockopt::set_tcp_keepidle(socket, idle.max(Duration::from_secs(1)))?;
    sockopt::set_tcp_keepintvl(socket, Duration::from_secs(1))?;
    sockopt::set_tcp_keepcnt(socket, KEEPALIVE_PROBES)?;
    sockopt::set_socket_keepalive(socket, true)?;
    Ok(())
}

#[cfg(feature = "process")]
pub use self::process::process_metrics;

#[cfg(feature = "process")]
mod process {
    use std::{fs, ptr, time::SystemTime};

    use prometheus::{
        Counter, IntGauge,
        core::{Collector, Desc},
        proto::MetricFamily,
    };
    use rustix::process::{Resource, getrlimit};

    /// Returns a collector for the memory, CPU time and open files of this process, with the metric
    /// names of the Prometheus client libraries. The number of threads and the size of the address
    /// space are missing, because there is no portable way to read them.
    pub fn process_metrics() -> Box<dyn Collector> {
        let gauge = |name, help| IntGauge::new(name, help).expect("the metric names are valid");
        let cpu = Counter::new(
            "process_cpu_seconds_total",
            "Total user and system CPU time spent in seconds.",
        );
        let start_time = gauge(
            "process_start_time_seconds",
            "Start time of the process since unix epoch in seconds.",
        );
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        start_time.set(as_gauge(now.map_or(0, |now| now.as_secs())));
        Box::new(ProcessCollector {
            cpu: cpu.expect("the metric names are valid"),
            start_time,
            resident: gauge(
                "process_resident_memory_bytes",
                "Resident memory size in bytes.",
            ),
            open: gauge("process_open_fds", "Number of open file descriptors."),
            limit: gauge(
                "process_max_fds",
                "Maximum number of open file descriptors.",
            ),
        })
    }

    struct ProcessCollector {
        cpu: Counter,
        start_time: IntGauge,
        resident: IntGauge,
        open: IntGauge,
        limit: IntGauge,
    }

    impl Collector for ProcessCollector {
        fn desc(&self) -> Vec<&Desc> {
            let gauges = [&self.start_time, &self.resident, &self.open, &self.limit];
            let gauges = gauges.into_iter().flat_map(Collector::desc);
            self.cpu.desc().into_iter().chain(gauges).collect()
        }

        fn collect(&self) -> Vec<MetricFamily> {
            let (millis, resident) = resource_usage();
            let seconds = millis as f64 / 1000.0;
            self.cpu.inc_by((seconds - self.cpu.get()).max(0.0));
            self.resident.set(as_gauge(resident as u64));
            // Listing the directory opens one file itself.
            let open = fs::read_dir("/dev/fd").map_or(0, |files| files.count().saturating_sub(1));
            self.open.set(as_gauge(open as u64));
            let limit = getrlimit(Resource::Nofile).current;
            self.limit.set(as_gauge(limit.unwrap_or(u64::MAX)));
            let gauges = [&self.start_time, &self.resident, &self.open, &self.limit];
            let gauges = gauges.into_iter().flat_map(Collector::collect);
            self.cpu.collect().into_iter().chain(gauges).collect()
        }
    }

    fn as_gauge(value: u64) -> i64 {
        i64::try_from(value).unwrap_or(i64::MAX)
    }

    /// Returns the CPU time in milliseconds and the resident memory in bytes. mimalloc can read
    /// them on each system.
    fn resource_usage() -> (usize, usize) {
        let (mut user, mut system, mut resident) = (0, 0, 0);
        let none = ptr::null_mut();
        // SAFETY: the function writes only to the pointers that are not null, and their targets
        // outlive the call.
        unsafe {
            libmimalloc_sys::mi_process_info(
                none,
                &raw mut user,
                &raw mut system,
                &raw mut resident,
                none,
                none,
                none,
                none,
            );
        }
        (user + system, resident)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Goal: the existing content is preserved and followed by allocated space.
    #[test]
    fn reserving_space_preserves_content() {
        let root_dir = tempfile::tempdir().unwrap();
        let path = root_dir.path().join("file");
        std::fs::write(&path, b"kept").unwrap();
        let file = File::options().write(true).open(&path).unwrap();
        for _ in 0..2 {
            reserve(&file, 10_000).unwrap();
            let content = std::fs::read(&path).unwrap();
            assert_eq!((content.len(), &content[..4]), (10_000, &b"kept"[..]));
            assert!(content[4..].iter().all(|byte| *byte == 0));
        }
    }

    /// Goal: the metrics describe this process.
    #[cfg(feature = "process")]
    #[test]
    fn process_metrics_are_plausible() {
        let metrics = process_metrics();
        let value = |name: &str| {
            let families = metrics.collect();
            let family = families.iter().find(|family| family.name() == name);
            family.unwrap().get_metric()[0].get_gauge().get_value()
        };
        assert!(value("process_resident_memory_bytes") > 0.0);
        let before = value("process_open_fds");
        let _file = tempfile::tempfile().unwrap();
        assert!(value("process_open_fds") > 0.0 && before > 0.0);
        assert!(value("process_max_fds") >= before);
        assert!(value("process_start_time_seconds") > 1.7e9);
    }
}
