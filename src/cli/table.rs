//! Tables with borders, in the format of etcd's tools.

/// Formats a table with a header row.
pub(crate) fn table(headers: &[&str], rows: &[Vec<String>]) -> String {
    let headers: Vec<String> = headers
        .iter()
        .map(|header| header.replace('_', " ").to_uppercase())
        .collect();
    let width = |column: usize| {
        let cells = rows.iter().filter_map(|row| row.get(column));
        let widths = cells
            .chain(headers.get(column))
            .map(|cell| cell.chars().count());
        widths.max().unwrap_or_default()
    };
    let widths: Vec<usize> = (0..headers.len()).map(width).collect();
    let line = |left: char, between: &str, right: char| {
        let rules: Vec<String> = widths.iter().map(|width| "─".repeat(width + 2)).collect();
        format!("{left}{}{right}\n", rules.join(between))
    };
    let mut text = line('┌', "┬", '┐');
    for (header, width) in headers.iter().zip(&widths) {
        text += &format!("│ {header:^width$} ");
    }
    text += "│\n";
    text += &line('├', "┼", '┤');
    for row in rows {
        for (cell, width) in row.iter().zip(&widths) {
            text += &format!("│ {cell:>width$} ");
        }
        text += "│\n";
    }
    text + &line('└', "┴", '┘')
}
