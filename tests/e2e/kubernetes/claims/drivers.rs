//! Tests with two DRA drivers: Kubernetes' unmodified test driver, and a variant with controls for
//! faults and health (`tests/kubernetes/steered-driver`).

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::Command;

use serde_json::json;

use super::{Background, Fixture, claim, container, object, pod, pod_with};
use crate::support::{holds, until};

/// Names of the drivers and of their classes.
const PLAIN: &str = "plain.mete.test";
const STEERED: &str = "steered.mete.test";

/// Drivers name their specs there after the UIDs of claims.
const CDI: &str = "/var/run/cdi";

struct Steered(Background);

impl Steered {
    /// Sends a command. Returns the numbers of prepare calls, unprepare calls and prepared claims.
    fn send(&mut self, command: &str) -> [u32; 3] {
        let child = &mut self.0.child;
        writeln!(child.stdin.as_mut().expect("a pipe"), "{command}").expect("it listens");
        let mut lines = BufReader::new(child.stdout.as_mut().expect("a pipe")).lines();
        let line = lines.next().expect("an answer").expect("text");
        let numbers: Vec<u32> = line.split(' ').flat_map(str::parse).collect();
        numbers.try_into().expect("three numbers")
    }
}

fn plain(fixture: &Fixture) -> Background {
    let mut command = Command::new(fixture.plane.program("test-driver"));
    command.args(["kubelet-plugin", "--drivername", PLAIN]);
    command.args(["--node-name", &fixture.node, "--cdi-dir", CDI]);
    command.arg("--kubeconfig").arg(fixture.plane.kubeconfig());
    command.args(["--datadir", &fixture.site.arg("kubelet/plugins")]);
    command.arg("--plugin-registration-path");
    fixture.spawn(
        PLAIN,
        command.arg(fixture.site.path("kubelet/plugins_registry")),
    )
}

fn steered(fixture: &Fixture) -> Steered {
    let mut command = Command::new(fixture.plane.program("steered-driver"));
    command.args([STEERED, &fixture.node]);
    command.args([fixture.plane.kubeconfig(), fixture.site.path("kubelet")]);
    Steered(fixture.spawn(STEERED, command.arg(CDI)))
}

/// Waits until the drivers have written `count` CDI specs for a claim.
fn until_prepared(fixture: &Fixture, claim: &str, count: usize) {
    let uid = fixture.kubectl(&format!(
        "get resourceclaim {claim} -o jsonpath={{.metadata.uid}}"
    ));
    until(&format!("{count} specs of {claim}"), || {
        let all = std::fs::read_dir(CDI).into_iter().flatten().flatten();
        let found = all
            .filter(|spec| spec.file_name().to_string_lossy().contains(&uid))
            .count();
        holds(found == count, || format!("{found} are there"))
    });
}

fn restart_agent(fixture: &mut Fixture) {
    fixture.site.kill("n1");
    fixture.site.restart("n1");
    fixture.site.wait_for_agent("n1");
}

pub(super) fn all(fixture: &mut Fixture) {
    let kubelet = fixture.site.path("kubelet");
    let own = [PLAIN, STEERED].map(|name| kubelet.join("plugins").join(name));
    for directory in own
        .into_iter()
        .chain([kubelet.join("plugins_registry"), CDI.into()])
    {
        std::fs::create_dir_all(directory).expect("a directory");
    }
    fixture.apply(&[PLAIN, STEERED].map(|name| {
        let selector = json!({ "cel": { "expression": format!("device.driver == '{name}'") } });
        let spec =
            json!({ "selectors": [selector], "extendedResourceName": format!("{name}/one") });
        object("DeviceClass", name, &spec)
    }));
    let (driver, mut steered) = (plain(fixture), steered(fixture));
    containers_get_named_requests(fixture);
    shared_claim_lasts_until_last_pod(fixture, &mut steered);
    partly_prepared_pod_is_deleted(fixture, &mut steered);
    unprepare_is_retried_after_restart(fixture, &mut steered);
    drop(driver);
    extended_resource_waits_for_driver(fixture);
}

fn containers_get_named_requests(fixture: &Fixture) {
    let mut parts = pod_with("parts", "both");
    let second = json!({ "claims": [{ "name": "it", "request": "r1" }] });
    parts["spec"]["containers"] =
        json!([container("main", &second), container("bare", &json!({}))]);
    fixture.apply(&[
        claim("both", &[PLAIN, STEERED]),
        pod_with("whole", "both"),
        parts,
    ]);
    for (pod, container, wanted) in [
        ("whole", "main", [true, true]),
        ("parts", "main", [false, true]),
        ("parts", "bare", [false, false]),
    ] {
        fixture.until_running(pod);
        let seen = fixture.report_of(pod, container);
        let has = ["r0", "r1"].map(|request| seen.contains(&format!("claim_both_{request}=true")));
        assert_eq!(has, wanted, "{pod}/{container}: {seen}");
    }
}

fn shared_claim_lasts_until_last_pod(fixture: &mut Fixture, steered: &mut Steered) {
    let status = "get pod parts -o jsonpath={.status.containerStatuses}";
    let ids = "get pods -o jsonpath={..containerID}";
    assert_eq!(steered.send("Healthy"), [1, 0, 1], "once for both pods");
    fixture.wait_for_output(status, r#""health":"Healthy""#);
    let before = fixture.kubectl(ids);
    restart_agent(fixture);
    steered.send("Unhealthy too hot");
    fixture.wait_for_output(status, r#""health":"Unhealthy","message":"too hot""#);
    assert_eq!(fixture.kubectl(ids), before);
    fixture.kubectl("delete pod parts");
    assert_eq!(steered.send("count"), [1, 0, 1], "one pod is left");
    fixture.kubectl("delete pod whole --force --grace-period=0");
    until_prepared(fixture, "both", 0);
    assert_eq!(steered.send("count"), [1, 1, 0]);
}

fn partly_prepared_pod_is_deleted(fixture: &Fixture, steered: &mut Steered) {
    steered.send("fail-prepare");
    fixture.apply(&[claim("half", &[PLAIN, STEERED]), pod_with("half", "half")]);
    let why =
        format!("ResourceClaim default/half, driver {STEERED}: the driver returned an error: ");
    fixture.wait_for_output("events --for pod/half", &why);
    until_prepared(fixture, "half", 1);
    fixture.kubectl("delete pod half --timeout=60s");
    until_prepared(fixture, "half", 0);
    until(
        "who refused to be asked too: it may have done a part",
        || {
            let counts = steered.send("mend");
            holds(counts[1] == 2, || format!("{counts:?}"))
        },
    );
}

fn unprepare_is_retried_after_restart(fixture: &mut Fixture, steered: &mut Steered) {
    fixture.apply(&[claim("old", &[STEERED]), pod_with("old", "old")]);
    fixture.until_running("old");
    steered.send("fail-unprepare");
    fixture.kubectl("delete pod old --timeout=60s");
    restart_agent(fixture);
    fixture.apply(&[claim("next", &[STEERED]), pod_with("next", "next")]);
    let why = format!("the driver has not unprepared {}/only", fixture.node);
    fixture.wait_for_output("get pod next -o json", &why);
    steered.send("mend");
    fixture.until_running("next");
    until_prepared(fixture, "old", 0);
    fixture.kubectl("delete pod next");
}

/// The scheduler makes the claim. The driver was killed, and has left its sockets and its slice.
fn extended_resource_waits_for_driver(fixture: &Fixture) {
    fixture.apply(&[pod(
        "bridged",
        &json!({ "limits": { format!("{PLAIN}/one"): "1" } }),
    )]);
    fixture.wait_for_output("get pod bridged -o json", "the driver does not listen at");
    let _driver = plain(fixture);
    let seen = fixture.report_of("bridged", "main");
    assert!(seen.contains("claim_bridged_extended_resources"), "{seen}");
    fixture.kubectl("delete pod bridged");
}
