//! An [`Exec`] as options of a reserved program. An agent that does not know the form finds no such
//! program, whereas it would ignore a field and run the bare command.

use crate::details::{Exec, TaskFile};

const PROGRAM: &str = "mete:exec";

/// The argv that stands for `exec` and `command`: just the latter if there is nothing to prepare.
#[must_use]
pub fn write(exec: &Exec, command: &[String]) -> Vec<String> {
    if exec.is_empty() {
        return command.to_vec();
    }
    let mut words = vec![PROGRAM];
    for word in &exec.mete {
        words.extend(["--mete", word]);
    }
    if let Some(script) = &exec.script {
        words.extend(["--script", &script.name, &script.text]);
    }
    for file in &exec.files {
        words.extend(["--file", &file.name, &file.text]);
    }
    for (variable, file) in &exec.paths {
        words.extend(["--path", variable, file]);
    }
    words.extend(exec.slurm.then_some("--slurm"));
    words.extend(exec.redirect.stdout.then_some("--stdout"));
    words.extend(exec.redirect.stderr.then_some("--stderr"));
    words.extend(exec.redirect.append.then_some("--append"));
    words.push("--");
    let words = words.into_iter().map(str::to_owned);
    words.chain(command.iter().cloned()).collect()
}

/// The inverse of [`write()`]. A malformed argv is an ordinary command, which no node finds.
#[must_use]
pub fn read(argv: &[String]) -> (Exec, &[String]) {
    parse(argv).unwrap_or((Exec::default(), argv))
}

fn parse(argv: &[String]) -> Option<(Exec, &[String])> {
    let (mut exec, mut words) = (Exec::default(), argv.iter());
    let mut next = || words.next().map(String::as_str);
    let file = |name, text| TaskFile::is_valid_name(name).then(|| TaskFile::new(name, text));
    next().filter(|program| *program == PROGRAM)?;
    loop {
        match next()? {
            "--" => return Some((exec, words.as_slice())),
            "--mete" => exec.mete.push(next()?.to_owned()),
            "--script" => exec.script = Some(file(next()?, next()?)?),
            "--file" => exec.files.push(file(next()?, next()?)?),
            "--path" => _ = exec.paths.insert(next()?.to_owned(), next()?.to_owned()),
            "--slurm" => exec.slurm = true,
            "--stdout" => exec.redirect.stdout = true,
            "--stderr" => exec.redirect.stderr = true,
            "--append" => exec.redirect.append = true,
            _ => return None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::details::Redirect;

    fn words(text: &str) -> Vec<String> {
        text.split(' ').map(str::to_owned).collect()
    }

    #[test]
    fn values_may_resemble_options() {
        let file = |name| TaskFile::new(name, "--");
        let exec = Exec {
            mete: words("batch executor -- mete:exec --stdout --"),
            script: Some(file("--script")),
            files: vec![file("a"), file("b")],
            slurm: true,
            paths: [("A".to_owned(), "a".to_owned())].into(),
            redirect: Redirect::new(false, true, true),
        };
        let command = words("-- --stdout");
        assert_eq!(read(&write(&exec, &command)), (exec, &command[..]));
    }

    #[test]
    fn other_commands_are_unchanged() {
        for text in [
            "echo --stdout --",
            "mete:exec --new --",
            "mete:exec --file ../a x --",
            "mete:exec --script .. x --",
            "mete:exec --file a",
        ] {
            let command = words(text);
            assert_eq!(read(&command), (Exec::default(), &command[..]));
            assert_eq!(write(&Exec::default(), &command), command);
        }
    }
}
