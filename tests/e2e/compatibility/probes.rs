//! Checks task variables, metrics, web routes and Slurm's commands on a running cluster.
//!
//! A probe is a script `probes/ARCHIVE/NAME.sh` that prints one fact per line. It must still print
//! every line of `NAME.txt`, its output under the release. Probes run in the order of their names.

use std::path::Path;
use std::process::Command;

use super::cluster::{archives, is_secure, reopen, start_new_agent};
use super::{arg, read};
use crate::support::command::run_command;
use crate::support::daemon::program;
use crate::support::reap::entries;
use crate::support::{METE, Site, holds, until};

fn run(site: &mut Site, script: &Path) -> String {
    let args = ["master", "new", "batch"].map(|it| site.daemon(it).args.clone());
    let metrics = args
        .iter()
        .flatten()
        .filter_map(|it| it.strip_prefix("--metrics="));
    let binaries = arg(Path::new(METE).parent().expect("a directory"));
    let path = std::env::var("PATH").expect("PATH");
    let mut shell = program(site, "sh");
    shell.env("PATH", format!("{binaries}:{path}"));
    shell.env("METRICS", Vec::from_iter(metrics).join(" "));
    if is_secure(site) {
        shell.env("METE_CREDENTIALS", site.path("work/nobody"));
    }
    run_command(site, shell, &["-e", arg(script)], None).done()
}

#[test]
fn recorded_output_still_matches() {
    if Command::new("curl").arg("--version").output().is_err() {
        return mete_test_support::skip("the compatibility probes need curl");
    }
    let mut count = 0;
    for archive in archives() {
        let probes = archive.with_file_name("probes");
        let mut scripts = entries(&probes.join(archive.file_prefix().expect("a name")));
        scripts.retain(|it| it.extension().is_some_and(|it| it == "sh"));
        scripts.sort();
        if scripts.is_empty() {
            continue;
        }
        let mut site = reopen(&archive);
        start_new_agent(&mut site, &["--config", arg(&probes.join("agent.toml"))]);
        for script in scripts {
            let expected = read(&script.with_extension("txt"));
            // The master caches its metrics.
            until(arg(&script), || {
                let output = run(&mut site, &script);
                let is_missing = |line: &&str| output.lines().all(|it| it != *line);
                let missing = Vec::from_iter(expected.lines().filter(is_missing));
                holds(missing.is_empty(), || format!("missing: {missing:#?}"))
            });
            count += 1;
        }
    }
    assert!(count > 0, "no probes were found");
}
