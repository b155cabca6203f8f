//! Finds a PAM configuration under which a user's own variables would reach `mete agent adopt`.
//!
//! `pam_exec` runs it as root with PAM's environment, and a variable such as `LD_PRELOAD` takes effect
//! before any of our code. The account phase precedes `pam_env`, so it can still refuse the login.

use std::path::Path;

/// Linux-PAM's own limit.
const MAX_DEPTH: usize = 16;

/// A service's rules of one type in their order, with those of the files that it includes.
fn rules(directories: &[&Path], service: &str, kind: &str, depth: usize) -> Vec<String> {
    let file = directories
        .iter()
        .find_map(|it| std::fs::read(it.join(service)).ok());
    let text = String::from_utf8_lossy(&file.unwrap_or_default()).replace("\\\n", " ");
    let mut all = Vec::new();
    for line in text.lines().filter_map(|it| it.split('#').next()) {
        let is_kind = |word: &str| word.trim_start_matches('-').eq_ignore_ascii_case(kind);
        let included = match Vec::from_iter(line.split_whitespace())[..] {
            ["@include", name] => name,
            [first, "include" | "substack", name] if is_kind(first) => name,
            [first, ..] if is_kind(first) => {
                all.push(line.trim().to_owned());
                continue;
            }
            _ => continue,
        };
        if depth < MAX_DEPTH {
            all.extend(rules(directories, included, kind, depth + 1));
        }
    }
    all
}

/// The rule that reads the user's variables too early. One of type `auth` does so before any session.
pub(super) fn unsafe_rule(directories: &[&Path], service: &str) -> Option<String> {
    let mut session = rules(directories, service, "session", 0);
    session.truncate(session.iter().rposition(|it| it.contains("agent adopt"))?);
    let mut earlier = rules(directories, service, "auth", 0)
        .into_iter()
        .chain(session);
    earlier.find(|it| it.contains("pam_env") && it.contains("user_readenv=1"))
}

#[cfg(test)]
mod tests {
    #[test]
    fn users_variables_must_come_last() {
        let directory = tempfile::tempdir().expect("a directory");
        let write =
            |name, text: &str| std::fs::write(directory.path().join(name), text).expect("room");
        write(
            "mete",
            "session required pam_exec.so /usr/bin/mete agent adopt",
        );
        write("env", "-session optional pam_env.so \\\n user_readenv=1");
        for (text, is_safe) in [
            ("session include mete\n@include env", true),
            (
                "# @include env\nauth include env\nsession include mete",
                true,
            ),
            ("@include env\nsession include mete", false),
            (
                "session include mete\nauth required pam_env.so user_readenv=1",
                false,
            ),
        ] {
            write("sshd", text);
            let found = super::unsafe_rule(&[directory.path()], "sshd");
            assert_eq!(found.is_none(), is_safe, "{text}");
        }
    }
}
