//! Tests exec, terminals, attach and port forwarding.

use std::time::{Duration, Instant};

use mete_agent::runtime::session::{
    Exec, Session, SessionError, SessionInput, SessionOutput, WindowSize,
};
use mete_agent::runtime::{Ending, RunName, Sessions};
use mete_model::{Code, Exit};
use rand::{Rng, SeedableRng};
use rand_pcg::Pcg64;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;

use crate::node::{SHIM, shell};
use crate::runtime::node::{Groups, Node, TIMEOUT, both, left_of, processes_with, wait_for};

/// A task that idles until it is stopped.
const IDLE: &str = "echo ready; exec sleep 4711";

async fn begin(node: &Node, run: &RunName, exec: Exec) -> Session {
    node.runtime.exec(run, exec).await.expect("a session")
}

/// A session's output and exit status.
#[derive(Debug, Default)]
struct Received {
    stdout: Vec<u8>,
    stderr: Vec<u8>,
    exit: Option<Exit>,
}

async fn next(output: &mut mpsc::Receiver<SessionOutput>) -> SessionOutput {
    let next = tokio::time::timeout(TIMEOUT, output.recv()).await;
    next.expect("in time").expect("an end before the silence")
}

async fn receive_all(mut output: mpsc::Receiver<SessionOutput>) -> Received {
    let mut received = Received::default();
    loop {
        match next(&mut output).await {
            SessionOutput::Stdout(bytes) => received.stdout.extend(bytes),
            SessionOutput::Stderr(bytes) => received.stderr.extend(bytes),
            SessionOutput::Ended(exit) => {
                received.exit = exit;
                assert_eq!(output.recv().await, None, "nothing after the end");
                return received;
            }
        }
    }
}

/// Reads a terminal until it shows a text.
async fn read_until(output: &mut mpsc::Receiver<SessionOutput>, text: &str) -> String {
    let mut seen = String::new();
    while !seen.contains(text) {
        match next(output).await {
            SessionOutput::Stdout(bytes) => seen += &String::from_utf8_lossy(&bytes),
            other @ (SessionOutput::Stderr(_) | SessionOutput::Ended(_)) => {
                panic!("{other:?} instead of {text:?} after {seen:?}")
            }
        }
    }
    seen
}

async fn exec_output(node: &Node, run: &RunName, script: &str) -> String {
    let session = begin(node, run, shell(script)).await;
    let received = receive_all(session.output).await;
    assert_eq!(received.exit, Some(Exit::Code(0)), "{script}: {received:?}");
    String::from_utf8(received.stdout).expect("text")
}

#[test]
fn exec_relays_streams_and_exit() {
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        let run = node.start(node.launch("ends", IDLE)).await;
        for (script, exit) in [
            ("exit 0", Exit::Code(0)),
            ("exit 7", Exit::Code(7)),
            ("exit 255", Exit::Code(255)),
            ("kill -9 $$", Exit::Signal(9)),
            ("kill -15 $$", Exit::Signal(15)),
        ] {
            let script = format!("echo out; echo err >&2; printf last; {script}");
            let received = receive_all(begin(&node, &run, shell(&script)).await.output).await;
            assert_eq!(received.exit, Some(exit), "{script}");
            assert_eq!(received.stdout, b"out\nlast", "{script}");
            assert_eq!(received.stderr, b"err\n", "{script}");
        }
        for (command, expected) in [("no-such-program", "No such file"), ("/etc", "ermission")] {
            let exec = Exec {
                command: vec![command.to_owned()],
                ..Exec::default()
            };
            let refused = node.runtime.exec(&run, exec).await.expect_err("refused");
            assert_eq!(refused.code, Code::ExecFailed, "{refused}");
            assert!(refused.detail.contains(command), "{refused}");
            assert!(refused.detail.contains(expected), "{refused}");
        }
        let unknown = RunName::for_run("nobody", "nothing", 1);
        let refused = node.runtime.exec(&unknown, shell("true")).await;
        assert_eq!(refused.expect_err("refused").code, Code::NotFound);
        node.end(&run, 5_000).await;
    });
}

#[test]
fn exec_shares_task_context() {
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        let inspect = "cat /proc/self/cgroup; grep Cpus_allowed_list /proc/self/status; \
                    readlink /proc/self/ns/mnt /proc/self/ns/pid /proc/self/ns/ipc; pwd; \
                    ulimit -n; umask; cat $FILE 2>/dev/null; echo $OWN $METE_RUN; \
                    grep NoNewPrivs /proc/self/status; id -u";
        let script = format!("echo mine > $FILE; {inspect}; echo ready; exec sleep 4711");
        let mut launch = node.launch("place", &script);
        launch.cores = vec![0];
        if groups != Groups::Without {
            launch.limits.cores = vec![0];
        }
        let variable = ("OWN".to_owned(), "task's".to_owned());
        // A task without a private /tmp writes the host's.
        let file = tempfile::NamedTempFile::new_in("/tmp").expect("a file");
        let path = ("FILE".to_owned(), file.path().display().to_string());
        launch.environment.extend([variable, path]);
        let run = node.prepare(launch);
        wait_for("it has looked", || {
            node.output("place").ends_with("ready\n")
        })
        .await;

        let from_exec = exec_output(&node, &run, inspect).await;

        let own = node.output("place");
        assert_eq!(from_exec, own.trim_end_matches("ready\n"), "{groups:?}");
        // The command's variables override the task's, except the run marker.
        let mut exec = shell("echo $OWN $METE_RUN");
        let variables = [("OWN", "new"), ("METE_RUN", "another")];
        let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned()));
        exec.environment.extend(variables);
        let received = receive_all(begin(&node, &run, exec).await.output).await;
        assert_eq!(received.stdout, format!("new {run}\n").into_bytes());
        node.end(&run, 5_000).await;
    });
}

#[test]
fn large_input_round_trips() {
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        let run = node.start(node.launch("cat", IDLE)).await;
        let exec = Exec {
            stdin: true,
            ..shell("cat; sleep 0.05; echo after; cat")
        };
        let session = begin(&node, &run, exec).await;
        let mut bytes = vec![0_u8; 1 << 20];
        Pcg64::seed_from_u64(1).fill_bytes(&mut bytes);
        let (input, sent) = (session.input, bytes.clone());
        let feeding = tokio::spawn(async move {
            for piece in sent.chunks(50_000) {
                let piece = SessionInput::Stdin(piece.to_vec().into());
                input.send(piece).await.expect("it reads");
            }
            input
                .send(SessionInput::EndOfStdin)
                .await
                .expect("it lives");
            input
        });

        let mut received = receive_all(session.output).await;

        feeding.await.expect("all was sent");
        assert_eq!(received.exit, Some(Exit::Code(0)));
        let tail = received
            .stdout
            .split_off(bytes.len().min(received.stdout.len()));
        assert!(
            received.stdout == bytes,
            "{} bytes came",
            received.stdout.len()
        );
        assert_eq!(tail, b"after\n");
        // Stdin is empty unless requested.
        assert_eq!(exec_output(&node, &run, "cat; echo empty").await, "empty\n");
        node.end(&run, 5_000).await;
    });
}

#[test]
fn many_sessions_leak_nothing() {
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        let run = node.start(node.launch("many", IDLE)).await;
        let open = || std::fs::read_dir("/proc/self/fd").expect("procfs").count();
        let shim = || {
            let found = processes_with(&directory.join("runs").to_string_lossy());
            let counts = found.iter().map(|pid| {
                let listed = std::fs::read_dir(format!("/proc/{pid}/fd"));
                listed.map_or(0, Iterator::count)
            });
            counts.max().unwrap_or(0)
        };
        exec_output(&node, &run, "true").await;
        let (before, shims) = (open(), shim());
        let mut held = Vec::new();
        for number in 0..50_u8 {
            let exec = Exec {
                stdin: true,
                ..shell(&format!("read word; echo $word; exit {number}"))
            };
            held.push(tokio::spawn(node.runtime.exec(&run, exec)));
        }
        let mut sessions = Vec::new();
        for session in held {
            sessions.push(session.await.expect("no panic").expect("a session"));
        }
        for (number, session) in sessions.into_iter().enumerate() {
            let line = format!("word-{number}\n");
            let piece = SessionInput::Stdin(line.clone().into());
            session.input.send(piece).await.expect("it reads");
            let received = receive_all(session.output).await;
            let code = u8::try_from(number).expect("small");
            assert_eq!(received.exit, Some(Exit::Code(code)));
            assert_eq!(received.stdout, line.into_bytes());
        }
        let all = if groups == Groups::With { 1_000 } else { 100 };
        for _ in 0..all / 20 {
            let many = (0..20).map(|_| tokio::spawn(node.runtime.exec(&run, shell("exit 3"))));
            for session in many.collect::<Vec<_>>() {
                let session = session.await.expect("no panic").expect("a session");
                assert_eq!(receive_all(session.output).await.exit, Some(Exit::Code(3)));
            }
        }
        wait_for("descriptors are as before", || open() <= before + 1).await;
        wait_for("those of the shim too", || shim() <= shims).await;
        node.end(&run, 5_000).await;
    });
}

#[test]
fn run_end_closes_sessions() {
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        let mut launch = node.launch("leaves", "read word; exit 4");
        launch.stdin = true;
        // Leftover processes would get this long.
        launch.rest_grace_ms = 600_000;
        let run = node.start(launch).await;
        let ignores_term = "trap '' TERM HUP INT; echo deaf; while :; do sleep 0.05; done";
        let mut session = begin(&node, &run, shell(ignores_term)).await;
        let SessionOutput::Stdout(chunk) = next(&mut session.output).await else {
            panic!("it says that it is deaf");
        };
        assert_eq!(&chunk[..], b"deaf\n");
        let started_at = Instant::now();
        let attached = node.runtime.attach(&run, "").await.expect("attached");
        let line = SessionInput::Stdin("word\n".into());
        attached.input.send(line).await.expect("it reads");

        assert_eq!(node.end_of(&run).await.ending, Ending::Code(4));

        assert!(started_at.elapsed() < Duration::from_secs(10), "it waited");
        assert_eq!(receive_all(session.output).await.exit, None);
        assert_eq!(receive_all(attached.output).await.exit, Some(Exit::Code(4)));
        let left = left_of(&directory, &run);
        assert!(left.is_empty(), "{groups:?}: {left:?}");
        let refused = node.runtime.exec(&run, shell("true")).await;
        let refused = refused.expect_err("it is over");
        assert!(
            matches!(refused.code, Code::NotFound | Code::AlreadyTerminal),
            "{refused}"
        );
    });
}

#[test]
fn attach_races_with_task_end() {
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        let run = node.start(node.launch("race", IDLE)).await;
        // This finds the run, but sends its request only when it is awaited.
        let attach = node.runtime.attach(&run, "");
        node.end(&run, 5_000).await;

        let refused = attach.await.expect_err("the task has ended");

        assert_eq!(refused.code, Code::AlreadyTerminal, "{refused}");
    });
}

#[test]
fn disconnect_ends_only_the_command() {
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        let run = node.start(node.launch("stays", "exec sleep 8484")).await;
        let sleeps = |time: &str| processes_with(&format!("sleep\0{time}")).len();
        let script = "sleep 8181 & sleep 8181";
        let session = begin(&node, &run, shell(script)).await;
        wait_for("both sleep", || sleeps("8181") == 2).await;

        drop(session);

        wait_for("its processes are gone", || sleeps("8181") == 0).await;
        // A command may leave processes behind, and the session does not wait for them.
        let started_at = Instant::now();
        let received = exec_output(&node, &run, "sleep 8282 & echo left").await;
        assert_eq!(received, "left\n");
        assert!(started_at.elapsed() < Duration::from_secs(10), "it waited");
        assert_eq!(sleeps("8282"), 1);
        assert_eq!(sleeps("8484"), 1, "the task sleeps on");
        node.end(&run, 5_000).await;
        assert_eq!(sleeps("8282"), 0, "it ended with the run");
    });
}

fn at_terminal(script: &str) -> Exec {
    Exec {
        stdin: true,
        terminal: Some(WindowSize {
            columns: 91,
            rows: 17,
        }),
        ..shell(script)
    }
}

#[test]
fn terminal_has_size_keys_and_name() {
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        let run = node.start(node.launch("terminal", IDLE)).await;
        let script = "trap 'echo interrupted; stty size' INT; tty; stty size; echo $TERM; \
                      while :; do read word && echo \"<$word>\" || exit 6; done";
        let mut session = begin(&node, &run, at_terminal(script)).await;
        let first = read_until(&mut session.output, "xterm").await;
        assert!(first.contains("/dev/pts/"), "{first}");
        assert!(first.contains("17 91\r\n"), "{first}");

        let typed = |text: &'static str| SessionInput::Stdin(text.into());
        session
            .input
            .send(typed("hello\n"))
            .await
            .expect("it reads");
        read_until(&mut session.output, "<hello>").await;
        let size = WindowSize {
            columns: 50,
            rows: 9,
        };
        session
            .input
            .send(SessionInput::Resize(size))
            .await
            .expect("open");
        session.input.send(typed("\u{3}")).await.expect("it reads");
        read_until(&mut session.output, "9 50").await;
        // In some shells a signal ends the reading as well, and then the session is over already.
        let _over = session.input.send(SessionInput::EndOfStdin).await;

        assert_eq!(receive_all(session.output).await.exit, Some(Exit::Code(6)));
        let mut dropped = begin(&node, &run, at_terminal("sleep 8383")).await;
        wait_for("it sleeps", || !processes_with("sleep\08383").is_empty()).await;
        dropped.output.close();
        wait_for("it is gone", || processes_with("sleep\08383").is_empty()).await;
        node.end(&run, 5_000).await;
    });
}

#[test]
fn task_terminal_is_attachable_and_logged() {
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        let mut launch = node.launch(
            "screen",
            "printf 'name? '; read name; echo hi $name; exit 5",
        );
        (launch.stdin, launch.terminal) = (true, true);
        let run = node.start(launch).await;
        let mut first = node.runtime.attach(&run, "").await.expect("attached");
        // Includes the output from before the attach.
        read_until(&mut first.output, "name? ").await;
        drop(first);
        let mut second = node.runtime.attach(&run, "").await.expect("again");
        read_until(&mut second.output, "name? ").await;

        let typed = SessionInput::Stdin("you\n".into());
        second.input.send(typed).await.expect("it reads");

        let received = receive_all(second.output).await;
        let text = String::from_utf8_lossy(&received.stdout).into_owned();
        assert!(text.contains("hi you\r\n"), "{text}");
        assert_eq!(received.exit, Some(Exit::Code(5)));
        assert_eq!(node.end_of(&run).await.ending, Ending::Code(5));
        assert_eq!(node.output("screen"), "name? you\r\nhi you\r\n");
    });
}

#[test]
fn slow_attach_does_not_block_task() {
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        let script = "read word; head -c 8000000 /dev/zero | tr '\\0' 'a'; echo; echo end";
        let mut launch = node.launch("flood", script);
        launch.stdin = true;
        let run = node.start(launch).await;
        let lazy = node.runtime.attach(&run, "").await.expect("attached");
        lazy.input
            .send(SessionInput::EndOfStdin)
            .await
            .expect("open");

        assert_eq!(node.end_of(&run).await.ending, Ending::Code(0));

        let received = receive_all(lazy.output).await;
        assert!(
            received.stdout.len() < 8_000_000,
            "{}",
            received.stdout.len()
        );
        assert!(
            node.output("flood").ends_with("a\nend\n"),
            "the log has it all"
        );
    });
}

#[test]
fn connects_only_to_task_ports() {
    both(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        let launch = node.launch("port", &format!("{SHIM} answer & wait"));
        let run = node.start(launch).await;
        wait_for("it listens", || node.output("port").ends_with('\n')).await;
        let port = node.output("port").trim().parse().expect("a port");
        let mut stream = node.runtime.connect(&run, port).await.expect("connected");
        stream.write_all(b"ping").await.expect("open");
        stream.shutdown().await.expect("open");
        let mut text = String::new();
        stream.read_to_string(&mut text).await.expect("text");
        assert_eq!(text, "ping yourself");

        let orphans = tokio::net::TcpListener::bind("127.0.0.1:0").await;
        let orphans = orphans.expect("a free port").local_addr();
        for port in [port, orphans.expect("it listens").port()] {
            let refused: SessionError = match node.runtime.connect(&run, port).await {
                Ok(_) => panic!("the task does not listen there"),
                Err(refused) => refused,
            };
            assert_eq!(refused.code, Code::Unreachable, "{refused}");
            assert!(refused.detail.contains(&port.to_string()), "{refused}");
        }
        node.end(&run, 5_000).await;
    });
}
