//! Draws the screen in a terminal, and converts keys into actions.

use std::io::{self, Write};

use crossterm::{
    cursor,
    event::{self, Event, KeyCode, KeyEvent, KeyModifiers},
    execute, queue,
    style::{ContentStyle, PrintStyledContent, Stylize},
    terminal::{self, Clear, ClearType},
};
use tokio::sync::mpsc;

use super::{
    screen::{ScreenAction, TopScreen},
    table::TextStyle,
};

/// Columns and rows of a terminal that reports no size.
const DEFAULT_SIZE: (usize, usize) = (80, 24);
/// Number of inputs that wait for the screen. Further ones stay in the terminal's buffer.
const INPUTS_MAX: usize = 64;

/// Event of the terminal.
#[derive(Clone, Copy, Debug)]
pub(super) enum TerminalInput {
    Action(ScreenAction),
    Resize,
    Quit,
}

/// Terminal in raw mode on its alternate screen. Dropping it restores the terminal.
pub(super) struct FullScreen {
    inputs: mpsc::Receiver<TerminalInput>,
}

impl FullScreen {
    /// Switches the terminal, and starts the thread that reads it.
    pub fn enter() -> io::Result<Self> {
        terminal::enable_raw_mode()?;
        let (sender, inputs) = mpsc::channel(INPUTS_MAX);
        let screen = Self { inputs };
        execute!(io::stdout(), terminal::EnterAlternateScreen, cursor::Hide)?;
        std::thread::Builder::new().spawn(move || {
            while let Ok(event) = event::read() {
                let input = match event {
                    Event::Key(key) => key_input(key),
                    _ => Some(TerminalInput::Resize),
                };
                if input.is_some_and(|input| sender.blocking_send(input).is_err()) {
                    return;
                }
            }
        })?;
        Ok(screen)
    }

    /// Waits for the next input. Returns `Quit` if the terminal cannot be read.
    pub async fn input(&mut self) -> TerminalInput {
        self.inputs.recv().await.unwrap_or(TerminalInput::Quit)
    }

    /// Replaces every line with one write, so that the screen does not flicker.
    pub fn draw(&mut self, screen: &mut TopScreen) -> io::Result<()> {
        let (width, height) = size();
        let mut frame = Vec::new();
        for (row, line) in (0..).zip(screen.layout(width, height)) {
            queue!(frame, cursor::MoveTo(0, row), Clear(ClearType::CurrentLine))?;
            for (text, style) in line.spans {
                let style = match line.is_selected {
                    true => colors(style).reverse(),
                    false => colors(style),
                };
                queue!(frame, PrintStyledContent(style.apply(text)))?;
            }
        }
        let mut out = io::stdout().lock();
        out.write_all(&frame)?;
        out.flush()
    }
}

impl Drop for FullScreen {
    fn drop(&mut self) {
        // A terminal that fails here has been closed.
        let _ = execute!(io::stdout(), cursor::Show, terminal::LeaveAlternateScreen);
        let _ = terminal::disable_raw_mode();
    }
}

/// Returns the columns and rows of the terminal.
pub(super) fn size() -> (usize, usize) {
    match terminal::window_size() {
        Ok(size) if size.columns > 0 && size.rows > 0 => (size.columns.into(), size.rows.into()),
        Ok(_) | Err(_) => DEFAULT_SIZE,
    }
}

/// Returns the colors of a style. The library omits them if `NO_COLOR` is set.
fn colors(style: TextStyle) -> ContentStyle {
    let plain = ContentStyle::new();
    match style {
        TextStyle::Plain => plain,
        TextStyle::Faint => plain.dim(),
        TextStyle::Heading => plain.bold(),
        TextStyle::SortHeading => plain.bold().dark_cyan(),
        TextStyle::Good => plain.dark_green(),
        TextStyle::Warning => plain.dark_yellow(),
        TextStyle::Bad => plain.dark_red().bold(),
    }
}

fn key_input(key: KeyEvent) -> Option<TerminalInput> {
    let has_control = key.modifiers.contains(KeyModifiers::CONTROL);
    Some(TerminalInput::Action(match key.code {
        KeyCode::Char('c' | 'd') if has_control => return Some(TerminalInput::Quit),
        KeyCode::Char('q' | 'Q') => return Some(TerminalInput::Quit),
        // Some terminals send Ctrl-H for Backspace.
        KeyCode::Char('h') if has_control => ScreenAction::Back,
        KeyCode::Down | KeyCode::Char('j') => ScreenAction::Rows(1),
        KeyCode::Up | KeyCode::Char('k') => ScreenAction::Rows(-1),
        KeyCode::End | KeyCode::Char('G') => ScreenAction::Rows(isize::MAX),
        KeyCode::Home | KeyCode::Char('g') => ScreenAction::Rows(isize::MIN),
        KeyCode::PageDown | KeyCode::Char(' ') => ScreenAction::Pages(1),
        KeyCode::PageUp => ScreenAction::Pages(-1),
        KeyCode::Right | KeyCode::Char('s' | '>') => ScreenAction::Sort(1),
        KeyCode::Left | KeyCode::Char('<') => ScreenAction::Sort(-1),
        KeyCode::Char('r') => ScreenAction::Reverse,
        KeyCode::Tab | KeyCode::BackTab => ScreenAction::SwitchTable,
        KeyCode::Enter => ScreenAction::Open,
        KeyCode::Backspace | KeyCode::Esc => ScreenAction::Back,
        _ => return None,
    }))
}
