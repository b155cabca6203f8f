//! The Helm chart renders, offline, the same objects as `mete kube manifests kubelet`.

use std::collections::BTreeMap;
use std::process::Command;

use mete_test_support::{tool, tool_path};
use serde_json::Value;

use crate::support::Site;
use crate::support::command::{Answer, run_command};
use crate::support::control_plane::{ControlPlane, OLDEST};

const HELM: &str = "helm/bin/helm";
const VALUES: &str = "image=localhost/a:1,schedulerImage=localhost/b:1,masters={m1:7443}";
const FLAGS: &str = "--image localhost/a:1 --scheduler-image localhost/b:1 --master m1:7443";

/// Values, and the flags that mean the same.
const CASES: [(&str, &str); 2] = [
    ("placeholders=false", "--placeholders=false"),
    (
        "namespaces.web=web,namespaces.team-*=teams,bands.urgent=production,role=pods,name=lab,\
         schedulerName=shared,replacedSchedulers={volcano},cordonGrace=5m,cordonTaints={a.b/c},pinGuaranteed=false,imagePullSecret=login,\
         queues.web/fast=a,queues.lab-*/slow=b,gpuQuota=false,wholeJobs=true,shareGpus={g1,gpu-*}",
        "--namespace web=web --namespace team-*=teams --band urgent=production --role pods --name lab \
         --scheduler-name shared --replace-scheduler volcano --cordon-grace 5m --pin-guaranteed false \
         --cordon-taint a.b/c --image-pull-secret login --placeholders --queue web/fast=a \
         --queue lab-*/slow=b --gpu-quota false --whole-jobs true --share-gpus g1 --share-gpus gpu-*",
    ),
];

fn render(site: &Site, values: &str) -> Answer {
    let chart = concat!(env!("CARGO_MANIFEST_DIR"), "/src/package/chart");
    let args = ["template", chart, "--kube-version=1.34.3", "--set", values];
    run_command(site, Command::new(tool_path(HELM)), &args, None)
}

/// By kind and name, without what differs only in form.
fn objects(yaml: &str) -> BTreeMap<String, Value> {
    let objects: Vec<Value> = serde_saphyr::from_multiple(yaml).expect("YAML");
    let objects = objects.into_iter().map(|mut object| {
        if let Some(hash) = object.pointer_mut("/spec/template/metadata/annotations/mete~1inputs") {
            hash.take();
        }
        if let Some(text) = object.pointer_mut("/data/config.json") {
            *text = serde_json::from_str(text.as_str().expect("text")).expect("JSON");
        }
        (
            format!("{} {}", object["kind"], object["metadata"]["name"]),
            object,
        )
    });
    objects.collect()
}

fn compare(api_server_flags: &[(&'static str, &'static str)], admission: &str) {
    let site = Site::new();
    if tool(HELM)
        .and(tool(&format!("{OLDEST}/kube-apiserver")))
        .is_none()
    {
        return;
    }
    let address = std::net::Ipv4Addr::LOCALHOST.into();
    let plane = ControlPlane::start_with(
        tool_path(OLDEST),
        &site.path("plane"),
        address,
        api_server_flags,
        &[],
    );
    let kubeconfig = plane.kubeconfig().display().to_string();
    for (values, flags) in CASES {
        let rendered = render(&site, &format!("{VALUES},{values},admission={admission}")).done();
        let printed = site.cli(&format!(
            "kube manifests kubelet {FLAGS} {flags} --kubeconfig {kubeconfig}"
        ));
        let (rendered, printed) = (objects(&rendered), objects(&printed.done()));
        assert_eq!(
            Vec::from_iter(rendered.keys()),
            Vec::from_iter(printed.keys())
        );
        for (name, object) in rendered {
            assert_eq!(object, printed[&name], "{name}");
        }
    }
}

#[test]
fn matches_manifests_with_webhook() {
    compare(&[], "auto");
}

#[test]
fn matches_manifests_with_policy() {
    let flags = [
        ("feature-gates", "MutatingAdmissionPolicy=true"),
        (
            "runtime-config",
            "admissionregistration.k8s.io/v1beta1=true",
        ),
    ];
    compare(&flags, "policy");
}

#[test]
fn places_and_sizes_its_pods() {
    let site = Site::new();
    if tool(HELM).is_none() {
        return;
    }
    let values = "nodeSelector.pool=system,tolerations[0].key=system,resources.limits.memory=1Gi,podLabels.a=b,\
                  affinity.podAntiAffinity.a=b";
    let mut all = objects(&render(&site, &format!("{VALUES},{values}")).done());
    let template = all
        .remove(r#""Deployment" "mete""#)
        .expect("the Deployment")["spec"]["template"]
        .take();
    for (path, expected) in [
        ("/metadata/labels/a", "b"),
        ("/spec/nodeSelector/pool", "system"),
        ("/spec/tolerations/2/key", "system"),
        ("/spec/affinity/podAntiAffinity/a", "b"),
        ("/spec/initContainers/0/resources/limits/memory", "1Gi"),
        ("/spec/containers/0/resources/requests/cpu", "100m"),
    ] {
        assert_eq!(
            template.pointer(path).and_then(Value::as_str),
            Some(expected),
            "{path}"
        );
    }
}

#[test]
fn refuses_bad_values() {
    let site = Site::new();
    if tool(HELM).is_none() {
        return;
    }
    render(&site, "image=a,schedulerImage=b").stderr_has("set masters");
    for bad in [
        "namespaces.mete-system=a",
        "namespaces.it's=a",
        "bands.a=high",
        "namespace.web=web",
    ] {
        render(&site, &format!("{VALUES},{bad}")).stderr_has("don't meet the specifications");
    }
}
