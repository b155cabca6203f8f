//! kubectl features that need extra setup: `top` with the real metrics-server, and a terminal.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::Command;

use serde_json::json;

use super::{Beside, Fixture};
use crate::support::free_port;

/// It has numbers after two looks at the node, ten seconds apart.
pub(super) fn metrics_server(story: &Fixture) -> Beside {
    let port = free_port();
    let mut command = Command::new(story.plane.program("metrics-server"));
    for purpose in ["", "authentication-", "authorization-"] {
        command.arg(format!("--{purpose}kubeconfig"));
        command.arg(story.plane.kubeconfig());
    }
    command.args(["--cert-dir", &story.site.arg("metrics")]);
    command.arg(format!("--secure-port={port}")).args([
        "--bind-address=127.0.0.1",
        "--metric-resolution=10s",
        "--kubelet-request-timeout=8s",
        "--kubelet-insecure-tls",
        "--kubelet-use-node-status-port",
        "--kubelet-preferred-address-types=InternalIP",
    ]);
    let server = story.beside("metrics-server", &mut command);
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
    story.apply(&[service, api]);
    server
}

pub(super) fn top(story: &Fixture, pod: &str) {
    let said = story.until_said("top node --no-headers", "Mi");
    let words: Vec<&str> = said.split_whitespace().collect();
    assert!(
        words[0] == story.node && words[1] != "0m" && words[3] != "0Mi",
        "{said}"
    );
    let said = story.until_said(&format!("top pod {pod} --containers --no-headers"), "Mi");
    assert!(said.split_whitespace().take(2).eq([pod, "main"]), "{said}");
}

/// `kubectl exec -it`: the command has a terminal of the caller's size, and Ctrl-C is a signal.
pub(super) fn a_terminal(story: &Fixture, pod: &str) {
    let inside = r#"trap "exit 7" INT; until [ "$(stty size)" = "31 97" ]; do sleep 0.1; done
                    echo sized; while :; do sleep 0.1; done"#;
    let outside = r#"stty rows 31 cols 97; exec "$KUBECTL" --kubeconfig "$CREDENTIALS" \
                     exec -it "$POD" -- sh -c "$INSIDE""#;
    let mut command = Command::new("timeout");
    command.args(["90", "script", "-qec", outside, "/dev/null"]);
    command.envs([("POD", pod), ("INSIDE", inside), ("SHELL", "/bin/sh")]);
    command.env("KUBECTL", story.plane.program("kubectl"));
    command.env("CREDENTIALS", story.plane.kubeconfig());
    let mut session = story.beside("terminal", command.env("HOME", story.site.path("plane")));
    let mut keys = session.child.stdin.take().expect("a pipe");
    let mut screen = BufReader::new(session.child.stdout.take().expect("a pipe")).lines();
    let is_sized = screen.any(|line| line.expect("text").contains("sized"));
    assert!(is_sized, "no terminal of this size");
    keys.write_all(b"\x03").expect("it listens");
    assert_eq!(session.child.wait().expect("its end").code(), Some(7));
}
