//! Compares two binaries of fated row by row, to find out whether a change made one slower.
//!
//! Each figure is the median of the ratios new to old within the pairs. A difference counts only if
//! it exceeds `TOLERANCE` and most pairs agree on its direction.

use crate::{
    results::{CellPair, measurement},
    rows::{Bound, Row, ServerKind},
    table::{format_short, markdown, median},
};

/// Relative difference that is treated as noise.
const TOLERANCE: f64 = 0.05;
/// Share of the pairs that must agree on the direction of a difference.
const AGREEMENT_MIN: f64 = 0.8;
/// Number of pairs below which their agreement means nothing.
const PAIRS_MIN: usize = 3;

/// Verdict on a measurement or a row. That of a row is the greatest of its measurements.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Change {
    Same,
    Better,
    /// The median is worse beyond the tolerance, but the pairs disagree or are too few.
    Unclear,
    Worse,
    /// Operations of one of the binaries failed.
    Failed,
}

/// Direction in which a measurement improves.
#[derive(Clone, Copy)]
enum Goal {
    High,
    Low,
}

/// Comparison of both binaries in one row.
pub struct RowChange {
    pub name: &'static str,
    /// `None` if the row has no complete pair.
    pub change: Option<Change>,
    pairs: usize,
    /// Texts for the rate, the processor time and the row's own measurement.
    figures: [String; 3],
}

impl RowChange {
    /// Compares rate and processor time. In a row that has no target for its rate, also compares
    /// the measurement of its first target.
    pub fn new(row: &Row, pairs: &[CellPair]) -> Self {
        let has_rate_target = row.targets.iter().any(|t| t.measurement == "rate");
        let own = row.targets.first().filter(|_| !has_rate_target);
        let own = own.and_then(|target| {
            let goal = match target.bound {
                Bound::AtLeast(_) => Goal::High,
                Bound::AtMost(_) => Goal::Low,
            };
            let (change, figure) = compare(pairs, target.measurement, goal)?;
            Some((change, format!("`{}` {figure}", target.measurement)))
        });
        let found = [
            compare(pairs, "rate", Goal::High),
            compare(pairs, "cpu_us_per_op", Goal::Low),
            own,
        ];
        let mut cells = pairs.iter().flat_map(CellPair::values);
        let change = match cells.any(|cell| measurement(cell, "errors") > Some(0.0)) {
            true => Some(Change::Failed),
            false => found.iter().flatten().map(|(change, _)| *change).max(),
        };
        Self {
            name: row.name,
            change,
            pairs: pairs.len(),
            figures: found.map(|found| found.map(|(_, figure)| figure).unwrap_or_default()),
        }
    }
}

/// Returns a Markdown table with a line for each row.
pub fn table(rows: &[RowChange]) -> String {
    let line = |row: &RowChange| {
        let verdict = match row.change {
            None => "not measured",
            Some(Change::Same) => "same",
            Some(Change::Better) => "better",
            Some(Change::Unclear) => "unclear",
            Some(Change::Worse) => "**worse**",
            Some(Change::Failed) => "**calls failed**",
        };
        let [rate, cpu, own] = row.figures.clone();
        let (name, pairs) = (row.name.to_owned(), row.pairs.to_string());
        [name, rate, cpu, own, pairs, verdict.to_owned()]
    };
    let columns = [
        "row",
        "rate, new / old",
        "processor time per call, new / old",
        "other, new / old",
        "pairs",
        "verdict",
    ];
    markdown(columns, rows.iter().map(line))
}

/// Returns the verdict on a measurement, and its median ratio with the spread as text.
fn compare(pairs: &[CellPair], name: &str, goal: Goal) -> Option<(Change, String)> {
    let ratio = |pair: &CellPair| {
        let old = measurement(pair.get(&ServerKind::Old)?, name)?;
        let new = measurement(pair.get(&ServerKind::Fated)?, name)?;
        (old > 0.0).then_some(new / old)
    };
    let mut ratios: Vec<_> = pairs.iter().filter_map(ratio).collect();
    ratios.sort_by(f64::total_cmp);
    let (low, high) = (*ratios.first()?, *ratios.last()?);
    let gain = |ratio: f64| match goal {
        Goal::High => ratio - 1.0,
        Goal::Low => 1.0 - ratio,
    };
    let middle = median(&ratios);
    let agreeing = ratios.iter().filter(|r| gain(**r) * gain(middle) > 0.0);
    let is_agreed =
        ratios.len() >= PAIRS_MIN && agreeing.count() as f64 / ratios.len() as f64 >= AGREEMENT_MIN;
    let change = match gain(middle) {
        gain if gain < -TOLERANCE && is_agreed => Change::Worse,
        gain if gain < -TOLERANCE => Change::Unclear,
        gain if gain > TOLERANCE && is_agreed => Change::Better,
        _ => Change::Same,
    };
    let [middle, low, high] = [middle, low, high].map(format_short);
    Some((change, format!("{middle} ({low} to {high})")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{record::Measurements, rows};

    /// Returns the verdict on pairs in which the old binary has 1 for each measurement.
    fn change<const N: usize>(row: &str, names: [&str; N], new: &[[f64; N]]) -> Option<Change> {
        let cell = |values: [f64; N]| -> Measurements {
            let names = names.map(str::to_owned).into_iter();
            names.zip(values.map(Into::into)).collect()
        };
        let pair = |values: &[f64; N]| {
            let old = (ServerKind::Old, cell([1.0; N]));
            CellPair::from([old, (ServerKind::Fated, cell(*values))])
        };
        let pairs: Vec<_> = new.iter().map(pair).collect();
        let all = rows::all();
        let row = all.iter().find(|found| found.name == row);
        RowChange::new(row.expect("the row exists"), &pairs).change
    }

    #[test]
    fn a_difference_needs_size_and_agreement() {
        let of_rates = |rates: &[[f64; 1]]| change("put-100", ["rate"], rates);
        assert_eq!(of_rates(&[]), None);
        assert_eq!(of_rates(&[[0.96], [0.97], [0.8]]), Some(Change::Same));
        assert_eq!(of_rates(&[[0.9], [0.99], [0.8]]), Some(Change::Worse));
        assert_eq!(of_rates(&[[0.9], [1.01], [0.8]]), Some(Change::Unclear));
        assert_eq!(of_rates(&[[0.5], [0.5]]), Some(Change::Unclear));
        assert_eq!(of_rates(&[[1.1], [1.01], [1.2]]), Some(Change::Better));
        let one_outlier = [[0.9], [0.9], [0.9], [0.9], [1.2]];
        assert_eq!(of_rates(&one_outlier), Some(Change::Worse));
    }

    #[test]
    fn the_worst_measurement_decides() {
        let more_time = change("put-100", ["rate", "cpu_us_per_op"], &[[1.2, 1.2]; 3]);
        assert_eq!(more_time, Some(Change::Worse));
        let failed = change("put-100", ["rate", "errors"], &[[1.2, 1.0]; 3]);
        assert_eq!(failed, Some(Change::Failed));
        let longer = change("beside", ["p99_ratio"], &[[1.2]; 3]);
        assert_eq!(longer, Some(Change::Worse));
    }
}
