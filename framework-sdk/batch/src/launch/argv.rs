//! The argv of a job's elements. Scripts, output files, launchers and executors need the agent's
//! help ([`Exec`]); no shell stands between the agent and the job.

use mete_jobs::step_helper::{ARGUMENT, TASK};
use mete_proto::batch::v1::JobSpec;
use mete_sdk::model::task::{Exec, Redirect, TaskFile};

use crate::job::Job;
use crate::launch::launcher;

/// What the node prepares for each element, and the command. `spec` is the job's full one.
pub(crate) fn command(job: &Job, spec: &JobSpec) -> (Exec, Vec<String>) {
    let files = spec.files.clone().unwrap_or_default();
    let (stdout, stderr) = (!files.output.is_empty(), !files.error.is_empty());
    let mut exec = Exec::default();
    exec.redirect = Redirect::new(stdout, stderr, files.append && (stdout || stderr));
    exec.slurm = has_steps(spec);
    let command = if spec.script_is_file {
        exec.script = Some(script(spec));
        spec.command.iter().skip(1).cloned().collect()
    } else if spec.script.is_empty() {
        spec.command.clone()
    } else {
        inline(spec)
    };
    if let Some(request) = spec.slurm.as_ref().filter(|it| !it.container.is_empty()) {
        let options = request.container.iter().map(|option| match option {
            (name, value) if value.is_empty() => format!("--{name}"),
            (name, value) => format!("--{name}={value}"),
        });
        exec.mete = [ARGUMENT, TASK].map(str::to_owned).into();
        exec.mete.extend(options.chain(["--".to_owned()]));
    }
    if spec.launcher {
        launcher::add_files(&mut exec, job);
    }
    if let Some(session) = &spec.session {
        let mode = if session.spawns {
            "--spawn".to_owned()
        } else {
            format!("--recycle={}", session.recycle)
        };
        exec.mete = vec!["batch".to_owned(), "executor".to_owned(), mode];
        if spec.kill_grace_ms > 0 {
            exec.mete.push(format!("--grace={}ms", spec.kill_grace_ms));
        }
        exec.mete.push("--".to_owned());
        if session.spawns {
            // Each element has its own files, so the executor opens them.
            let files = std::mem::take(&mut exec.redirect);
            let options = [
                (files.stdout, "--stdout"),
                (files.stderr, "--stderr"),
                (files.append, "--append"),
            ];
            let options = options.into_iter().filter(|it| it.0).map(|it| it.1);
            let words = ["mete:exec"].into_iter().chain(options).chain(["--"]);
            exec.mete.extend(words.map(str::to_owned));
        }
    }
    (exec, command)
}

/// Whether the job gets Slurm's commands and can run steps.
pub(crate) fn has_steps(spec: &JobSpec) -> bool {
    let is_slurm = spec.slurm.is_some() || (spec.slurm_names && spec.script_is_file);
    is_slurm && spec.containers.is_none() && spec.session.is_none()
}

/// The first word of the command names the script.
fn script(spec: &JobSpec) -> TaskFile {
    let name = spec.command.first().and_then(|it| it.rsplit('/').next());
    let name = name.filter(|name| TaskFile::is_valid_name(name));
    TaskFile::new(name.unwrap_or("script"), &*spec.script)
}

/// The argv for a script that 0.1.0 stored. It may rely on how it was run then: as `-c TEXT`,
/// Python imports from the working directory, and `dirname "$0"` is `.`.
fn inline(spec: &JobSpec) -> Vec<String> {
    let text = String::from_utf8_lossy(&spec.script);
    let first = text.lines().next().unwrap_or_default();
    let words = first.strip_prefix("#!").unwrap_or("/bin/sh");
    let program = words
        .split_whitespace()
        .filter_map(|word| word.rsplit('/').next())
        .find(|word| *word != "env" && !word.starts_with('-'));
    // Only shells take the script's name before its arguments.
    let (flag, skipped) = match program.and_then(|name| name.split('.').next()) {
        Some("python" | "python2" | "python3") => ("-c", 1),
        Some("perl" | "ruby" | "node" | "Rscript") => ("-e", 1),
        _ => ("-c", 0),
    };
    let words = words.split_whitespace().chain([flag, &text]);
    let arguments = spec.command.iter().skip(skipped).cloned();
    words.map(str::to_owned).chain(arguments).collect()
}

#[cfg(test)]
mod tests {
    use mete_proto::batch::v1::{OutputFiles, Session};
    use mete_proto::convert::migrate;
    use mete_sdk::model::Timestamp;

    use super::*;

    #[test]
    fn exec_helper_only_when_needed() {
        type Change = fn(&mut JobSpec);
        let cases: [(Change, &str); 7] = [
            (
                |it| it.files.get_or_insert_default().append = true,
                "d/run a",
            ),
            (
                |it| (it.script, it.script_is_file) = ("S".into(), true),
                "mete:exec --script run S -- a",
            ),
            (|it| it.script = "S".into(), "/bin/sh -c S d/run a"),
            (
                |it| it.script = "#!/bin/env python3.12".into(),
                "/bin/env python3.12 -c #!/bin/env python3.12 a",
            ),
            (
                |it| it.files.get_or_insert_default().error = "e".to_owned(),
                "mete:exec --stderr -- d/run a",
            ),
            (
                |it| it.session = Some(Session::default()),
                "mete:exec --mete batch --mete executor --mete --recycle=0 --mete -- -- d/run a",
            ),
            (
                |it| {
                    it.session.get_or_insert_default().spawns = true;
                    it.files = Some(OutputFiles {
                        output: "o".to_owned(),
                        ..OutputFiles::default()
                    });
                },
                "mete:exec --mete batch --mete executor --mete --spawn --mete -- \
                 --mete mete:exec --mete --stdout --mete -- -- d/run a",
            ),
        ];
        for (change, expected) in cases {
            let mut spec = JobSpec {
                command: vec!["d/run".to_owned(), "a".to_owned()],
                ..JobSpec::default()
            };
            change(&mut spec);
            let job = Job::new(1, spec, String::new(), Timestamp(0)).expect("a job");
            let (exec, command) = command(&job, &job.spec);
            let expected = Vec::from_iter(expected.split(' ').map(str::to_owned));
            let (wanted, words) = migrate::argv(&expected).unwrap_or((Exec::default(), &expected));
            assert_eq!((&exec, command.join(" ")), (&wanted, words.join(" ")));
        }
    }
}
