//! Formats the measurements of `cores` and the computed rates as Markdown.

use super::{
    Point, Series,
    model::{self, SERIAL_BUSY_MAX},
};
use crate::{
    rows::ServerKind,
    table::{format_short, machine, markdown},
};

/// Numbers of cores for which rates are computed, unless as many were measured.
const COMPUTED_CORES: [usize; 3] = [4, 8, 16];
/// Share of the server's processor time below which a thread is not listed.
const LISTED_SHARE_MIN: f64 = 0.005;
/// Busy share of the load's threads above which they limit the rate.
const LOAD_BUSY_MAX: f64 = 0.9;

/// Returns the table of times per call and the table of rates.
pub fn document(all: &[Series]) -> String {
    let costs = all.iter().flat_map(|series| {
        let points = series.points.iter();
        points.map(|point| cost_line(&series.label, point))
    });
    let cost_columns = [
        "load",
        "server",
        "cores",
        "calls/s",
        "server µs",
        "core µs",
        "threads, µs",
        "server busy",
        "load busy",
    ];
    let rate_columns = [
        "load",
        "cores",
        "source",
        "fated, calls/s",
        "etcd, calls/s",
        "fated / etcd",
        "limit of fated",
    ];
    format!(
        "Machine: {}.\n\nMeasured time per call:\n\n{}\nRates by number of cores:\n\n{}\n\
         Computed rates use the times per call with the most measured cores. The core and the log \
         thread are at most {:.0} % busy, clients run on other machines, and etcd scales \
         perfectly.\n",
        machine(),
        markdown(cost_columns, costs),
        markdown(rate_columns, all.iter().flat_map(rate_lines)),
        SERIAL_BUSY_MAX * 100.0,
    )
}

fn cost_line(label: &str, point: &Point) -> [String; 9] {
    let cost = &point.cost;
    let mut threads: Vec<_> = cost.threads_us.iter().collect();
    threads.retain(|(_, micros)| **micros >= LISTED_SHARE_MIN * cost.server_us);
    threads.sort_by(|a, b| b.1.total_cmp(a.1));
    let thread = |(name, micros): (&String, &f64)| format!("{name} {}", format_short(*micros));
    let threads: Vec<_> = threads.into_iter().map(thread).collect();
    let percent = |share: f64| format!("{:.0} %", share * 100.0);
    [
        label.to_owned(),
        point.server.name().to_owned(),
        point.cores.to_string(),
        format_rate(cost.rate),
        format_short(cost.server_us),
        cost.core_us.map(format_short).unwrap_or_default(),
        threads.join(", "),
        percent(cost.rate / model::all_cores_limit(cost, point.cores).rate),
        percent(load_busy_share(point)),
    ]
}

/// Returns a line for each measured number of cores, and for each larger one that is computed.
fn rate_lines(series: &Series) -> Vec<[String; 7]> {
    let line = |cores: usize, source: &str, fated: f64, etcd: Option<f64>, limit: &str| {
        let ratio = etcd.map(|etcd| format_short(fated / etcd));
        [
            series.label.clone(),
            cores.to_string(),
            source.to_owned(),
            format_rate(fated),
            etcd.map(format_rate).unwrap_or_default(),
            ratio.unwrap_or_default(),
            limit.to_owned(),
        ]
    };
    let of_server = |server| series.points.iter().filter(move |p| p.server == server);
    let etcd_cost = |cores| {
        let point = of_server(ServerKind::Etcd).find(|point| point.cores == cores);
        point.map(|point| &point.cost)
    };
    let mut lines = Vec::new();
    for point in of_server(ServerKind::Fated) {
        let source = match point.shares_cpus {
            true => "measured, shared with the load",
            false => "measured",
        };
        let limit = match load_busy_share(point) > LOAD_BUSY_MAX {
            true => "load generator",
            false => "",
        };
        let etcd = etcd_cost(point.cores).map(|cost| cost.rate);
        lines.push(line(point.cores, source, point.cost.rate, etcd, limit));
    }
    if let Some(base) = of_server(ServerKind::Fated).next_back() {
        for cores in COMPUTED_CORES.into_iter().filter(|n| *n > base.cores) {
            let fated = model::fated_limit(&base.cost, cores);
            let etcd = etcd_cost(base.cores).map(|cost| model::all_cores_limit(cost, cores).rate);
            lines.push(line(cores, "computed", fated.rate, etcd, fated.cause));
        }
    }
    lines
}

fn load_busy_share(point: &Point) -> f64 {
    point.cost.rate * point.cost.load_us / 1e6 / point.load_threads as f64
}

/// Formats a rate with three significant digits and separators between thousands.
fn format_rate(rate: f64) -> String {
    let unit = 10_f64.powf((rate.log10().floor() - 2.0).max(0.0));
    let mut digits = format!("{:.0}", (rate / unit).round() * unit);
    for at in (1..digits.len()).rev().skip(2).step_by(3) {
        digits.insert(at, ',');
    }
    digits
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cores::usage::CallCost;

    /// With eight measured cores, only 16 are computed, from the times with eight.
    #[test]
    fn only_larger_counts_are_computed() {
        let point = |server, cores, rate, server_us| Point {
            server,
            cores,
            shares_cpus: false,
            load_threads: 1,
            cost: CallCost {
                rate,
                server_us,
                core_us: Some(server_us / 10.0),
                ..CallCost::default()
            },
        };
        let series = Series {
            label: "reads".to_owned(),
            points: vec![
                point(ServerKind::Fated, 4, 654_321.0, 4.0),
                point(ServerKind::Etcd, 4, 987.0, 40.0),
                point(ServerKind::Fated, 8, 1_234_567.0, 5.0),
                point(ServerKind::Etcd, 8, 12_345.0, 50.0),
            ],
        };
        let lines = rate_lines(&series);
        let lines: Vec<_> = lines.iter().map(|line| line[1..].join("|")).collect();
        let expected = [
            "4|measured|654,000|987|663|",
            "8|measured|1,230,000|12,300|100|",
            "16|computed|1,600,000|320,000|5.00|core",
        ];
        assert_eq!(lines, expected);
    }
}
