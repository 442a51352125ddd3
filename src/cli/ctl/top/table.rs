//! A table that fits a width, with an order, a selected row and a scroll position.

use std::cmp::Ordering;

use unicode_width::{UnicodeWidthChar, UnicodeWidthStr};

/// Width below which the first column is not shortened in favor of other columns.
const NAME_WIDTH_MIN: usize = 12;

/// Meaning of a text, which selects its color.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum TextStyle {
    #[default]
    Plain,
    Faint,
    Heading,
    SortHeading,
    Good,
    Warning,
    Bad,
}

/// One line of the screen. Its text contains no control characters.
#[derive(Clone, Debug, Default)]
pub(super) struct ScreenLine {
    pub spans: Vec<(String, TextStyle)>,
    pub is_selected: bool,
}

impl ScreenLine {
    /// Creates a line with one style, shortened to `width`.
    pub fn new(text: &str, style: TextStyle, width: usize) -> Self {
        Self {
            spans: vec![(shorten(&printable(text.as_bytes()), width), style)],
            is_selected: false,
        }
    }

    /// Returns the text without styles.
    pub fn text(&self) -> String {
        let text: String = self.spans.iter().map(|(text, _)| text.as_str()).collect();
        text.trim_end().to_owned()
    }
}

/// One value of a row.
#[derive(Clone, Debug, Default)]
pub(super) struct TableCell {
    text: String,
    /// Number by which the cell is sorted. Without one, it is sorted by its text.
    number: Option<f64>,
    style: TextStyle,
}

impl TableCell {
    /// Creates a cell from bytes that a server has sent.
    pub fn text(bytes: impl AsRef<[u8]>) -> Self {
        Self {
            text: printable(bytes.as_ref()),
            ..Self::default()
        }
    }

    /// Creates a cell with a formatted number, or with a dash.
    pub fn number(number: Option<f64>, format: impl Fn(f64) -> String) -> Self {
        Self {
            text: number.map_or("-".to_owned(), format),
            number,
            style: TextStyle::Plain,
        }
    }

    #[must_use]
    pub fn styled(self, style: TextStyle) -> Self {
        Self { style, ..self }
    }

    /// Orders numbers from large to small, and texts alphabetically.
    fn order(&self, other: &Self) -> Ordering {
        let number = |cell: &Self| cell.number.unwrap_or(f64::NEG_INFINITY);
        let by_number = number(other).total_cmp(&number(self));
        by_number.then_with(|| self.text.cmp(&other.text))
    }
}

/// Row with the identity by which the selection follows it when the order changes.
#[derive(Clone, Debug)]
pub(super) struct TableRow {
    pub id: Vec<u8>,
    pub cells: Vec<TableCell>,
}

/// Rows with their order and selection. Columns that do not fit are dropped from the right.
#[derive(Debug)]
pub(super) struct SortedTable {
    headings: &'static [&'static str],
    /// Number of columns at the left that contain text.
    text_columns: usize,
    /// Column that decides the order if the sort column does not.
    tie_column: usize,
    sort_column: usize,
    is_reversed: bool,
    rows: Vec<TableRow>,
    /// Number of rows that can be shown and selected.
    pub rows_max: usize,
    selected: usize,
    first_visible: usize,
    /// Number of columns and of rows in the last layout.
    visible: (usize, usize),
}

impl SortedTable {
    /// Creates an empty table that is ordered by two columns.
    pub fn new(headings: &'static [&'static str], text_columns: usize, order: [usize; 2]) -> Self {
        Self {
            headings,
            text_columns,
            sort_column: order[0],
            tie_column: order[1],
            is_reversed: false,
            rows: Vec::new(),
            rows_max: usize::MAX,
            selected: 0,
            first_visible: 0,
            visible: (headings.len(), 1),
        }
    }

    pub fn len(&self) -> usize {
        self.rows.len().min(self.rows_max)
    }

    /// Returns the position and the identity of the selected row.
    pub fn selected(&self) -> Option<(usize, &[u8])> {
        let row = self.rows[..self.len()].get(self.selected)?;
        Some((self.selected, &row.id))
    }

    /// Replaces the rows. The selection follows its row, unless it is at the top.
    pub fn set_rows(&mut self, rows: Vec<TableRow>) {
        let selected = self.selected().filter(|(at, _)| *at > 0);
        let id = selected.map(|(_, id)| id.to_vec());
        self.rows = rows;
        self.sort();
        let is_selected = |row: &TableRow| Some(&row.id) == id.as_ref();
        let found = self.rows.iter().position(is_selected);
        self.selected = found.unwrap_or(self.selected);
        self.move_selection(0);
    }

    /// Moves the selection down, or up if `rows` is negative. It stops at the ends.
    pub fn move_selection(&mut self, rows: isize) {
        let last = self.len().saturating_sub(1);
        self.selected = self.selected.saturating_add_signed(rows).min(last);
    }

    /// Moves the selection by the number of visible rows.
    pub fn move_pages(&mut self, pages: isize) {
        self.move_selection(pages.saturating_mul(self.visible.1.cast_signed()));
    }

    /// Sorts by a visible column further right, or left if `columns` is negative.
    pub fn move_sort_column(&mut self, columns: isize) {
        let column = self.sort_column.cast_signed() + columns;
        self.sort_column = column
            .rem_euclid(self.visible.0.cast_signed())
            .cast_unsigned();
        (self.is_reversed, self.selected) = (false, 0);
        self.sort();
    }

    pub fn reverse(&mut self) {
        (self.is_reversed, self.selected) = (!self.is_reversed, 0);
        self.sort();
    }

    fn sort(&mut self) {
        let columns = [self.sort_column, self.tie_column, 0];
        self.rows.sort_by(|one, other| {
            let orders = columns.map(|at| one.cells[at].order(&other.cells[at]));
            let order = orders.into_iter().fold(Ordering::Equal, Ordering::then);
            match self.is_reversed {
                true => order.reverse(),
                false => order,
            }
        });
    }

    /// Returns the heading and at most `height` rows, scrolled to the selection.
    pub fn layout(&mut self, width: usize, height: usize, has_focus: bool) -> Vec<ScreenLine> {
        let height = height.min(self.len());
        let lowest = (self.selected + 1).saturating_sub(height.max(1));
        let highest = self.selected.min(self.len() - height).max(lowest);
        self.first_visible = self.first_visible.clamp(lowest, highest);
        let rows = &self.rows[self.first_visible..][..height];
        let headings: Vec<_> = (0..self.headings.len())
            .map(|at| self.heading(at))
            .collect();
        let widths = self.widths(&headings, rows, width);
        let mut lines = vec![self.line(&headings, &widths)];
        for (at, row) in (self.first_visible..).zip(rows) {
            lines.push(ScreenLine {
                is_selected: has_focus && at == self.selected,
                ..self.line(&row.cells, &widths)
            });
        }
        self.visible = (widths.len(), height.max(1));
        lines
    }

    fn heading(&self, column: usize) -> TableCell {
        let heading = self.headings[column];
        if column != self.sort_column {
            return TableCell::text(heading).styled(TextStyle::Heading);
        }
        let is_ascending = (column < self.text_columns) != self.is_reversed;
        let mark = if is_ascending { '^' } else { 'v' };
        TableCell::text(format!("{heading}{mark}")).styled(TextStyle::SortHeading)
    }

    /// Returns the widths of the columns that fit. The first column gets the remaining space.
    fn widths(&self, headings: &[TableCell], rows: &[TableRow], width: usize) -> Vec<usize> {
        let widest = |column: usize| {
            let cells = rows.iter().map(|row| row.cells[column].text.width());
            cells.fold(headings[column].text.width(), usize::max)
        };
        let mut widths = vec![widest(0).min(NAME_WIDTH_MIN).min(width)];
        let mut left = width - widths[0];
        for column in 1..headings.len() {
            let Some(rest) = left.checked_sub(widest(column) + 1) else {
                break;
            };
            widths.push(widest(column));
            left = rest;
        }
        widths[0] += left;
        widths
    }

    fn line(&self, cells: &[TableCell], widths: &[usize]) -> ScreenLine {
        let spans = cells.iter().zip(widths).enumerate();
        let spans = spans.map(|(column, (cell, width))| {
            let text = shorten(&cell.text, *width);
            let padding = " ".repeat(width.saturating_sub(text.width()));
            let text = match column {
                0 => format!("{text}{padding}"),
                _ if column < self.text_columns => format!(" {text}{padding}"),
                _ => format!(" {padding}{text}"),
            };
            (text, cell.style)
        });
        ScreenLine {
            spans: spans.collect(),
            is_selected: false,
        }
    }
}

/// Escapes control characters and invalid UTF-8, so that stored data cannot control the terminal.
pub(super) fn printable(bytes: &[u8]) -> String {
    let mut text = String::new();
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '\\' | '\'' | '"' => text.push(character),
                _ => text.extend(character.escape_debug()),
            }
        }
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    text
}

/// Shortens a text to `width` columns, and marks the cut.
fn shorten(text: &str, width: usize) -> String {
    if text.width() <= width {
        return text.to_owned();
    }
    let mut used = 0;
    let fits = |character: &char| {
        used += character.width().unwrap_or_default();
        used < width
    };
    let mark = (width > 0).then_some('…');
    text.chars().take_while(fits).chain(mark).collect()
}
