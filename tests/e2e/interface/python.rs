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

/// Generates the gRPC stubs. `None` if the test is skipped.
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
    // The command in the example's header.
    let script = r#""$0" -m grpc_tools.protoc -Iproto --python_out="$1" --grpc_python_out="$1" \
        proto/mete/types/v1/*.proto proto/mete/framework/v1/framework.proto"#;
    let output = Command::new("sh")
        .args(["-c", script])
        .args([&python, &stubs])
        .current_dir(root())
        .output()
        .expect("the generator starts");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "no stubs: {stderr}");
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

    fn log(&self) -> String {
        std::fs::read_to_string(&self.log).expect("its log")
    }

    fn wait_for_log(&self, text: &str) {
        until("the example to go on", || {
            holds(self.log().contains(text), || self.log())
        });
    }

    fn wait(&mut self) -> ExitStatus {
        until("the example to end", || {
            let ended = self.child.try_wait().expect("its own child");
            ended.ok_or_else(|| self.log())
        })
    }
}

/// Asserts that the combined output reports each task's end once.
fn each_ended_once(log: &str) {
    for task in ["hello-0", "hello-1", "hello-2"] {
        let end = format!("{task} FINISHED");
        let times = log.lines().filter(|line| **line == end).count();
        assert_eq!(times, 1, "{end}: {log}");
    }
}

#[test]
fn framework_survives_restart() {
    let site = Site::dev(&["--nodes", "1"]);
    let Some(stubs) = stubs(&site) else { return };
    let first = Example::start(&site, &stubs, "first");
    first.wait_for_log("RUNNING");
    let before = first.log();
    drop(first);

    let mut second = Example::start(&site, &stubs, "second");

    assert!(second.wait().success(), "{}", second.log());
    each_ended_once(&(before + &second.log()));
    let left = site.json(&["framework", "list", "--filter", "name=hello-python"]);
    assert!(left.items().is_empty(), "it has torn itself down");
}

#[test]
fn framework_survives_master_crash() {
    let mut site = Site::cluster();
    let Some(stubs) = stubs(&site) else { return };
    let mut example = Example::start(&site, &stubs, "example");
    example.wait_for_log("RUNNING");

    site.kill("master");
    site.restart("master");

    assert!(example.wait().success(), "{}", example.log());
    let log = example.log();
    assert!(log.contains("subscribing again"), "{log}");
    each_ended_once(&log);
}
