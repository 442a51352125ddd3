//! Formats the results as text: verdicts of the rows and their measurements.

use std::{fmt::Write, fs};

use crate::{
    cells::RowSizes,
    results::{Binaries, CellPair, Results, measurement},
    rows::{Bound, Row, ServerKind, Target, TargetReference},
};

/// Result of a target.
pub struct Verdict {
    /// Ratios of the pairs, or absolute measurements, in ascending order.
    pub ratios: Vec<f64>,
    pub median: f64,
    pub met: bool,
}

impl Verdict {
    /// Computes the verdict from the pairs of a row. Returns `None` without measurements.
    pub fn from_pairs(target: &Target, pairs: &[CellPair]) -> Option<Self> {
        let mut ratios: Vec<_> = pairs
            .iter()
            .filter_map(|pair| ratio(target, pair))
            .collect();
        if ratios.is_empty() {
            return None;
        }
        ratios.sort_by(f64::total_cmp);
        let median = median(&ratios);
        let failed = pairs
            .iter()
            .flat_map(CellPair::values)
            .any(|cell| measurement(cell, "errors").is_some_and(|errors| errors > 0.0));
        Some(Self {
            met: target.bound.is_met_by(median) && !failed,
            median,
            ratios,
        })
    }

    fn spread(&self) -> String {
        format!(
            "{} to {}",
            format_short(self.ratios[0]),
            format_short(self.ratios[self.ratios.len() - 1])
        )
    }
}

fn ratio(target: &Target, pair: &CellPair) -> Option<f64> {
    let fated_value = measurement(pair.get(&ServerKind::Fated)?, target.measurement)?;
    let other = match target.against {
        TargetReference::Itself => return Some(fated_value),
        TargetReference::Etcd => ServerKind::Etcd,
        TargetReference::Null => ServerKind::Null,
    };
    let reference_value = measurement(pair.get(&other)?, target.measurement)?;
    (reference_value > 0.0).then_some(fated_value / reference_value)
}

/// Returns the median of sorted measurements.
pub fn median(sorted: &[f64]) -> f64 {
    let half = sorted.len() / 2;
    match sorted.len() % 2 {
        1 => sorted[half],
        _ => f64::midpoint(sorted[half - 1], sorted[half]),
    }
}

/// Formats a measurement with about three significant digits.
pub fn format_short(measurement: f64) -> String {
    let size = measurement.abs();
    match size {
        100.0.. => format!("{measurement:.0}"),
        10.0..100.0 => format!("{measurement:.1}"),
        _ if size < 0.1 && size > 0.0 => format!("{measurement:.3}"),
        _ => format!("{measurement:.2}"),
    }
}

/// Formats a Markdown table.
pub fn markdown<const N: usize>(
    columns: [&str; N],
    lines: impl Iterator<Item = [String; N]>,
) -> String {
    let mut text = format!("| {} |\n|{}\n", columns.join(" | "), " --- |".repeat(N));
    for line in lines {
        writeln!(text, "| {} |", line.join(" | ")).expect("writing to a String cannot fail");
    }
    text
}

fn format_bound(target: &Target) -> String {
    let bound = match target.bound {
        Bound::AtLeast(_) => "at least",
        Bound::AtMost(_) => "at most",
    };
    format!("{bound} {}", target.bound.measurement())
}

fn target_label(target: &Target) -> String {
    let against = match target.against {
        TargetReference::Itself => "",
        TargetReference::Etcd => " against etcd",
        TargetReference::Null => " against null",
    };
    format!("`{}`{against}", target.measurement)
}

/// Returns one line for each target of a row.
pub fn verdicts(row: &Row, results: &Results, binaries: &Binaries) -> Vec<String> {
    let pairs = results.pairs(row.name, &row.sides(), binaries);
    let line = |target: &Target| {
        let description = format!("{}: {}", row.name, target_label(target));
        match Verdict::from_pairs(target, &pairs) {
            None => format!("{description}: not measured"),
            Some(verdict) => format!(
                "{description} is {} ({}, {} pairs), must be {}: {}",
                format_short(verdict.median),
                verdict.spread(),
                verdict.ratios.len(),
                format_bound(target),
                if verdict.met { "met" } else { "MISSED" },
            ),
        }
    };
    row.targets.iter().map(line).collect()
}

/// Returns the document with the results of all rows.
pub fn document(rows: &[Row], results: &Results, binaries: &Binaries, sizes: &RowSizes) -> String {
    let mut text = String::new();
    let mut write_line =
        |line: &str| writeln!(text, "{line}").expect("writing to a String cannot fail");
    write_line("# Benchmark results\n");
    write_line("Look up the figures and the targets of each row here.");
    write_line("`cargo bench-server compare` writes this file.");
    write_line("`docs/comparing.md` describes the rows and the method.");
    write_line(
        "Each figure is the median of the pairs. The spread is their minimum and maximum.\n",
    );
    write_line(&format!("Machine: {}.", machine()));
    for (side, binary) in binaries
        .iter()
        .filter(|(side, _)| **side != ServerKind::Null)
    {
        let (name, version) = (side.name(), &binary.version);
        write_line(&format!(
            "Version of {name}: {version}, binary {}.",
            binary.hash
        ));
        if !binary.launch.flags.is_empty() {
            let flags = binary.launch.flags.join(" ");
            write_line(&format!("Additional flags of {name}: `{flags}`."));
        }
        if let Some(cpus) = &binary.launch.cpus {
            write_line(&format!("CPUs of {name}: {cpus}."));
        }
    }
    write_line(&format!(
        "Measured seconds of each cell: {}.\n",
        sizes.seconds
    ));
    write_line("## Targets\n");
    write_line("| row | load | measurement | median | spread | pairs | target | |");
    write_line("|---|---|---|---|---|---|---|---|");
    for row in rows {
        let pairs = results.pairs(row.name, &row.sides(), binaries);
        for target in &row.targets {
            let ratios = match Verdict::from_pairs(target, &pairs) {
                None => "not measured | | ".to_owned(),
                Some(verdict) => format!(
                    "{} | {} | {}",
                    format_short(verdict.median),
                    verdict.spread(),
                    verdict.ratios.len()
                ),
            };
            let met = Verdict::from_pairs(target, &pairs).map_or("", |verdict| match verdict.met {
                true => "met",
                false => "**missed**",
            });
            write_line(&format!(
                "| {} | {} | {} | {ratios} | {} | {met} |",
                row.name,
                row.description,
                target_label(target),
                format_bound(target),
            ));
        }
    }
    write_line("\n## Loads\n");
    write_line("`CPU` is the processor time of all members per operation, `own` that of the load.");
    write_line("`memory` is the peak of the largest member, `disk` the data of the first one.");
    write_line("`sync` is the duration of a small synced write before the cell.");
    write_line("`stolen` is the processor time that the host gave to other guests.\n");
    write_loads(&mut text, rows, results, binaries);
    write_extra_measurements(&mut text, rows, results, binaries);
    text
}

const COLUMNS: [(&str, &str); 12] = [
    ("rate", "ops/s"),
    ("p50_ms", "p50 ms"),
    ("p99_ms", "p99 ms"),
    ("p999_ms", "p99.9 ms"),
    ("max_ms", "max ms"),
    ("worst_second", "worst second"),
    ("cpu_us_per_op", "CPU µs"),
    ("load_cpu_us_per_op", "own µs"),
    ("peak_mib", "memory MiB"),
    ("disk_mib", "disk MiB"),
    ("sync_ms", "sync ms"),
    ("stolen_percent", "stolen %"),
];

/// Returns the median of a measurement of one server, or `None` if it was not measured.
fn medians(pairs: &[CellPair], side: ServerKind, name: &str) -> Option<f64> {
    let value_for = |pair: &CellPair| measurement(pair.get(&side)?, name);
    let mut ratios: Vec<_> = pairs.iter().filter_map(value_for).collect();
    ratios.sort_by(f64::total_cmp);
    (!ratios.is_empty()).then(|| median(&ratios))
}

fn write_loads(text: &mut String, rows: &[Row], results: &Results, binaries: &Binaries) {
    let names: Vec<_> = COLUMNS.iter().map(|(_, column)| *column).collect();
    writeln!(text, "| row | server | {} | errors |", names.join(" | ")).expect("memory");
    writeln!(text, "|---|---|{}---|", "---|".repeat(names.len())).expect("memory");
    for row in rows {
        let pairs = results.pairs(row.name, &row.sides(), binaries);
        for side in [ServerKind::Etcd, ServerKind::Fated, ServerKind::Null] {
            if medians(&pairs, side, "rate").is_none() {
                continue;
            }
            let cell = |(name, _): &(&str, &str)| {
                medians(&pairs, side, name).map_or(String::new(), format_short)
            };
            let cells: Vec<_> = COLUMNS.iter().map(cell).collect();
            let failed = |pair: &CellPair| measurement(pair.get(&side)?, "errors");
            let failed: f64 = pairs.iter().filter_map(failed).sum();
            let name = side.name();
            let line = format!(
                "| {} | {name} | {} | {failed} |",
                row.name,
                cells.join(" | ")
            );
            writeln!(text, "{line}").expect("memory");
        }
    }
}

/// Writes the measurements that only some rows have.
fn write_extra_measurements(
    text: &mut String,
    rows: &[Row],
    results: &Results,
    binaries: &Binaries,
) {
    writeln!(text, "\n## Other measurements\n").expect("memory");
    writeln!(
        text,
        "| row | measurement | etcd | fated |\n|---|---|---|---|"
    )
    .expect("memory");
    let common = |name: &str| {
        let more = [
            "ops",
            "seconds",
            "errors",
            "wall_s",
            "pair",
            "cpu_s",
            "p50_less_sync_ms",
        ];
        COLUMNS.iter().any(|(column, _)| *column == name) || more.contains(&name)
    };
    for row in rows {
        let pairs = results.pairs(row.name, &row.sides(), binaries);
        let Some(cell) = pairs.first().and_then(|pair| pair.get(&ServerKind::Fated)) else {
            continue;
        };
        for name in cell.keys().filter(|name| !common(name)) {
            let value_for = |side| medians(&pairs, side, name).map_or(String::new(), format_short);
            if value_for(ServerKind::Fated).is_empty() {
                continue;
            }
            let line = format!(
                "| {} | `{name}` | {} | {} |",
                row.name,
                value_for(ServerKind::Etcd),
                value_for(ServerKind::Fated)
            );
            writeln!(text, "{line}").expect("memory");
        }
    }
}

/// Returns the CPU count, CPU model and memory of the machine.
pub fn machine() -> String {
    let read = |path| fs::read_to_string(path).unwrap_or_default();
    let processors = read("/proc/cpuinfo");
    let model = processors
        .lines()
        .find_map(|line| line.strip_prefix("model name"));
    let model = model.map_or("unknown processor", |model| {
        model.trim_start_matches([' ', '\t', ':'])
    });
    let cores = processors
        .lines()
        .filter(|line| line.starts_with("processor"))
        .count();
    let memory = read("/proc/meminfo");
    let memory = memory
        .lines()
        .find_map(|line| line.strip_prefix("MemTotal:"));
    let kib = memory.and_then(|rest| rest.split_whitespace().next()?.parse::<u64>().ok());
    let gib = kib.unwrap_or(0) >> 20;
    format!("{cores} cores, {model}, {gib} GiB of memory")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::Measurements;

    fn pair(etcd: f64, fated: f64, errors: u64) -> CellPair {
        let cell = |rate: f64, errors: u64| {
            let mut measurements = Measurements::new();
            measurements.insert("rate".into(), rate.into());
            measurements.insert("errors".into(), errors.into());
            measurements
        };
        CellPair::from([
            (ServerKind::Etcd, cell(etcd, 0)),
            (ServerKind::Fated, cell(fated, errors)),
        ])
    }

    /// The median ratio of the pairs decides, and a run with failures meets no target.
    #[test]
    fn the_verdict_is_about_the_median_of_ratios() {
        let target = Target {
            measurement: "rate",
            against: TargetReference::Etcd,
            bound: Bound::AtLeast(2.0),
        };
        let verdict = |pairs: &[CellPair]| {
            Verdict::from_pairs(&target, pairs).expect("there is at least one ratio")
        };
        let good = verdict(&[
            pair(10.0, 5.0, 0),
            pair(10.0, 21.0, 0),
            pair(100.0, 210.0, 0),
        ]);
        assert!(good.met && good.ratios == [0.5, 2.1, 2.1]);
        let even = verdict(&[pair(10.0, 10.0, 0), pair(10.0, 29.0, 0)]);
        assert!(!even.met && (even.median - 1.95).abs() < 1e-9);
        assert!(!verdict(&[pair(10.0, 30.0, 1)]).met, "operations failed");
        assert!(Verdict::from_pairs(&target, &[]).is_none());
    }
}
