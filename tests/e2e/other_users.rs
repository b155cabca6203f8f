//! What one local user can do to another on a cluster without authentication.

use std::os::unix::process::CommandExt;
use std::process::Output;

use mete_test_support::skip;

use crate::support::daemon::program;
use crate::support::{NOBODY, Site};

/// Sets the title, clears the screen with the one-character CSI, and overwrites the line.
const CONTROLS: &str = "\u{1b}]0;title\u{7}\u{9b}2J\r\u{7f}";

#[test]
fn control_characters_are_escaped() {
    let site = Site::dev(&[]);
    let program = format!("/missing{CONTROLS}");
    let job = site.mete(&["submit", "--", &program, CONTROLS]).done();
    let waited = site.mete(&["batch", "wait", &job]);
    let shown = site.mete(&["batch", "show", &job]).done();
    assert!(
        shown.contains(r"\u001b]0;title\u0007\u009b2J\u000d"),
        "{shown}"
    );

    let mut answers = vec![waited];
    let task = format!("batch/{job}/0");
    let commands: [&[&str]; 7] = [
        &["batch", "show", &job],
        &["batch", "list", "-A"],
        &["batch", "history"],
        &["task", "list"],
        &["task", "show", &task],
        &["why", "job", &job],
        &["events", "--since", "5m"],
    ];
    for command in commands {
        for format in ["table", "wide", "json", "jsonl", "yaml", "name"] {
            answers.push(site.mete(&[command, &["-o", format]].concat()));
        }
    }
    for answer in answers {
        let mut letters = answer.stdout.chars().chain(answer.stderr.chars());
        let found = letters.find(|it| it.is_control() && !matches!(it, '\n' | '\t'));
        assert_eq!(found, None, "{:?}", answer.to_string());
    }
    let listed = site.json(&["batch", "list", "-A"]);
    assert_eq!(listed.one()["command"][1], CONTROLS, "JSON keeps the text");
}

#[test]
fn dev_cluster_refuses_other_users() {
    if !rustix::process::geteuid().is_root() {
        return skip("two users: only root can act as them");
    }
    let site = Site::dev_as_nobody();
    std::fs::set_permissions(
        site.root(),
        std::os::unix::fs::PermissionsExt::from_mode(0o755),
    )
    .expect("our directory");
    let as_user = |uid: u32, args: &[&str]| -> Output {
        let mut command = program(&site, &site.arg("mete"));
        command.args(args).uid(uid).gid(uid);
        command.output().expect("it starts")
    };
    let address = |list: &[&str], field: &str| {
        let found = site.json(list).one()[field].as_str().map(str::to_owned);
        found.expect("an address")
    };
    let agent = address(&["node", "show", "n1"], "node_address");
    let commands: [&[&str]; 3] = [
        &["status"],
        &["run", "--", "true"],
        &["agent", "show", "--address", &agent],
    ];
    for args in commands {
        for uid in [NOBODY, 0] {
            let output = as_user(uid, args);
            assert!(output.status.success(), "{args:?}: {output:?}");
        }
        let output = as_user(NOBODY - 1, args);
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success(), "{args:?}: {output:?}");
        assert!(error.contains("error[DENIED]"), "{args:?}: {error}");
        assert!(error.contains("uid 65534"), "{args:?}: {error}");
    }
    assert_eq!(site.json(&["batch", "list", "-A"]).items().len(), 2);
}

#[test]
fn cgroups_are_readable_whatever_the_agents_umask() {
    if !rustix::process::geteuid().is_root() {
        return skip("cgroups need root");
    }
    let mut site = Site::with_master();
    let strict = ["sh", "-c", r#"umask 077; exec "$0" "$@""#];
    site.set_prefix("n1", strict.map(Into::into).into());
    site.start_agent("n1", &[]);
    site.start_batch();
    // Other tests' cgroups can vanish during the search.
    let script = r#"find /sys/fs/cgroup -name "$METE_RUN.*" -printf '%m\n' 2>/dev/null | sort -u"#;
    assert_eq!(site.sh("run", script).done(), "755");
}
