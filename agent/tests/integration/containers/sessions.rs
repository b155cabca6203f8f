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

/// Everything until the end: standard output, standard error, how.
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
fn a_command_beside_a_container_has_input_output_variables_and_an_exact_end() {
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
        let elsewhere = Exec {
            container: "other".to_owned(),
            ..shell("true")
        };
        let why = node
            .runtime
            .exec(&run, elsewhere)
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
fn a_command_that_answers_while_it_reads_or_reads_no_more_ends_exactly() {
    both(async |containerd, directory| {
        let mut node = Node::open(directory, containerd);
        let run = started(&mut node, "much", "sleep 1000", |_| {}).await;
        let piece = vec![b'x'; 60_000];
        let pieces = 500;
        // Else only the container runtime knows how a command ended, and does not always tell.
        let is_told = has_kernel(6, 15);
        let mut commands = vec![
            ("cat; exit 8", pieces * piece.len()),
            ("head -c 10; exit 8", 10),
        ];
        if is_told {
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
            // Nobody reads yet, so that all that lies between is full.
            tokio::time::sleep(Duration::from_millis(500)).await;
            let (out, _, exit) = rest(&mut session).await;
            assert_eq!(out.len(), wanted, "{script}");
            let may_miss = !is_told && wanted == 10 && exit.is_none();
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
fn the_end_of_what_is_sent_is_the_end_of_a_tasks_input_and_not_of_its_output() {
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
fn a_command_gets_signals_and_a_terminal_and_ends_with_who_wanted_it() {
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

        // With what it has started: a signal, and whoever wanted it leaving.
        let child = format!("sleep {}", 1_000_000 + std::process::id());
        let long = shell(&format!("{child}; true"));
        let begun = node.runtime.exec(&run, long.clone()).await;
        let mut session = begun.expect("it runs");
        wait_for("it is there", || is_running(&child)).await;
        let interrupt = SessionInput::Signal(2);
        session.input.send(interrupt).await.expect("it is heard");
        rest(&mut session).await;
        wait_for("it is gone", || !is_running(&child)).await;

        let session = node.runtime.exec(&run, long.clone()).await;
        wait_for("it is there", || is_running(&child)).await;
        drop(session);
        wait_for("it is gone", || !is_running(&child)).await;

        // Whoever leaves before it has begun.
        let beginning = node.runtime.exec(&run, long);
        let left = tokio::time::timeout(Duration::from_millis(30), beginning).await;
        drop(left);
        let next = node.runtime.exec(&run, shell("true")).await;
        rest(&mut next.expect("it runs")).await;
        wait_for("it is gone", || !is_running(&child)).await;
        node.end(&run, 0).await;
    });
}

#[test]
fn who_is_attached_speaks_with_the_task_and_a_slow_one_does_not_hold_it_up() {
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
        // Nobody reads the rest.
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
fn a_port_is_reached_from_beside_the_container_whatever_its_network_is() {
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
