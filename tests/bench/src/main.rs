//! The program `mete-bench`.

/// The masters' allocator, since some benchmarks run their code in this process.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    mete_bench::main()
}
