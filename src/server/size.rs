//! Sizes as text.

/// Formats a size like etcd's log: `512 B`, `1.5 MB`, `25 kB`.
pub fn size_text(bytes: u64) -> String {
    let mut value = bytes as f64;
    for unit in ["B", "kB", "MB", "GB", "TB", "PB"] {
        let rounded = (value * 10.0 + 0.5).floor() / 10.0;
        if value < 1000.0 {
            return match unit != "B" && rounded < 10.0 {
                true => format!("{rounded:.1} {unit}"),
                false => format!("{rounded:.0} {unit}"),
            };
        }
        value /= 1000.0;
    }
    format!("{value:.0} EB")
}
