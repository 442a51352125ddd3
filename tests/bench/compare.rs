//! Compares fated with etcd and with a server that stores nothing.
//!
//! Each row is measured in pairs: one run for each server in sequence, with new data directories
//! and default flags. The verdict uses the median of the ratios within the pairs, because other
//! load on the machine changes over minutes and is nearly the same within a pair.

use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

use clap::Args;
use serde_json::Value;

use crate::{
    cells::{self, RowSizes, ServerUnderTest},
    client::text,
    plot,
    results::{Binaries, Binary, Results, measurement},
    rows::{self, Row, ServerKind},
    table,
};

#[derive(Args)]
pub struct Options {
    /// Binary of fated
    #[arg(long)]
    fated: Option<PathBuf>,
    /// Binary of etcd
    #[arg(long)]
    etcd: Option<PathBuf>,
    /// Name of a row. Can be repeated. By default all rows except the long ones
    #[arg(long)]
    row: Vec<String>,
    /// Lists the rows without measuring
    #[arg(long)]
    list: bool,
    /// Number of pairs of each row, including those of earlier runs with the same binaries
    #[arg(long, default_value_t = 5)]
    pairs: usize,
    /// Also measures etcd in rows that have no comparison with it
    #[arg(long)]
    with_etcd: bool,
    /// Time limit in seconds. Starts no pair that would exceed it, and a later run continues
    #[arg(long)]
    budget: Option<u64>,
    /// Directory for the data of the servers
    #[arg(long, default_value_os_t = std::env::temp_dir())]
    directory: PathBuf,
    /// File of results. Rows in it are not measured again
    #[arg(long, default_value = "target/bench/results.jsonl")]
    results: PathBuf,
    /// Output file for the table
    #[arg(long, default_value = "tests/bench/RESULTS.md")]
    table: PathBuf,
    /// Output directory for the plots
    #[arg(long, default_value = "tests/bench/plots")]
    plots: PathBuf,
    #[command(flatten)]
    sizes: RowSizes,
}

/// Measures the missing pairs and writes the table and the plots of all results.
pub async fn run(options: &Options) -> Result<(), String> {
    let all = rows::all();
    if options.list {
        for row in &all {
            println!(
                "{:18} {}{}",
                row.name,
                row.description,
                if row.long { " (long)" } else { "" }
            );
        }
        return Ok(());
    }
    let chosen = select_rows(&all, &options.row)?;
    let binaries = binaries(options)?;
    let mut results = Results::open(&options.results)?;
    let ends = options
        .budget
        .map(|seconds| Instant::now() + Duration::from_secs(seconds));
    let mut over = false;
    let mut failed = Vec::new();
    for row in chosen {
        match measure(row, options, &binaries, &mut results, ends).await {
            Ok(whole) => over |= !whole,
            // A failed row does not prevent the measurement of the others.
            Err(error) => {
                println!("{}: FAILED: {error}", row.name);
                failed.push(row.name);
            }
        }
        for line in table::verdicts(row, &results, &binaries) {
            println!("{line}");
        }
    }
    let text_of_table = table::document(&all, &results, &binaries, &options.sizes);
    std::fs::write(&options.table, text_of_table).map_err(text)?;
    plot::write(&options.plots, &all, &results, &binaries)?;
    if over {
        println!("the time is over; the same command goes on with what is left");
    }
    match failed.is_empty() {
        true => Ok(()),
        false => Err(format!("not measured: {}", failed.join(", "))),
    }
}

fn select_rows<'a>(all: &'a [Row], names: &[String]) -> Result<Vec<&'a Row>, String> {
    if names.is_empty() {
        return Ok(all.iter().filter(|row| !row.long).collect());
    }
    let find = |name: &String| {
        let found = all.iter().find(|row| row.name == name);
        found.ok_or_else(|| format!("there is no row {name}; --list names them"))
    };
    names.iter().map(find).collect()
}

fn binaries(options: &Options) -> Result<Binaries, String> {
    let this = std::env::current_exe().map_err(text)?;
    let mut binaries = Binaries::from([(ServerKind::Null, Binary::inspect(&this)?)]);
    if let Some(fated) = &options.fated {
        binaries.insert(ServerKind::Fated, Binary::inspect(fated)?);
    }
    if let Some(etcd) = &options.etcd {
        binaries.insert(ServerKind::Etcd, Binary::inspect(etcd)?);
    }
    Ok(binaries)
}

/// Returns the servers to measure for a row.
fn sides(row: &Row, options: &Options) -> Vec<ServerKind> {
    let mut sides = row.sides();
    if options.with_etcd && !sides.contains(&ServerKind::Etcd) {
        sides.insert(0, ServerKind::Etcd);
    }
    sides
}

/// Measures the missing pairs. Returns false if the time limit was reached first.
async fn measure(
    row: &Row,
    options: &Options,
    binaries: &Binaries,
    results: &mut Results,
    ends: Option<Instant>,
) -> Result<bool, String> {
    let sides = sides(row, options);
    let mut duration = Duration::from_secs_f64(cells::estimate_seconds(row, &options.sizes));
    while results.pairs(row.name, &sides, binaries).len() < options.pairs {
        let earlier = results.pairs(row.name, &sides, binaries);
        if let Some(pair) = earlier.last() {
            let wall: f64 = pair
                .values()
                .filter_map(|cell| measurement(cell, "wall_s"))
                .sum();
            duration = Duration::from_secs_f64(wall);
        }
        if ends.is_some_and(|ends| Instant::now() + duration > ends) {
            return Ok(false);
        }
        let pair = results.next_pair(row.name);
        for side in &sides {
            let binary = binaries
                .get(side)
                .ok_or_else(|| format!("{} needs --{}", row.name, side.name()))?;
            let subject = ServerUnderTest {
                side: *side,
                binary: &binary.path,
                directory: &options.directory,
            };
            let cell = cells::measure(row, &subject, &options.sizes).await;
            let cell = cell.map_err(|error| format!("{}: {error}", side.name()))?;
            println!(
                "{} {} {}: {}",
                row.name,
                pair,
                side.name(),
                Value::from(cell.clone())
            );
            results.add((row.name, pair), (*side, binary), cell)?;
        }
    }
    Ok(true)
}
