//! kubectl features that need extra setup: `top` with the real metrics-server, and a terminal.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::Command;

use serde_json::json;

use super::{Background, Fixture};
use crate::support::free_port;

/// It has data after two scrapes, ten seconds apart.
pub(super) fn metrics_server(fixture: &Fixture) -> Background {
    let port = free_port();
    let mut command = Command::new(fixture.plane.program("metrics-server"));
    for purpose in ["", "authentication-", "authorization-"] {
        command.arg(format!("--{purpose}kubeconfig"));
        command.arg(fixture.plane.kubeconfig());
    }
    command.args(["--cert-dir", &fixture.site.arg("metrics")]);
    command.arg(format!("--secure-port={port}")).args([
        "--bind-address=127.0.0.1",
        "--metric-resolution=10s",
        "--kubelet-request-timeout=8s",
        "--kubelet-insecure-tls",
        "--kubelet-use-node-status-port",
        "--kubelet-preferred-address-types=InternalIP",
    ]);
    let server = fixture.spawn("metrics-server", &mut command);
    let service = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": { "name": "metrics" },
        "spec": { "type": "ExternalName", "externalName": "localhost" },
    });
    let api = json!({
        "apiVersion": "apiregistration.k8s.io/v1", "kind": "APIService",
        "metadata": { "name": "v1beta1.metrics.k8s.io" },
        "spec": {
            "group": "metrics.k8s.io", "version": "v1beta1", "insecureSkipTLSVerify": true,
            "groupPriorityMinimum": 100, "versionPriority": 100,
            "service": { "namespace": "default", "name": "metrics", "port": port },
        },
    });
    fixture.apply(&[service, api]);
    server
}

pub(super) fn top(fixture: &Fixture, pod: &str) {
    let output = fixture.wait_for_output("top node --no-headers", "Mi");
    let words: Vec<&str> = output.split_whitespace().collect();
    assert!(
        words[0] == fixture.node && words[1] != "0m" && words[3] != "0Mi",
        "{output}"
    );
    let output = fixture.wait_for_output(&format!("top pod {pod} --containers --no-headers"), "Mi");
    assert!(
        output.split_whitespace().take(2).eq([pod, "main"]),
        "{output}"
    );
}

/// `kubectl exec -it`: the command has a terminal of the caller's size, and Ctrl-C is a signal.
pub(super) fn terminal(fixture: &Fixture, pod: &str) {
    let inside = r#"trap "exit 7" INT; until [ "$(stty size)" = "31 97" ]; do sleep 0.1; done
                    echo sized; while :; do sleep 0.1; done"#;
    let outside = r#"stty rows 31 cols 97; exec "$KUBECTL" --kubeconfig "$CREDENTIALS" \
                     exec -it "$POD" -- sh -c "$INSIDE""#;
    let mut command = Command::new("timeout");
    command.args(["90", "script", "-qec", outside, "/dev/null"]);
    command.envs([("POD", pod), ("INSIDE", inside), ("SHELL", "/bin/sh")]);
    command.env("KUBECTL", fixture.plane.program("kubectl"));
    command.env("CREDENTIALS", fixture.plane.kubeconfig());
    let mut session = fixture.spawn("terminal", command.env("HOME", fixture.site.path("plane")));
    let mut keys = session.child.stdin.take().expect("a pipe");
    let mut screen = BufReader::new(session.child.stdout.take().expect("a pipe")).lines();
    let is_sized = screen.any(|line| line.expect("text").contains("sized"));
    assert!(is_sized, "no terminal of this size");
    keys.write_all(b"\x03").expect("it listens");
    assert_eq!(session.child.wait().expect("its end").code(), Some(7));
}
