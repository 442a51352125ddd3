//! The command-line client for clusters of fated and etcd. Also installed as `etcdctl`.

#[global_allocator]
static ALLOCATOR: fated_platform::crash::SystemAllocator = fated_platform::crash::SystemAllocator;

fn main() -> std::process::ExitCode {
    // On failure, signals keep their default actions.
    let _ = fated_server::host::signal::ignore_unused();
    fated_server::host::thread_limit::install_panic_hook();
    fated_platform::crash::install(None);
    fated_platform::allow_huge_pages();
    fated_cli::ctl::main()
}
