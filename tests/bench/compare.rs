//! Compares fated with etcd and with a server that stores nothing, or with an older binary.
//!
//! Each row is measured in pairs: one run for each server in sequence, with new data directories
//! and default flags. The verdict uses the median of the ratios within the pairs, because other
//! load on the machine changes over minutes and is nearly the same within a pair.

use std::{
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use clap::Args;
use serde_json::Value;

use crate::{
    cells::{self, RowSizes, ServerUnderTest},
    client::text,
    plot,
    regression::{self, Change, RowChange},
    results::{Binaries, Binary, Results, measurement},
    rows::{self, Row, ServerKind},
    server::Launch,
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
    /// Older binary of fated. Compares the two binaries in every row, and writes no table or plots
    #[arg(long, requires = "fated", conflicts_with_all = ["etcd", "with_etcd"])]
    old: Option<PathBuf>,
    /// Flag for all binaries. Can be repeated
    #[arg(long, allow_hyphen_values = true)]
    server_flag: Vec<String>,
    /// Flag only for the binary of --fated. Can be repeated
    #[arg(long, allow_hyphen_values = true)]
    fated_flag: Vec<String>,
    /// CPUs that the servers may use, such as 0,1 or 0-3
    #[arg(long)]
    server_cpus: Option<String>,
    /// Name of a row. Can be repeated. By default all rows except the long ones
    #[arg(long)]
    row: Vec<String>,
    /// Lists the rows without measuring
    #[arg(long)]
    list: bool,
    /// Number of pairs of each row, including those of earlier runs with the same binaries
    #[arg(long, default_value_t = 5, default_value_if("small", "true", "3"))]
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
    #[arg(long, default_value = "target/bench/RESULTS.md")]
    table: PathBuf,
    /// Output directory for the plots
    #[arg(long, default_value = "target/bench/plots")]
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
    let chosen = select_rows(&all, options)?;
    let binaries = binaries(options)?;
    let mut results = Results::open(&options.results)?;
    let ends = options
        .budget
        .map(|seconds| Instant::now() + Duration::from_secs(seconds));
    let mut over = false;
    let mut failed = Vec::new();
    let mut changes = Vec::new();
    for row in chosen {
        match measure(row, options, &binaries, &mut results, ends).await {
            Ok(whole) => over |= !whole,
            // A failed row does not prevent the measurement of the others.
            Err(error) => {
                println!("{}: FAILED: {error}", row.name);
                failed.push(row.name);
            }
        }
        if options.old.is_some() {
            let pairs = results.pairs(row.name, &sides(row, options), &binaries);
            changes.push(RowChange::new(row, &pairs));
            continue;
        }
        for line in table::verdicts(row, &results, &binaries) {
            println!("{line}");
        }
    }
    if options.old.is_some() {
        print_changes(&changes, options.pairs);
    } else {
        let text_of_table = table::document(&all, &results, &binaries, &options.sizes);
        if let Some(parent) = options.table.parent() {
            std::fs::create_dir_all(parent).map_err(text)?;
        }
        std::fs::write(&options.table, text_of_table).map_err(text)?;
        plot::write(&options.plots, &all, &results, &binaries)?;
    }
    if over {
        println!("the time is over; the same command goes on with what is left");
    }
    match failed.is_empty() {
        true => Ok(()),
        false => Err(format!("not measured: {}", failed.join(", "))),
    }
}

/// Prints the comparison with the old binary, and the flags that repeat its doubtful rows.
fn print_changes(changes: &[RowChange], pairs: usize) {
    println!("\n{}", regression::table(changes));
    let doubtful = changes
        .iter()
        .filter(|row| row.change >= Some(Change::Unclear));
    let flags: Vec<_> = doubtful.map(|row| format!("--row {}", row.name)).collect();
    if !flags.is_empty() {
        let (pairs, flags) = (pairs + 4, flags.join(" "));
        println!("To add pairs to the rows that may be worse, use: --pairs {pairs} {flags}");
    }
}

fn select_rows<'a>(all: &'a [Row], options: &Options) -> Result<Vec<&'a Row>, String> {
    let names = &options.row;
    if names.is_empty() {
        let is_selected = |row: &&Row| !row.long || options.sizes.small;
        return Ok(all.iter().filter(is_selected).collect());
    }
    let find = |name: &String| {
        let found = all.iter().find(|row| row.name == name);
        found.ok_or_else(|| format!("there is no row {name}; --list names them"))
    };
    names.iter().map(find).collect()
}

fn binaries(options: &Options) -> Result<Binaries, String> {
    let launch = |binary: &Path| {
        let mut launch = Launch::new(binary, &options.directory);
        launch.cpus.clone_from(&options.server_cpus);
        launch
    };
    // Keeps the cells of quick comparisons out of the table of results.
    let is_quick = options.old.is_some() || options.sizes.small;
    let conditions = is_quick.then(|| format!("{:?} {:?}", options.sizes, options.directory));
    let inspect = |launch| Binary::inspect(launch, conditions.as_ref());
    let this = std::env::current_exe().map_err(text)?;
    let mut binaries = Binaries::from([(ServerKind::Null, inspect(launch(&this))?)]);
    for (side, path, flags) in [
        (ServerKind::Fated, &options.fated, &options.fated_flag[..]),
        (ServerKind::Etcd, &options.etcd, &[]),
        (ServerKind::Old, &options.old, &[]),
    ] {
        if let Some(path) = path {
            let launch = launch(path).with_flags(&options.server_flag);
            binaries.insert(side, inspect(launch.with_flags(flags))?);
        }
    }
    Ok(binaries)
}

/// Returns the servers to measure for a row.
fn sides(row: &Row, options: &Options) -> Vec<ServerKind> {
    if options.old.is_some() {
        return vec![ServerKind::Old, ServerKind::Fated];
    }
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
    let estimate = cells::estimate_seconds(row, &options.sizes, sides.len());
    let mut duration = Duration::from_secs_f64(estimate);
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
        let mut order = sides.clone();
        // Two binaries of fated differ little, so an effect of the order must not favor one.
        if options.old.is_some() && pair.is_multiple_of(2) {
            order.reverse();
        }
        let mut first_rate = None;
        for side in &order {
            let binary = binaries
                .get(side)
                .ok_or_else(|| format!("{} needs --{}", row.name, side.name()))?;
            let subject = ServerUnderTest {
                side: *side,
                launch: binary.launch.clone(),
                first_rate,
            };
            let cell = cells::measure(row, &subject, &options.sizes).await;
            let cell = cell.map_err(|error| format!("{}: {error}", side.name()))?;
            first_rate = first_rate.or(measurement(&cell, "rate"));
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
