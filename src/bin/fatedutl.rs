//! Offline tool for data directories of members and for snapshots.

// With this allocator, the crash handler distinguishes a lack of memory from a damaged store.
#[global_allocator]
static ALLOCATOR: fated_platform::Allocator = fated_platform::Allocator;

fn main() -> std::process::ExitCode {
    // SAFETY: no other thread exists yet.
    unsafe { fated_platform::conserve_address_space() };
    // On failure, signals keep their default actions.
    let _ = fated_server::host::signal::ignore_unused();
    fated_server::host::thread_limit::install_panic_hook();
    fated_platform::crash::install(None);
    fated_cli::utl::main()
}
