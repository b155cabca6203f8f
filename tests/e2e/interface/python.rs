//! The framework in `framework-sdk/examples/python`, with stubs made from the `.proto` files.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};

use mete_test_support::skip;

use crate::support::{Site, holds, until};

/// Made by `cargo xtask setup`.
const PYTHON: &str = "target/tools/python/bin/python";

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// Python with gRPC's code generator, and the stubs that it makes; `None` where it is missing.
fn stubs(site: &Site) -> Option<PathBuf> {
    let python = root().join(PYTHON);
    let mut probe = Command::new(&python);
    let found = probe.args(["-c", "import grpc_tools"]).output();
    if !found.is_ok_and(|found| found.status.success()) {
        skip("the example in Python: no gRPC for Python; run `cargo xtask setup`");
        return None;
    }
    let stubs = site.path("stubs");
    std::fs::create_dir(&stubs).expect("a folder for the stubs");
    let made = Command::new(&python)
        .args(["-m", "grpc_tools.protoc", "-I", "proto"])
        .arg(format!("--python_out={}", stubs.display()))
        .arg(format!("--grpc_python_out={}", stubs.display()))
        .args([
            "mete/types/v1/types.proto",
            "mete/types/v1/containers.proto",
            "mete/framework/v1/framework.proto",
        ])
        .current_dir(root())
        .output()
        .expect("the generator starts");
    let said = String::from_utf8_lossy(&made.stderr);
    assert!(made.status.success(), "no stubs: {said}");
    Some(stubs)
}

/// The example as a process; killed when the test is over.
struct Example {
    child: Child,
    log: PathBuf,
}

impl Drop for Example {
    fn drop(&mut self) {
        // It may have ended long ago.
        let _ended = self.child.kill();
        let _status = self.child.wait();
    }
}

impl Example {
    fn start(site: &Site, stubs: &Path, name: &str) -> Self {
        let log = site.path(name);
        let file = File::create(&log).expect("a log");
        let child = Command::new(root().join(PYTHON))
            .arg(root().join("framework-sdk/examples/python/hello.py"))
            .arg(site.address())
            .env("PYTHONPATH", stubs)
            .env("PYTHONDONTWRITEBYTECODE", "1")
            .stdin(Stdio::null())
            .stdout(file.try_clone().expect("a second handle"))
            .stderr(file)
            .spawn()
            .expect("Python starts");
        Self { child, log }
    }

    fn said(&self) -> String {
        std::fs::read_to_string(&self.log).expect("its log")
    }

    fn wait_until_said(&self, text: &str) {
        until("the example to go on", || {
            holds(self.said().contains(text), || self.said())
        });
    }

    fn wait(&mut self) -> ExitStatus {
        until("the example to end", || {
            let ended = self.child.try_wait().expect("its own child");
            ended.ok_or_else(|| self.said())
        })
    }
}

/// Each task is told to be over once, over all that the processes have said.
fn each_ended_once(said: &str) {
    for task in ["hello-0", "hello-1", "hello-2"] {
        let end = format!("{task} FINISHED");
        let times = said.lines().filter(|line| **line == end).count();
        assert_eq!(times, 1, "{end}: {said}");
    }
}

#[test]
fn a_framework_in_python_is_taken_over_by_its_next_process() {
    let site = Site::dev(&["--nodes", "1"]);
    let Some(stubs) = stubs(&site) else { return };
    let first = Example::start(&site, &stubs, "first");
    first.wait_until_said("RUNNING");
    let before = first.said();
    drop(first);

    let mut second = Example::start(&site, &stubs, "second");

    assert!(second.wait().success(), "{}", second.said());
    each_ended_once(&(before + &second.said()));
    let left = site.json(&["framework", "list", "--filter", "name=hello-python"]);
    assert!(left.items().is_empty(), "it has torn itself down");
}

#[test]
fn a_framework_in_python_goes_on_when_the_master_was_killed() {
    let mut site = Site::cluster();
    let Some(stubs) = stubs(&site) else { return };
    let mut example = Example::start(&site, &stubs, "example");
    example.wait_until_said("RUNNING");

    site.kill("master");
    site.restart("master");

    assert!(example.wait().success(), "{}", example.said());
    let said = example.said();
    assert!(said.contains("subscribing again"), "{said}");
    each_ended_once(&said);
}
