//! A pod preempts pods of lower priority in its own role.

use serde_json::{Value, json};

use super::bed::{Bed, condition};
use super::gangs::{member, one_node, sized, until_refused, until_running, until_tasks};
use super::placeholders::submit_on;
use super::tickets::{owned_by, until_protected};

fn of_class(class: &str, mut pod: Value) -> Value {
    pod["spec"]["priorityClassName"] = class.into();
    pod
}

/// The pods that are not terminating.
fn remaining(bed: &Bed) -> String {
    let all = bed.get("pods").expect("pods");
    let all = all["items"]
        .as_array()
        .into_iter()
        .flatten()
        .map(|pod| &pod["metadata"]);
    let names = all
        .filter(|it| it["deletionTimestamp"].is_null())
        .filter_map(|it| it["name"].as_str());
    names.collect::<Vec<_>>().join(" ")
}

#[test]
fn preemption_is_minimal_and_benefits_preemptor() {
    let Some(bed) = one_node() else {
        return;
    };
    for class in [
        "mid --value=1",
        "high --value=2",
        "polite --value=1 --preemption-policy=Never",
    ] {
        bed.kubectl(&format!("create priorityclass {class}"));
    }

    // A resource that only the kubelet counts.
    bed.kubectl(
        r#"patch node n1 --subresource=status -p '{"status":{"capacity":{"example.com/a":"2"}}}'"#,
    );
    let extended = |name| {
        let mut pod = sized(name, "1m");
        pod["spec"]["containers"][0]["resources"]["limits"] = json!({ "example.com/a": "1" });
        pod["metadata"]["labels"] = json!({ "app": name });
        pod["metadata"]["finalizers"] = json!(["example.com/keep"]);
        pod
    };
    bed.kubectl("create pdb guarded --selector=app=guarded --min-available=1");
    bed.run(&extended("guarded"));
    bed.run(&of_class("mid", extended("victim")));
    bed.apply(of_class("polite", extended("polite")));
    until_refused(&bed, "polite", "Insufficient example.com/a");
    bed.run(&of_class("high", extended("first")));
    let victim = bed.get("pod/victim").expect("its finalizer keeps it");
    assert_eq!(
        condition(&victim, "DisruptionTarget")["reason"],
        "PreemptionByScheduler"
    );

    // The role reclaims its guarantee from borrowers before it preempts its own pods.
    for name in ["g1", "g2"] {
        bed.apply(member(name, "2", "450m"));
    }
    until_running(&bed, "g1 g2");
    bed.site
        .cli("quota set ml --guarantee cpu=1.5 --grace 10s")
        .done();
    bed.site
        .cli("submit --array 0-9 --cpus 0.45 --memory 16MiB -- sleep 1000")
        .done();
    until_tasks(&bed, "batch", 2);
    bed.run(&of_class("high", sized("second", "450m")));
    assert_eq!(remaining(&bed), "first g1 g2 guarded polite second");

    // A gang is preempted whole, and the queued batch tasks do not get the freed resources.
    bed.run(&of_class("high", sized("third", "600m")));
    assert_eq!(remaining(&bed), "first guarded polite second third");
}

#[test]
fn replacement_spares_the_budget() {
    let Some(bed) = one_node() else { return };
    let quota = "quota set batch --guarantee cpu=2 --grace 2s";
    bed.site.cli(quota).done();
    bed.kubectl("create priorityclass high --value=2");
    let operator = |name: &str| {
        bed.kubectl(&format!("create configmap {name}"));
        bed.get(&format!("configmap/{name}")).expect("an owner")
    };
    let (web, other) = (operator("web"), operator("other"));
    let mut db = owned_by(&operator("db"), sized("db", "700m"));
    db["metadata"]["labels"] = json!({ "app": "db" });
    bed.run(&db);
    bed.run(&owned_by(&other, sized("small", "200m")));
    bed.run(&of_class("high", owned_by(&web, sized("web-1", "1100m"))));
    bed.kubectl("create pdb db --selector app=db --min-available 1");
    until_protected(&bed, "db");
    // Only the end of web-1 makes room for this job.
    submit_on(&bed, "n1", "1.1");
    until_tasks(&bed, "batch", 1);
    bed.apply(of_class("high", owned_by(&web, sized("web-2", "700m"))));
    until_refused(&bed, "web-2", "");
    // This pod comes second in each pass, so the replacement has had its turn once it runs.
    bed.run(&of_class("high", sized("later", "200m")));
    assert_eq!(remaining(&bed), "db later web-2");
}
