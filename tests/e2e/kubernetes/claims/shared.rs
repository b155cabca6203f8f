//! ResourceClaims, extended resources and batch jobs share the two devices of Kubernetes' sample
//! plugin.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use super::{Background, Fixture, claim, object, pod, pod_with};
use crate::kubernetes::get;
use crate::support::{COVER, holds, until};

const CLASS: &str = "mete.resource";
const FIRST: &str = "example.com/resource/Dev-1";
const SECOND: &str = "example.com/resource/Dev-2";

/// Starts the plugin with the site's directory as `/var/lib/kubelet`.
pub(super) fn plugin(fixture: &Fixture, program: &Path) -> Background {
    let script =
        format!(r#"{COVER} -t tmpfs none /var/lib && ln -s "$1" /var/lib/kubelet && exec "$0""#);
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", &script]).arg(program);
    fixture.spawn("plugin", command.arg(fixture.site.path("kubelet")))
}

/// Waits until the ResourceSlices list exactly these ids, and returns their device names.
fn until_listed(fixture: &Fixture, ids: &[&str]) -> BTreeMap<String, String> {
    until(&format!("slices with {ids:?}"), || {
        let slices = get(&fixture.plane, &["resourceslices"])?;
        let devices = slices["items"][0]["spec"]["devices"].as_array();
        let text = |value: &Value| value.as_str().expect("a text").to_owned();
        let named = |it: &Value| (text(&it["attributes"]["id"]["string"]), text(&it["name"]));
        let listed: BTreeMap<_, _> = devices.into_iter().flatten().map(named).collect();
        holds(listed.keys().eq(ids), || slices.to_string()).map(|()| listed)
    })
}

/// The pod runs with this device and no other, by its annotation, its events and its container.
fn assert_device(fixture: &Fixture, name: &str, device: &str) -> Value {
    let pod = fixture.until_running(name);
    let granted = pod["metadata"]["annotations"]["mete/granted"].as_str();
    let granted: Value = serde_json::from_str(granted.expect("a note")).expect("JSON");
    let devices = granted["devices"].as_array().expect("a list");
    assert_eq!((devices.len(), &devices[0]["id"]), (1, &json!(device)));
    let seen = fixture.report_of(name, "main");
    let mounted = seen.lines().filter(|line| line.starts_with("Dev-"));
    assert!(mounted.eq(device.rsplit('/').next()), "{seen}");
    let event = format!("resource/example.com {device}");
    fixture.wait_for_output(&format!("events --for pod/{name}"), &event);
    granted
}

/// The broker by itself would choose the first.
pub(super) fn scheduler_choice_is_granted(fixture: &Fixture) {
    let names = until_listed(fixture, &[FIRST, SECOND]);
    let mut spec = claim("", &[CLASS])["spec"].take();
    let expression = format!("device.attributes['devices.mete'].id == '{SECOND}'");
    spec["devices"]["requests"][0]["exactly"]["selectors"] =
        json!([{ "cel": { "expression": expression } }]);
    let template = object("ResourceClaimTemplate", "second", &json!({ "spec": spec }));
    let mut pod = pod_with("choosy", "");
    pod["spec"]["resourceClaims"][0] =
        json!({ "name": "it", "resourceClaimTemplateName": "second" });
    fixture.apply(&[template, pod]);
    assert_device(fixture, "choosy", SECOND);
    let id = format!("devices.mete/{}/{}", fixture.node, names[SECOND]);
    let status = &fixture.until_running("choosy")["status"]["containerStatuses"][0];
    assert_eq!(
        status["allocatedResourcesStatus"],
        json!([{ "name": "claim:it", "resources": [{ "resourceID": id, "health": "Healthy" }] }])
    );
}

/// A device that is granted as an extended resource disappears from the slices.
pub(super) fn pinned_pod_gets_plugin_device(fixture: &Fixture) {
    let limits = json!({ "cpu": "1", "memory": "32Mi", "example.com/resource": "1" });
    fixture.apply(&[pod("pinned", &json!({ "limits": limits }))]);
    let granted = assert_device(fixture, "pinned", FIRST);
    let core: u32 = granted["cores"]
        .as_str()
        .and_then(|it| it.parse().ok())
        .expect("one core");
    let seen = fixture.report_of("pinned", "main");
    assert!(seen.ends_with(&format!("list:\t{core}\n")), "{seen}");
    until_listed(fixture, &[SECOND]);
}

pub(super) fn prebound_pod_shows_grant(fixture: &Fixture) {
    fixture.kubectl("delete pod pinned");
    let mut prebound = pod(
        "placed",
        &json!({ "limits": { "example.com/resource": "1" } }),
    );
    prebound["spec"]["nodeName"] = json!(fixture.node);
    fixture.apply(&[prebound]);
    assert_device(fixture, "placed", FIRST);
}

/// Forces a lost race by writing the claim as the scheduler does just before it binds.
pub(super) fn lost_race_reallocates_device(fixture: &Fixture) {
    fixture.kubectl("delete pod placed");
    let names = until_listed(fixture, &[FIRST, SECOND]);
    let submit = "submit --cpus 0.1 --memory 16MiB --device resource=1 -- sh -c";
    let script = "echo $METE_DEVICES > taken; exec sleep 1000";
    let submit: Vec<&str> = submit.split(' ').chain([script]).collect();
    fixture.site.mete(&submit).done();
    until("batch to have the one that no pod has", || {
        let taken = std::fs::read_to_string(fixture.site.path("work/taken")).unwrap_or_default();
        holds(taken.trim() == FIRST, || taken)
    });
    until_listed(fixture, &[SECOND]);
    fixture.kubectl("delete pod choosy");

    let mut pod = pod_with("late", "late");
    pod["spec"]["schedulingGates"] = json!([{ "name": "mete.test/wait" }]);
    fixture.apply(&[claim("late", &[CLASS]), pod]);
    let uid = fixture.kubectl("get pod late -o jsonpath={.metadata.uid}");
    let chosen = json!({ "status": {
        "reservedFor": [{ "resource": "pods", "name": "late", "uid": uid }],
        "allocation": { "devices": { "results": [{
            "request": "r0", "driver": "devices.mete", "pool": fixture.node, "device": names[FIRST],
        }]}},
    }});
    fixture.kubectl(&format!(
        "patch resourceclaim late --subresource=status --type=merge -p {chosen}"
    ));
    fixture.kubectl(r#"patch pod late --type=merge -p {"spec":{"schedulingGates":null}}"#);
    assert_device(fixture, "late", SECOND);
    fixture.wait_for_output(
        "events --for pod/late",
        &format!("NAMES_TAKEN: device {FIRST}"),
    );
}

/// No slice lists a free device, so the scheduler never asks us: the claim alone is the demand.
pub(super) fn claim_preempts_batch(fixture: &Fixture) {
    let owned = "quota set kubernetes --guarantee resource=2 --grace 2s";
    fixture.site.cli(owned).done();
    fixture.apply(&[claim("owner", &[CLASS]), pod_with("owner", "owner")]);
    assert_device(fixture, "owner", FIRST);
    let tasks = fixture.site.json(&["task", "list", "--state", "running"]);
    assert_eq!(tasks.items().len(), 2, "two pods, and nothing of batch");
}
