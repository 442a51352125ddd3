//! Progress bars for long-running commands. They are drawn only if standard error is a terminal.

use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

const REDRAWS_PER_SECOND: u8 = 5;
const TICK: Duration = Duration::from_millis(200);

/// Returns a progress display in bytes, with a bar if the total is known.
pub(crate) fn bytes(label: &'static str, total: Option<u64>) -> ProgressBar {
    let template = match total {
        Some(_) => "{prefix} {bar:30} {bytes} of {total_bytes}, {bytes_per_sec}, {eta} left",
        None => "{prefix} {spinner} {bytes}, {bytes_per_sec}",
    };
    bar(label, total, template)
}

/// Returns a progress display in items, with a bar if the total is known.
pub(crate) fn count(label: &'static str, total: Option<u64>) -> ProgressBar {
    let template = match total {
        Some(_) => "{prefix} {bar:30} {pos} of {len}, {per_sec}, {eta} left",
        None => "{prefix} {spinner} {pos}, {per_sec}",
    };
    bar(label, total, template)
}

fn bar(label: &'static str, total: Option<u64>, template: &str) -> ProgressBar {
    // The bar is hidden unless standard error is a terminal.
    let target = ProgressDrawTarget::stderr_with_hz(REDRAWS_PER_SECOND);
    let bar = ProgressBar::with_draw_target(total, target);
    if let Ok(style) = ProgressStyle::with_template(template) {
        bar.set_style(style);
    }
    bar.set_prefix(label);
    if !bar.is_hidden() {
        bar.enable_steady_tick(TICK);
    }
    bar
}
