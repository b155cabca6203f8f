//! Interactive access to running tasks from the command line: exec, terminals, files and port
//! forwarding.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;

use crate::support::schema::Schema;
use crate::support::terminal::{Pty, size};
use crate::support::{Site, holds, until};
use mete_test_support::skip;
use rustix::termios::tcsetwinsize;
use serde_json::Value;

/// Submits a job and waits until it runs.
fn running(site: &Site, flags: &[&str], script: &str) -> String {
    let small = ["submit", "--cpus", "0.1", "--memory", "64MiB"];
    let command = ["--", "sh", "-c", script];
    let job = site.mete(&[&small[..], flags, &command].concat()).done();
    site.cli(&format!("batch wait {job} --for running --timeout 60s"))
        .done();
    job
}

/// Deterministic pseudo-random bytes.
fn noise(size: usize) -> Vec<u8> {
    let mut rng = crate::support::Rng::new(41);
    let mut bytes: Vec<u8> = Vec::with_capacity(size);
    while bytes.len() < size {
        bytes.extend(rng.next_u64().to_le_bytes());
    }
    bytes.truncate(size);
    bytes
}

fn codes(site: &Site, job: &str) {
    let plain = site.arg("work/plain");
    std::fs::write(&plain, "no program").expect("a file");
    let ends: [(&[&str], i32); 7] = [
        (&["true"], 0),
        (&["sh", "-c", "exit 7"], 7),
        (&["sh", "-c", "exit 125"], 125),
        (&["sh", "-c", "kill -9 $$"], 128 + 9),
        (&["sh", "-c", "kill -15 $$"], 128 + 15),
        (&["no-such-command-anywhere"], 127),
        (&[&plain], 126),
    ];
    for (command, code) in ends {
        for exec in [["task", "exec"], ["batch", "exec"]] {
            let answer = site.mete(&[&exec[..], &[job, "--"], command].concat());
            assert_eq!(answer.code, code, "{answer}");
            assert!(answer.stdout.is_empty(), "{answer}");
        }
    }
    let unknown = site.mete(&["task", "exec", "nobody", "--", "true"]);
    assert_eq!(unknown.code, 125, "{unknown}");
    unknown.stderr_has("error[NOT_FOUND]");
    let json = site.sh(&format!("task exec {job} -o json"), "echo hi; exit 3");
    let end = crate::support::command::Envelope::read(&json).one().clone();
    assert_eq!((json.code, &end["exit_by"]), (3, &Value::from("COMMAND")));
    assert_eq!(json.stderr, "hi\n");
}

fn bytes_both_ways(site: &Site, job: &str) {
    let bytes = noise(1 << 20);
    let script = "cat; echo after >&2; cat";
    let output = site.mete_with_input(
        &["task", "exec", job, "-i", "--", "sh", "-c", script],
        &bytes,
    );
    assert!(output.status.success(), "{:?}", output.status);
    assert!(output.stdout == bytes, "{} bytes came", output.stdout.len());
    assert_eq!(output.stderr, b"after\n");
    // Without -i, stdin is not forwarded.
    let output = site.mete_with_input(&["task", "exec", job, "--", "cat"], b"not for it");
    assert!(output.status.success() && output.stdout.is_empty());
    let head = ["task", "exec", job, "-i", "--", "head", "-c", "3"];
    assert_eq!(site.mete_with_input(&head, &bytes).stdout, bytes[..3]);
}

#[test]
fn exec_and_copy() {
    let site = Site::cluster();
    let job = running(&site, &[], "exec sleep 1000");
    codes(&site, &job);
    bytes_both_ways(&site, &job);
    files(&site, &job);
    // A job with several elements is ambiguous.
    let several = running(&site, &["--array", "0-1"], "exec sleep 1000");
    until("both run", || {
        let jobs = site.json(&["batch", "list"]);
        let row = jobs.find("job", &several)?;
        holds(row["running"] == 2, || row.to_string())
    });
    let index = ["sh", "-c", "exit $METE_INDEX"];
    let which = site.mete(&[&["batch", "exec", &several, "--"], &index[..]].concat());
    which
        .refused(2, "AMBIGUOUS")
        .stderr_has(&format!("{several}/1"));
    let second = format!("{several}/1");
    let answer = site.mete(&[&["batch", "exec", &second, "--"], &index[..]].concat());
    assert_eq!(answer.code, 1, "{answer}");
    // A task that has ended is refused.
    site.mete(&["batch", "cancel", &job]).done();
    until("it is refused", || {
        let answer = site.mete(&["task", "exec", &job, "--", "true"]);
        let has_ended = answer.code == 125 && answer.stderr.contains("ALREADY_TERMINAL");
        holds(has_ended, || answer.to_string())
    });
}

/// Lists a directory tree: each entry's name, type, mode, and content or link target.
fn tree(root: &Path) -> Vec<String> {
    let mut lines = Vec::new();
    let mut todo = vec![root.to_owned()];
    while let Some(path) = todo.pop() {
        let found = path.symlink_metadata().expect("there");
        let name = path.strip_prefix(root).expect("below");
        let mode = std::os::unix::fs::PermissionsExt::mode(&found.permissions());
        let time = std::os::unix::fs::MetadataExt::mtime(&found);
        let content = if found.is_symlink() {
            format!("to {:?}", std::fs::read_link(&path).expect("a link"))
        } else if found.is_dir() {
            let entries = std::fs::read_dir(&path).expect("a directory");
            todo.extend(entries.map(|entry| entry.expect("readable").path()));
            format!("{mode:o} directory")
        } else {
            let bytes = std::fs::read(&path).expect("readable");
            format!("{mode:o} {time} {bytes:?}")
        };
        lines.push(format!("{name:?} {content}"));
    }
    lines.sort();
    lines
}

fn files(site: &Site, job: &str) {
    let from = site.path("work/from");
    std::fs::create_dir_all(from.join("deep/ down")).expect("a directory");
    for name in ["-rf", "a b\nc", "\u{fc}'\"$HOME*", &"long".repeat(60)] {
        std::fs::write(from.join("deep/ down").join(name), name).expect("a file");
    }
    std::os::unix::fs::symlink("../deep/-rf", from.join("deep/link")).expect("a link");
    std::os::unix::fs::symlink("/nowhere", from.join("broken")).expect("a link");
    let mode = std::os::unix::fs::PermissionsExt::from_mode(0o750);
    std::fs::set_permissions(from.join("deep/ down/-rf"), mode).expect("a mode");
    let local = site.arg("work/from");
    let remote = site.arg("work/there");
    let back = site.arg("work/back");
    // Copy to a new name, and then into an existing directory.
    site.mete(&["task", "cp", &local, &format!("{job}:{remote}")])
        .done();
    assert_eq!(tree(Path::new(&remote)), tree(&from));
    site.mete(&["task", "cp", &format!("{job}:{remote}"), &back])
        .done();
    assert_eq!(tree(Path::new(&back)), tree(&from));
    site.mete(&["task", "cp", &local, &format!("{job}:{remote}")])
        .done();
    assert_eq!(tree(&Path::new(&remote).join("from")), tree(&from));
    site.mete(&["task", "cp", &format!("{job}:{remote}/broken"), &back])
        .done();
    // One file, renamed; and as an archive through a pipe.
    let file = format!("{job}:{remote}/deep/ down/-rf");
    site.mete(&["task", "cp", &file, &site.arg("work/one")])
        .done();
    let one = std::fs::read_to_string(site.path("work/one")).expect("there");
    assert_eq!(one, "-rf");
    let archive = site.mete_with_input(&["task", "cp", &format!("{job}:{remote}/deep"), "-"], b"");
    assert!(archive.status.success(), "{archive:?}");
    let unpacked = site.path("work/unpacked");
    std::fs::create_dir(&unpacked).expect("a directory");
    let target = format!("{job}:{}", unpacked.display());
    assert!(
        site.mete_with_input(&["task", "cp", "-", &target], &archive.stdout)
            .status
            .success()
    );
    assert_eq!(tree(&unpacked.join("deep")), tree(&from.join("deep")));
    let missing = site.mete(&["task", "cp", &format!("{job}:/no/such"), &back]);
    missing.refused(1, "FILE").stderr_has("o such file");
    site.mete(&["task", "cp", "a", "b"]).refused(2, "USAGE");
}

#[test]
fn exec_forwards_and_restores_terminal() {
    let mut site = Site::cluster();
    let job = running(&site, &[], "exec sleep 1000");
    let script = "trap 'echo interrupted' INT; stty size; \
                  while read word; do echo \"<$word>\"; stty size; done; exit 9";
    let exec = ["task", "exec", &job, "-it", "--", "sh", "-c", script];
    let mut pty = Pty::spawn(&site, &exec);
    pty.read_until("20 70");
    tcsetwinsize(&pty.screen, size(99, 33)).expect("open");
    // The new size arrives asynchronously.
    until("the new size to be known there", || {
        pty.send("one\r");
        pty.read_until("<one>\r\n");
        let output = pty.read_until("\r\n");
        holds(output == "33 99", || output)
    });
    pty.send("\u{3}");
    pty.read_until("interrupted");
    pty.send("\u{4}");
    assert_eq!(pty.wait(), Some(9));

    let mut pty = Pty::spawn(&site, &exec);
    pty.read_until("20 70");
    site.kill("n1");
    pty.read_until("error[");
    assert_eq!(pty.wait(), Some(125));
    site.restart("n1");
    site.wait_for_agent("n1");
    let answer = site.mete(&["task", "exec", &job, "--", "sh", "-c", "exit 4"]);
    assert_eq!(answer.code, 4, "the task goes on: {answer}");
}

#[test]
fn run_forwards_stdin_and_terminal() {
    let site = Site::cluster();
    let small = ["run", "--cpus", "0.1", "--memory", "64MiB"];
    let lines: String = (0..50_000)
        .rev()
        .map(|line| format!("{line:05}\n"))
        .collect();
    let script = "sort; echo sorted >&2; exit 5";
    let sorted = site.mete_with_input(
        &[&small[..], &["-i", "--", "sh", "-c", script]].concat(),
        lines.as_bytes(),
    );
    assert_eq!(
        sorted.status.code(),
        Some(5),
        "{:?}",
        String::from_utf8_lossy(&sorted.stderr)
    );
    let wanted: String = (0..50_000).map(|line| format!("{line:05}\n")).collect();
    assert!(
        sorted.stdout == wanted.as_bytes(),
        "{} bytes came",
        sorted.stdout.len()
    );

    let script = "printf 'name? '; read name; stty size; echo \"hi $name\"; read key; exit 6";
    let shell = [&small[..], &["-it", "--", "sh", "-c", script]].concat();
    let mut pty = Pty::spawn(&site, &shell);
    pty.read_until("name? ");
    pty.send("you\r");
    pty.read_until("20 70\r\nhi you");
    // Detach and reattach.
    pty.send("\u{1d}");
    pty.read_until("mete task attach ");
    assert_eq!(pty.wait(), Some(0));
    let tasks = site.json(&["task", "list", "--state", "running"]);
    let task = tasks.texts("name")[0].to_owned();
    let mut pty = Pty::spawn(&site, &["task", "attach", &task]);
    pty.read_until("hi you");
    pty.send("\r");
    pty.read_until("has ended, exit 6");
    assert_eq!(pty.wait(), Some(6));
    // The output is shown even if the task ends before the client attaches.
    let mut pty = Pty::spawn(
        &site,
        &[&small[..], &["-t", "--", "echo", "quick"]].concat(),
    );
    pty.read_until("quick\r");
    assert_eq!(pty.wait(), Some(0));
    let several = [&small[..], &["--array", "0-1", "-it", "--", "true"]].concat();
    site.mete(&several).refused(2, "USAGE");
}

#[test]
fn port_forward_serves_concurrent_connections() {
    if !Path::new("/bin/busybox").is_file() {
        return skip("ports of a task: there is no busybox that listens in it");
    }
    let mut site = Site::cluster();
    let port = crate::support::free_port();
    let keep = "f=$(mktemp); cat > $f; cat $f; rm $f";
    let serve = format!("exec /bin/busybox nc -ll -p {port} -e sh -c '{keep}'");
    let job = running(&site, &[], &serve);
    until("it listens", || {
        TcpStream::connect(("127.0.0.1", port)).map_err(|error| error.to_string())
    });
    let schema = Schema::of(&site);
    let pair = format!("0:{port}");
    site.spawn(
        "ports",
        &["task", "port-forward", &job, &pair, "-o", "json"],
    );
    let output: Value = until("it says where it listens", || {
        let output = site.daemon("ports").alive()?;
        serde_json::from_str(&output).map_err(|_| output)
    });
    assert_eq!(schema.faults("ForwardedPortList", &output), [""; 0]);
    let local = output["items"][0]["name"].as_str().expect("an address");
    let mut streams: Vec<TcpStream> = (0..8)
        .map(|_| TcpStream::connect(local).expect("it listens"))
        .collect();
    for (number, stream) in (0..).zip(&mut streams) {
        let bytes = [&[number], &noise(300_000)[..]].concat();
        stream.write_all(&bytes).expect("open");
        stream.shutdown(std::net::Shutdown::Write).expect("open");
    }
    for (number, mut stream) in (0..).zip(streams) {
        let mut bytes = Vec::new();
        stream.read_to_end(&mut bytes).expect("its end");
        assert_eq!((bytes.len(), bytes.first()), (300_001, Some(&number)));
    }
    site.mete(&["batch", "cancel", &job]).done();
    until("it notices that the task is over", || {
        drop(TcpStream::connect(local));
        let ended = site.daemon("ports").status();
        holds(ended.is_some_and(|status| !status.success()), || {
            "it listens on".to_owned()
        })
    });
}
