//! The `fated` server.

use fated_server::host::{
    signal,
    supervisor::{Supervisor, VARIABLES},
    thread_limit,
};

#[global_allocator]
static ALLOCATOR: fated_platform::Allocator = fated_platform::Allocator;

fn main() -> std::process::ExitCode {
    // SAFETY: no other thread exists yet.
    unsafe { fated_platform::conserve_address_space() };
    let command = std::env::args_os().nth(1);
    let is_chaos = command.as_ref().is_some_and(|command| command == "chaos");
    let is_proxy = fated_cli::proxy::is_proxy_command(command.as_deref());
    if !is_chaos && !is_proxy {
        // A restarted server needs the variables of the supervisor, which are removed below.
        fated_platform::restart::prepare();
    }
    let supervisor = Supervisor::from_environment();
    for name in VARIABLES {
        // SAFETY: no other thread exists yet that could read the environment.
        unsafe { std::env::remove_var(name) };
    }
    if let Err(error) = signal::ignore_unused() {
        eprintln!("fated: cannot install handlers of signals: {error}");
        return std::process::ExitCode::FAILURE;
    }
    thread_limit::install_panic_hook();
    if is_chaos {
        return fated_chaos::main();
    }
    fated_platform::purge_in_background();
    match is_proxy {
        true => fated_cli::proxy::main(&supervisor),
        false => fated_server::startup::main(&supervisor),
    }
}
