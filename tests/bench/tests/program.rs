//! Runs `mete-bench` directly. The end-to-end tests run it through `mete`.

use std::process::{Command, Output};

fn run(line: &str) -> Output {
    let mut command = Command::new(std::env::var_os("CARGO_BIN_EXE_mete-bench").expect("a path"));
    command.args(line.split(' ')).output().expect("it starts")
}

#[test]
fn takes_the_arguments_of_mete() {
    for (line, kind) in [
        ("allocator --agents 10 -o json", "BenchAllocator"),
        ("-o json simulate --seed 1", "Simulation"),
    ] {
        let output = run(line);
        let report: serde_json::Value = serde_json::from_slice(&output.stdout).expect(line);
        assert_eq!(report["kind"], kind);
    }
}

#[test]
fn refuses_a_dry_run() {
    assert_eq!(run("allocator --dry-run").status.code(), Some(2));
}
