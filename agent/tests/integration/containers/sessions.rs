//! Tests exec, attach and port connections.

use std::time::Duration;

use mete_agent::runtime::RunName;
use mete_agent::runtime::session::{
    Exec, Session, SessionInput, SessionOutput, Sessions, WindowSize,
};
use mete_model::container::GroupNetwork;
use mete_model::{Code, ContainerGroup, Exit};
use mete_test_support::{has_kernel, skip};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::containers::node::{Node, TIMEOUT, both, is_running, single, wait_for};
use crate::node::shell;

/// Reads a session to its end: stdout, stderr and the exit status.
async fn rest(session: &mut Session) -> (String, String, Option<Exit>) {
    let (mut out, mut err) = (Vec::new(), Vec::new());
    loop {
        let piece = tokio::time::timeout(TIMEOUT, session.output.recv()).await;
        match piece.expect("in time").expect("until it has ended") {
            SessionOutput::Stdout(bytes) => out.extend(bytes),
            SessionOutput::Stderr(bytes) => err.extend(bytes),
            SessionOutput::Ended(exit) => {
                let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
                return (text(out), text(err), exit);
            }
        }
    }
}

async fn started(
    node: &mut Node,
    task: &str,
    script: &str,
    change: fn(&mut ContainerGroup),
) -> RunName {
    let mut group = single(script);
    change(&mut group);
    let mut launch = node.launch(task, group);
    launch.stdin = true;
    node.start(launch).await
}

#[test]
fn exec_relays_streams_and_exit() {
    both(async |containerd, directory| {
        let mut node = Node::open(directory, containerd);
        let run = started(&mut node, "beside", "sleep 1000", |_| {}).await;

        let mut exec = shell("cat; echo $MORE; echo error >&2; exit 9");
        exec.stdin = true;
        exec.environment = [("MORE".to_owned(), "a b".to_owned())].into();
        let mut session = node.runtime.exec(&run, exec).await.expect("it runs");
        let piece = vec![b'x'; 60_000];
        let pieces = 50;
        let input = session.input.clone();
        let sending = piece.clone();
        tokio::spawn(async move {
            for _ in 0..pieces {
                let piece = SessionInput::Stdin(sending.clone().into());
                input.send(piece).await.expect("it is read");
            }
            input
                .send(SessionInput::EndOfStdin)
                .await
                .expect("it is read");
        });
        let (out, err, exit) = rest(&mut session).await;
        assert_eq!(out.len(), piece.len() * pieces + "a b\n".len());
        assert!(out.ends_with("xa b\n"));
        assert_eq!((err.as_str(), exit), ("error\n", Some(Exit::Code(9))));

        let mut short = node
            .runtime
            .exec(&run, shell("exit 3"))
            .await
            .expect("it runs");
        assert_eq!(rest(&mut short).await.2, Some(Exit::Code(3)));
        let absent = Exec {
            command: vec!["no-such-program".to_owned()],
            ..Exec::default()
        };
        let why = node
            .runtime
            .exec(&run, absent)
            .await
            .expect_err("there is none");
        assert_eq!(why.code, Code::ExecFailed);
        assert!(why.detail.contains("no-such-program"), "{why}");
        let other_container = Exec {
            container: "other".to_owned(),
            ..shell("true")
        };
        let why = node
            .runtime
            .exec(&run, other_container)
            .await
            .expect_err("there is none");
        assert!(
            why.code == Code::NotFound && why.detail.contains("it has main"),
            "{why}"
        );
        node.end(&run, 0).await;
    });
}

#[test]
fn exec_exit_is_exact_under_backpressure() {
    both(async |containerd, directory| {
        let mut node = Node::open(directory, containerd);
        let run = started(&mut node, "much", "sleep 1000", |_| {}).await;
        let piece = vec![b'x'; 60_000];
        let pieces = 500;
        // On older kernels only the container runtime knows the exit status, and may not report it.
        let has_exit_info = has_kernel(6, 15);
        let mut commands = vec![
            ("cat; exit 8", pieces * piece.len()),
            ("head -c 10; exit 8", 10),
        ];
        if has_exit_info {
            // What it leaves running holds its output open.
            commands.push(("sleep 4242 & sleep 1; exit 8", 0));
        } else {
            skip("ends of commands beside containers: the kernel tells them from 6.15 on");
        }
        for (script, wanted) in commands {
            let mut exec = shell(script);
            exec.stdin = true;
            let mut session = node.runtime.exec(&run, exec).await.expect("it runs");
            let (input, piece) = (session.input.clone(), piece.clone());
            let sending = async move {
                for _ in 0..pieces {
                    let piece = SessionInput::Stdin(piece.clone().into());
                    input.send(piece).await?;
                }
                input.send(SessionInput::EndOfStdin).await
            };
            let sending = tokio::spawn(sending);
            // Delay reading, so that all buffers fill up.
            tokio::time::sleep(Duration::from_millis(500)).await;
            let (out, _, exit) = rest(&mut session).await;
            assert_eq!(out.len(), wanted, "{script}");
            let may_miss = !has_exit_info && wanted == 10 && exit.is_none();
            assert!(
                exit == Some(Exit::Code(8)) || may_miss,
                "{script}: {exit:?}"
            );
            let _refused = sending.await.expect("no panic");
        }
        node.end(&run, 0).await;
    });
}

#[test]
fn closing_stdin_keeps_output_open() {
    both(async |containerd, directory| {
        let mut node = Node::open(directory, containerd);
        let run = started(&mut node, "sorts", "cat; sleep 0.3; echo end", |_| {}).await;
        let mut session = node.runtime.attach(&run, "").await.expect("it runs");
        for input in [
            SessionInput::Stdin("all\n".into()),
            SessionInput::EndOfStdin,
        ] {
            session.input.send(input).await.expect("it reads");
        }
        assert_eq!(rest(&mut session).await.0, "all\nend\n");
        let ended = node.end_of(&run).await;
        assert_eq!(ended.ending, mete_agent::runtime::Ending::Code(0));
    });
}

#[test]
fn exec_handles_signals_terminal_and_disconnect() {
    both(async |containerd, directory| {
        let mut node = Node::open(directory, containerd);
        let run = started(&mut node, "wanted", "sleep 1000", |_| {}).await;

        let trap = "trap 'exit 4' HUP; echo set; while true; do sleep 0.05; done";
        let mut session = node.runtime.exec(&run, shell(trap)).await.expect("it runs");
        let first = session.output.recv().await;
        assert_eq!(first, Some(SessionOutput::Stdout("set\n".into())));
        session
            .input
            .send(SessionInput::Signal(1))
            .await
            .expect("it is heard");
        assert_eq!(rest(&mut session).await.2, Some(Exit::Code(4)));

        let mut seen = shell("sleep 0.3; stty size");
        seen.terminal = Some(WindowSize {
            columns: 91,
            rows: 17,
        });
        let mut session = node.runtime.exec(&run, seen).await.expect("it runs");
        assert_eq!(rest(&mut session).await.0, "17 91\r\n");

        // A signal and a disconnect also reach the command's children.
        let child = format!("sleep {}", 1_000_000 + std::process::id());
        let long = shell(&format!("{child}; true"));
        let opened = node.runtime.exec(&run, long.clone()).await;
        let mut session = opened.expect("it runs");
        wait_for("it is there", || is_running(&child)).await;
        let interrupt = SessionInput::Signal(2);
        session.input.send(interrupt).await.expect("it is heard");
        rest(&mut session).await;
        wait_for("it is gone", || !is_running(&child)).await;

        let session = node.runtime.exec(&run, long.clone()).await;
        wait_for("it is there", || is_running(&child)).await;
        drop(session);
        wait_for("it is gone", || !is_running(&child)).await;

        // The client disconnects before the command starts.
        let opening = node.runtime.exec(&run, long);
        let left = tokio::time::timeout(Duration::from_millis(30), opening).await;
        drop(left);
        let next = node.runtime.exec(&run, shell("true")).await;
        rest(&mut next.expect("it runs")).await;
        wait_for("it is gone", || !is_running(&child)).await;
        node.end(&run, 0).await;
    });
}

#[test]
fn slow_attach_does_not_block_task() {
    both(async |containerd, directory| {
        let mut node = Node::open(directory, containerd);
        let script = "read word; echo heard $word; seq 1 300000; exit 2";
        let run = started(&mut node, "attached", script, |_| {}).await;

        let mut session = node.runtime.attach(&run, "").await.expect("it runs");
        session
            .input
            .send(SessionInput::Stdin("you\n".into()))
            .await
            .expect("it reads");
        let first = tokio::time::timeout(TIMEOUT, session.output.recv()).await;
        let Ok(Some(SessionOutput::Stdout(first))) = first else {
            panic!("{first:?}")
        };
        assert!(first.starts_with(b"heard you\n"), "{first:?}");
        // The rest is never read.
        let ended = node.end_of(&run).await;
        assert_eq!(ended.ending, mete_agent::runtime::Ending::Code(2));
        assert!(
            node.output("attached", "main").contains("\n200000\n"),
            "it went on"
        );
        drop(session);
        let why = node
            .runtime
            .attach(&run, "")
            .await
            .expect_err("it has ended");
        assert_eq!(why.code, Code::AlreadyTerminal);
    });
}

#[test]
fn connects_on_any_network() {
    both(async |containerd, directory| {
        let mut node = Node::open(directory, containerd);
        for (task, port, change) in [
            ("host", 45_671, (|_| {}) as fn(&mut ContainerGroup)),
            ("own", 45_672, |group| group.network = GroupNetwork::Own),
        ] {
            let serve = format!("while true; do nc -l -p {port} -e cat; done");
            let run = started(&mut node, task, &serve, change).await;
            let until = std::time::Instant::now() + TIMEOUT;
            let mut pipe = loop {
                match node.runtime.connect(&run, port).await {
                    Ok(pipe) => break pipe,
                    Err(why) => assert!(std::time::Instant::now() < until, "{why}"),
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            };
            pipe.write_all(b"there and back").await.expect("it reads");
            let mut back = [0; 14];
            pipe.read_exact(&mut back).await.expect("it answers");
            assert_eq!(&back, b"there and back");
            drop(pipe);
            node.end(&run, 0).await;
        }
    });
}
