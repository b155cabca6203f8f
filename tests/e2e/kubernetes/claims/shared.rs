//! ResourceClaims, extended resources and batch jobs share the two devices of Kubernetes' sample
//! plugin.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use super::{Beside, Fixture, claim, object, pod, pod_with};
use crate::kubernetes::get;
use crate::support::{holds, until};

const CLASS: &str = "mete.resource";
const FIRST: &str = "example.com/resource/Dev-1";
const SECOND: &str = "example.com/resource/Dev-2";

/// It sees the site's directory where it expects a kubelet's.
pub(super) fn plugin(story: &Fixture, program: &Path) -> Beside {
    let script = r#"mount -t tmpfs none /var/lib && ln -s "$1" /var/lib/kubelet && exec "$0""#;
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", script]).arg(program);
    story.beside("plugin", command.arg(story.site.path("kubelet")))
}

/// Waits until the slices list exactly these; gives their names there.
fn until_listed(story: &Fixture, ids: &[&str]) -> BTreeMap<String, String> {
    until(&format!("slices with {ids:?}"), || {
        let slices = get(&story.plane, &["resourceslices"])?;
        let devices = slices["items"][0]["spec"]["devices"].as_array();
        let text = |value: &Value| value.as_str().expect("a text").to_owned();
        let named = |it: &Value| (text(&it["attributes"]["id"]["string"]), text(&it["name"]));
        let listed: BTreeMap<_, _> = devices.into_iter().flatten().map(named).collect();
        holds(listed.keys().eq(ids), || slices.to_string()).map(|()| listed)
    })
}

/// The pod runs with this device and no other, by its annotation, its events and its container.
fn has(story: &Fixture, name: &str, device: &str) -> Value {
    let pod = story.until_running(name);
    let granted = pod["metadata"]["annotations"]["mete/granted"].as_str();
    let granted: Value = serde_json::from_str(granted.expect("a note")).expect("JSON");
    let devices = granted["devices"].as_array().expect("a list");
    assert_eq!((devices.len(), &devices[0]["id"]), (1, &json!(device)));
    let seen = story.seen_by(name, "main");
    let mounted = seen.lines().filter(|line| line.starts_with("Dev-"));
    assert!(mounted.eq(device.rsplit('/').next()), "{seen}");
    let told = format!("resource/example.com {device}");
    story.until_said(&format!("events --for pod/{name}"), &told);
    granted
}

/// The broker by itself would choose the first.
pub(super) fn a_pod_gets_what_the_scheduler_chose(story: &Fixture) {
    let names = until_listed(story, &[FIRST, SECOND]);
    let mut spec = claim("", &[CLASS])["spec"].take();
    let expression = format!("device.attributes['devices.mete'].id == '{SECOND}'");
    spec["devices"]["requests"][0]["exactly"]["selectors"] =
        json!([{ "cel": { "expression": expression } }]);
    let template = object("ResourceClaimTemplate", "second", &json!({ "spec": spec }));
    let mut pod = pod_with("choosy", "");
    pod["spec"]["resourceClaims"][0] =
        json!({ "name": "it", "resourceClaimTemplateName": "second" });
    story.apply(&[template, pod]);
    has(story, "choosy", SECOND);
    let id = format!("devices.mete/{}/{}", story.node, names[SECOND]);
    let status = &story.until_running("choosy")["status"]["containerStatuses"][0];
    assert_eq!(
        status["allocatedResourcesStatus"],
        json!([{ "name": "claim:it", "resources": [{ "resourceID": id, "health": "Healthy" }] }])
    );
}

/// What it has as an extended resource is in no slice any more.
pub(super) fn a_pinned_pod_with_a_plugins_device(story: &Fixture) {
    let limits = json!({ "cpu": "1", "memory": "32Mi", "example.com/resource": "1" });
    story.apply(&[pod("pinned", &json!({ "limits": limits }))]);
    let granted = has(story, "pinned", FIRST);
    let core: u32 = granted["cores"]
        .as_str()
        .and_then(|it| it.parse().ok())
        .expect("one core");
    let seen = story.seen_by("pinned", "main");
    assert!(seen.ends_with(&format!("list:\t{core}\n")), "{seen}");
    until_listed(story, &[SECOND]);
}

pub(super) fn a_pod_that_names_its_node_shows_its_grant_too(story: &Fixture) {
    story.kubectl("delete pod pinned");
    let mut placed = pod(
        "placed",
        &json!({ "limits": { "example.com/resource": "1" } }),
    );
    placed["spec"]["nodeName"] = json!(story.node);
    story.apply(&[placed]);
    has(story, "placed", FIRST);
}

/// The race, lost for certain: the claim is written as the scheduler does just before its bind.
pub(super) fn a_device_that_batch_took_first_is_chosen_anew(story: &Fixture) {
    story.kubectl("delete pod placed");
    let names = until_listed(story, &[FIRST, SECOND]);
    let submit = "submit --cpus 0.1 --memory 16MiB --device resource=1 -- sh -c";
    let script = "echo $METE_DEVICES > taken; exec sleep 1000";
    let submit: Vec<&str> = submit.split(' ').chain([script]).collect();
    story.site.mete(&submit).done();
    until("batch to have the one that no pod has", || {
        let taken = std::fs::read_to_string(story.site.path("work/taken")).unwrap_or_default();
        holds(taken.trim() == FIRST, || taken)
    });
    until_listed(story, &[SECOND]);
    story.kubectl("delete pod choosy");

    let mut pod = pod_with("late", "late");
    pod["spec"]["schedulingGates"] = json!([{ "name": "mete.test/wait" }]);
    story.apply(&[claim("late", &[CLASS]), pod]);
    let uid = story.kubectl("get pod late -o jsonpath={.metadata.uid}");
    let chosen = json!({ "status": {
        "reservedFor": [{ "resource": "pods", "name": "late", "uid": uid }],
        "allocation": { "devices": { "results": [{
            "request": "r0", "driver": "devices.mete", "pool": story.node, "device": names[FIRST],
        }]}},
    }});
    story.kubectl(&format!(
        "patch resourceclaim late --subresource=status --type=merge -p {chosen}"
    ));
    story.kubectl(r#"patch pod late --type=merge -p {"spec":{"schedulingGates":null}}"#);
    has(story, "late", SECOND);
    story.until_said(
        "events --for pod/late",
        &format!("NAMES_TAKEN: device {FIRST}"),
    );
}

/// No slice lists a free device, so the scheduler never asks us: the claim alone is the demand.
pub(super) fn a_claim_takes_back_what_batch_has_borrowed(story: &Fixture) {
    let owned = "quota set kubernetes --guarantee resource=2 --grace 2s";
    story.site.cli(owned).done();
    story.apply(&[claim("owner", &[CLASS]), pod_with("owner", "owner")]);
    has(story, "owner", FIRST);
    let tasks = story.site.json(&["task", "list", "--state", "running"]);
    assert_eq!(tasks.items().len(), 2, "two pods, and nothing of batch");
}
