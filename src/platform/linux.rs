//! Linux implementation with direct I/O, `fallocate`, `/proc` and locked memory.

mod memory_map;

use std::{fs::File, io};

pub use self::memory_map::{detach_map, release_pages};

/// Flag to open a file for I/O without the page cache, if the system has one.
pub const UNCACHED: Option<i32> = Some(rustix::fs::OFlags::DIRECT.bits().cast_signed());

/// Allocates disk space for the first `bytes` bytes of a file without changing its length.
pub fn reserve(file: &File, bytes: u64) -> io::Result<()> {
    use rustix::fs::{FallocateFlags, fallocate};
    Ok(fallocate(file, FallocateFlags::KEEP_SIZE, 0, bytes)?)
}

/// Prefetches a cache line that will be read soon.
#[cfg(target_arch = "x86_64")]
#[inline]
pub fn prefetch(line: *const u8) {
    use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
    // SAFETY: a prefetch is a hint without an effect on the program. An unmapped address is
    // ignored.
    unsafe { _mm_prefetch::<_MM_HINT_T0>(line.cast()) };
}

/// Does nothing on other processors, because their prefetch intrinsics are not stable in Rust.
#[cfg(not(target_arch = "x86_64"))]
#[inline]
pub fn prefetch(_line: *const u8) {}

/// Returns the Linux-specific signals that terminate a process by default: `SIGPWR` and the
/// real-time signals not used by the C library.
#[cfg(feature = "process")]
pub fn platform_signals() -> impl Iterator<Item = i32> {
    std::iter::once(30).chain(34..=64)
}

/// Makes the scheduler prefer the other threads of the process to the calling one.
#[cfg(feature = "process")]
pub fn lower_thread_priority() {
    // On Linux, this affects only the calling thread. A failure leaves the priority unchanged.
    let _ = rustix::process::nice(5);
}

/// Permits transparent huge pages, which mimalloc disables before `main` for the process and for
/// the commands that it runs.
#[cfg(feature = "process")]
pub fn allow_huge_pages() {
    const OFF: libc::c_ulong = 0;
    // SAFETY: the call accesses no memory. A failure leaves the setting unchanged.
    unsafe { libc::prctl(libc::PR_SET_THP_DISABLE, OFF, OFF, OFF, OFF) };
}

/// Makes the system send SIGTERM to the process of `command` when the thread that spawns it ends.
#[cfg(feature = "process")]
pub fn terminate_with_parent(command: &mut std::process::Command) {
    use std::os::unix::process::CommandExt;

    use rustix::process::{Signal, set_parent_process_death_signal};
    let request = || {
        // After a failure, the command runs without the signal.
        let _ = set_parent_process_death_signal(Some(Signal::TERM));
        Ok(())
    };
    // SAFETY: the closure makes one system call, and neither allocates nor takes a lock.
    unsafe { command.pre_exec(request) };
}

/// Returns the time for which this thread has run, and for which it has waited for a processor.
#[cfg(feature = "process")]
pub fn thread_times() -> Option<[std::time::Duration; 2]> {
    use std::{cell::Cell, fs::File, os::unix::fs::FileExt};
    thread_local! {
        // Opening the file takes longer than a step of the core.
        static FILE: Cell<Option<File>> = const { Cell::new(None) };
    }
    let file = (FILE.take()).or_else(|| File::open("/proc/thread-self/schedstat").ok())?;
    let mut buffer = [0; 64];
    let length = file.read_at(&mut buffer, 0).ok()?;
    FILE.set(Some(file));
    let text = std::str::from_utf8(&buffer[..length]).ok()?;
    let mut nanos = text.split(' ').map(|number| number.parse().ok());
    Some([nanos.next()??, nanos.next()??].map(std::time::Duration::from_nanos))
}

/// Returns the memory that this process may use: that of the machine, or the lowest limit of its
/// control groups.
#[cfg(feature = "process")]
pub fn memory_bytes() -> Option<u64> {
    let groups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let limits = memory_limit_files(&groups).filter_map(|path| {
        // Version 2 writes `max` for a group without a limit.
        std::fs::read_to_string(path).ok()?.trim().parse().ok()
    });
    let machine = rustix::system::sysinfo();
    let machine = u128::from(machine.totalram) * u128::from(machine.mem_unit);
    limits.chain(u64::try_from(machine)).min()
}

/// Returns the files with the memory limits of the listed control groups and of their parents.
#[cfg(feature = "process")]
fn memory_limit_files(groups: &str) -> impl Iterator<Item = String> {
    let hierarchies =
        groups
            .lines()
            .filter_map(|line| match line.split_once(':')?.1.split_once(':')? {
                ("", group) => Some(("", group, "memory.max")),
                ("memory", group) => Some(("/memory", group, "memory.limit_in_bytes")),
                _ => None,
            });
    hierarchies.flat_map(|(mount, group, file)| {
        let groups = std::path::Path::new(group).ancestors();
        groups.map(move |group| format!("/sys/fs/cgroup{mount}{}", group.join(file).display()))
    })
}

/// Locks all current and future pages in memory once they have been accessed.
#[cfg(feature = "process")]
pub fn lock_memory() -> io::Result<()> {
    use rustix::mm::{MlockAllFlags, mlockall};
    let all = MlockAllFlags::CURRENT | MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT;
    Ok(mlockall(all)?)
}

/// Makes the system close a connection if sent data or keep-alive probes are not acknowledged
/// within `idle_timeout`.
#[cfg(feature = "process")]
pub fn set_tcp_timeout(
    socket: &impl std::os::fd::AsFd,
    idle_timeout: std::time::Duration,
) -> io::Result<()> {
    use rustix::net::sockopt;
    let millis = u32::try_from(idle_timeout.as_millis()).unwrap_or(u32::MAX);
    sockopt::set_tcp_user_timeout(socket, millis)?;
    sockopt::set_tcp_keepidle(socket, idle_timeout)?;
    sockopt::set_tcp_keepintvl(socket, std::time::Duration::from_secs(1))?;
    sockopt::set_socket_keepalive(socket, true)?;
    Ok(())
}

/// Returns a collector for the memory, CPU time and open files of this process, with the metric
/// names of the Prometheus client libraries.
#[cfg(feature = "process")]
pub fn process_metrics() -> Box<dyn prometheus::core::Collector> {
    use prometheus::{
        core::{Collector, Desc},
        process_collector::ProcessCollector,
        proto::{Counter, MetricFamily},
    };

    /// Replaces the CPU time of the library's collector, which truncates it to whole seconds.
    struct PreciseCollector(ProcessCollector);

    impl Collector for PreciseCollector {
        fn desc(&self) -> Vec<&Desc> {
            self.0.desc()
        }

        fn collect(&self) -> Vec<MetricFamily> {
            let mut families = self.0.collect();
            for family in &mut families {
                if family.name() == "process_cpu_seconds_total" {
                    let mut counter = Counter::default();
                    counter.set_value(cpu_seconds());
                    family.mut_metric()[0].set_counter(counter);
                }
            }
            families
        }
    }

    Box::new(PreciseCollector(ProcessCollector::for_self()))
}

/// Returns the user and system CPU time of all threads of this process, including ended ones.
#[cfg(feature = "process")]
fn cpu_seconds() -> f64 {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

#[cfg(all(test, feature = "process"))]
mod tests {
    use std::{net::TcpStream, time::Duration};

    use rustix::net::sockopt;

    #[test]
    fn memory_limits_are_read_from_both_versions_of_control_groups() {
        let files = Vec::from_iter(super::memory_limit_files("5:cpu:/a\n4:memory:/b\n0::/c\n"));
        let expected = [
            "/sys/fs/cgroup/memory/b/memory.limit_in_bytes",
            "/sys/fs/cgroup/memory/memory.limit_in_bytes",
            "/sys/fs/cgroup/c/memory.max",
            "/sys/fs/cgroup/memory.max",
        ];
        assert_eq!(files, expected);
        assert!((1 << 26..1 << 50).contains(&super::memory_bytes().unwrap()));
    }

    #[test]
    fn the_cpu_time_has_fractions_of_seconds() {
        let before = super::cpu_seconds();
        let families = super::process_metrics().collect();
        let name = "process_cpu_seconds_total";
        let family = families.iter().find(|family| family.name() == name);
        let seconds = family.unwrap().get_metric()[0].get_counter().get_value();
        assert!(before > 0.0);
        assert!((before..=super::cpu_seconds()).contains(&seconds));
    }

    #[test]
    fn a_child_is_terminated_when_its_parent_ends() {
        use std::os::unix::process::ExitStatusExt;
        let mut command = std::process::Command::new("sleep");
        super::terminate_with_parent(command.arg("30"));
        let parent = std::thread::spawn(move || command.spawn());
        let status = parent.join().unwrap().unwrap().wait().unwrap();
        assert_eq!(status.signal(), Some(libc::SIGTERM));
    }

    /// Goal: the system accepts the time limits of a connection.
    #[test]
    fn tcp_time_limits_are_applied() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let socket = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let idle_timeout = Duration::from_secs(6);
        super::set_tcp_timeout(&socket, idle_timeout).unwrap();
        assert_eq!(sockopt::tcp_user_timeout(&socket).unwrap(), 6000);
        assert_eq!(sockopt::tcp_keepidle(&socket).unwrap(), idle_timeout);
        assert!(sockopt::socket_keepalive(&socket).unwrap());
    }
}
