//! A site hands its workloads to mete step by step, and can take them back.

use serde_json::json;

use super::{job, quota, until_pods};
use crate::kubelet::bed::{Bed, Options, TIMEOUT};
use crate::kubelet::gangs::{sized, until_refused, until_tasks};
use crate::kubelet::placeholders::on_node;
use crate::support::{holds, within};

const KUEUE: &str = "kueue.x-k8s.io/queue-name";

/// The namespace `default` has only a queue.
fn labels_select_what_mete_takes(bed: &Bed) {
    let mut queued = job("queued", 2, "100m");
    queued["metadata"]["labels"] = json!({ KUEUE: "user-queue" });
    queued["spec"]["suspend"] = true.into();
    bed.apply(&queued);
    until_tasks(bed, "lab", 2);
    bed.apply(job("plain", 1, "100m"));
    let plain = until_pods(bed, "job-name=plain", 1, 0);
    assert_eq!(plain[0]["spec"]["schedulerName"], "default-scheduler");

    let mut lost = sized("lost", "100m");
    lost["metadata"]["labels"] = json!({ "mete/queue": "other" });
    bed.apply(lost);
    until_refused(bed, "lost", "has no queue other; it has user-queue");

    let mut typo = job("typo", 1, "100m");
    typo["metadata"]["labels"] = json!({ "mete/queue": "usr-queue" });
    bed.apply(&typo);
    until_pods(bed, "job-name=typo", 0, 1);
    bed.kubectl("label job typo --overwrite mete/queue=user-queue");
    until_tasks(bed, "lab", 3);
    bed.kubectl("delete job typo --cascade=foreground");
    typo["spec"]["suspend"] = true.into();
    bed.apply(typo);
    bed.until("events", "to name the queue", |it| {
        it.to_string().contains("mete does not resume it")
    });

    // A suspension by the user lasts, while a later Job comes and starts.
    bed.kubectl(r#"patch job queued -p '{"spec":{"suspend":true}}'"#);
    until_tasks(bed, "lab", 0);
    queued["metadata"]["name"] = "later".into();
    bed.apply(queued);
    until_pods(bed, "job-name=later", 2, 0);
    assert_eq!(
        bed.get("job/queued").expect("the Job")["spec"]["suspend"],
        true
    );
}

/// A Deployment's label counts too, and a pod for a Node without an agent needs none.
fn mapped_namespace_has_both(bed: &mut Bed) {
    let labels = json!({ "app": "shop" });
    bed.apply(json!({
        "apiVersion": "apps/v1", "kind": "Deployment",
        "metadata": { "name": "shop", "namespace": "web", "labels": { "mete/queue": "urgent" } },
        "spec": { "selector": { "matchLabels": labels }, "template": { "metadata": { "labels": labels }, "spec": on_node("n1", sized("", "100m"))["spec"] } },
    }));
    until_tasks(bed, "urgent", 1);
    bed.site.kill("n2");
    bed.site
        .until_done(&["node", "rm", "--yes", &bed.site.node("n2")]);
    let mut service = on_node("n2", sized("service", "100m"));
    service["metadata"]["namespace"] = "web".into();
    assert_eq!(bed.run(&service)["spec"]["schedulerName"], "mete");
}

fn removal_leaves_nothing(bed: &mut Bed) {
    quota(bed, "web --limit cpu=1");
    let mine = "get resourcequotas,deviceclasses,resourceslices --all-namespaces -o name";
    within(TIMEOUT, "mete's objects", || {
        let found = bed.kubectl(mine);
        holds(
            found.contains("resourcequota/mete") && found.contains("mete.fpga"),
            || found,
        )
    });
    bed.site.kill("kube");
    bed.kubectl("delete namespace mete-system");
    within(TIMEOUT, "their deletion", || {
        let found = bed.kubectl(mine);
        holds(found.is_empty(), || found)
    });
}

#[test]
fn step_by_step() {
    let Some(mut bed) = Bed::start(Options {
        kube_flags: &[
            "--namespace=web=web",
            "--queue=web/urgent=urgent",
            "--queue=default/user-queue=lab",
        ],
        agent_settings: r#"node.devices = ["fpga=SN-7"]"#,
        ..Options::default()
    }) else {
        return;
    };
    labels_select_what_mete_takes(&bed);
    mapped_namespace_has_both(&mut bed);
    removal_leaves_nothing(&mut bed);
}
