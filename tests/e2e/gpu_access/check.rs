//! `mete node check` on healthy and on broken nodes.

use std::collections::BTreeMap;

use mete_test_support::containers::Release;
use rustix::process::Signal;

use super::fixture::{Fixture, PROCESS};
use crate::support::command::Envelope;
use crate::support::gpus::uuid;
use crate::support::{METE, Site, holds, until};

/// Each step as `RESULT: FOUND; NEXT`, by name.
#[derive(Debug)]
struct Steps(BTreeMap<String, String>);

impl Steps {
    #[track_caller]
    fn has(&self, name: &str, result: &str, text: &str) {
        let step = self.0.get(name).map_or("", String::as_str);
        assert!(
            step.starts_with(result) && step.contains(text),
            "{name}: {self:#?}"
        );
    }
}

#[track_caller]
fn check_node(site: &Site, node: &str, flags: &[&str], code: i32) -> Steps {
    let answer = site.mete(&[&["node", "check", node, "-o", "json"], flags].concat());
    assert_eq!(answer.code, code, "{answer}");
    let report = Envelope::read(&answer);
    let steps = report.one()["steps"]
        .as_array()
        .expect("steps")
        .iter()
        .map(|step| {
            let [name, result, found, next] =
                ["name", "result", "found", "next"].map(|it| step[it].as_str().unwrap_or_default());
            assert_eq!(next.is_empty(), result != "failed", "{step}");
            (name.to_owned(), format!("{result}: {found}; {next}"))
        });
    Steps(steps.collect())
}

#[track_caller]
fn check(site: &Site, flags: &[&str], code: i32) -> Steps {
    check_node(site, &site.node("n1"), flags, code)
}

/// Installs a vendor's tool that prints this.
fn install_tool(fixture: &Fixture, name: &str, output: &str) {
    fixture.node.sh(&format!(
        "mkdir /run/tools; printf '#!/bin/sh\ncat /run/listed\n' >/run/tools/{name}; chmod +x /run/tools/*
         mount -t overlay -o lowerdir=/run/tools:/usr/local/bin tools /usr/local/bin"
    ));
    std::fs::write("/run/listed", output).expect("a file");
}

fn nvidia_list(indexes: std::ops::Range<usize>) -> String {
    let line = |it| format!("GPU {it}: NVIDIA A100-SXM4-80GB (UUID: {})\n", uuid(it));
    indexes.map(line).collect()
}

#[test]
fn healthy_node_passes() {
    let Some(mut fixture) = Fixture::new(Some(Release::Packaged)) else {
        return;
    };
    fixture.image(
        "glibc",
        &format!("all=$(ldd {METE} | grep -o '/[^ ]*'); cp -L --parents $all .; cp -L $all lib"),
    );
    install_tool(&fixture, "nvidia-smi", &nvidia_list(0..8));
    fixture.start("");
    let steps = check(&fixture.site, &["--image=mete.test/glibc:1"], 0);
    steps.has("nvidia-smi", "passed", "the same 8 GPUs");
    for place in ["", " in image"] {
        steps.has(&format!("no GPU{place}"), "passed", "can open no GPU");
        for index in 0..8 {
            steps.has(&format!("GPU {index}{place}"), "passed", "ran a kernel");
        }
    }
    assert_eq!(steps.0.len(), 20, "{steps:#?}");
}

#[test]
fn each_fault_fails_its_step() {
    let Some(mut fixture) = Fixture::new(Some(Release::Packaged)) else {
        return;
    };
    fixture.node.set("1.corrupt", 1);
    fixture.node.set("2.remap", 1);
    fixture.node.set("3.mig", 2);
    let instances = [1, 2].map(|slot| format!("MIG-7{slot}{}", &uuid(3)[6..]));
    let lines = instances
        .iter()
        .map(|it| format!("  MIG 1g.10gb     Device  0: (UUID: {it})\n"));
    // The tool lacks GPU 7.
    let listed = nvidia_list(0..4) + &String::from_iter(lines) + &nvidia_list(4..7);
    install_tool(&fixture, "nvidia-smi", &listed);
    fixture.start("");
    // This image lacks libraries that mete needs.
    let steps = check(&fixture.site, &["--image=mete.test/probe:1"], 1);
    steps.has(
        "nvidia-smi",
        "failed",
        &format!("it does not list {};", uuid(7)),
    );
    steps.has("GPU 0", "passed", "");
    steps.has("GPU 1", "failed", "256 of 256 values wrong");
    steps.has("GPU 2", "failed", "remap");
    instances.iter().for_each(|it| steps.has(it, "passed", ""));
    steps.has("no GPU in image", "failed", "shared libraries");
    steps.has("GPUs in image", "skipped", "");
}

#[test]
fn cuda_errors_have_next_step() {
    let Some(mut fixture) = Fixture::new(None) else {
        return;
    };
    // Without discovery, nothing withholds this GPU first.
    fixture.start(
        "node.devices = ['gpu=x']\ndevices.parts = ['x=/dev/nvidia2']\ndevices.gpus = 'off'",
    );
    fixture.node.set("fabric", 1);
    let steps = check(&fixture.site, &["--image=mete.test/missing:1"], 1);
    steps.has(
        "x",
        "failed",
        "CUDA_ERROR_SYSTEM_NOT_READY (802); start nvidia-fabricmanager",
    );
    steps.has("no GPU in image", "failed", "a container runtime");
    let refused = check(&fixture.site, &["--role=nobodys"], 1);
    refused.has("no GPU", "failed", "nobodys");
    refused.has("GPUs", "skipped", "no job can be submitted");
    fixture
        .site
        .cli("node check missing")
        .refused(3, "NOT_FOUND");
}

#[test]
fn missing_isolation_fails() {
    let Some(_fixture) = Fixture::new(None) else {
        return;
    };
    let site = Site::dev_as_nobody();
    let nodes = site.json(&["node", "gpus"]);
    let steps = check_node(&site, nodes.texts("node")[0], &[], 1);
    steps.has("no GPU", "failed", "/dev/nvidia7; run the agent as root");
    steps.has("GPU 0", "failed", "/dev/nvidia7");
}

#[test]
fn busy_node_loses_no_task() {
    let Some(mut fixture) = Fixture::new(None) else {
        return;
    };
    let prefix = ["env", "METE_FRAMEWORK__ALL_ROLES=true"].map(str::to_owned);
    fixture.site.set_prefix("batch", prefix.into());
    fixture.start("devices.gpus = '0,1'");
    let site = &fixture.site;
    site.cli("quota set owner --guarantee cpu=1,gpu=2,mem=2GiB --grace 0s")
        .done();
    let start = |flags: &str| {
        let job = site.sh(&format!("submit {flags}"), "sleep 1000").done();
        site.until_done(&["batch", "exec", &job, "--", "true"]);
    };
    start(&format!("{PROCESS} --gpus=1 --constraint=dev/gpu:index=0"));
    let steps = check(site, &["--role=owner"], 0);
    steps.has("nvidia-smi", "skipped", "not installed");
    steps.has("GPU 0", "skipped", "in use");
    steps.has("GPU 1", "passed", "");

    // The owner could take these CPUs back.
    let node = site.json(&["node", "show", &site.node("n1")]);
    let total = node.one()["total"]["cpu_milli"].as_u64().expect("a number");
    start(&format!("--cpus={}m", total - 100));
    check(site, &["--role=owner"], 0).has("GPU 1", "skipped", "cannot start now");
    assert!(site.json(&["ticket", "list"]).items().is_empty());
}

#[test]
fn interrupt_cancels_job() {
    let Some(mut fixture) = Fixture::new(None) else {
        return;
    };
    fixture.node.set("0.stall", 1);
    fixture.start("devices.gpus = '0'");
    let site = &mut fixture.site;
    let node = site.node("n1");
    site.spawn("check", &["node", "check", &node]);
    let wait_until_held = |site: &Site, is_held: bool| {
        until("the GPU's holder to change", || {
            let gpus = site.json(&["node", "gpus"]);
            holds(gpus.one()["holder"].is_string() == is_held, || {
                format!("{gpus:?}")
            })
        });
    };
    wait_until_held(site, true);
    site.signal("check", Signal::INT);
    site.daemon("check").exits(130);
    wait_until_held(site, false);
}

#[test]
fn amd_gpus_compute_with_hip() {
    let Some(mut fixture) = Fixture::new(None) else {
        return;
    };
    fixture.add_amd_gpus();
    install_tool(
        &fixture,
        "amd-smi",
        "GPU: 0\n    BDF: 0000:c1:00.0\n\nGPU: 1\n    BDF: 0000:c6:00.0\n",
    );
    fixture.start("devices.gpus = '1,2'");
    let site = &fixture.site;
    let report = || {
        let answer = site.mete(&["node", "check", &site.node("n1")]);
        let words = |line: &str| Vec::from_iter(line.split_whitespace()).join(" ");
        Vec::from_iter(answer.stdout.lines().map(words)).join("\n")
    };
    let before = report();
    assert!(
        before.contains("passed amd-smi it lists the same 2 GPUs"),
        "{before}"
    );
    assert!(
        before.contains("skipped GPU 2 the task opens one GPU, but needs ROCm"),
        "{before}"
    );

    std::fs::write("/run/hip.c", include_str!("hip.c")).expect("a file");
    fixture.node.sh("mkdir /run/rocm; cc -shared -fPIC -Wl,-soname,libamdhip64.so.6 -o /run/rocm/libamdhip64.so.6 /run/hip.c
         ldconfig -X -C /run/cache /run/rocm; mount --bind /run/cache /etc/ld.so.cache");
    let after = report();
    for index in [1, 2] {
        assert!(
            after.contains(&format!("passed GPU {index} the task sees only")),
            "{after}"
        );
    }
}

#[test]
fn problems_name_no_task() {
    let Some(mut fixture) = Fixture::new(None) else {
        return;
    };
    fixture
        .node
        .sh(r"printf '#!/bin/sh\n! cat /run/problem\n' >/run/health; chmod +x /run/health");
    fixture.start("health.program = '/run/health'\nhealth.interval = '1s'");
    let site = &fixture.site;
    let job = site
        .sh(&format!("submit {PROCESS} --name=private"), "sleep 1000")
        .done();
    site.until_done(&["batch", "exec", &job, "--", "true"]);
    let node = site.node("n1");
    for (problem, is_shown) in [
        ("a fan has stopped".to_owned(), true),
        (format!("task {job}#1 is stuck"), false),
    ] {
        std::fs::write("/run/problem", &problem).expect("a file");
        until("the problem", || {
            let shown = site.mete(&["node", "show", &node]).stdout;
            holds(shown.contains(&problem), || shown)
        });
        let report = site.mete(&["node", "check", &node]).stdout;
        assert!(
            report.contains("\nproblem ") && !report.contains("passed   GPU"),
            "{report}"
        );
        assert_eq!(report.contains(&problem), is_shown, "{report}");
    }
}
