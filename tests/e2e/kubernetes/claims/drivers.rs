//! Tests with two DRA drivers: Kubernetes' unmodified test driver, and a variant with controls for
//! faults and health (`tests/kubernetes/steered-driver`).

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::Command;

use serde_json::json;

use super::{Beside, Fixture, claim, container, object, pod, pod_with};
use crate::support::{holds, until};

/// Names of the drivers and of their classes.
const PLAIN: &str = "plain.mete.test";
const STEERED: &str = "steered.mete.test";

/// Drivers name their specs there after the UIDs of claims.
const CDI: &str = "/var/run/cdi";

struct Steered(Beside);

impl Steered {
    /// Gives its calls to prepare, those to unprepare, and how many claims are prepared.
    fn order(&mut self, order: &str) -> [u32; 3] {
        let child = &mut self.0.child;
        writeln!(child.stdin.as_mut().expect("a pipe"), "{order}").expect("it listens");
        let mut lines = BufReader::new(child.stdout.as_mut().expect("a pipe")).lines();
        let line = lines.next().expect("an answer").expect("text");
        let numbers: Vec<u32> = line.split(' ').flat_map(str::parse).collect();
        numbers.try_into().expect("three numbers")
    }
}

fn plain(story: &Fixture) -> Beside {
    let mut command = Command::new(story.plane.program("test-driver"));
    command.args(["kubelet-plugin", "--drivername", PLAIN]);
    command.args(["--node-name", &story.node, "--cdi-dir", CDI]);
    command.arg("--kubeconfig").arg(story.plane.kubeconfig());
    command.args(["--datadir", &story.site.arg("kubelet/plugins")]);
    command.arg("--plugin-registration-path");
    story.beside(
        PLAIN,
        command.arg(story.site.path("kubelet/plugins_registry")),
    )
}

fn steered(story: &Fixture) -> Steered {
    let mut command = Command::new(story.plane.program("steered-driver"));
    command.args([STEERED, &story.node]);
    command.args([story.plane.kubeconfig(), story.site.path("kubelet")]);
    Steered(story.beside(STEERED, command.arg(CDI)))
}

/// Waits until so many requests of a claim are prepared, by the specs of their drivers.
fn until_prepared(story: &Fixture, claim: &str, count: usize) {
    let uid = story.kubectl(&format!(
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

fn kill_the_agent(story: &mut Fixture) {
    story.site.kill("n1");
    story.site.restart("n1");
    story.site.wait_for_agent("n1");
}

pub(super) fn all(story: &mut Fixture) {
    let kubelet = story.site.path("kubelet");
    let own = [PLAIN, STEERED].map(|name| kubelet.join("plugins").join(name));
    for directory in own
        .into_iter()
        .chain([kubelet.join("plugins_registry"), CDI.into()])
    {
        std::fs::create_dir_all(directory).expect("a directory");
    }
    story.apply(&[PLAIN, STEERED].map(|name| {
        let selector = json!({ "cel": { "expression": format!("device.driver == '{name}'") } });
        let spec =
            json!({ "selectors": [selector], "extendedResourceName": format!("{name}/one") });
        object("DeviceClass", name, &spec)
    }));
    let (driver, mut steered) = (plain(story), steered(story));
    containers_get_what_they_name(story);
    a_shared_claim_outlives_the_agent_and_goes_with_its_last_pod(story, &mut steered);
    a_pod_goes_although_one_of_its_drivers_refuses(story, &mut steered);
    what_is_not_unprepared_is_owed_by_the_next_agent(story, &mut steered);
    drop(driver);
    an_extended_resource_waits_for_its_driver(story);
}

fn containers_get_what_they_name(story: &Fixture) {
    let mut parts = pod_with("parts", "both");
    let second = json!({ "claims": [{ "name": "it", "request": "r1" }] });
    parts["spec"]["containers"] =
        json!([container("main", &second), container("bare", &json!({}))]);
    story.apply(&[
        claim("both", &[PLAIN, STEERED]),
        pod_with("whole", "both"),
        parts,
    ]);
    for (pod, container, wanted) in [
        ("whole", "main", [true, true]),
        ("parts", "main", [false, true]),
        ("parts", "bare", [false, false]),
    ] {
        story.until_running(pod);
        let seen = story.seen_by(pod, container);
        let has = ["r0", "r1"].map(|request| seen.contains(&format!("claim_both_{request}=true")));
        assert_eq!(has, wanted, "{pod}/{container}: {seen}");
    }
}

fn a_shared_claim_outlives_the_agent_and_goes_with_its_last_pod(
    story: &mut Fixture,
    steered: &mut Steered,
) {
    let status = "get pod parts -o jsonpath={.status.containerStatuses}";
    let ids = "get pods -o jsonpath={..containerID}";
    assert_eq!(steered.order("Healthy"), [1, 0, 1], "once for both pods");
    story.until_said(status, r#""health":"Healthy""#);
    let before = story.kubectl(ids);
    kill_the_agent(story);
    steered.order("Unhealthy too hot");
    story.until_said(status, r#""health":"Unhealthy","message":"too hot""#);
    assert_eq!(story.kubectl(ids), before);
    story.kubectl("delete pod parts");
    assert_eq!(steered.order("count"), [1, 0, 1], "one pod is left");
    story.kubectl("delete pod whole --force --grace-period=0");
    until_prepared(story, "both", 0);
    assert_eq!(steered.order("count"), [1, 1, 0]);
}

/// Case E5.
fn a_pod_goes_although_one_of_its_drivers_refuses(story: &Fixture, steered: &mut Steered) {
    steered.order("fail-prepare");
    story.apply(&[claim("half", &[PLAIN, STEERED]), pod_with("half", "half")]);
    let why =
        format!("ResourceClaim default/half, driver {STEERED}: the driver returned an error: ");
    story.until_said("events --for pod/half", &why);
    until_prepared(story, "half", 1);
    story.kubectl("delete pod half --timeout=60s");
    until_prepared(story, "half", 0);
    until(
        "who refused to be asked too: it may have done a part",
        || {
            let counts = steered.order("mend");
            holds(counts[1] == 2, || format!("{counts:?}"))
        },
    );
}

fn what_is_not_unprepared_is_owed_by_the_next_agent(story: &mut Fixture, steered: &mut Steered) {
    story.apply(&[claim("old", &[STEERED]), pod_with("old", "old")]);
    story.until_running("old");
    steered.order("fail-unprepare");
    story.kubectl("delete pod old --timeout=60s");
    kill_the_agent(story);
    story.apply(&[claim("next", &[STEERED]), pod_with("next", "next")]);
    let why = format!("the driver has not unprepared {}/only", story.node);
    story.until_said("get pod next -o json", &why);
    steered.order("mend");
    story.until_running("next");
    until_prepared(story, "old", 0);
    story.kubectl("delete pod next");
}

/// The scheduler makes the claim. The driver was killed, and has left its sockets and its slice.
fn an_extended_resource_waits_for_its_driver(story: &Fixture) {
    story.apply(&[pod(
        "bridged",
        &json!({ "limits": { format!("{PLAIN}/one"): "1" } }),
    )]);
    story.until_said("get pod bridged -o json", "the driver does not listen at");
    let _driver = plain(story);
    let seen = story.seen_by("bridged", "main");
    assert!(seen.contains("claim_bridged_extended_resources"), "{seen}");
    story.kubectl("delete pod bridged");
}
