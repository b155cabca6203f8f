//! Tests that a run sees the host's files, but its own processes, devices and `/tmp`.

use std::path::Path;

use mete_agent::device::MountEdit;
use mete_agent::runtime::{Ending, GrantFile, Runtime, RuntimeEvent};
use mete_test_support::skip;

use crate::node::{BOOT, agent_name, prepare_failure};
use crate::runtime::node::{
    Groups, Node, both, isolation, kill, left_of, named, nobody, own_view, run_record, wait_for,
};

/// Runs a scenario on the hosts where runs have their own namespaces.
fn in_own_view(scenario: impl AsyncFn(Groups, std::path::PathBuf)) {
    if !own_view() {
        return skip("a view of its own for each task needs root");
    }
    both(async |groups, directory| {
        if groups != Groups::OnlyV1 {
            scenario(groups, directory).await;
        }
    });
}

#[test]
fn processes_dev_and_tmp_are_private() {
    in_own_view(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        let foreign = tempfile::NamedTempFile::new_in("/tmp").expect("writable");
        let script = "cd /proc && echo processes $(ls -d [0-9]* | sort -n | head -n 1) \
                      $(ls -d [0-9]* | wc -l); ls -x -w 200 /dev; ls -A /tmp; \
                      echo mine > /tmp/mine && cat /tmp/mine; hostname";

        let ended = node.run("look", script).await;

        foreign.close().expect("still there");
        assert_eq!(ended.ending, Ending::Code(0));
        let output = node.output("look");
        let lines: Vec<&str> = output.lines().collect();
        let [processes, dev, tmp, own_file, host] = lines.as_slice() else {
            panic!("{output}")
        };
        let counted = processes
            .split(' ')
            .nth(2)
            .and_then(|text| text.parse::<u32>().ok());
        assert!(processes.starts_with("processes 1 "), "{processes}");
        assert!(counted.is_some_and(|count| count < 8), "{processes}");
        let names: Vec<&str> = dev
            .split_whitespace()
            .filter(|name| *name != "log")
            .collect();
        let expected = "fd full null ptmx pts random shm stderr stdin stdout tty urandom zero";
        assert_eq!(names.join(" "), expected);
        let own = Path::new("/tmp").join(tmp);
        assert!(directory.starts_with(own), "/tmp shows {tmp}");
        assert_eq!(*own_file, "mine");
        let name = std::fs::read_to_string("/proc/sys/kernel/hostname").expect("procfs");
        assert_eq!(*host, name.trim());
        assert!(!Path::new("/tmp/mine").exists());
        node.runtime.forget(&named(&directory, "look"));
        let kept = std::fs::read_to_string(directory.join("tasks/look/tmp/mine"));
        assert_eq!(kept.expect("its /tmp is kept"), "mine\n");
    });
}

#[test]
fn commands_work_for_other_users() {
    in_own_view(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        let open = std::os::unix::fs::PermissionsExt::from_mode(0o755);
        std::fs::set_permissions(&directory, open).expect("ours");
        let script = "set -e; test \"$(id -u)\" = 65534; file=$(mktemp); echo b > $file; \
                      echo a | sort - $file | tr '\\n' ' '; echo e > /dev/stderr; \
                      echo s > /dev/shm/s; cat /dev/fd/3 3< /dev/shm/s; \
                      head -c 3 /dev/zero | wc -c; \
                      ps -A > /dev/null 2>&1 || test ! -e /bin/ps; \
                      (sleep 0.01 & wait); df / > /dev/null; echo done";
        let mut launch = node.launch("commands", script);
        launch.user = Some(nobody(&[]));
        let ended = node.finish(launch).await;

        let output = node.output("commands");
        assert_eq!(ended.ending, Ending::Code(0), "{output}");
        let mut lines: Vec<&str> = output.lines().collect();
        // The two streams are read one after the other.
        lines.sort_unstable();
        assert_eq!(lines, ["3", "a b s", "done", "e"], "{output}");
    });
}

#[test]
fn device_edits_are_mounted() {
    in_own_view(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        let library = directory.join("library");
        std::fs::create_dir(&library).expect("writable");
        std::fs::write(library.join("file"), "content").expect("writable");
        let mut launch = node.launch(
            "edits",
            "cat /tmp/driver/file; touch /tmp/driver/new 2>/dev/null || echo ' closed'; \
             echo $DRIVER $OWN; cat $METE_GRANT_FILE",
        );
        launch.edits.mounts.push(MountEdit {
            host: library.clone(),
            task: "/tmp/driver".into(),
            read_only: true,
        });
        let variables = [("DRIVER", "7"), ("OWN", "device's")];
        let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned()));
        launch.edits.environment.extend(variables);
        launch
            .environment
            .insert("OWN".to_owned(), "task's".to_owned());
        launch.grant = Some(GrantFile {
            path: directory.join("grant/edits.json"),
            text: "{}\n".to_owned(),
        });
        let again = launch.clone();
        assert_eq!(node.finish(launch).await.ending, Ending::Code(0));
        assert_eq!(node.output("edits"), "content closed\n7 task's\n{}\n");
        assert!(!library.join("new").exists());

        // Without namespaces the launch fails, rather than omitting the mounts.
        let groups = isolation(groups, &agent_name(&directory));
        let mut plain = Node::open_on(&directory, groups, BOOT, false);
        let mut launch = again;
        launch.run = named(&directory, "plain");
        let text = prepare_failure(plain.finish(launch).await);
        assert!(text.contains("/tmp/driver"), "{text}");
    });
}

#[test]
fn namespaces_end_with_run() {
    in_own_view(async |groups, directory| {
        let mut node = Node::open(&directory, groups);
        let launch = node.launch(
            "keeper",
            "(setsid sleep 4711 &); echo ready; exec sleep 4712",
        );
        let run = node.prepare(launch);
        node.until(|event| matches!(event, RuntimeEvent::Started { .. }))
            .await;
        wait_for("it runs", || node.output("keeper").contains("ready")).await;
        let record = run_record(&directory, &run);
        let children = format!("/proc/{0}/task/{0}/children", record.shim_pid);
        let children = std::fs::read_to_string(children).expect("procfs");
        let init = children
            .split_whitespace()
            .filter_map(|pid| pid.parse::<u32>().ok())
            .find(|pid| *pid != record.pid);

        kill(init.expect("the first process of the view"));

        assert_eq!(node.end_of(&run).await.ending, Ending::Signal(9));
        let left = left_of(&directory, &run);
        assert!(left.is_empty(), "{left:?}");
    });
}
