//! Computes the highest rate of a server with more cores from its measured times per call.
//!
//! The model assumes that these times stay the same, that clients run on other machines, and that
//! the disk keeps up. etcd is assumed to use all cores perfectly.

use super::usage::{CallCost, MAIN_THREAD};

/// Highest busy share of a part that all calls pass in sequence. Its queue grows quickly above it.
pub const SERIAL_BUSY_MAX: f64 = 0.8;
/// Upper limit of the default of `--api-threads`, which is otherwise one less than the cores.
const API_THREADS_MAX: usize = 8;
/// Start of the names of the API threads other than the main thread.
const API_THREAD_PREFIX: &str = "fated-api-";
/// Name of the thread that writes the log.
const LOG_THREAD: &str = "io-wal";

/// Upper limit of calls per second, and the resource that causes it.
#[derive(PartialEq, Debug)]
pub struct RateLimit {
    pub rate: f64,
    pub cause: &'static str,
}

/// Returns the rate at which a server uses all processor time of its cores.
pub fn all_cores_limit(cost: &CallCost, cores: usize) -> RateLimit {
    limit("all cores", cores as f64, cost.server_us)
}

/// Returns the lowest limit of fated. A binary that does not export the time of its core has a
/// single thread for the API and the core.
pub fn fated_limit(cost: &CallCost, cores: usize) -> RateLimit {
    let time_of = |is_selected: fn(&str) -> bool| {
        let threads = cost.threads_us.iter().filter(|(name, _)| is_selected(name));
        threads.fold(0.0, |sum, (_, micros)| sum + micros)
    };
    let api_us = time_of(|name| name == MAIN_THREAD || name.starts_with(API_THREAD_PREFIX));
    let log_us = time_of(|name| name == LOG_THREAD);
    let mut limits = vec![
        all_cores_limit(cost, cores),
        limit("log thread", SERIAL_BUSY_MAX, log_us),
    ];
    match cost.core_us {
        Some(core_us) => {
            let api_threads = (cores - 1).clamp(1, API_THREADS_MAX);
            limits.push(limit("core", SERIAL_BUSY_MAX, core_us));
            limits.push(limit("API threads", api_threads as f64, api_us));
        }
        None => limits.push(limit("main thread", 1.0, api_us)),
    }
    let lowest = limits.into_iter().min_by(|a, b| a.rate.total_cmp(&b.rate));
    lowest.expect("there are limits")
}

/// Returns the limit of a resource with `capacity` seconds per second. It is infinite if calls do
/// not use the resource.
fn limit(cause: &'static str, capacity: f64, micros_per_call: f64) -> RateLimit {
    RateLimit {
        rate: capacity * 1e6 / micros_per_call,
        cause,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cost(api_us: f64, log_us: f64, other_us: f64, core_us: Option<f64>) -> CallCost {
        let threads = [
            (MAIN_THREAD, api_us / 2.0),
            ("fated-api-1", api_us / 2.0),
            (LOG_THREAD, log_us),
            ("io-backend", other_us),
        ];
        CallCost {
            server_us: api_us + log_us + other_us,
            threads_us: threads.map(|(name, time)| (name.to_owned(), time)).into(),
            core_us,
            ..CallCost::default()
        }
    }

    /// Each case makes another resource the scarcest one.
    #[test]
    fn the_scarcest_resource_limits_the_rate() {
        let cases = [
            (cost(10.0, 1.0, 9.0, Some(2.0)), 4, 200e3, "all cores"),
            (cost(10.0, 1.0, 9.0, Some(2.0)), 16, 400e3, "core"),
            (cost(10.0, 4.0, 0.0, Some(2.0)), 8, 200e3, "log thread"),
            (cost(10.0, 0.0, 0.0, Some(0.5)), 4, 300e3, "API threads"),
            (cost(10.0, 0.0, 0.0, Some(0.5)), 16, 800e3, "API threads"),
            (cost(10.0, 1.0, 0.0, None), 16, 100e3, "main thread"),
        ];
        for (cost, cores, rate, cause) in cases {
            assert_eq!(fated_limit(&cost, cores), RateLimit { rate, cause });
        }
    }
}
