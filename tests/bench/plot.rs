//! Draws ratios as bar charts with their spread and their target.

use std::{fmt::Write, fs, path::Path};

use crate::{
    client::text,
    results::{Binaries, Results},
    rows::{Row, TargetReference},
    table::Verdict,
};

const WIDTH: f64 = 760.0;
const LABELS: f64 = 330.0;
const RIGHT: f64 = 60.0;
const TOP: f64 = 54.0;
const LINE: f64 = 22.0;
const MET_COLOUR: &str = "#2a7f62";
const MISSED_COLOUR: &str = "#c8772e";
/// Grid lines of the scale.
const SCALE: [f64; 9] = [0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 20.0];

/// Content of a chart.
struct Chart {
    file: &'static str,
    title: &'static str,
    measurements: &'static [&'static str],
    against: TargetReference,
}

const CHARTS: [Chart; 4] = [
    Chart {
        file: "rate.svg",
        title: "Operations a second, fated against etcd: more is better",
        measurements: &["rate"],
        against: TargetReference::Etcd,
    },
    Chart {
        file: "cpu.svg",
        title: "Server processor time per operation, fated against etcd: less is better",
        measurements: &["cpu_us_per_op"],
        against: TargetReference::Etcd,
    },
    Chart {
        file: "p99.svg",
        title: "99 % of operations take at most, fated against etcd: less is better",
        measurements: &["p99_ms"],
        against: TargetReference::Etcd,
    },
    Chart {
        file: "null.svg",
        title: "Operations a second against a server that stores nothing: more is better",
        measurements: &["rate"],
        against: TargetReference::Null,
    },
];

/// Bar of a chart.
struct Bar {
    label: &'static str,
    verdict: Verdict,
    bound: f64,
}

/// Writes the charts that have results.
pub fn write(
    directory: &Path,
    rows: &[Row],
    results: &Results,
    binaries: &Binaries,
) -> Result<(), String> {
    fs::create_dir_all(directory).map_err(text)?;
    for chart in &CHARTS {
        let mut bars = Vec::new();
        for row in rows {
            let pairs = results.pairs(row.name, &row.sides(), binaries);
            let targets = row.targets.iter().filter(|target| {
                target.against == chart.against && chart.measurements.contains(&target.measurement)
            });
            bars.extend(targets.filter_map(|target| {
                Some(Bar {
                    label: row.description,
                    verdict: Verdict::from_pairs(target, &pairs)?,
                    bound: target.bound.measurement(),
                })
            }));
        }
        if !bars.is_empty() {
            let path = directory.join(chart.file);
            fs::write(path, render_chart(chart.title, &bars)).map_err(text)?;
        }
    }
    Ok(())
}

/// Logarithmic scale of a chart.
struct Scale {
    low: f64,
    high: f64,
}

impl Scale {
    fn for_bars(bars: &[Bar]) -> Self {
        let ends = |bar: &Bar| {
            let ratios = &bar.verdict.ratios;
            [ratios[0], ratios[ratios.len() - 1], bar.bound]
        };
        let ends: Vec<_> = bars.iter().flat_map(ends).collect();
        let low = ends.iter().copied().fold(0.5, f64::min);
        let high = ends.iter().copied().fold(2.0, f64::max);
        let below = |line: &&f64| **line <= low;
        let above = |line: &&f64| **line >= high;
        Self {
            low: *SCALE.iter().rev().find(below).unwrap_or(&SCALE[0]),
            high: *SCALE.iter().find(above).unwrap_or(&SCALE[SCALE.len() - 1]),
        }
    }

    fn x(&self, ratio: f64) -> f64 {
        let inside = ratio.clamp(self.low, self.high);
        let share = (inside / self.low).ln() / (self.high / self.low).ln();
        LABELS + share * (WIDTH - LABELS - RIGHT)
    }
}

fn render_chart(title: &str, bars: &[Bar]) -> String {
    let scale = Scale::for_bars(bars);
    let height = TOP + LINE * bars.len() as f64 + 12.0;
    let mut svg = String::new();
    let mut put = |line: String| writeln!(svg, "{line}").expect("writing to a String cannot fail");
    put(format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{WIDTH}\" height=\"{height}\" \
         viewBox=\"0 0 {WIDTH} {height}\" \
         font-family=\"sans-serif\" font-size=\"12\">"
    ));
    put(format!(
        "<rect width=\"{WIDTH}\" height=\"{height}\" fill=\"white\"/>"
    ));
    put(format!(
        "<text x=\"12\" y=\"20\" font-size=\"14\" fill=\"#222\">{title}</text>"
    ));
    for line in SCALE
        .iter()
        .filter(|line| **line >= scale.low && **line <= scale.high)
    {
        let (x, bottom) = (scale.x(*line), height - 8.0);
        let colour = if *line == 1.0 { "#555" } else { "#ddd" };
        put(format!(
            "<path d=\"M{x:.1} {TOP} V{bottom:.1}\" stroke=\"{colour}\"/>\
             <text x=\"{x:.1}\" y=\"44\" text-anchor=\"middle\" fill=\"#555\">{line}×</text>"
        ));
    }
    for (number, bar) in bars.iter().enumerate() {
        put(render_bar(bar, &scale, TOP + LINE * (number as f64 + 0.5)));
    }
    put("</svg>".to_owned());
    svg
}

fn render_bar(bar: &Bar, scale: &Scale, y: f64) -> String {
    let (one, end) = (scale.x(1.0), scale.x(bar.verdict.median));
    let (from, width) = (one.min(end), (one - end).abs().max(1.0));
    let colour = if bar.verdict.met {
        MET_COLOUR
    } else {
        MISSED_COLOUR
    };
    let ratios = &bar.verdict.ratios;
    let (low, high) = (scale.x(ratios[0]), scale.x(ratios[ratios.len() - 1]));
    let bound = scale.x(bar.bound);
    let (top, lower_edge) = (y - 9.0, y + 9.0);
    format!(
        "<text x=\"{:.1}\" y=\"{:.1}\" text-anchor=\"end\" fill=\"#222\">{}</text>\
         <rect x=\"{from:.1}\" y=\"{:.1}\" width=\"{width:.1}\" height=\"12\" fill=\"{colour}\"/>\
         <path d=\"M{low:.1} {y:.1} H{high:.1}\" stroke=\"#111\" stroke-width=\"1.5\"/>\
         <path d=\"M{bound:.1} {top:.1} V{lower_edge:.1}\" stroke=\"#b00020\" stroke-width=\"2\"/>\
         <text x=\"{:.1}\" y=\"{:.1}\" fill=\"#222\">{:.2}×</text>",
        LABELS - 10.0,
        y + 4.0,
        bar.label,
        y - 6.0,
        WIDTH - RIGHT + 10.0,
        y + 4.0,
        bar.verdict.median,
    )
}
