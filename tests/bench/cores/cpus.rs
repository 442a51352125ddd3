//! Selects the CPUs of the server and of the load.

use std::{fs, num::NonZeroUsize};

/// Numbers of cores that are measured if the machine is large enough.
const COUNTS: [usize; 5] = [1, 2, 4, 8, 12];

/// Returns the CPUs that this process may use. Hardware threads of one physical core are adjacent,
/// so that server and load share at most one such core.
pub fn allowed() -> Result<Vec<usize>, String> {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mut lines = status.lines();
    let list = lines.find_map(|line| line.strip_prefix("Cpus_allowed_list:"));
    let mut cpus = list
        .and_then(parse_list)
        .ok_or("/proc/self/status has no list of CPUs; use Linux")?;
    cpus.sort_by_cached_key(|cpu| {
        let path = format!("/sys/devices/system/cpu/cpu{cpu}/topology/thread_siblings_list");
        let siblings = fs::read_to_string(path).ok();
        let siblings = siblings.as_deref().and_then(parse_list);
        (siblings.unwrap_or_default(), *cpu)
    });
    Ok(cpus)
}

/// Returns the numbers of cores to measure, in ascending order. The default is one and two, and
/// each larger number that leaves a quarter of the CPUs for the load.
pub fn counts_to_measure(chosen: &[NonZeroUsize], cpus: usize) -> Result<Vec<usize>, String> {
    let mut counts: Vec<_> = chosen.iter().map(|count| count.get()).collect();
    if counts.is_empty() {
        let count_max = (cpus - cpus.div_ceil(4)).max(cpus.min(2));
        counts.extend(COUNTS.iter().filter(|count| **count <= count_max));
    }
    counts.sort_unstable();
    counts.dedup();
    match counts.last() {
        Some(count) if *count > cpus => Err(format!(
            "cannot measure {count} cores with {cpus} CPUs; lower --cores"
        )),
        _ => Ok(counts),
    }
}

/// Parses a list such as `0-3,8`.
fn parse_list(list: &str) -> Option<Vec<usize>> {
    let mut cpus = Vec::new();
    for range in list.trim().split(',') {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        cpus.extend(first.parse::<usize>().ok()?..=last.parse().ok()?);
    }
    Some(cpus)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn larger_machines_measure_more_counts() {
        let counts = |cpus| counts_to_measure(&[], cpus).expect("the defaults fit");
        assert_eq!(counts(1), [1]);
        assert_eq!(counts(2), [1, 2]);
        assert_eq!(counts(4), [1, 2]);
        assert_eq!(counts(8), [1, 2, 4]);
        assert_eq!(counts(16), COUNTS);
        let three = NonZeroUsize::new(3).expect("not zero");
        assert!(counts_to_measure(&[three], 2).is_err());
    }

    #[test]
    fn lists_have_ranges_and_single_cpus() {
        assert_eq!(parse_list("\t0-2,8\n"), Some(vec![0, 1, 2, 8]));
        assert_eq!(parse_list(""), None);
    }
}
