//! Password prompts without echo.

use std::io::{self, IsTerminal, Write};

use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};

use crate::{failure::Failure, input};

/// Prompts for a password. Without a terminal, reads the next line of standard input.
pub fn prompt_password(prompt: &str) -> Result<String, Failure> {
    let stdin = io::stdin();
    eprint!("{prompt}");
    io::stderr().flush()?;
    let line = if stdin.is_terminal() {
        let original = tcgetattr(&stdin).map_err(io::Error::from)?;
        let mut without_echo = original.clone();
        without_echo.local_modes.remove(LocalModes::ECHO);
        tcsetattr(&stdin, OptionalActions::Flush, &without_echo).map_err(io::Error::from)?;
        let read = input::read_line();
        tcsetattr(&stdin, OptionalActions::Flush, &original).map_err(io::Error::from)?;
        eprint!("\n");
        read?
    } else {
        input::read_line()?
    };
    Ok(line.trim_end_matches(['\r', '\n']).to_owned())
}

/// Prompts for a new password and its confirmation.
pub fn prompt_new_password(name: &str) -> Result<String, Failure> {
    // The name may be followed by a password, as other commands accept it.
    let name = name.split(':').next().unwrap_or_default();
    let first = prompt_password(&format!("Password of {name}: "))?;
    if first.is_empty() {
        return Err(Failure::arguments("empty password"));
    }
    let second = prompt_password(&format!("Type password of {name} again for confirmation: "))?;
    if first != second {
        return Err(Failure::arguments("given passwords are different"));
    }
    Ok(first)
}
