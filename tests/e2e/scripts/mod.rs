//! Batch scripts behave as under Slurm: alone, in a reused executor, and as a gang's launcher.

mod cases;
mod upgrade;

use self::cases::{Case, ENVIRONMENT};
use crate::support::{METE, Site, command, holds, until, wait_for_file};

const MODES: [&[&str]; 3] = [&[], &["--reuse=1"], &["--gang=2", "--launcher"]];

fn run(case: &Case, modes: &[&[&str]]) {
    let site = Site::cluster();
    let nested = format!("{METE} submit --cpus=0.1 --slurm-names --export-all");
    let environment = [&ENVIRONMENT[..], &[("SUBMIT", &nested)]].concat();
    for (number, mode) in modes.iter().enumerate() {
        let directory = case.write(&site.path(&format!("work/{number}")));
        let path = directory.display().to_string();
        let script = format!("{path}/job");
        let submit = ["submit", "--cpus=0.1", "--slurm-names", "--export-all"];
        let args = [&submit, &["--chdir", &path, &script][..], mode].concat();
        let job = command::run(&site, &args, &environment).done();
        if case.is_cancelled {
            wait_for_file(&directory.join("ready"));
            site.mete(&["batch", "cancel", &job, "--yes"]).done();
        }
        until("all jobs to end", || {
            let jobs = site.json(&["batch", "list", "-A"]);
            let is_open = |state: &&str| matches!(*state, "PENDING" | "RUNNING");
            holds(!jobs.texts("state").iter().any(is_open), || {
                jobs.0.to_string()
            })
        });
        case.check(&directory);
    }
}

#[test]
fn stdout_and_stderr_share_a_file() {
    run(&cases::SHARED_FILE, &MODES);
}

#[test]
fn nested_job_has_own_variables() {
    // An array cannot be a gang.
    run(&cases::NESTED, &MODES[..2]);
}

#[test]
fn exported_functions_reach_the_script() {
    run(&cases::FUNCTION, &MODES);
}

#[test]
fn job_name_is_not_truncated() {
    run(&cases::LONG_NAME, &MODES);
}

#[test]
fn child_under_trap_gets_sigterm() {
    run(&cases::CHECKPOINT, &MODES);
}

#[test]
fn shell_script_runs_as_file() {
    run(&cases::SHELL_FILE, &MODES);
}

#[test]
fn python_script_runs_as_file() {
    run(&cases::PYTHON_FILE, &MODES);
}

#[test]
fn gpu_job_resets_visible_devices() {
    let mut site = Site::with_master();
    site.start_batch();
    for (directive, flags, is_inherited) in [
        ("--gpus=1", &[][..], false),
        ("--time=1", &["--gpus=1"], false),
        ("--time=1", &[], true),
    ] {
        let script = format!("#!/bin/sh\n#SBATCH {directive}\ntrue\n");
        std::fs::write(site.path("work/job"), script).expect("a script");
        let args = [&["submit", "--hold", "job"], flags].concat();
        let job = command::run(&site, &args, &[("CUDA_VISIBLE_DEVICES", "3")]).done();
        let shown = site.json(&["batch", "show", &job]).0.to_string();
        assert_eq!(shown.contains("CUDA_VISIBLE"), is_inherited, "{shown}");
    }
}

#[test]
fn ranks_share_output_file() {
    let site = Site::cluster();
    let script = "echo rank $METE_RANK; touch ready$METE_RANK; exec sleep 1000";
    let job = site
        .sh("submit --cpus=0.1 --gang=3 --out=out", script)
        .done();
    (0..3).for_each(|rank| wait_for_file(&site.path(&format!("work/ready{rank}"))));
    until("a command to run beside rank 0", || {
        let output = site.mete(&["batch", "exec", &format!("{job}/0"), "--", "echo", "beside"]);
        holds(output.stdout == "beside\n", || output.to_string())
    });
    let text = std::fs::read_to_string(site.path("work/out")).expect("the output");
    let mut lines: Vec<&str> = text.lines().collect();
    lines.sort_unstable();
    assert_eq!(lines, ["rank 0", "rank 1", "rank 2"]);
}

#[test]
fn output_error_names_file() {
    let site = Site::cluster();
    for mode in MODES {
        let args = [
            &["submit", "--cpus=0.1", "--out=missing/out"],
            mode,
            &["--", "true"],
        ];
        let job = site.mete(&args.concat()).done();
        assert_ne!(site.mete(&["batch", "wait", &job]).code, 0);
        let shown = site.json(&["batch", "show", &job]).0.to_string();
        assert!(shown.contains("'missing/out': No such file"), "{shown}");
    }
}
